"""A node broadcasts no cached record that its store has purged, since the other nodes would apply it unevenly."""

import pytest

from gossip_grpc.core.messages import Have, Records
from gossip_grpc.core.model.records import Kind
from gossip_grpc.core.writing.writes import PutEntry
from tests.core.test_short_lived import start
from tests.core.virtual import VirtualCluster
from tests.support.samples import A, B

LATER = 100.0
"""A time by which a value with a TTL of a second can be purged."""


def purge(engine):
    engine.store.expire(LATER)
    assert engine.store.purge(LATER, 0.0)


def take_messages(engine):
    return [send.message for send in engine.broadcast.take_sends(LATER)]


def offered_to_new_link(engine):
    """Return the dots that are announced or sent to a new neighbour."""
    engine.broadcast.on_link_up("new")
    messages = [send.message for send in engine.broadcast.take_sends(LATER) if send.node_id == "new"]
    announced = {dot for one in messages if isinstance(one, Have) for dot in one.dots}
    return announced | {record.dot for one in messages if isinstance(one, Records) for record in one.records}


@pytest.mark.parametrize("was_alone", [False, True])
def test_a_new_neighbour_is_offered_the_records_that_remain_and_no_purged_one(was_alone):
    engine = start(A)
    if not was_alone:
        engine.broadcast.on_link_up("old")
    expired = engine.writes.put("expired", "v", 0.0, ttl=1000)
    deleted = engine.writes.put("deleted", "v", 0.0), engine.writes.delete("deleted", 0.0)
    kept = engine.writes.put("kept", "old", 0.0), engine.writes.put("kept", "new", 0.0)
    take_messages(engine)
    purge(engine)
    offered = offered_to_new_link(engine)
    assert offered >= {record.dot for record in kept}
    assert offered.isdisjoint(record.dot for record in (expired, *deleted))


def test_a_purged_record_is_withheld_after_an_older_write_has_taken_its_slot():
    engine, older = start(B), start(A).writes.put("k", "older", 0.0, ttl=3_600_000)
    purged = engine.writes.put("k", "newer", 1.0, ttl=1000)
    purge(engine)
    engine.store.merge([older], LATER)
    assert engine.store.get(Kind.REGISTER, "k") is older
    assert purged.dot not in offered_to_new_link(engine)


def test_an_expired_record_is_offered_until_it_is_purged_and_is_not_sent_afterwards():
    engine = start(A)
    engine.broadcast.on_link_up("old")
    record = engine.writes.put("k", "v", 0.0, ttl=1000)
    take_messages(engine)
    engine.store.expire(LATER)
    assert record.dot in offered_to_new_link(engine)
    purge(engine)
    engine.broadcast.on_graft("new", [record.dot])
    assert not take_messages(engine)


def test_a_batch_is_withheld_if_any_of_its_records_is_purged():
    engine = start(A)
    records = engine.writes.put_many([PutEntry("short", "v", ttl=1000), PutEntry("kept", "v")], 0.0)
    purge(engine)
    assert offered_to_new_link(engine).isdisjoint(record.dot for record in records)


@pytest.mark.parametrize("seed", [3, 6])
def test_all_nodes_keep_a_put_with_a_ttl_whose_rival_was_purged_during_a_partition(seed):
    cluster = VirtualCluster(seed)
    cluster.grow(6)
    cluster.pass_time(10)
    cluster.partition("n0", "n1", "n2")
    cluster.pass_time(20)
    cluster.act("n0", lambda engine, now: engine.writes.put("k", "long", now, ttl=3_600_000))
    cluster.pass_time(1)
    cluster.act("n5", lambda engine, now: engine.writes.put("k", "short", now, ttl=1000))
    cluster.pass_time(70)
    assert cluster.engines["n5"].store.get(Kind.REGISTER, "k") is None
    cluster.network.heal()
    cluster.pass_time(60)
    assert all(cluster.values("k").values())
