"""Short-lived data on one engine and between a few: timers, windows, deleted counters, set TTLs and capacity."""

import random
import sys
from typing import Any

import pytest

from gossip_grpc.common.rate_limit import RateLimit
from gossip_grpc.core import broadcast
from gossip_grpc.core.crdt import leases as leases_module
from gossip_grpc.core.crdt.counter.windows import WindowRecords
from gossip_grpc.core.engine import Engine, EngineSettings
from gossip_grpc.core.model.changes import CounterUpdate, SetUpdate, UpdateCause
from gossip_grpc.core.model.limits import Limits
from gossip_grpc.core.model.records import Deletion, Epoch, Kind, Member, Origin, Record, Window
from gossip_grpc.core.model.timers import EXPIRED_RETENTION
from gossip_grpc.core.model.tombstones import Tombstones
from gossip_grpc.core.replica import capacity, deltas, garbage
from gossip_grpc.core.replica.digests import Digest
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.replica.usage import DataType
from gossip_grpc.core.sync.inbound import InboundDelta
from gossip_grpc.core.writing.writes import PutEntry
from gossip_grpc.errors import LimitError, NotReadyError, Reason
from gossip_grpc.node.wire import digests
from tests.core.crdt.expiry_world import ExpiryWorld
from tests.core.crdt.shadow import Shadow
from tests.core.crdt.test_schedules import run_schedule
from tests.support.samples import A, B, C, addition, share, void

UNIX = 1_800_000_000.0
DAY = 86_400.0
MINUTE_MS = 60_000


def start(origin: Origin = A, *, ahead: float = 0.0, **settings: Any) -> Engine:
    engine = Engine(origin, Member(0, f"{origin.node_id}:1"), EngineSettings(**settings), random.Random(1), 0.0)
    engine.store.wall_offset = UNIX + ahead
    return engine


def sync(here: Store, there: Store, now: float) -> int:
    """Sync one store from another through the wire format. Returns the number of records sent."""
    there.now = now
    chunks = [digests.decode_delta(one) for one in digests.encode_delta(there.delta(here.digest()), 1 << 20)]
    assert chunks[0].header is not None
    inbound = InboundDelta(here, chunks[0].header)
    for chunk in chunks:
        inbound.record_held_dots(chunk.held_dots)
        inbound.merge(chunk.records, now, superseded=chunk.superseded, time_left=chunk.time_left)
        here.garbage.inherit_ages(chunk.ages)
    while inbound.drop_batch():
        pass
    inbound.complete()
    return sum(len(chunk.records) for chunk in chunks)


def held(store: Store) -> dict[str, int]:
    """The number of records of each data type, without members."""
    usage = store.usage.by_type().items()
    return {str(name): used.records for name, used in usage if used.records and name is not DataType.MEMBERS}


def run_until(engine: Engine, end: float) -> None:
    while (due := max(engine.deadline(), engine.store.now)) <= end:
        engine.tick(due)
        engine.effects()


def test_some_random_schedules_count_for_coverage() -> None:
    assert all(run_schedule(seed, ExpiryWorld).now > 100 for seed in range(12))


# Timers


def test_an_expired_value_frees_its_bytes_at_once_and_its_record_within_a_minute() -> None:
    engine = start()
    engine.writes.put("k", "v" * 10_000, 0.0, ttl=10_000)
    run_until(engine, 10.001)
    assert (engine.store.usage.value_bytes, engine.store.live_count, engine.store.tombstone_count) == (0, 0, 1)
    assert engine.store.leases.expired == 1
    run_until(engine, 70.0)
    assert held(engine.store) == {}


def test_a_clock_that_is_ahead_hides_a_value_and_removes_nothing() -> None:
    writer, ahead, newcomer = start(A), start(B, ahead=DAY, tombstone_retention=3.0), start(C)
    writer.writes.put("k", "v", 0.0, ttl=3_600_000)
    sync(ahead.store, writer.store, 0.0)
    disk = Shadow(ahead.store)
    run_until(ahead, 100.0)
    assert ahead.store.registers.get("k") is None
    sync(newcomer.store, ahead.store, 100.0)
    disk.follow(ahead.store)
    for store in (newcomer.store, disk.load(100.0, UNIX)):
        record = store.registers.read("k", 100.0)
        assert record is not None
        assert store.timer_end(record) == pytest.approx(3_600.0, abs=0.002), "the timer runs on"


