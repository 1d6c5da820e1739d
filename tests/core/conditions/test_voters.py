"""The ranges that voters grant, and changes of the voters."""

from itertools import permutations

import pytest

from gossip_grpc.core.conditions.changes import Change, Outcome
from gossip_grpc.core.conditions.decider import MAX_VOTE_WAIT
from gossip_grpc.core.conditions.promises import grant_range
from gossip_grpc.core.conditions.proposer import LOST_MAJORITY_EVENT
from gossip_grpc.core.conditions.reservation import KEEP_SECONDS
from gossip_grpc.core.model.promise import Promise, SiteVoters, VoteRequest
from gossip_grpc.errors import Reason
from gossip_grpc.lab.sim.history import ACKNOWLEDGED
from gossip_grpc.lab.sim.schedule import parse
from tests.core.conditions.scenarios import (
    DECLARED,
    DISKS,
    A,
    B,
    act,
    creation,
    decide,
    describe_problems,
    finish,
    list_voters,
    list_warnings,
    play,
    wait_for_change_of_voters,
    wait_until,
)

pytestmark = pytest.mark.usefixtures("without_locks")


def grow(time, voters, added):
    """The actions with which an operator lists these voters and starts the added ones."""
    joins = (f"at {time}s join {name} via {voters.split()[0]}" for name in added.split())
    return "; ".join([f"at {time}s declare {voters} {added}", f"at {time}s reload {voters}", *joins])


@pytest.mark.parametrize(
    ("sender", "floor", "ceiling", "expected"),
    [(A, 15, 30, (A, 10, 30)), (A, 5, 15, (A, 10, 20)), (B, 20, 30, (A, 10, 20)), (B, 21, 30, (B, 21, 30))],
)
def test_a_voter_extends_its_holder_and_grants_others_only_later_ranges(sender, floor, ceiling, expected):
    assert grant_range(Promise(A, 10, 20), sender, VoteRequest(floor, ceiling, SiteVoters()))[:3] == expected


def test_a_cut_off_member_confirms_nothing_and_then_rejects_calls():
    calls = "at 1900ms update n1 list; at 2100ms update n1 list; at 10s update n2 list; at 11s update n1 list"
    world = play(f"{DECLARED}; at 2s cut n1 | n2 n3; {calls}; at 12s heal", 3.0)
    assert finish(world, 20.0) == [ACKNOWLEDGED, Reason.OUTCOME_UNKNOWN, ACKNOWLEDGED, Reason.NO_MAJORITY]


def test_a_late_write_is_refused_by_the_voters_of_a_successor():
    late = "; ".join(f"at 2s link n1 > {name} latency=4400ms" for name in ("n2", "n3"))
    calls = "at 1900ms update n1 list; at 2001ms create n1 name; at 5s create n2 name"
    world = play(f"{DECLARED} heartbeat=300ms pause=400ms; {late}; {calls}; at 8s heal", 3.0)
    assert finish(world, 20.0) == [ACKNOWLEDGED, Reason.OUTCOME_UNKNOWN, ACKNOWLEDGED]


def test_a_successor_outbids_the_range_of_a_member_whose_clock_is_ahead():
    world = play(f"{DECLARED}; at 1s skew n1 +8s; at 2s update n1 list; at 2100ms crash n1; at 3s update n2 list", 3.0)
    assert finish(world, 6.0) == [ACKNOWLEDGED] * 2


def test_concurrent_writes_share_their_requests_and_a_busy_member_needs_one_round_trip():
    burst = "; ".join(f"at 2s create n1 name{number}" for number in range(200))
    world = play(f"{DECLARED}; network latency=10ms; at 1500ms update n1 list; {burst}; at 2200ms update n1 list", 1.99)
    before = world.hosts["n2"].engine.stats.pushes_received
    world.run_until(2.221)
    assert world.conditions.outcomes == [ACKNOWLEDGED] * 202
    assert world.hosts["n2"].engine.stats.pushes_received - before <= 5


