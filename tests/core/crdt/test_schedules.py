"""Random schedules of 3 to 6 stores converge despite loss, reordering, partitions, purges and wiped disks.

`pytest tests/core/crdt/test_schedules.py --seeds 1000..29999` runs other seeds. A failure prints its seed.
"""

import pytest

from tests.core.crdt.expiry_world import ExpiryWorld
from tests.core.crdt.world import World


def run_schedule(seed: int, kind: type[World] = World) -> World:
    world = kind(seed)
    try:
        world.run(steps=120)
        world.check_end()
    except Exception as error:
        raise AssertionError(f"schedule with seed {seed}: {error}") from error
    return world


@pytest.mark.no_cover
def test_every_schedule_converges(schedules: range) -> None:
    for seed in schedules:
        run_schedule(seed)


@pytest.mark.no_cover
@pytest.mark.long
def test_short_lived_data_is_never_lost_early_and_is_freed(schedules: range) -> None:
    for seed in schedules:
        run_schedule(seed, ExpiryWorld)


def test_a_request_stays_reset_even_if_the_observed_share_is_lost() -> None:
    world = run_schedule(32082)
    counters = world.stores[0].counters
    assert any(counters.share("a", origin) == (0, 0) for origin in counters.actors("a")), (
        "the seed no longer reaches this case"
    )


def test_stores_converge_after_a_retry_of_an_increment_whose_delete_is_partly_purged() -> None:
    world = run_schedule(17545, ExpiryWorld)
    assert world.heals, "the seed no longer reaches this case"