def test_a_clock_that_is_behind_shows_a_value_no_longer_than_its_timer() -> None:
    writer, behind = start(A), start(B, ahead=-DAY)
    writer.writes.put("k", "v", 0.0, ttl=5_000)
    writer.writes.set_add("s", ["e"], 0.0, ttl=5_000, node_bound=True)
    sync(behind.store, writer.store, 0.0)
    behind.store.leases.set_down("a", 0.0, down=True)
    behind.store.changes.set_watched(on=True)
    assert behind.store.registers.read("k", 4.9) is not None
    assert behind.store.registers.read("k", 5.0) is None
    behind.store.expire(5.0)
    assert [(one.key, one.cause) for one in behind.store.changes.take_updates()] == [("k", UpdateCause.EXPIRED)]  # type: ignore[union-attr]


def test_no_read_returns_an_expired_value_while_expiry_has_a_backlog() -> None:
    engine, count = start(), 2 * leases_module.EXPIRY_BATCH_SIZE + 1
    keys = [f"k{number}" for number in range(count)]
    engine.writes.put_many([PutEntry(key, "v", 1_000) for key in keys], 0.0)
    engine.writes.set_add("s", ["ada", "bob"], 0.0, ttl=1_001)
    engine.writes.set_add("s", ["eve"], 0.0)
    assert engine.store.sets.size("s", 0.5) == 3
    engine.store.expire(2.0)
    assert len(engine.store.registers.keys) > 0, "the test needs a backlog"
    assert not any(engine.store.registers.read(key, 2.0) for key in keys)
    assert engine.store.sets.size("s", 2.0) == 1


def test_an_overwritten_value_leaves_no_timer_and_no_reference_behind() -> None:
    engine, value = start(), "v" * 1_000
    references = sys.getrefcount(value)
    engine.store.write(
        Kind.REGISTER, "k", engine.writes.put("other", "", 0.0, ttl=1_000).content._replace(value=value), 0.0
    )
    engine.writes.put("k", "next", 0.0, ttl=10**9)
    run_until(engine, 2.0)
    assert sys.getrefcount(value) == references


def test_a_superseded_value_is_released_by_its_timer_too() -> None:
    one, other = start(A), start(B)
    one.writes.put("k", "v" * 1_000, 0.0, ttl=1_000)
    sync(other.store, one.store, 0.0)
    other.writes.put("k", "", 0.0)
    assert other.store.usage.value_bytes == 1_000
    run_until(other, 1.0 + EXPIRED_RETENTION + 2)
    assert (other.store.usage.value_bytes, held(other.store)) == (0, {"keys": 1})