def test_a_member_keeps_its_range_between_writes_and_then_falls_silent():
    world = play(f"{DECLARED}; {DISKS}; network latency=10ms; at 2s update n1 list", 20.0)
    assert decide(world, "n1", creation("soon")).records
    world.run_until(20.0 + KEEP_SECONDS + 1)
    promise = world.hosts["n2"].store.promise
    world.run_until(world.now + 10)
    assert world.hosts["n2"].store.promise == promise
    assert decide(world, "n1", creation("late")).outcome is Outcome.UNDECIDED


def test_calls_wait_while_too_many_writes_are_unconfirmed(monkeypatch):
    monkeypatch.setattr("gossip_grpc.core.conditions.decider.MAX_WAITING_CALLS", 1)
    world = play(f"{DECLARED}; at 1900ms update n1 list", 2.0)
    deletion, queued = decide(world, "n1", Change([], [], ["absent"])), decide(world, "n1", creation("queued"))
    assert (deletion.absent_keys, deletion.outcome, queued.obstacle) == ({"absent"}, Outcome.PENDING, None)
    assert "waiting for the voters" in str(decide(world, "n1", creation("key")).obstacle)
    world.run_until(2.1)
    assert deletion.outcome is queued.outcome is Outcome.CONFIRMED


def test_the_voters_grow_and_shrink_down_to_one_as_they_retire():
    joins = "at 1s update n1 list; at 2s declare n1 n2 n3 n4 n5; at 2s reload n1 n2 n3; at 2s join n4; at 2s join n5"
    leaves = "at 6s leave n4; at 6s leave n5; at 10s retire n3 5s; at 14s retire n2 5s; at 18s update n1 list"
    world = play(f"{DECLARED}; {joins}; {leaves}", 5.0)
    assert list_voters(world) == ["n1", "n2", "n3", "n4", "n5"]
    world.run_until(13.0)
    assert list_voters(world) == ["n1", "n2"]
    assert finish(world, 19.0) == [ACKNOWLEDGED] * 2
    assert list_voters(world) == ["n1"]


@pytest.mark.parametrize("absence", ["crash n2", "leave n2 disk"])
def test_a_voter_does_not_retire_while_the_others_would_be_no_majority(absence):
    steps = f"at 1s update n1 list; at 2s {absence}; at 6s retire n3 5s; at 12s update n1 list"
    world = play(f"{DECLARED}; {DISKS}; {steps}; at 13s restart n2; at 18s retire n3 5s; at 24s update n1 list", 12.5)
    assert world.copies.outcomes == {("retire", Reason.MEMBER_UNREACHABLE): 1}
    assert finish(world, 26.0) == [ACKNOWLEDGED] * 3
    assert list_voters(world) == ["n1", "n2"]


@pytest.mark.parametrize(
    ("fault", "timeout"), [("pause n2", "1s"), ("pause n2", "20s"), ("disk n2 failing; at 2s n2 put k v", "10s")]
)
def test_a_voter_does_not_retire_while_another_seems_alive_but_cannot_vote(fault, timeout):
    steps = f"at 1s update n1 list; at 2s {fault}; at 2.1s retire n3 {timeout}; at 16s update n1 list"
    world = play(f"{DECLARED}; {DISKS}; {steps}", 18.0)
    assert world.copies.outcomes == {("retire", Reason.MEMBER_UNREACHABLE): 1}
    assert world.conditions.outcomes == [ACKNOWLEDGED] * 2


def test_a_voter_retires_once_a_stalled_voter_responds():
    steps = "at 1s update n1 list; at 2s pause n2; at 2.1s retire n3 5s; at 3s resume n2; at 8s update n1 list"
    world = play(f"{DECLARED}; {DISKS}; {steps}", 10.0)
    assert world.conditions.outcomes == [ACKNOWLEDGED] * 2
    assert list_voters(world) == ["n1", "n2"]


