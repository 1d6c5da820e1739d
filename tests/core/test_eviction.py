"""Tombstones yield to live data, and deleted data stays deleted."""

import pytest

from gossip_grpc.common.request_ids import format_request_id
from gossip_grpc.core.cleanup.eviction import CATCH_UP_PERIOD, CHECK_EVERY_TOMBSTONES, EvictionPolicy
from gossip_grpc.core.maintenance import RECEIPTS_EVICTED_EVENT
from gossip_grpc.core.model.fence_keys import key_of_fence
from gossip_grpc.core.model.limits import LOCK_PREFIX, Limits
from gossip_grpc.core.model.records import Kind
from gossip_grpc.core.replica.capacity import ProcessMemory
from gossip_grpc.core.replica.garbage import CLEANUP_BATCH_SIZE
from gossip_grpc.core.writing.writes import PutEntry
from gossip_grpc.errors import LimitError
from gossip_grpc.node.discovery.fences import FENCE_TTL
from gossip_grpc.node.server.diagnostics.capacity import list_capacity_problems
from tests.core.test_short_lived import held, run_until, start
from tests.core.test_sync_state import Cluster
from tests.support.samples import B, lease, member, register

MIB = 1 << 20


def put_and_delete(engine, keys, now=0.0):
    engine.writes.put_many([PutEntry(key, "v") for key in keys], now)
    engine.writes.apply_batch((), keys, now)


def fill(engine, now=0.0, prefix="k"):
    for number in range(10**6):
        try:
            engine.writes.put(f"{prefix}{number}", "v", now)
        except LimitError:
            return [f"{prefix}{earlier}" for earlier in range(number)]
    pytest.fail("the node has no limit")


def test_tombstones_beyond_their_share_go_after_a_minute_and_the_newest_stay():
    engine = start(limits=Limits(max_records=1_000))
    put_and_delete(engine, [f"old{number}" for number in range(300)])
    put_and_delete(engine, [f"new{number}" for number in range(10)], 1.0)
    run_until(engine, 50.0)
    assert engine.store.tombstone_count == 310
    run_until(engine, 300.0)
    assert sorted(record.slot for record, _ in engine.store.tombstones.values()) == [f"new{n}" for n in range(10)]


def test_released_locks_displace_no_delete_of_a_key():
    engine = start(limits=Limits(max_records=1_000))
    put_and_delete(engine, [f"k{number}" for number in range(8)])
    put_and_delete(engine, [f"{LOCK_PREFIX}{number}" for number in range(300)], 30.0)
    run_until(engine, 300.0)
    assert held(engine.store) == {"keys": 8, "locks": 2}


def test_deleting_all_keys_of_a_full_node_takes_little_more_room_and_then_frees_it():
    engine = start(limits=Limits(max_data_bytes=8 * MIB))
    run_until(engine, 2.0)
    keys, peak = fill(engine, 2.0), 0
    for first in range(0, len(keys), CHECK_EVERY_TOMBSTONES):
        engine.writes.apply_batch((), keys[first : first + CHECK_EVERY_TOMBSTONES], 2.0)
        peak = max(peak, engine.store.usage.memory_bytes)
        run_until(engine, 2.0)
    assert peak < 1.2 * 8 * MIB
    run_until(engine, 62.0)
    assert len(fill(engine, 62.0, "n")) > 0.98 * len(keys)


def test_the_values_of_deleted_keys_with_a_ttl_count_towards_the_share_of_tombstones():
    engine, writer = start(limits=Limits(max_data_bytes=16 * MIB)), start(B)
    puts = [PutEntry(f"upload/{number}", "x" * 200_000, 86_400_000) for number in range(80)]
    engine.store.merge(writer.writes.put_many(puts, 0.0), 0.0)
    engine.store.learn_context(writer.store.context)
    engine.writes.apply_batch((), [put.key for put in puts], 1.0)
    run_until(engine, 300.0)
    assert engine.store.usage.memory_bytes < 0.02 * 16 * MIB


def test_an_absent_member_gives_tombstones_half_of_the_room_and_status_says_when_that_is_too_little():
    cluster = Cluster("cluster 3", "at 1s crash n3 disk", "at 200s restart n3")
    cluster.run_until(20)
    engine = cluster.engine("n1")
    engine.writes.capacity.max_records = 1_000
    put_and_delete(engine, [f"k{number}" for number in range(400)], 20.0)
    cluster.run_until(100)
    assert (engine.store.tombstone_count, list(list_capacity_problems(engine))) == (400, [])
    put_and_delete(engine, [f"more{number}" for number in range(200)], 100.0)
    cluster.run_until(190)
    assert engine.store.tombstone_count == 500
    assert "purged deletes from the absence of n3" in next(list_capacity_problems(engine))
    cluster.run_until(190 + CATCH_UP_PERIOD)
    assert engine.store.tombstone_count == 500
    cluster.run_until(230 + CATCH_UP_PERIOD)
    assert (engine.store.tombstone_count, list(list_capacity_problems(engine))) == (10, [])


