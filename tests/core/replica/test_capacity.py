"""A store rejects growth at its limits and when its process is short of memory, but keeps the cluster working."""

import pytest

from gossip_grpc.core.model.fence_keys import FENCE_PREFIX
from gossip_grpc.core.model.limits import LOCK_PREFIX, LOCK_RESERVE, Limits
from gossip_grpc.core.replica.capacity import BYTE_RESERVES, ProcessMemory
from gossip_grpc.core.replica.usage import DataType
from gossip_grpc.core.writing.writes import PutEntry
from gossip_grpc.errors import LimitError
from tests.core.test_eviction import MIB, fill
from tests.core.test_short_lived import run_until, start
from tests.support.samples import B, C, lease, member, register

RESERVED_WRITES = {
    DataType.SERVICES: lambda writes, name: writes.put(f"\0web/{name}", b"", 0.0, node_bound=True),
    DataType.LOCKS: lambda writes, name: writes.put(LOCK_PREFIX + name, b"", 0.0, ttl=9_000),
    DataType.EVENTS: lambda writes, name: writes.publish("topic", "", name, 0.0),
    DataType.RECEIPTS: lambda writes, name: writes.add("counter", 1, 0.0, request_id=name),
}


@pytest.mark.parametrize("data_type", RESERVED_WRITES)
def test_a_reserve_is_bounded_in_bytes(data_type):
    engine = start(limits=Limits(max_data_bytes=MIB))
    engine.writes.add("counter", 1, 0.0)
    fill(engine)
    with pytest.raises(LimitError, match="max_data_bytes"):  # noqa: PT012  any write may be the last
        for number in range(1_000):
            RESERVED_WRITES[data_type](engine.writes, str(number).zfill(100))
    assert engine.store.usage.bytes_of_type(data_type) == pytest.approx(BYTE_RESERVES[data_type] * MIB, rel=0.06)


def test_a_full_store_renews_and_deletes_but_adds_no_ttl():
    engine = start(limits=Limits(max_data_bytes=MIB))
    engine.store.merge([lease("\0web/1", "v", B, node_bound=True)], 0.0)
    engine.writes.put("session", "v", 0.0, ttl=1_000)
    engine.writes.set_add("set", ["element"], 0.0)
    keys = fill(engine)
    engine.writes.put("session", "w", 0.0, ttl=1_000)
    engine.writes.put("\0web/1", "v", 0.0, node_bound=True)
    engine.writes.set_remove("set", ["element"], 0.0)
    engine.writes.put(FENCE_PREFIX + "x" * 200_000, "", 0.0, needs_room=False)
    with pytest.raises(LimitError):
        engine.writes.put(keys[0], "v", 0.0, ttl=1_000)
    assert engine.writes.apply_batch((), keys, 0.0)


def test_a_small_member_restricts_no_other():
    engine = start(limits=Limits(max_data_bytes=9 * MIB))
    engine.store.merge([member(B, max_data_bytes=MIB)], 0.0)
    engine.writes.capacity.update()
    engine.writes.put_many([PutEntry(f"k{number}", bytes(MIB)) for number in range(8)], 0.0)
    assert engine.writes.capacity.max_bytes == 9 * MIB


@pytest.mark.parametrize(
    ("larger_limit", "is_joining", "used", "must_stop"),
    [(9 * MIB, True, 1, True), (9 * MIB, False, 1, False), (9 * MIB, False, 99, True), (MIB, True, 99, False)],
)
def test_only_a_smaller_member_stops_for_the_data_of_others(larger_limit, is_joining, used, must_stop):
    engine = start(limits=Limits(max_data_bytes=MIB))
    capacity = engine.writes.capacity
    capacity.watch_process(lambda: ProcessMemory(used * MIB, 100 * MIB))
    engine.store.merge([member(B, max_data_bytes=larger_limit), register("fits", bytes(MIB), C)], 0.0)
    capacity.check_overflow(is_joining=is_joining)
    assert not capacity.overflow
    engine.store.merge([register("more", bytes(MIB), C, 2)], 0.0)
    capacity.check_overflow(is_joining=True) if is_joining else capacity.update()
    assert ("that of the member b is 9.0 MiB" in capacity.overflow) == bool(capacity.overflow) == must_stop


