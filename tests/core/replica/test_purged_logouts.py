"""Nodes touch one key while it is deleted, lose rumors, and purge every tombstone as soon as they may."""

import random

import pytest

from gossip_grpc.core.model.records import Kind
from gossip_grpc.core.replica.lineages import end_orphans
from tests.core.test_short_lived import start, sync
from tests.support.samples import A, B, C


def play(seed):
    """Return the steps of a random schedule, and the nodes that still show the key once all have synced."""
    rng, engines = random.Random(seed), [start(origin) for origin in (A, B, C)]
    stores, steps = [engine.store for engine in engines], []
    written = [engines[0].writes.put("k", "ann", 0.0, ttl=60_000)]
    for store in stores[1 : rng.choice([2, 3, 3])]:
        sync(store, stores[0], 0.0)
    deleted_at = rng.randrange(4)
    for number in range(16):
        here, there = rng.sample(range(3), 2)
        step = "delete" if number == deleted_at else rng.choice(["touch", "rumor", "sync", "sync", "purge", "purge"])
        steps.append(f"{step} {here} {there}")
        if step == "delete":
            written.append(stores[0].write(Kind.REGISTER, "k", None, 0.0))
        elif step == "touch" and (record := engines[here].writes.touch("k", 90_000 + number, 0.0)):
            written.append(record)
        elif step == "rumor":
            stores[here].merge([rng.choice(written[-3:])], 0.0)
        elif step == "sync":
            sync(stores[here], stores[there], 0.0)
        elif step == "purge":
            stores[here].purge(0.0, 0.0)
        written += end_orphans(stores[here], 0.0)
    for here, there in 3 * [(here, there) for here in stores for there in stores if here is not there]:
        sync(here, there, 0.0)
        end_orphans(here, 0.0)
    return steps, [store.origin.node_id for store in stores if store.registers.get("k")]


def test_no_node_keeps_a_touch_of_a_deleted_key():
    for seed in range(300):
        steps, showing = play(seed)
        assert not showing, (seed, steps)


def test_a_touch_ends_although_its_node_learns_of_the_delete_only_from_a_peer_that_lacks_the_touch():
    engines = [start(origin) for origin in (A, B, C)]
    deleter, peer, toucher = stores = [engine.store for engine in engines]
    engines[0].writes.put("k", "ann", 0.0, ttl=60_000)
    sync(toucher, deleter, 0.0)
    engines[0].writes.delete("k", 0.0)
    engines[2].writes.touch("k", 90_000, 0.0)
    sync(peer, deleter, 0.0)
    sync(deleter, toucher, 0.0)
    end_orphans(deleter, 0.0)
    for store in stores:
        store.purge(0.0, 0.0)
    for here, there in (toucher, peer), (peer, deleter), (toucher, deleter):
        sync(here, there, 0.0)
    assert toucher.registers.get("k") is None


def test_a_put_that_arrives_after_its_expired_touch_does_not_end_a_later_touch():
    writer, toucher, other = start(A), start(B), start(C)
    put = writer.writes.put("k", "ann", 0.0, ttl=100)
    toucher.store.merge([put], 0.0)
    other.store.merge([toucher.writes.touch("k", 200, 0.0)], 0.0)
    later = toucher.writes.touch("k", 60_000, 0.0)
    other.store.expire(1.0)
    other.store.merge([put], 1.0)
    end_orphans(other.store, 1.0)
    other.store.merge([later], 1.0)
    assert other.store.registers.get("k") is later


@pytest.mark.parametrize("order", [1, -1])
def test_one_tombstone_ends_the_late_touches_of_several_versions(order):
    writer, toucher, deleter = start(A), start(B), start(C)
    touches = []
    for value in "ann", "bob":
        writer.writes.put("k", value, 0.0, ttl=60_000)
        for engine in toucher, deleter:
            sync(engine.store, writer.store, 0.0)
        touches.append(toucher.writes.touch("k", 90_000, 0.0))
    deleter.writes.delete("k", 0.0)
    deleter.store.merge(touches[::order], 0.0)
    toucher.store.merge(end_orphans(deleter.store, 0.0), 0.0)
    assert toucher.store.registers.get("k") is None