def test_a_deleted_counter_is_evicted_once_every_node_of_a_share_has_confirmed_the_delete():
    lines = "at 1s n1 add c 1", "at 1s n2 add c 2", "at 1s n3 add c 4", "at 3s cut n1 n2 | n3"
    cluster = Cluster("cluster 3 evict=1s", *lines, "at 4s n2 counter-delete c", "at 30s heal")
    cluster.run_until(29)
    assert [held(cluster.hosts[name].store) for name in ("n1", "n2")] == [{"counters": 2}] * 2
    cluster.engine("n3").writes.capacity.max_records = 0
    cluster.run_until(200)
    assert [held(host.store) for host in cluster.live_hosts()] == [{}] * 3


def test_the_share_of_an_earlier_generation_is_evicted_only_while_all_members_are_reachable():
    lines = "at 1s n1 add c 1", "at 1s n1 add d 1", "at 3s crash n1", "at 4s restart n1", "at 20s n2 counter-delete c"
    absence = "at 40s crash n3 disk", "at 60s n2 counter-delete d", "at 110s restart n3"
    cluster = Cluster("cluster 3 evict=1s", *lines, *absence)
    cluster.run_until(100)
    assert {record.slot[0] for record, _ in cluster.hosts["n2"].store.tombstones.values()} == {"d"}
    cluster.run_until(200)
    assert held(cluster.hosts["n2"].store) == {}


@pytest.mark.parametrize(("generation", "kept"), [(None, 1), (0, 1), (2, 0)])
def test_an_abandoned_value_is_evicted_only_once_its_node_has_a_later_generation(generation, kept):
    engine = start(eviction=EvictionPolicy(0.0, 0.0))
    members = [] if generation is None else [member(B._replace(generation=generation))]
    engine.store.merge([lease("k", "v", B, node_bound=True), *members], 0.0)
    engine.store.learn_context({B: 1})
    run_until(engine, 70.0)
    assert engine.store.tombstone_count == kept


def test_spent_request_ids_yield_to_live_data_newest_first_and_chosen_ones_never():
    cluster = Cluster("cluster 3", "at 1s crash n3")
    cluster.run_until(20)
    engine = cluster.engine("n1")
    ids = [format_request_id(f"{number:032}", 5) for number in range(100)]
    for request_id in (*ids, "order-1"):
        engine.writes.add("c", 1, 20.0, request_id=request_id)
    cluster.run_until(100)
    assert len(engine.store.receipts) == 101
    engine.writes.capacity.watch_process(lambda: ProcessMemory(9 * MIB, 10 * MIB))
    engine.tick(engine.scheduler.timer.deadline)
    assert RECEIPTS_EVICTED_EVENT in [getattr(effect, "event", "") for effect in engine.effects()]
    kept = [record.slot[1] for record in engine.store.records() if record.kind is Kind.COUNTER_RECEIPT]
    assert 1 < len(kept) < 60
    assert kept == [*ids[: len(kept) - 1], "order-1"]


def test_a_fence_outlasts_its_record_only_briefly():
    engine = start()
    keys = [f"\0web/{number}" for number in range(CLEANUP_BATCH_SIZE + 2)]
    engine.store.merge([register(keys[0], "claims", B), register(keys[1], None, B, 2)], 0.0)
    for key in keys:
        engine.writes.put(key_of_fence(key, "a"), b"stamps", 0.0, ttl=FENCE_TTL)
    engine.writes.clock_skew = 60.0
    run_until(engine, 100.0)
    engine.writes.clock_skew = 0.0
    run_until(engine, 150.0)
    assert all(engine.store.registers.get(key_of_fence(key, "a")) for key in keys)
    run_until(engine, 220.0)
    assert [key for key in keys if engine.store.registers.get(key_of_fence(key, "a"))] == keys[:1]


def test_a_full_replica_is_overflowing_until_a_sync_settles_the_deletes_that_it_has_received():
    engine = start(limits=Limits(max_data_bytes=MIB))
    keys, tombstones = fill(engine), engine.store.tombstones
    engine.store.merge([register(key, None, B, number, 10**6) for number, key in enumerate(keys, 1)], 0.0)
    assert not tombstones.is_overflowing
    run_until(engine, 2.0)
    assert tombstones.is_overflowing
    engine.store.learn_context({B: len(keys)})
    run_until(engine, 4.0)
    assert (tombstones.is_overflowing, engine.store.usage.memory_bytes < 1.1 * MIB) == (False, True)


def test_a_retention_that_is_shorter_than_the_retries_drops_a_receipt_once():
    engine = start()
    engine.writes.add("c", 1, 0.0, request_id=format_request_id("0" * 32, 60))
    assert [engine.store.garbage.forget_receipts(now, 1.0, 0) for now in (2.0, 200.0)] == [1, 0]