def test_one_of_five_voters_retires_while_another_is_down():
    disks = f"{DISKS}; at 0s disk n4 2ms; at 0s disk n5 2ms"
    steps = "at 1s update n1 list; at 2s crash n2; at 6s retire n3 5s; at 12s update n1 list"
    world = play(f"cluster 5 declared=on; {disks}; {steps}", 14.0)
    assert world.conditions.outcomes == [ACKNOWLEDGED] * 2
    assert list_voters(world) == ["n1", "n2", "n4", "n5"]


def test_a_node_names_the_voters_whose_absence_blocks_its_writes():
    world = play("cluster 5 declared=on; at 1s update n1 list; at 2s crash n2; at 2s crash n3; at 2s leave n4", 12.0)
    assert world.hosts["n1"].engine.conditions.rules.list_missing_voters() == ["n2", "n3", "n4"]


def test_the_former_voters_count_until_the_new_ones_have_the_data():
    world = play(
        f"cluster 1 declared=on; at 4s update n1 list; {grow(5, 'n1', 'n2 n3')}",
        5.0,
    )
    first = world.hosts["n1"]
    wait_for_change_of_voters(world, "n1")
    for name in ("n2", "n3"):
        world.hosts[name].engine.scheduler.start_round = lambda *_, **__: None
    world.run_until(7.0)
    assert first.store.promise.voters.former == (first.store.origin,)
    for name in ("n2", "n3"):
        del world.hosts[name].engine.scheduler.start_round
    world.run_until(10.0)
    assert list_voters(world) == ["n1", "n2", "n3"]


def test_a_successor_completes_a_change_of_the_voters():
    world = play(
        f"{DECLARED}; at 1s update n1 list; {grow(2, 'n1 n2 n3', 'n4')}; at 12s update n2 list",
        2.0,
    )
    wait_for_change_of_voters(world, "n2")
    world.apply(parse(f"{DECLARED}\nat 0s crash n1").actions[0])
    assert finish(world, 13.0) == [ACKNOWLEDGED] * 2
    assert "n4" in list_voters(world, "n2")


def test_a_voter_that_has_lost_its_data_does_not_complete_a_majority():
    loss = "at 3s crash n1 disk; at 3s crash n2; at 3s heal; at 3s restart n2 via n3; at 15s restart n1"
    calls = "at 2100ms update n1 list; at 9s update n3 list; at 19s update n3 list"
    world = play(f"{DECLARED}; {DISKS}; at 2s cut n3 | n1 n2; {loss}; {calls}", 3.0)
    assert finish(world, 22.0) == [ACKNOWLEDGED, Reason.NO_MAJORITY, ACKNOWLEDGED]


def test_the_last_survivor_decides_again_once_the_others_are_forgotten():
    world = play(f"{DECLARED}; at 2s crash n2; at 2s crash n3; at 20s update n1 list; at 22s update n1 list", 21.0)
    for name in ("n2", "n3"):
        world.hosts["n1"].engine.forget_member(name, world.now)
    assert finish(world, 24.0) == [Reason.NO_MAJORITY, ACKNOWLEDGED]


def test_a_whole_site_restarts_from_its_disks():
    restarts = "; ".join(f"at 2s crash n{number} disk; at 3s restart n{number}" for number in (1, 2, 3))
    world = play(f"{DECLARED}; {DISKS}; at 1s update n1 list; {restarts}; at 6s update n3 list", 3.0)
    assert finish(world, 9.0) == [ACKNOWLEDGED] * 2
    assert LOST_MAJORITY_EVENT not in list_warnings(world)


def test_each_site_has_its_own_voters_and_an_offline_branch_keeps_deciding():
    sites = "site office n1 n2 n3; site shop n4 non-voter; path shop > office latency=20ms"
    calls = "at 20s update n2 office/k; at 60s update n4 shop/k; at 60s update n3 office/k"
    world = play(f"cluster 4 declared=on profile=wan; {sites}; at 30s down shop office; {calls}; end 2m", 62.0)
    assert world.conditions.outcomes == [ACKNOWLEDGED] * 3
    assert (list_voters(world), list_voters(world, "n4")) == (["n1", "n2", "n3"], ["n4"])
    request = VoteRequest(2**60, 2**60, SiteVoters())
    assert world.hosts["n1"].engine.conditions.vote(world.hosts["n4"].store.origin, request, world.now) is None