def test_a_returning_node_is_not_sent_the_permanent_keys_that_lie_between_expired_ones(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(deltas, "MAX_HELD_RANGES", 10)
    writer, away = start(A), start(B)
    for number in range(50):
        writer.writes.put(f"permanent/{number}", "v", 0.0)
        writer.writes.put(f"short/{number}", "v", 0.0, ttl=1_000)
    sync(away.store, writer.store, 0.0)
    writer.writes.put("permanent/0", "now short", 0.0, ttl=1_000)
    run_until(writer, 100.0)
    assert sync(away.store, writer.store, 100.0) == 0
    assert away.store.fingerprint == writer.store.fingerprint
    run_until(away, 200.0)
    assert held(away.store) == {"keys": 49}


# Deleting hidden data


def test_a_delete_acts_on_hidden_keys_and_elements() -> None:
    owner, other = start(A), start(B)
    owner.writes.put("k", "v", 0.0, node_bound=True)
    owner.writes.set_add("s", ["e"], 0.0, node_bound=True)
    sync(other.store, owner.store, 0.0)
    other.store.leases.set_down("a", 1.0, down=True)
    assert other.writes.delete("k", 1.0) is not None
    assert len(other.writes.set_remove("s", ["e"], 1.0)) == 1
    other.store.leases.set_down("a", 2.0, down=False)
    assert (other.store.registers.get("k"), other.store.sets.elements("s")) == (None, {})


def test_deleting_an_expired_key_writes_a_tombstone_against_a_late_touch() -> None:
    engine = start()
    engine.writes.put("k", "v", 0.0, ttl=1)
    engine.tick(1.0)
    assert engine.writes.delete("k", 1.0).is_tombstone


# Set elements


def test_an_element_is_present_while_any_addition_lives_and_watchers_see_why_it_goes() -> None:
    one, other = start(A), start(B)
    one.writes.set_add("s", ["e"], 0.0, ttl=5_000)
    other.writes.set_add("s", ["e"], 0.0, ttl=9_000, node_bound=True)
    sync(one.store, other.store, 0.0)
    one.store.changes.set_watched(on=True)
    one.store.expire(6.0)
    assert one.store.changes.take_updates() == []
    one.store.leases.set_down("b", 6.0, down=True)
    one.store.leases.set_down("b", 7.0, down=False)
    one.store.expire(9.0)
    updates = [(one.present, str(one.cause)) for one in one.store.changes.take_updates() if isinstance(one, SetUpdate)]
    assert updates == [(False, "HIDDEN"), (True, "SHOWN"), (False, "EXPIRED")]


def test_a_node_bound_element_moves_to_the_next_generation_of_its_node() -> None:
    store = (engine := start()).store
    engine.writes.set_add("s", ["e"], 0.0, node_bound=True)
    former = store.origin
    store.start_generation(former.generation + 1)
    store.write(Kind.MEMBER, "a", Member(1, "a:1"), 1.0)
    (again,) = store.rewrite_leases(store.leases.bound_to(former, 1.0), 1.0)
    assert (store.sets.elements("s"), again.content[0]) == ({"e": (store.origin,)}, again.sequence)


# Windows and limits


def test_a_window_is_readable_for_keep_and_then_freed_with_its_receipts() -> None:
    engine = start()
    store, window = engine.store, engine.writes.current_window("hits", MINUTE_MS, 1.0)
    for number in range(1_500):  # several cleanup batches
        engine.writes.add(window, 1, 1.0, request_id=f"r{number}", keep=MINUTE_MS)
    engine.writes.add(window._replace(key="other"), 1, 1.0)
    assert list(store.windows.keys(*window[1:]).after()) == ["hits", "other"]
    assert (store.window_total(window, 119.9), store.window_total(window, 120.0)) == (1_500, 0)
    assert (store.fingerprint, list(store.counters.keys.after())) == (0, [])
    run_until(engine, 121.0 + EXPIRED_RETENTION - 1)
    assert held(store) == {"windows": 1, "receipts": 1_500}
    run_until(engine, 121.0 + EXPIRED_RETENTION + 2)
    assert (held(store), store.floor, list(store.windows.keys(*window[1:]).after())) == ({}, {}, [])


def test_an_increment_of_a_freed_window_counts_at_a_peer_that_still_holds_the_old_share():
    writer, peer = start(A), start(B)
    window = writer.writes.current_window("hits", MINUTE_MS, 0.0)
    writer.writes.add(window, 5, 0.0)
    sync(peer.store, writer.store, 0.0)
    later = 60.0 + EXPIRED_RETENTION + 1
    assert writer.store.forget_windows(later, DAY) == 1
    writer.store.wall_offset -= later  # the clock is set back, so the window is current again
    writer.writes.add(window, 1, later)
    sync(peer.store, writer.store, later)
    assert peer.store.counters.value(window) == 6


def test_a_limit_is_exact_and_a_retry_is_admitted_again_in_the_next_window() -> None:
    engine, rule = start(), RateLimit(3, MINUTE_MS)
    verdicts = [engine.writes.limit("k", rule, 1, 59.0, request_id=f"r{number}")[0] for number in range(5)]
    assert [(one.allowed, one.remaining) for one in verdicts] == [(True, 2), (True, 1), (True, 0), *[(False, 0)] * 2]
    written = engine.store.next_sequence
    assert engine.writes.limit("k", rule, 1, 59.5, request_id="r0")[0].allowed
    assert engine.writes.limit("k", rule, 1, 61.0, request_id="r2")[0] == (True, 3, 59_000)
    assert engine.writes.limit("k", rule, 0, 61.0) == ((True, 3, 59_000), None)
    assert engine.store.next_sequence == written


def test_a_sliding_limit_counts_the_previous_window_until_it_is_reset() -> None:
    engine, rule = start(), RateLimit(10, MINUTE_MS, sliding=True)
    engine.writes.limit("k", rule, 10, 59.0)
    assert engine.writes.limit("k", rule, 6, 90.0)[0] == (False, 5, 6_000)
    engine.writes.reset(engine.writes.current_window("k", MINUTE_MS, 90.0).earlier(), 90.0)
    assert engine.writes.limit("k", rule, 6, 90.0)[0].allowed


@pytest.mark.parametrize(("skew", "side"), [(10.1, "ahead of"), (-DAY, "behind")])
def test_a_node_with_a_wrong_clock_rejects_only_calls_that_depend_on_it(skew: float, side: str) -> None:
    engine = start()
    engine.writes.clock_skew = skew
    before = engine.store.next_sequence
    for call in (
        lambda: engine.writes.put_many([PutEntry("a", "v"), PutEntry("b", "v", 1_000)], 0.0),
        lambda: engine.writes.set_add("s", ["e"], 0.0, ttl=1_000),
        lambda: engine.writes.limit("k", RateLimit(1, 1_000), 1, 0.0),
    ):
        with pytest.raises(NotReadyError, match=side) as caught:
            call()
        assert caught.value.reason is Reason.CLOCK_WRONG
    assert engine.store.next_sequence == before
    assert engine.writes.put("k", "v", 0.0, node_bound=True).sequence == before


# Deleted counters


def test_a_deleted_counter_is_freed_and_a_concurrent_increment_survives() -> None:
    one, other = start(A, tombstone_retention=10.0), start(B)
    one.writes.add("n", 5, 0.0)
    other.writes.add("n", -2, 0.0)
    other.writes.add("gone", 1, 0.0)
    sync(one.store, other.store, 0.0)
    one.store.changes.set_watched(on=True)
    assert [len(one.writes.delete_counter(key, 0.0)) for key in ("n", "gone", "gone", "never")] == [2, 1, 0, 0]
    deleted = [
        (update.key, update.after)
        for update in one.store.changes.take_updates()
        if isinstance(update, CounterUpdate) and update.deleted
    ]
    assert (deleted, list(one.store.counters.keys.after())) == ([("n", 0), ("gone", 0)], [])
    other.writes.add("n", 7, 1.0)
    sync(one.store, other.store, 1.0)
    run_until(one, 360.0)  # it waits for the other node, which is no live member
    assert (one.store.counters.value("n"), held(one.store)) == (7, {"counters": 2})
    one.writes.add("n", 1, 360.0)
    sync(other.store, one.store, 360.0)
    assert (other.store.counters.value("n"), list(other.store.counters.keys.after())) == (8, ["n"])
    assert other.store.fingerprint == one.store.fingerprint


def test_a_deleted_share_is_purged_only_when_its_earlier_writes_are_covered() -> None:
    store = Store(A)
    store.merge([share("n", 2, 0, B, 2)], 0.0)
    store.write(Kind.COUNTER_RESET, ("n", B), Deletion(2, 0), 0.0)
    assert [store.purge(now, 1.0) for now in (5.0, 6.0)] == [0, 0]
    store.merge([share("n", 1, 0, B, 1)], 6.0)
    assert (store.purge(7.0, 1.0), held(store)) == (2, {})


def test_a_full_sync_drops_deleted_counters_in_pieces_and_never_shows_them_again() -> None:
    deleter, away = start(A, tombstone_retention=1.0), start(B)
    keys = [f"n{number}" for number in range(garbage.CLEANUP_BATCH_SIZE)]
    for key in keys:
        away.writes.add(key, 1, 0.0)
    sync(deleter.store, away.store, 0.0)
    for key in keys:
        deleter.writes.delete_counter(key, 0.0)
    sync(away.store, deleter.store, 0.0)
    deleter.writes.add("last", 1, 0.0)
    deleter.writes.delete_counter("last", 0.0)
    run_until(deleter, 5.0)
    away.store.changes.set_watched(on=True)
    sync(away.store, deleter.store, 5.0)
    assert (held(away.store), away.store.changes.take_updates()) == ({}, [])


def test_a_repair_omits_deleted_shares() -> None:
    engine = start()
    engine.writes.add("n", 1, 0.0)
    engine.writes.delete_counter("n", 0.0)
    kinds = [record.kind for record in engine.store.delta(Digest(), repair=True).records]
    assert kinds == [Kind.MEMBER, Kind.COUNTER_RESET]


def test_a_void_to_a_live_share_revives_a_dead_bundle() -> None:
    store, epoch = Store(C), Epoch(*A, 1)
    store.merge([Record(Kind.COUNTER_SHARE, ("n", epoch), A, 1, 1, (1, 0)), share("n", 1, 0, B, 1)], 0.0)
    store.write(Kind.COUNTER_RESET, ("n", epoch), Deletion(1, 0), 0.0)
    assert (store.counters.value("n"), store.tombstone_count) == (1, 2)
    store.merge([void("n", 1, (epoch, (1, 0)), (B, (1, 0)), B, 2)], 0.0)  # type: ignore[arg-type]
    assert (store.counters.value("n"), store.tombstone_count) == (0, 0)


# Mixed versions


# Capacity


def test_application_data_cannot_block_services_or_events(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(capacity, "SERVICE_RESERVE", 2)
    engine = start(limits=Limits(max_records=20))
    engine.writes.put_many([PutEntry(f"k{number}", "v") for number in range(20)], 0.0)
    engine.writes.put_many([PutEntry(f"\0web/{number}", b"", node_bound=True) for number in range(2)], 0.0)
    engine.writes.publish("topic", "v", "", 0.0)
    engine.set_tags({"still": "works"}, 0.0)
    for call in (
        lambda: engine.writes.put("one more", "v", 0.0),
        lambda: engine.writes.put("\0web/3", b"", 0.0, node_bound=True),
        lambda: engine.writes.publish("topic", "v", "", 0.0),
    ):
        with pytest.raises(LimitError):
            call()  # type: ignore[no-untyped-call]
    assert held(engine.store) == {"keys": 20, "services": 2, "events": 1}


def test_a_node_without_peers_keeps_a_bounded_number_of_bytes_for_them() -> None:
    engine, values = start(), [bytes([number]) * (1 << 20) for number in range(40)]
    references = [sys.getrefcount(value) for value in values]
    for number in range(len(values)):
        engine.writes.put("k", values[number], 0.0)
    run_until(engine, 2.0)
    kept = sum(
        after > before for after, before in zip([sys.getrefcount(value) for value in values], references, strict=True)
    )
    assert 0 < kept << 20 <= broadcast.MAX_RECENT_BYTES


def test_two_voids_between_the_same_shares_keep_a_partly_deleted_counter_whole() -> None:
    store = Store(C)
    store.merge([share("n", 2, origin=A), share("n", 2, origin=B), share("n", 5, origin=C, sequence=1)], 0.0)
    store.merge([Record(Kind.COUNTER_RESET, ("n", C), B, 2, 2, Deletion(5, 0))], 0.0)
    store.merge([void("n", 1, (A, (mark, 0)), (B, (mark, 0)), B, 2 + mark) for mark in (1, 2)], 0.0)
    assert (store.counters.value("n"), store.counters.deleted.dead_records) == (2, 2)


def test_a_forgotten_share_no_longer_counts_and_needs_no_void() -> None:
    store = Store(C)
    store.merge([share("n", 1, origin=A), share("n", 1, origin=B)], 0.0)
    slot: Any = void("n", 1, (A, (1, 0)), (B, (1, 0))).slot
    assert not store.counters.is_void_redundant(slot)
    store.forget(Kind.COUNTER_SHARE, ("n", A))
    assert store.counters.value("n") == 1
    assert store.counters.is_void_redundant(slot)


def test_a_superseded_receipt_leaves_its_successor_to_be_freed_with_the_window() -> None:
    windows, window = WindowRecords(Store(A).windows), Window("n", MINUTE_MS, 1)
    old, new = (Record(Kind.COUNTER_RECEIPT, (window, "id", A), A, number, number, None) for number in (1, 2))
    windows.add_record(old, 10.0)
    windows.add_record(new, 10.0)
    windows.remove_receipt(old)
    assert list(windows.pop_expired(10.0)) == [new, window]


def test_an_origin_is_no_longer_blocked_once_its_last_tombstone_is_dropped() -> None:
    tombstones = Tombstones()
    records = [Record(Kind.REGISTER, key, A, number, number, None) for number, key in enumerate("ab", 1)]
    for record in records:
        tombstones.keep(record, 0.0)
    for dot in tombstones.take_due(10.0, 1.0, 10):
        tombstones.block(dot)
    tombstones.drop(records[0].dot)
    assert tombstones.blocked == {A: {records[1].dot: None}}
    tombstones.drop(records[1].dot)
    assert not tombstones.blocked


def test_a_binary_element_leaves_the_pages_of_a_large_set() -> None:
    store = Store(C)
    elements = [number.to_bytes(2) for number in range(1, 3001)]
    store.merge([addition("s", element, A, number) for number, element in enumerate(elements, 1)], 0.0)
    assert next(store.sets.sort_keys("s"))[1] == elements[0]
    store.write(Kind.SET_ELEMENT, ("s", elements[0], A), (1, True), 0.0)
    assert next(store.sets.sort_keys("s"))[1] == elements[1]
