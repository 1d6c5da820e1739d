"""The heir of a member that has left folds its counter shares, and the counters keep their values."""

from functools import cache, partial

import pytest

from gossip_grpc.core.cleanup import fold_planner, past_members
from gossip_grpc.core.engine import EngineSettings
from gossip_grpc.core.model.changes import CounterUpdate
from gossip_grpc.core.model.records import Kind, Origin, Record, is_fold
from gossip_grpc.core.replica import deltas, folding
from gossip_grpc.core.replica.digests import Digest
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.sync import inbound
from gossip_grpc.errors import LimitError
from gossip_grpc.lab.sim.actions import Simulation
from gossip_grpc.lab.sim.monitor import WorldMonitor
from gossip_grpc.lab.sim.schedule import parse
from tests.core.replica.test_retirement import sync

WORKERS = "1s n4 add jobs 5", "1s n5 add jobs -2", "2s leave n4", "2s leave n5"


def simulate(*actions, until=0.0, reap=4, clock="hybrid"):
    timers = f"reap={reap}s pause=1.5s heartbeat=0.5s"  # a period outlasts the detection of a stall
    lines = [f"cluster 5 {timers} retire=1 clock={clock}", *(f"at {action}" for action in actions), "end 999s"]
    world = Simulation(parse("\n".join(lines)), 1)
    world.run_until(until)
    return world


def read_values(world):
    assert (world.failures, world.history.heals) == ([], 0)
    return {host.store.counters.value("jobs") for host in world.live_hosts()}


def count_records(world):
    return {len(host.store.counters.all_records("jobs")) for host in world.live_hosts()}


def test_members_that_have_left_leave_one_share_and_the_value_never_changes():
    world = simulate(*WORKERS, until=2.0)
    while world.now < 40:
        world.run_until(world.now + 0.05)
        assert read_values(world) == {3}
    assert count_records(world) == {1}
    assert {len(host.store.coverage.origins()) for host in world.live_hosts()} == {3}
    world.write("n1", "add", "jobs", 1)
    world.run_until(41.0)
    assert (read_values(world), count_records(world)) == ({4}, {2})


def test_the_oldest_and_the_youngest_member_leave_together():
    world = simulate(*WORKERS, "2s n1 add jobs 10", "2s leave n1", until=35.0)
    assert (read_values(world), count_records(world)) == ({13}, {1})


def run_until_records(world, count):
    """Stop as soon as the first heir has this many records of the counter, before it can replicate them."""
    while len(world.hosts["n1"].store.counters.all_records("jobs")) != count:
        assert world.now < 60
        world.run_until(world.now + 0.001)


@cache
def time_of(step):
    world = simulate(*WORKERS, until=3.0)
    run_until_records(world, 5)
    written = world.now
    run_until_records(world, 1)
    return {"named": 3.0, "written": written, "replicated": written + 3, "committed": world.now}[step]


def test_the_time_for_which_an_heir_has_stalled_delays_its_commit():
    written = time_of("written")
    world = simulate(*WORKERS, f"{written + 0.1:.3f}s pause n1", f"{written + 1.7:.3f}s resume n1", until=written)
    run_until_records(world, 5)
    run_until_records(world, 1)
    assert world.now >= time_of("committed") + 1


@pytest.mark.long
@pytest.mark.no_cover
@pytest.mark.parametrize("step", ["named", "written", "replicated", "committed"])
@pytest.mark.parametrize(
    ("fate", "back"),
    [
        *((f"{verb} n1{disk}", "restart n1") for verb in ("leave", "crash") for disk in ("", " disk")),
        ("pause n1", "resume n1"),
        ("cut n1 | n2 n3", "heal"),
    ],
)
def test_shares_are_freed_and_count_once_whatever_happens_to_their_heir(fate, back, step):
    world = simulate(*WORKERS, f"{time_of(step):.3f}s {fate}", f"60s {back}")
    monitor = WorldMonitor(world)
    world.run_until(59.0)
    assert [share.origin.node_id for share in world.hosts["n3"].store.counters.all_records("jobs")] == ["n2"]
    world.run_until(95.0)
    assert (read_values(world), count_records(world), monitor.take_violations()) == ({3}, {1}, [])


@pytest.mark.long
@pytest.mark.no_cover
@pytest.mark.parametrize("clock", ["hybrid", "logical"])
def test_records_stay_level_although_some_member_is_always_dead(clock, monkeypatch):
    monkeypatch.setattr(past_members, "RETIREMENT_INTERVAL", 4.0)
    actions = []
    for number in range(14):
        start, worker, victim = 1 + 8 * number, f"n{6 + 2 * number}", f"n{7 + 2 * number}"
        actions += [f"{start}s join {worker}", f"{start}s join {victim}", f"{start + 2}s {worker} add jobs 1"]
        actions += [f"{start + 3}s leave {worker}", f"{start + 3}s crash {victim}"]
    world = simulate(*actions, reap=12, clock=clock)
    for second in range(60, 113):
        world.run_until(second)
        reachable, present = world.hosts["n1"].engine.membership.count_peers()
        assert reachable < present
        assert sum(not is_fold(actor) for actor in world.hosts["n1"].store.counters.actors("jobs")) <= 5
    assert read_values(world) == {14}


