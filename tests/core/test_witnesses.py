"""Which members a node must have synced with, before it takes the missing writes of n1 for lost."""

import pytest

from tests.core.conditions.scenarios import play


@pytest.mark.parametrize(
    ("schedule", "written_by", "is_lost"),
    [
        ("cluster 2; at 30s crash n1", 30.0, True),
        ("cluster 3; at 30s pause n1", 30.0, True),
        ("cluster 3; at 30s cut n2 | n1 n3", 30.0, False),
        ("cluster 3; at 5s cut n2 | n1 n3", 4.0, False),
        ("cluster 3; at 5s crash n3; at 30s crash n1", 30.0, True),
        ("cluster 3; at 5s leave n3; at 30s crash n1", 4.0, True),
        ("cluster 3; at 5s leave n3 disk; at 30s crash n1", 4.0, False),
        ("cluster 3; at 5s leave n3 disk; at 30s crash n1", 30.0, True),
        ("cluster 5; at 30s crash n1; at 30s pause n3", 30.0, True),
        ("cluster 5; at 30s cut n2 n3 | n1 n4 n5", 30.0, False),
        ("cluster 5; at 5s cut n2 n3 | n1 n4 n5", 4.0, False),
    ],
)
def test_writes_are_lost_only_if_most_other_members_lack_them(schedule: str, written_by: float, is_lost: bool) -> None:
    world = play(schedule, 30.1)
    host = world.hosts["n2"]
    engine, times = host.engine, (host.monotonic_time(written_by), host.monotonic_time(world.now))

    def ask() -> bool:
        now = host.monotonic_time(world.now)
        return engine.sync_with_witnesses({"n1"}, *times, now)

    ask()
    world.pump(host)
    world.run_until(30.3)
    assert ask() == is_lost
