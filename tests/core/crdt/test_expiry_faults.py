"""The random schedules of short-lived data find planted faults. If one is not found, a check is missing."""

from collections.abc import Callable
from typing import Any

import pytest

from gossip_grpc.common.rate_limit import check_rate_limit
from gossip_grpc.core.crdt.counter.pn_counter import PNCounters
from gossip_grpc.core.crdt.counter.purge import CounterPurge
from gossip_grpc.core.crdt.or_set import ORSets
from gossip_grpc.core.model.records import Record
from gossip_grpc.core.replica.garbage import GarbageCollector
from gossip_grpc.core.replica.slots import SlotTable
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.writing import writes
from gossip_grpc.lab.planting import Patch
from tests.core.crdt.expiry_world import ExpiryWorld
from tests.core.crdt.test_schedules import run_schedule
from tests.support.planting import is_fault_found

Plant = Callable[[], list[Patch]]


def timers_follow_the_wall_clock() -> list[Patch]:
    track = SlotTable._track_record  # noqa: SLF001  a fault is planted inside

    def by_wall_clock(slots: SlotTable, record: Record, sign: int) -> None:
        if record.lease is not None and record.lease.lifetime:
            left = record.lease.expires_at / 1000 - slots._now() - slots.leases.wall_offset  # noqa: SLF001
            slots.time_left = {record.dot: left}
        track(slots, record, sign)

    return [(SlotTable, "_track_record", by_wall_clock)]


def windows_follow_the_wall_clock() -> list[Patch]:
    forget = Store.forget_windows

    def by_wall_clock(store: Store, now: float, retention: float) -> int:
        has_ended = any(one.window and one.window.end + 60_000 < store.unix_time * 1000 for one in store.records())
        if has_ended:
            store.windows.drop_expired(now + 86_400, 1_000)
        return forget(store, now, retention)

    return [(Store, "forget_windows", by_wall_clock)]


def windows_stay() -> list[Patch]:
    return [(Store, "forget_windows", lambda *_: 0)]


def limit_is_off_by_one() -> list[Patch]:
    def lenient(rule: Any, amount: int, **totals: int) -> Any:
        return check_rate_limit(rule._replace(limit=rule.limit + 1), amount, **totals)

    return [(writes, "check_rate_limit", lenient)]


def no_new_epoch() -> list[Patch]:
    return [(PNCounters, "live_actor", lambda _counters, _key, origin: origin)]


def counters_are_purged_unsettled() -> list[Patch]:
    return [(CounterPurge, "_check_purgeable", lambda *_, **__: True)]


def purges_raise_no_floor() -> list[Patch]:
    return [(GarbageCollector, "raise_floor", lambda *_: None)]


def deleted_counters_stay() -> list[Patch]:
    return [(GarbageCollector, "_purge_counters", lambda *_: 0)]


def removal_misses_hidden_elements() -> list[Patch]:
    return [(ORSets, "stored_additions", ORSets.list_additions)]


FIRST_SEEDS = {no_new_epoch: 19, counters_are_purged_unsettled: 16, purges_raise_no_floor: 36}
"""Seeds that have exposed the rarer faults. They only save time: the search continues with all others."""


@pytest.mark.no_cover
@pytest.mark.parametrize(
    ("plant", "finding"),
    [
        (timers_follow_the_wall_clock, "before its TTL has run out"),
        (windows_follow_the_wall_clock, "an increment is lost|admitted more than the limit"),
        (windows_stay, "a window stays"),
        (limit_is_off_by_one, "admitted more than the limit"),
        (no_new_epoch, "an increment (is lost|counts twice)"),
        (counters_are_purged_unsettled, "is back|floor must be at most"),
        (purges_raise_no_floor, "is back"),
        (deleted_counters_stay, "a deleted counter stays"),
        (removal_misses_hidden_elements, "a removal has missed an addition"),
    ],
)
def test_a_planted_fault_is_found(plant: Plant, finding: str) -> None:
    seeds = sorted(range(400), key=lambda seed: seed != FIRST_SEEDS.get(plant))
    assert is_fault_found(plant(), lambda seed: run_schedule(seed, ExpiryWorld), seeds, finding)