def test_a_fold_includes_the_previous_one(monkeypatch):
    monkeypatch.setattr(fold_planner, "MAX_FOLDED_SHARES", 2)
    monkeypatch.setattr(fold_planner, "MAX_DROPPED_RECORDS", 2)
    world = simulate(*WORKERS, "25s n3 add jobs 4", "26s leave n3", until=50.0)
    assert (read_values(world), count_records(world)) == ({7}, {1})


def test_a_counter_that_was_reset_keeps_one_share_and_still_exists():
    world = simulate(*WORKERS, "3s n2 reset jobs", until=30.0)
    assert (read_values(world), count_records(world)) == ({0}, {2})
    assert all(host.store.counters.exists("jobs") for host in world.live_hosts())


def test_a_retry_of_a_past_members_increment_counts_once():
    world = simulate("2s leave n5", until=1.0)
    world.write("n5", "add", "jobs", 5, "request")
    world.run_until(30.0)
    world.write("n2", "add", "jobs", 5, "request")
    assert read_values(world) == {5}


def test_both_sides_of_a_long_partition_count_a_share_once():
    world = simulate(*WORKERS, "3s cut n1 n2 | n3", "45s heal", until=45.0)
    assert count_records(world) == {1, 2}
    world.run_until(65.0)
    assert (read_values(world), count_records(world)) == ({3}, {1})


@pytest.mark.no_cover
def test_a_minority_that_new_members_bring_in_sync_does_not_fold():
    joins = [f"10s join n{number}" for number in (6, 7, 8)]
    world = simulate(*WORKERS, "3s cut n1 n2 | n3 n6 n7 n8", *joins, "50s heal", until=49.0)
    assert all(host.engine.sync_state.is_in_sync for host in world.live_hosts())
    world.run_until(75.0)
    assert (read_values(world), count_records(world)) == ({3}, {1})


def test_no_fold_is_committed_while_a_partitioned_member_may_reset_the_counter(monkeypatch):
    monkeypatch.setattr(past_members, "RETIREMENT_INTERVAL", 5.0)
    world = simulate(*WORKERS, "35s cut n1 n2 | n3", "40s n3 reset jobs", "60s heal", until=70.0, reap=30)
    assert read_values(world) == {0}


@pytest.mark.parametrize("ending", ["leave", "crash"])
def test_no_fold_is_committed_while_a_stopped_member_may_reset_the_counter(ending, monkeypatch):
    monkeypatch.setattr(past_members, "RETIREMENT_INTERVAL", 5.0)
    outage = f"31s {ending} n3 disk", "33s cut n1 n2 | n3", "44s restart n3", "56s n3 reset jobs", "59s heal"
    assert read_values(simulate(*WORKERS, *outage, until=80.0, reap=30)) == {0}


def test_a_counter_that_a_partitioned_member_deletes_during_a_fold_is_deleted(monkeypatch):
    monkeypatch.setattr(past_members, "RETIREMENT_INTERVAL", 5.0)
    world = simulate(*WORKERS, "30s cut n1 n2 | n3", "40s n3 counter-delete jobs", "55s heal", until=75.0, reap=30)
    assert not any(host.store.counters.exists("jobs") for host in world.live_hosts())


def test_an_heir_with_a_failing_disk_does_not_fold():
    def reject_write(*_):
        raise LimitError("the disk is full")

    world = simulate(*WORKERS)
    world.hosts["n1"].engine.writes.guard = reject_write
    world.run_until(30.0)
    assert count_records(world) == {2}


def test_nothing_is_freed_while_retirement_is_off(monkeypatch):
    monkeypatch.setattr("gossip_grpc.lab.sim.host.EngineSettings", partial(EngineSettings, retires_members=False))
    world = simulate(*WORKERS, "2s leave n3", until=30.0)
    assert (count_records(world), world.hosts["n1"].store.coverage.archive.size) == ({2}, 0)
    assert world.hosts["n1"].store.live_count == 2


def test_a_member_with_a_disk_keeps_its_share():
    world = simulate("1s n4 add jobs 1", "1s n5 add jobs 1", "2s leave n4 disk", "2s leave n5 disk", until=30.0)
    assert count_records(world) == {2}


