"""One number orders the values of a key, and no two writes share it."""

import pytest

from gossip_grpc.core.model.atomic_batches import is_same_batch
from gossip_grpc.core.model.lamport import LANES, TICKS_PER_SECOND, LamportClock
from gossip_grpc.core.model.records import Kind, Origin, flags_of, version_of
from gossip_grpc.core.replica.lineages import MAX_ROOT_AGE, derive_conditional
from gossip_grpc.core.writing.writes import PutEntry
from tests.core.test_short_lived import start, sync
from tests.support.samples import A, B, C, member


def start_hybrid(origin):
    engine = start(origin)
    engine.store.merge([member(one, has_hybrid_clock=True) for one in (A, B, C) if one.node_id != origin.node_id], 0.0)
    engine.write_order.is_hybrid = True
    engine.write_order.update_members(engine.store.members(), ())
    return engine


def update(store, ticks=0):
    store.clock.witness(store.clock.time + ticks)
    clock = store.clock.tick_odd()
    return store.write(Kind.REGISTER, "k", "v", 0.0, clock=clock, lineage=derive_conditional(store, "k", clock, 0.0))


def test_the_version_rises_when_a_plain_write_beats_later_conditional_ones():
    one, other = start_hybrid(A), start_hybrid(B)
    first = one.writes.put("k", "first", 1.0)
    sync(other.store, one.store, 1.0)
    plain = other.writes.put("k", "plain", 1.01)
    updates = [update(one.store, TICKS_PER_SECOND) for _ in range(100)]
    one.store.merge([plain], 2.0)
    assert one.store.registers.get("k") is plain
    assert plain.clock < updates[-1].clock
    versions = list(map(version_of, [first, *updates, plain]))
    assert versions == sorted(set(versions))


def test_the_version_follows_a_root_that_has_aged():
    engine = start_hybrid(A)
    engine.writes.put("k", "first", 1.0)
    record = update(engine.store, 2 * MAX_ROOT_AGE)
    assert 0 < version_of(record) - record.lineage.root_clock <= 2


def test_nodes_that_count_on_from_a_clock_that_is_ahead_share_no_version():
    engines, versions = [start_hybrid(origin) for origin in (A, B, C)], []
    for ahead in range(10**9, 10**9 + 2_000, 101):
        for engine in engines:
            engine.store.clock.witness(ahead)
            versions.append(version_of(engine.writes.put("k", "v", 0.0)))
            versions.append(version_of(update(engine.store)))
        assert len(set(versions[-6::2])) == 3
    assert set(versions[::2]).isdisjoint(versions[1::2])


def start_among(count, number):
    origins = [Origin(f"n{index:03}", 1) for index in range(count)]
    engine = start(origins.pop(number))
    engine.store.merge([member(one, has_hybrid_clock=True) for one in origins], 0.0)
    engine.write_order.is_hybrid = True
    engine.write_order.update_members(engine.store.members(), ())
    engine.store.clock.witness(10**9)
    return engine


def test_the_members_of_a_large_cluster_share_no_version():
    engines = [start_among(100, number) for number in range(0, 100, LANES)]
    assert len({version_of(engine.writes.put("k", "v", 1.0)) for engine in engines}) == len(engines)


def test_a_burst_of_writes_in_a_large_cluster_takes_few_ticks():
    engine = start_among(100, 50)
    clocks = [engine.writes.put("k", "v", 1.0).clock for _ in range(3)]
    assert clocks[2] - clocks[0] == 4 * LANES


def test_concurrent_bulk_loads_share_no_version():
    entries = [PutEntry(f"k{number}", "v") for number in range(1_000)]
    one, other = (set(map(version_of, start_among(2, number).writes.put_many(entries, 1.0))) for number in range(2))
    assert one.isdisjoint(other)


def test_a_lane_costs_a_write_few_ticks_and_a_logical_clock_none():
    hybrid, logical = LamportClock(), LamportClock()
    hybrid.uses_wall_time = True
    assert [hybrid.tick_in_lane(0.0) for _ in range(2)] == [2 * LANES, 4 * LANES]
    assert [logical.tick_in_lane(0.0), logical.tick_odd()] == [1, 2]


@pytest.mark.parametrize(("level", "is_near_root"), [(13, False), (14, True)])
def test_a_conditional_write_has_its_clock_while_a_member_would_drop_the_version(level, is_near_root):
    engine = start_hybrid(A)
    engine.store.merge([member(B, 2, incarnation=2, level=level)], 0.0)
    engine.writes.put("k", "first", 1.0)
    record = update(engine.store, 1_000)
    assert (version_of(record) < record.clock) == is_near_root


def test_touches_keep_their_versions_and_form_no_batch():
    engine = start_hybrid(A)
    batch = engine.writes.put_many([PutEntry(key, "v", 60_000) for key in "ab"], 0.0)
    touches = [engine.writes.touch(key, 90_000, 0.0) for key in "ab"]
    assert list(map(version_of, touches)) == list(map(version_of, batch))
    assert (is_same_batch(*batch), is_same_batch(*touches), is_same_batch(batch[1], touches[0])) == (True, False, False)


def test_a_node_bound_key_keeps_its_flags_in_a_new_generation():
    engine = start()
    records = engine.writes.put_many([PutEntry("k", "v", 0, True, 7), PutEntry("plain", "v", 0, True)], 0.0)
    engine.store.start_generation(engine.store.origin.generation + 1)
    rewritten = engine.store.rewrite_leases(records, 1.0)
    assert list(map(flags_of, rewritten)) == [7, 0]
    assert engine.store.get(Kind.REGISTER, "k") is rewritten[0]
