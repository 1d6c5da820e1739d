"""A node that was away while its data was replaced catches up with room for one copy, and loses nothing meanwhile."""

import random

import pytest

from gossip_grpc.core.engine import Engine, EngineSettings
from gossip_grpc.core.model.limits import Limits
from gossip_grpc.core.model.records import Kind, Member, Origin
from gossip_grpc.core.replica.invariants import Invariants
from gossip_grpc.core.sync.deferral import Deferral
from gossip_grpc.core.sync.inbound import InboundDelta
from gossip_grpc.node.wire import digests
from tests.core.test_engine import grown, notices
from tests.core.test_short_lived import start, sync
from tests.core.virtual import VirtualCluster
from tests.support.samples import A, B, C

LIMIT, VALUE = 1 << 20, bytes(10_000)
SETTINGS = EngineSettings(limits=Limits(max_data_bytes=LIMIT, chunk_bytes=20_000), tombstone_retention=100.0)


def put_all(engine, prefix, count, value=VALUE, now=0.0):
    for number in range(count):
        engine.writes.put(f"{prefix}{number}", value, now)


def delete_all(engine, prefix, count, now=0.0):
    for number in range(count):
        engine.writes.delete(f"{prefix}{number}", now)


@pytest.mark.parametrize("is_purged", [True, False], ids=["full sync", "deletes of a later origin"])
def test_a_returning_member_never_holds_the_old_and_the_new_data(is_purged, monkeypatch):
    cluster = grown(3, SETTINGS)
    away = cluster.engines["n2"]
    cluster.act("n0", lambda engine, now: (put_all(engine, "old", 80, now=now), put_all(engine, "kept", 5, "1", now)))
    assert cluster.pass_time(30, cluster.has_converged)
    cluster.partition("n2")
    cluster.act("n2", lambda engine, now: engine.writes.put("own", "v", now))
    cluster.act("n1", lambda engine, now: delete_all(engine, "old", 80, now))
    cluster.pass_time(300 if is_purged else 30)
    cluster.act("n0", lambda engine, now: (put_all(engine, "new", 80, now=now), put_all(engine, "kept", 5, now=now)))
    cluster.pass_time(10)
    sizes, merge = [], InboundDelta.merge

    def merge_and_look(*arguments, **options):
        assert all(away.store.registers.get(f"kept{number}") for number in range(5))
        sizes.append(away.store.usage.memory_bytes)
        return merge(*arguments, **options)

    monkeypatch.setattr(InboundDelta, "merge", merge_and_look)
    cluster.lose(0.0)
    assert cluster.pass_time(120, cluster.has_converged)
    assert LIMIT < max(sizes) < 1.1 * LIMIT
    assert [name for name, _ in notices(cluster, "made room for a sync")] == ["n2"]
    assert [set(cluster.values(key).values()) for key in ("own", "old0", "new79")] == [{"v"}, {None}, {VALUE}]


def test_an_interrupted_sync_has_dropped_only_what_the_sender_has_deleted():
    here, there, other = start(B), start(A), start(C)
    for key in "deleted", "replaced", "removed here":
        there.writes.put(key, "old", 0.0)
    there.writes.put("session", VALUE, 0.0, ttl=10**10)
    there.writes.set_add("set", ["removed", "added again"], 0.0)
    for key in "deleted counter", "counter", "reset counter":
        there.writes.add(key, 1, 0.0)
    there.writes.reset("reset counter", 0.0)
    there.writes.add("reset counter", 1, 0.0)
    there.writes.delete("removed here", 0.0)
    sync(here.store, there.store, 0.0)
    here.writes.put("own", "v", 0.0)
    there.writes.put("filler", VALUE, 0.0)
    there.writes.apply_batch((), ["deleted", "session"], 0.0)
    there.writes.put("replaced", VALUE, 0.0)
    there.writes.set_remove("set", ["removed", "added again"], 0.0)
    for key in "deleted counter", "reset counter":
        there.writes.delete_counter(key, 0.0)
    other.writes.set_add("set", ["added again"], 0.0)
    other.writes.add("counter", 1, 0.0)
    there.store.purge(1e6, 1.0)
    sync(there.store, other.store, 1e6)

    chunks = [digests.decode_delta(one) for one in digests.encode_delta(there.store.delta(here.store.digest()), 1)]
    assert chunks[0].header.full
    invariants = Invariants(here.store)
    inbound = InboundDelta(here.store, chunks[0].header, Deferral(here.store, 1))
    for chunk in chunks:
        inbound.merge(chunk.records, 1e6, superseded=chunk.superseded)
    while inbound.drop_batch():
        pass

    registers, counters = here.store.registers, here.store.counters
    assert inbound.has_deferred
    assert invariants.find_violations() == []
    assert [(one := registers.get(key)) and one.content for key in ("deleted", "replaced", "own")] == [None, "old", "v"]
    assert [here.store.sets.contains("set", one, 1e6) for one in ("removed", "added again")] == [False, True]
    assert [counters.value(key) for key in ("deleted counter", "counter", "reset counter")] == [0, 1, 1]
    assert here.store.get(Kind.REGISTER, "removed here").is_tombstone
    assert here.store.usage.value_bytes < 2 * len(VALUE)
    sync(here.store, there.store, 1e6)
    sync(there.store, here.store, 1e6)
    assert here.store.digest().fingerprint == there.store.digest().fingerprint


def test_a_small_node_takes_no_more_of_a_first_sync_than_it_needs_to_refuse_it():
    cluster = VirtualCluster()
    large = EngineSettings(limits=Limits(chunk_bytes=20_000))
    member = Member(0, "n0:1", max_data_bytes=large.limits.max_data_bytes)
    cluster.adopt("n0", Engine(Origin("n0", 1), member, large, random.Random(0), cluster.now))
    cluster.act("n0", lambda engine, now: put_all(engine, "key", 500, now=now))
    small = cluster.add("n1", SETTINGS, seeds=("n0",))
    cluster.pass_time(10)
    assert "too small for the cluster's data" in small.writes.capacity.overflow
    assert not small.ready
    assert small.store.usage.memory_bytes < 1.2 * LIMIT