@pytest.mark.parametrize("order", list(permutations(["n1", "n2", "n3"])), ids=" ".join)
def test_stopped_voters_keep_their_votes_so_that_one_is_no_majority_and_any_two_are(order):
    first, second, last = order
    stops = f"at 2s leave {first} disk; at 3s leave {second} disk; at 16s leave {last} disk"
    calls = f"at 1s update n1 list; at 15s update {last} list; at 32s update {first} list"
    world = play(f"{DECLARED} reap=5s; {stops}; at 17s restart {first}; at 17s restart {second}; {calls}", 4.0)
    assert [host.name for host in world.live_hosts()] == [last], "a stop waits for nothing"
    assert "members forget" in describe_problems(world, last)
    assert finish(world, 38.0) == [ACKNOWLEDGED, Reason.NO_MAJORITY, ACKNOWLEDGED]


def test_an_unlisted_node_learns_and_obeys_the_voters_even_after_it_has_reaped_them():
    joins = "at 1s join n4; at 30s cut n4 | n1 n2 n3"
    calls = "at 3s update n4 list; at 80s update n4 list; at 86s heal"
    world = play(f"{DECLARED} reap=10s; {joins}; {calls}; end 3m", 29.0)
    assert list_voters(world, "n4") == ["n1", "n2", "n3"]
    assert describe_problems(world, "n1") == ""
    world.run_until(80.0)
    assert list(world.hosts["n4"].store.members()) == ["n4"]
    assert "3 of 3 voters are down: n1, n2, n3" in describe_problems(world, "n4")
    assert finish(world, 100.0) == [ACKNOWLEDGED, Reason.NO_MAJORITY]


def test_a_node_that_has_never_synced_decides_nothing_after_a_put_and_a_restart():
    alone = "at 1s cut n4 | n1 n2 n3; at 1s join n4; at 4s n4 put own 1; at 5s crash n4 disk; at 5s restart n4"
    world = play(f"{DECLARED} bootstrap=1s; {alone}; at 9s create n4 name; at 10s heal; at 20s create n4 name", 9.5)
    assert "without `--join`" in describe_problems(world, "n4")
    assert finish(world, 25.0) == [Reason.NOT_READY, ACKNOWLEDGED]


def test_a_restored_node_that_has_reaped_its_site_does_not_appoint_itself():
    restore = "at 2s snapshot n3; at 3s crash n3; at 3s cut n3 | n1 n2; at 3s restore n3"
    world = play(f"{DECLARED} reap=10s bootstrap=1s; {restore}; at 50s update n3 list", 56.0)
    assert list(world.hosts["n3"].store.members()) == ["n3"]
    assert (world.conditions.outcomes, list_voters(world, "n3")) == ([Reason.NO_MAJORITY], [])


def test_a_restored_node_needs_the_voters_that_had_stopped_before_its_backup_until_they_are_forgotten():
    backup = "at 2s leave n2 disk; at 4s leave n3 disk; at 8s snapshot n1; at 9s crash n1; at 10s restore n1"
    calls = "at 25s update n1 list; at 32s update n1 list"
    world = play(f"{DECLARED}; {backup}; at 21s join n4 via n1 non-voter; {calls}", 31.0)
    assert "are down: n2, n3" in describe_problems(world, "n1")
    for name in ("n2", "n3"):
        world.hosts["n1"].engine.forget_member(name, world.now)
    assert finish(world, 38.0) == [Reason.NO_MAJORITY, ACKNOWLEDGED]