def test_the_last_write_of_a_member_that_leaves_a_busy_cluster_does_not_keep_its_origin():
    busy = [f"{990 + number}ms n{1 + number % 3} put busy{number % 3} v" for number in range(90)]
    world = simulate(*busy, "1s n5 put k old", "1001ms leave n5", "3s n1 put k new", until=25.0)
    assert {len(host.store.coverage.origins()) for host in world.live_hosts()} == {4}


def make_replicas(count):
    origins = Origin("w", 1), Origin("w", 2)
    shares = [Record(Kind.COUNTER_SHARE, ("jobs", origin), origin, 1, 1, (7, 2)) for origin in origins]
    stores = [Store(Origin(f"s{number}", 1)) for number in range(count)]
    for store in stores:
        store.merge(shares, 0.0)
    return stores


def fold(store):
    folding.write_fold(store, "jobs", folding.find_foldable_shares(store, "jobs"), 0.0)


def drop(store):
    store.drop_everywhere(list(folding.find_redundant_records(store, "jobs", lambda *_: True)))


def test_watchers_see_no_change():
    heir, peer = make_replicas(2)
    for store in (heir, peer):
        store.changes.set_watched(on=True)
    for step in (fold, drop):
        step(heir)
        sync(heir, peer)
    for store in (heir, peer):
        assert not [update for update in store.changes.take_updates() if isinstance(update, CounterUpdate)]
        assert (store.counters.value("jobs"), store.live_count) == (10, 1)


def test_shares_that_two_nodes_have_folded_count_once():
    one, other = make_replicas(2)
    fold(one)
    fold(other)
    sync(other, one)
    drop(one)
    assert one.counters.value("jobs") == 10


@pytest.mark.parametrize(("seen", "value"), [((7, 2), 0), ((3, 0), 4)])
def test_a_concurrent_reset_cancels_exactly_the_increments_that_it_had_seen(seen, value):
    heir, peer = make_replicas(2)
    fold(heir)
    for actor in peer.counters.actors("jobs"):
        peer.write(Kind.COUNTER_RESET, ("jobs", actor), seen, 0.0)
    sync(peer, heir)
    drop(heir)
    assert heir.counters.value("jobs") == value


@pytest.mark.parametrize("has_voids", [False, True])
def test_a_returning_node_has_the_right_value_at_every_step_of_its_sync(has_voids, monkeypatch):
    for module in (inbound, deltas):
        monkeypatch.setattr(module, "CLEANUP_BATCH_SIZE", 1)
    heir, peer = make_replicas(2)
    fold(heir)
    if has_voids:
        sync(heir, peer)
    drop(heir)
    peer.changes.set_watched(on=True)
    delta = heir.delta(peer.digest())
    transfer = inbound.InboundDelta(peer, delta)
    for step in (partial(transfer.merge, delta.records, 0.0), transfer.drop_batch, transfer.complete):
        step()
        assert peer.counters.value("jobs") == 10
    assert (peer.changes.take_updates(), peer.fingerprint) == ([], heir.fingerprint)


def test_a_joining_node_merges_folds_in_batches(monkeypatch):
    monkeypatch.setattr(inbound, "CLEANUP_BATCH_SIZE", 1)
    (heir,), joiner = make_replicas(1), Store(Origin("joiner", 1))
    fold(heir)
    drop(heir)
    delta = heir.delta(Digest())
    transfer = inbound.InboundDelta(joiner, delta)
    transfer.merge(delta.records, 0.0)
    assert (transfer.drop_batch(), joiner.counters.value("jobs"), transfer.drop_batch()) == (True, 10, False)


@pytest.mark.parametrize("is_committed", [False, True])
def test_the_fold_of_an_heir_that_was_cut_off_never_counts_and_is_dropped(is_committed):
    cut_off, heir = make_replicas(2)
    fold(cut_off)
    fold(heir)
    if is_committed:
        drop(heir)
    sync(cut_off, heir)
    assert heir.counters.value("jobs") == 10
    assert not list(folding.find_abandoned_folds(heir, "jobs", lambda _: False))
    heir.drop_everywhere(list(folding.find_abandoned_folds(heir, "jobs", lambda _: True)))
    drop(heir)
    assert [(one.origin, one.content) for one in heir.counters.all_records("jobs")] == [(heir.origin, (10, 0))]


def test_nodes_agree_whether_or_not_a_dropped_reset_had_superseded_a_late_one():
    late, heir = make_replicas(2)
    for store in (late, heir):
        store.write(Kind.COUNTER_RESET, ("jobs", Origin("w", 1)), (7, 2), 0.0)
    delayed = late.records_by(late.origin)
    sync(heir, late)
    heir.drop_everywhere(folding.with_reset(heir, heir.records_by(Origin("w", 1))[0]))
    sync(heir, late)
    heir.merge(delayed, 0.0)
    assert heir.digest().hash() == late.digest().hash()