def test_a_store_follows_a_new_limit():
    engine = start(limits=Limits(max_data_bytes=MIB))
    fill(engine)
    engine.writes.capacity.resize(2 * MIB)
    engine.writes.put("more", bytes(MIB // 2), 0.0)
    engine.writes.capacity.resize(MIB)
    with pytest.raises(LimitError, match=r"max_data_bytes is 1\.0 MiB"):
        engine.writes.put("even more", "v", 0.0)


def test_a_process_near_its_limit_stops_growing_whatever_the_estimate_says_and_reuses_freed_memory():
    engine = start()
    peak = 0

    def read_memory():  # a key takes thrice its estimate, and the allocator returns nothing
        nonlocal peak
        peak = max(peak, 1_100 * engine.store.live_count + 720 * engine.store.tombstone_count)
        return ProcessMemory(5 * MIB + peak, 10 * MIB)

    engine.writes.capacity.watch_process(read_memory)
    keys = fill(engine)
    assert 0.84 < read_memory().used / (10 * MIB) < 0.87
    with pytest.raises(LimitError, match=r"its process uses \d of the 10 MiB"):
        engine.writes.put("one more", "v" * 1_000, 0.0)
    for key in keys:
        engine.writes.delete(key, 0.0)
        if engine.store.tombstone_count % 100 == 0:
            run_until(engine, engine.store.now + 1.0)
    run_until(engine, engine.store.now + 60.0)
    assert len(fill(engine, engine.store.now, "n")) > 0.95 * len(keys)
    peak = 5 * MIB
    engine.writes.apply_batch((), list(engine.store.registers.keys.after()), engine.store.now)
    run_until(engine, engine.store.now + 60.0)
    assert len(fill(engine, engine.store.now, "m")) == pytest.approx(len(keys) / 2, rel=0.05)


def test_locks_fill_their_reserve_and_the_rest_but_the_reserve_takes_no_room_from_keys():
    engine = start(limits=Limits(max_records=LOCK_RESERVE + 10))
    for number in range(LOCK_RESERVE + 10):
        engine.writes.put(f"{LOCK_PREFIX}{number}", b"", 0.0, ttl=9_000)
    with pytest.raises(LimitError):
        engine.writes.put(f"{LOCK_PREFIX}further", b"", 0.0, ttl=9_000)
    assert engine.writes.put("key", "value", 0.0)


def test_a_process_at_its_limit_resets_no_counter():
    engine = start()
    engine.writes.add("counter", 1, 0.0)
    engine.writes.capacity.watch_process(lambda: ProcessMemory(96, 100))
    with pytest.raises(LimitError):
        engine.writes.reset("counter", 0.0)
    engine.writes.capacity.watch_process(lambda: ProcessMemory(90, 100))
    assert engine.writes.reset("counter", 0.0)


def test_a_process_at_its_limit_deletes_counters_as_fast_as_it_purges_them():
    engine = start()
    keys = [f"counter{number}" for number in range(1_500)]
    for key in keys:
        engine.writes.add(key, 1, 0.0)
    engine.writes.capacity.watch_process(lambda: ProcessMemory(96, 100))
    for key in keys[:1_000]:
        engine.writes.delete_counter(key, 0.0)
    with pytest.raises(LimitError):
        engine.writes.delete_counter(keys[1_000], 0.0)
    run_until(engine, 60.0)
    assert engine.writes.delete_counter(keys[1_000], 60.0)


@pytest.mark.parametrize("limits", [Limits(max_data_bytes=MIB), Limits(max_records=2_000)])
def test_a_batch_that_repeats_a_key_is_credited_with_its_old_value_once(limits):
    engine = start(limits=limits)
    engine.writes.put("pad", bytes(MIB // 2), 0.0)
    batch = [*[PutEntry("pad", "")] * 3, PutEntry("new", bytes(MIB // 2)), PutEntry("pad", bytes(MIB // 2))]
    with pytest.raises(LimitError):
        engine.writes.put_many(batch, 0.0)