def test_a_replacement_is_in_sync_only_once_the_next_voter_may_fail():
    world = play(
        f"{DECLARED}; {DISKS}; at 2s crash n1; {grow(8, 'n2 n3', 'n4')}; at 18s update n4 list",
        8.0,
    )
    new = world.hosts["n4"].engine
    wait_until(world, lambda: new.ready)
    assert not new.conditions.rules.has_vote()
    wait_until(world, lambda: new.sync_state.is_in_sync)
    assert new.conditions.rules.has_vote()
    act(world, "crash n2")
    assert finish(world, 22.0) == [ACKNOWLEDGED]


def test_a_replacement_comes_in_sync_although_its_site_has_no_quorum():
    unlisted = "at 1s join n5; at 1s join n6"  # with them, the cluster keeps its own majority
    world = play(
        f"{DECLARED}; {unlisted}; at 2s leave n1 disk; at 3s leave n2 disk; {grow(4, 'n3', 'n4')}",
        5.0 + MAX_VOTE_WAIT,
    )
    assert world.hosts["n4"].engine.sync_state.is_in_sync
    assert not world.hosts["n4"].engine.conditions.rules.has_vote()
    assert "voters are down: n1, n2" in describe_problems(world, "n4")


def test_a_vote_does_not_count_while_most_voters_are_stopped():
    world = play(f"{DECLARED}; at 2s leave n1 disk; at 6s leave n2 disk", 15.0)
    assert not world.hosts["n3"].engine.conditions.rules.has_vote()


def test_a_voter_without_a_disk_gives_up_its_vote_when_it_exits():
    world = play(
        f"cluster 1 declared=on; at 4s update n1 list; {grow(5, 'n1', 'n2')}; at 9s leave n2; at 14s update n1 list",
        14.0,
    )
    assert finish(world, 20.0) == [ACKNOWLEDGED] * 2
    assert list_voters(world) == ["n1"]


def test_without_a_list_a_vote_counts_once_the_cluster_has_committed_it():
    world = play("cluster 2; at 1s join n3; at 1s join n4 non-voter", 5.0)
    assert [world.hosts[name].engine.conditions.rules.has_vote() for name in ("n3", "n4")] == [True, False]


def test_a_node_that_moves_to_another_site_takes_no_voters_there_or_back():
    sites = "cluster 5 declared=on profile=wan; site a n1 n2; site b n3 n4 n5; path a b latency=20ms"
    world = play(f"{sites}; at 5s crash n4; at 6s restart n4; at 15s crash n5 disk", 16.0)
    first, other, moved = (world.hosts[name] for name in ("n1", "n3", "n5"))
    assert moved.store.promise.voters > first.store.promise.voters
    other.engine.conditions.offer_voters("n5", SiteVoters(2**60, (first.store.origin, moved.store.origin)))
    moved.zone = "a"
    act(world, "restart n5")
    world.run_until(35.0)
    assert (list_voters(world), list_voters(world, "n3")) == (["n1", "n2"], ["n3", "n4"])
    assert LOST_MAJORITY_EVENT not in list_warnings(world)


def test_an_empty_node_does_not_appoint_itself_when_its_seeds_return():
    outage = "at 1s create n2 name; at 2s crash n1; at 2s crash n2 disk; at 2s crash n3 disk; at 3s restart n1"
    calls = "; ".join(f"at {milliseconds}ms create n1 name" for milliseconds in range(12_000, 12_050, 5))
    back = "at 7s join n4 via n1 non-voter; at 12s restart n2; at 12s restart n3"
    world = play(f"{DECLARED} bootstrap=2s; network latency=5ms; {outage}; {calls}; {back}", 12.0)
    assert finish(world, 25.0).count(ACKNOWLEDGED) == 1


def test_a_retiring_voter_that_is_not_needed_does_not_wait_for_a_member_with_a_failing_disk():
    faults = "at 1s update n1 list; at 10s disk n2 failing; at 10s n2 put k v; at 11s retire n3 30s"
    world = play(f"cluster 4 declared=on; {DISKS}; at 0s disk n4 2ms; {faults}", 18.0)
    assert [host.name for host in world.live_hosts()] == ["n1", "n2", "n4"]
