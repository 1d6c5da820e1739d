"""Touches and conditional writes never undo a plain write, also through early purges."""

import pytest

from gossip_grpc.core.cleanup.eviction import CATCH_UP_PERIOD
from gossip_grpc.core.model.records import Kind, Record, flags_of, value_of
from gossip_grpc.core.replica import lineages
from gossip_grpc.core.replica.lineages import MAX_ROOT_AGE, derive_conditional
from gossip_grpc.core.writing.writes import PutEntry
from gossip_grpc.errors import LocalError
from tests.core.conditions.scenarios import DECLARED, DISKS, act, play
from tests.core.test_short_lived import held, run_until, start, sync
from tests.core.test_sync_state import Cluster
from tests.support.samples import A, B, C


def read(store):
    record = store.registers.get("k")
    return None if record is None else value_of(record)


def update(store, value):
    """Make a conditional write as a deciding member does."""
    clock = store.clock.tick()
    return store.write(Kind.REGISTER, "k", value, 0.0, clock=clock, lineage=derive_conditional(store, "k", clock, 0.0))


def two_engines(**lease):
    one, other = start(A), start(B)
    one.writes.put("k", "first", 0.0, **lease)
    sync(other.store, one.store, 0.0)
    return one, other


def agree(one, other):
    sync(one.store, other.store, 1.0)
    sync(other.store, one.store, 1.0)
    assert one.store.get(Kind.REGISTER, "k") == other.store.get(Kind.REGISTER, "k")
    return read(one.store)


@pytest.mark.parametrize("plain", ["second", None])
@pytest.mark.parametrize("derived", ["touch", "update"])
def test_a_derived_write_loses_to_a_plain_write_that_it_has_not_seen(plain, derived):
    one, other = two_engines(ttl=60_000)
    one.store.write(Kind.REGISTER, "k", plain, 0.0)
    for number in range(1, 6):
        _ = other.writes.touch("k", 60_000 + number, 0.0) if derived == "touch" else update(other.store, str(number))
    assert agree(one, other) == plain


def test_flags_leave_the_rank_of_a_write_as_it_is_and_a_touch_keeps_them():
    one, other = two_engines()
    flagged, plain = one.writes.put_many([PutEntry("k", "flagged", 60_000, flags=7), PutEntry("other", "v")], 0.0)
    assert (flags_of(flagged), flags_of(plain), flags_of(one.writes.touch("k", 90_000, 0.0))) == (7, 0, 7)
    assert agree(one, other) == "flagged"
    other.writes.put("k", "later", 1.0)
    assert (agree(one, other), flags_of(one.store.registers.get("k"))) == ("later", 0)


def test_a_touch_undoes_no_conditional_write_and_the_longest_touch_wins():
    one, other = two_engines(ttl=1_000)
    longest = one.writes.touch("k", 90_000, 0.0)
    other.writes.touch("k", 60_000, 0.5)
    assert (agree(one, other), other.store.registers.get("k")) == ("first", longest)
    update(one.store, None)
    other.writes.touch("k", 500_000, 1.0)
    assert agree(one, other) is None
    assert one.store.discarded_writes == other.store.discarded_writes == 0


def test_a_put_that_is_over_an_hour_older_loses_to_a_conditional_write():
    one, other = two_engines()
    one.writes.put("k", "from an offline site", 0.0)
    other.store.clock.witness(one.store.clock.time + MAX_ROOT_AGE)
    update(other.store, "updated")
    assert agree(one, other) == "updated"


def test_a_touch_only_extends():
    engine = start()
    plain, long = engine.writes.put("plain", "v", 0.0), engine.writes.put("long", "v", 0.0, ttl=9_000)
    engine.writes.put("bound", "v", 0.0, ttl=9_000, node_bound=True)
    assert [engine.writes.touch(key, 5_000, 0.0) for key in ("plain", "long", "none")] == [plain, long, None]
    with pytest.raises(LocalError, match="node-bound"):
        engine.writes.touch("bound", 10_000, 0.0)
    assert derive_conditional(engine.store, "bound", 99, 0.0) is None
    engine.writes.touch("long", 5_000, 8.0)
    run_until(engine, 12.0)
    assert engine.store.registers.get("long")
    run_until(engine, 14.0)
    assert engine.writes.touch("long", 5_000, 14.0) is None


def test_a_node_that_got_a_touch_before_its_upgrade_ends_no_session_by_touching_it():
    writer, upgraded, toucher = start(A), start(B), start(C)
    writer.writes.put("k", "v", 0.0, ttl=60_000)
    for engine in upgraded, toucher:
        sync(engine.store, writer.store, 0.0)
    touch = toucher.writes.touch("k", 70_000, 0.0)
    sync(writer.store, toucher.store, 0.0)
    upgraded.store.merge([Record(touch.kind, "k", touch.origin, touch.sequence, touch.clock, touch.content)], 0.0)
    upgraded.writes.touch("k", 80_000, 0.0)
    sync(writer.store, upgraded.store, 0.0)
    assert lineages.end_orphans(writer.store, 0.0) == []
    assert read(writer.store) == "v"


def test_a_delete_of_an_expired_key_beats_a_touch_that_is_still_on_its_way():
    one, other = two_engines(ttl=500)
    other.writes.touch("k", 60_000, 0.0)
    run_until(one, 0.9)
    assert one.writes.delete("k", 0.9)
    assert agree(one, other) is None


def test_a_conditional_write_of_a_site_loses_to_a_delete_beyond_a_partition():
    world = play(f"{DECLARED}; {DISKS}; at 1900ms update n1 list", 3.0)
    act(world, "cut n1 n2 | n3; n3 delete list; update n1 list")
    world.run_until(5.0)
    assert world.hosts["n1"].store.registers.get("list").lineage
    act(world, "heal")
    world.run_until(20.0)
    assert [host.store.registers.get("list") for host in world.live_hosts()] == [None] * 3


@pytest.mark.parametrize("absence", [("cut n1 n2 | n3", "heal"), ("pause n3", "resume n3")])
def test_a_node_at_which_a_session_expires_during_its_absence_does_not_end_it(absence):
    touches = "every 10s from 10s to 200s n1 touch k 30s", "at 1s n1 put k v ttl=30s", "at 1s n1 put other v ttl=30s"
    cluster = Cluster("cluster 3", *touches, f"at 5s {absence[0]}", f"at 150s {absence[1]}")
    cluster.run_until(200)
    assert [read(host.store) for host in cluster.live_hosts()] == ["v"] * 3
    cluster.run_until(250 + CATCH_UP_PERIOD)
    assert [held(host.store) for host in cluster.live_hosts()] == [{}] * 3


def test_a_session_ends_if_its_expiry_had_to_be_forgotten():
    touches = "every 10s from 2s to 200s n3 touch k 30s", "at 1s n1 put k v ttl=30s"
    cluster = Cluster("cluster 3 evict=1s", *touches, "at 5s cut n1 n2 | n3", "at 150s heal")
    cluster.run_until(200)
    assert [read(host.store) for host in cluster.live_hosts()] == [None] * 3
