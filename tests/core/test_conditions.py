"""Conditional writes in the core: which member may decide, and what a majority guarantees with `strict_conditions`."""

import pytest

from gossip_grpc.core.conditions.changes import Change, Conflict
from gossip_grpc.core.conditions.decider import Wait
from gossip_grpc.core.conditions.handover import INCOMPLETE_EVENT
from gossip_grpc.core.conditions.promises import grant_range
from gossip_grpc.core.conditions.reservation import KEEP_SECONDS, LOST_MAJORITY_EVENT, DecidedWrite
from gossip_grpc.core.model.promise import Promise, SiteVoters, VoteRequest
from gossip_grpc.core.model.records import Origin
from gossip_grpc.core.writing.writes import PutEntry
from gossip_grpc.errors import LocalError, Reason
from gossip_grpc.lab.sim.actions import Simulation
from gossip_grpc.lab.sim.check import run_seed
from gossip_grpc.lab.sim.history import ACKNOWLEDGED
from gossip_grpc.lab.sim.schedule import format, parse  # noqa: A004

A, B = Origin("a", 1), Origin("b", 1)
STRICT = "cluster 3 strict=on"
DISKS = "; ".join(f"at 0s disk n{number} 2ms" for number in (1, 2, 3))


def play(text, until):
    """Run a scenario, whose lines may also end with a semicolon."""
    world = Simulation(parse(text.replace(";", "\n")), 1)
    world.run_until(until)
    return world


def finish(world, until):
    """Return the outcomes of the calls in their order, after checking that they agree with the data."""
    world.run_until(until)
    assert world.has_converged()
    assert [*world.failures, *world.conditions.find_violations()] == []
    return world.conditions.outcomes


def deciding_members(world):
    return {host.engine.conditions.order.select_member() for host in world.live_hosts()}


def list_voters(world, name="n1"):
    voters = world.hosts[name].store.promise.voters
    assert not voters.former
    return [origin.node_id for origin in voters.current]


def wait_for_change_of_voters(world, name):
    deadline = world.now + 2
    while not world.hosts[name].store.promise.voters.former:
        assert world.now < deadline
        world.run_until(world.now + 0.0005)


def list_warnings(world):
    return [notice.event for _, _, notice in world.notices]


def decide(world, name, change, seconds=5.0):
    host = world.hosts[name]
    now = host.monotonic_time(world.now)
    try:
        return host.engine.decide(change, now, now + seconds, now + seconds)
    finally:
        world.pump(host)


def creation(key):
    return Change([(key, None)], [PutEntry(key, "x")], [])


# Changes


def test_scenarios_keep_their_conditional_writes_through_formatting():
    text = "cluster 3 strict=on\nat 1s      update n1 a b\nat 2s      create n2 c required\nend 1m\n"
    assert parse(format(parse(text))) == parse(text)


def test_a_conflict_names_the_entry_and_writes_nothing():
    world = play("cluster 2; at 1s n1 put taken 1", 2.0)
    conflict = decide(world, "n1", Change([("free", None), ("taken", None)], [PutEntry("free", "x")], []))
    assert isinstance(conflict, Conflict)
    assert (conflict.key, conflict.entry.content) == ("taken", "1")
    assert world.hosts["n1"].store.registers.get("free") is None


def test_a_put_keeps_an_expiry_time_but_not_a_node():
    world = play("cluster 2; at 1s n1 put timed 1 ttl=100s; at 1s n1 put bound 1 node-bound", 20.0)
    before = world.hosts["n1"].store.registers.get("timed").content.expires_at
    (record,) = decide(world, "n1", Change([], [PutEntry("timed", "2")], [], frozenset({"timed"}))).records
    assert record.content.expires_at == before
    with pytest.raises(LocalError, match="node-bound"):
        decide(world, "n1", Change([], [PutEntry("bound", "2")], [], frozenset({"bound"})))


def test_only_the_deciding_member_decides():
    with pytest.raises(LocalError, match="n2 takes n1 for the deciding member"):
        decide(play("cluster 2", 1.0), "n2", creation("key"))


# Fitness


@pytest.mark.parametrize("nodes", [2, 3])
def test_a_member_with_a_wrong_clock_passes_the_role_on_instead_of_expiring_a_key(nodes):
    world = play(f"cluster {nodes}; at 1s update n2 expiring; at 2s skew n1 +1h; at 3s update n2 expiring", 4.0)
    assert deciding_members(world) == {"n2"}
    assert world.hosts["n2"].store.registers.get("expiring").content.value == "t0 t1"


def test_a_member_with_a_failing_disk_passes_the_role_on_and_its_successor_warns_of_the_gap():
    calls = "at 2s update n1 list; at 3s update n2 list; at 15s update n2 list"
    world = play(f"cluster 3; {DISKS}; at 1s disk n1 failing; {calls}; at 16s disk n1 2ms", 2.5)
    assert finish(world, 25.0) == [Reason.OUTCOME_UNKNOWN, Reason.NOT_READY, ACKNOWLEDGED]
    assert INCOMPLETE_EVENT in list_warnings(world)
    assert world.hosts["n2"].engine.conditions.handover.last_timeout[1] == "n1"


def test_a_member_that_wakes_from_a_stall_forwards_its_waiting_call():
    calls = "at 1s update n2 list; at 3s update n1 list; at 12s update n2 list"
    world = play(f"cluster 3; at 2s pause n1; {calls}; at 14s resume n1", 15.0)
    assert finish(world, 20.0) == [ACKNOWLEDGED] * 3


@pytest.mark.parametrize(("resume", "outcome"), [("4500ms", ACKNOWLEDGED), ("14s", Reason.OUTCOME_UNKNOWN)])
def test_a_write_before_a_stall_is_acknowledged_only_if_the_member_was_not_replaced(resume, outcome):
    stall = f"at 2010ms pause n1; at {resume} resume n1"
    world = play(f"cluster 3; at 0s disk n1 50ms; at 2s update n1 list; {stall}", 3.0)
    assert finish(world, 20.0) == [outcome]


def test_a_non_voter_goes_behind_the_voters_after_each_of_their_restarts():
    restarts = "; ".join(f"at {time}s leave n1; at {time + 1}s restart n1 via n2" for time in (3, 6))
    world = play(f"cluster 1; at 1s join n2 non-voter; {restarts}", 5.0)
    assert deciding_members(world) == {"n1"}
    world.run_until(8.0)
    assert deciding_members(world) == {"n2"}, "it has only just resigned"
    world.run_until(16.0)
    assert deciding_members(world) == {"n1"}


def test_an_empty_node_that_gave_up_on_its_seeds_rejects_calls_until_it_has_the_data():
    world = play("cluster 2 bootstrap=1s; at 1s cut n3 | n1 n2; at 1s join n3; at 1s create n2 name", 1.2)
    with pytest.raises(LocalError, match="has not synced"):
        decide(world, "n3", creation("name"))
    world.run_until(5.0)
    with pytest.raises(LocalError, match="started alone because no seed responded"):
        decide(world, "n3", creation("name"))
    world.network.heal()
    world.run_until(15.0)
    (member,) = deciding_members(world)
    decide(world, member, creation("name"))  # a node that has been alone first runs a round
    world.run_until(16.0)
    assert isinstance(decide(world, member, creation("name")), Conflict)


WITHOUT_DATA = {
    "gave up": "at 1s cut n3 | n1 n2; at 1s join n3",
    "may be a seed": "at 1s join n3; at 3s leave n3; at 4s cut n3 | n1 n2; at 5s restart n3 via n3",
}


@pytest.mark.parametrize("start", WITHOUT_DATA)
def test_a_node_without_data_applies_a_batch_that_reads_no_key(start):
    world = play(f"cluster 2 bootstrap=1s; {WITHOUT_DATA[start]}", 5.0)
    assert isinstance(decide(world, "n3", Change([], [PutEntry("own", "1")], [])), DecidedWrite)


@pytest.mark.parametrize(("setting", "kept"), [("strict=on", ()), ("", ("unknown",))])
def test_a_node_without_data_rejects_a_batch_that_is_strict_or_keeps_an_unknown_expiry(setting, kept):
    world = play(f"cluster 2 bootstrap=1s {setting}; {WITHOUT_DATA['gave up']}", 5.0)
    with pytest.raises(LocalError, match="started alone because no seed responded"):
        decide(world, "n3", Change([], [PutEntry("unknown", "1")], [], frozenset(kept)))


def test_a_restarted_seed_waits_to_be_found_unless_the_call_has_no_time_for_that():
    world = play("cluster 3; at 1s update n1 list; at 2s leave n1; at 3s restart n1 via n1; at 3s update n1 list", 3.0)
    assert isinstance(decide(world, "n1", creation("patient")), Wait)
    assert isinstance(decide(world, "n1", creation("hurried"), seconds=1.0), DecidedWrite)
    assert finish(world, 10.0) == [ACKNOWLEDGED] * 2


def test_a_successor_waits_for_the_writes_of_a_generation_that_it_has_missed():
    restart = "at 1s cut n2 | n1 n3; at 1100ms update n1 list; at 1200ms leave n1; at 4300ms restart n1 via n3"
    world = play(f"cluster 3 pause=60s; {restart}", 5.0)
    successor, record = world.hosts["n2"], world.hosts["n1"].store.members()["n1"]
    successor.engine.on_push(world.hosts["n3"].store.origin, world.hosts["n3"].address, [record], None, world.now)
    assert "last writes of n1" in str(decide(world, "n2", creation("list")).error)
    world.network.heal()
    world.run_until(12.0)
    assert isinstance(decide(world, "n2", creation("list")), Conflict)


# Strict conditions


@pytest.mark.parametrize(
    ("sender", "floor", "ceiling", "expected"),
    [(A, 15, 30, (A, 10, 30)), (A, 5, 15, (A, 10, 20)), (B, 20, 30, (A, 10, 20)), (B, 21, 30, (B, 21, 30))],
)
def test_a_voter_extends_its_holder_and_grants_others_only_later_ranges(sender, floor, ceiling, expected):
    assert grant_range(Promise(A, 10, 20), sender, VoteRequest(floor, ceiling, SiteVoters()))[:3] == expected


def test_a_cut_off_member_confirms_nothing_and_then_rejects_calls():
    calls = "at 1900ms update n1 list; at 2100ms update n1 list; at 10s update n2 list; at 11s update n1 list"
    world = play(f"{STRICT}; at 2s cut n1 | n2 n3; {calls}; at 12s heal", 3.0)
    assert finish(world, 20.0) == [ACKNOWLEDGED, Reason.OUTCOME_UNKNOWN, ACKNOWLEDGED, Reason.NO_MAJORITY]


def test_a_late_write_is_refused_by_the_voters_of_a_successor():
    late = "; ".join(f"at 2s link n1 > {name} latency=4400ms" for name in ("n2", "n3"))
    calls = "at 1900ms update n1 list; at 2001ms create n1 name; at 5s create n2 name"
    world = play(f"{STRICT} heartbeat=300ms pause=400ms; {late}; {calls}; at 8s heal", 3.0)
    assert finish(world, 20.0) == [ACKNOWLEDGED, Reason.OUTCOME_UNKNOWN, ACKNOWLEDGED]


def test_a_successor_outbids_the_range_of_a_member_whose_clock_is_ahead():
    world = play(f"{STRICT}; at 1s skew n1 +8s; at 2s update n1 list; at 2100ms crash n1; at 3s update n2 list", 3.0)
    assert finish(world, 6.0) == [ACKNOWLEDGED] * 2


def test_concurrent_writes_share_their_requests_and_a_busy_member_needs_one_round_trip():
    burst = "; ".join(f"at 2s create n1 name{number}" for number in range(200))
    world = play(f"{STRICT}; network latency=10ms; at 1500ms update n1 list; {burst}; at 2200ms update n1 list", 1.99)
    before = world.hosts["n2"].engine.stats.pushes_received
    world.run_until(2.221)
    assert world.conditions.outcomes == [ACKNOWLEDGED] * 202
    assert world.hosts["n2"].engine.stats.pushes_received - before <= 5


def test_a_member_keeps_its_range_between_writes_and_then_falls_silent():
    world = play(f"{STRICT}; {DISKS}; network latency=10ms; at 2s update n1 list", 20.0)
    assert isinstance(decide(world, "n1", creation("soon")), DecidedWrite)
    world.run_until(20.0 + KEEP_SECONDS + 1)
    promise = world.hosts["n2"].store.promise
    world.run_until(world.now + 10)
    assert world.hosts["n2"].store.promise == promise
    assert isinstance(decide(world, "n1", creation("late")), Wait)


def test_calls_wait_while_too_many_writes_are_unconfirmed(monkeypatch):
    monkeypatch.setattr("gossip_grpc.core.conditions.decider.MAX_UNCONFIRMED_WRITES", 1)
    world = play(f"{STRICT}; at 1900ms update n1 list", 2.0)
    deletion = decide(world, "n1", Change([], [], ["absent"]))
    assert (deletion.records, deletion.is_confirmed) == ([], None)
    assert "waiting for the voters" in str(decide(world, "n1", creation("key")).error)
    world.run_until(2.1)
    assert deletion.is_confirmed


def test_the_voters_grow_and_shrink_down_to_one():
    joins = "at 1s update n1 list; at 2s join n4; at 2s join n5"
    leaves = "at 6s leave n4; at 6s leave n5; at 10s leave n3; at 14s leave n2; at 18s update n1 list"
    world = play(f"{STRICT}; {joins}; {leaves}", 5.0)
    assert list_voters(world) == ["n1", "n2", "n3", "n4", "n5"]
    world.run_until(13.0)
    assert list_voters(world) == ["n1", "n2", "n3"], "n3 may be restarting"
    assert finish(world, 19.0) == [ACKNOWLEDGED] * 2
    assert list_voters(world) == ["n1"]


@pytest.mark.parametrize(("nodes", "kept"), [(4, 3), (5, 5)])
def test_a_voter_that_has_left_keeps_its_vote_only_if_the_majority_stays_the_same(nodes, kept):
    world = play(f"cluster {nodes} strict=on; at 1s update n1 list; at 2s leave n4; at 4s crash n2", 3.9)
    assert len(list_voters(world)) == kept
    world.run_until(12.0)
    assert world.hosts["n1"].engine.conditions.rules.list_missing_voters() == []


def test_a_node_names_the_voters_whose_absence_blocks_its_writes():
    world = play("cluster 5 strict=on; at 1s update n1 list; at 2s crash n2; at 2s crash n3; at 2s leave n4", 12.0)
    assert world.hosts["n1"].engine.conditions.rules.list_missing_voters() == ["n2", "n3", "n4"]


def test_the_former_voters_count_until_the_new_ones_have_the_data():
    world = play("cluster 1 strict=on; at 4s update n1 list; at 5s join n2; at 5s join n3", 5.0)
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
    world = play(f"{STRICT}; at 1s update n1 list; at 2s join n4; at 12s update n2 list", 2.0)
    wait_for_change_of_voters(world, "n2")
    world.apply(parse(f"{STRICT}\nat 0s crash n1").actions[0])
    assert finish(world, 13.0) == [ACKNOWLEDGED] * 2
    assert "n4" in list_voters(world, "n2")


def test_a_voter_that_has_lost_its_data_does_not_complete_a_majority():
    loss = "at 3s crash n1 disk; at 3s crash n2; at 3s heal; at 3s restart n2 via n3; at 15s restart n1"
    calls = "at 2100ms update n1 list; at 9s update n3 list; at 19s update n3 list"
    world = play(f"{STRICT}; {DISKS}; at 2s cut n3 | n1 n2; {loss}; {calls}", 3.0)
    assert finish(world, 22.0) == [ACKNOWLEDGED, Reason.NO_MAJORITY, ACKNOWLEDGED]


def test_a_site_recovers_with_a_warning_when_most_voters_return_without_their_data():
    loss = "; ".join(f"at 2s crash {name}; at 3s restart {name} via n3" for name in ("n1", "n2"))
    world = play(f"{STRICT}; at 1s update n1 list; {loss}; at 8s update n1 list", 3.0)
    assert finish(world, 10.0) == [ACKNOWLEDGED] * 2
    assert LOST_MAJORITY_EVENT in list_warnings(world)


def test_the_last_survivor_decides_again_once_the_others_are_forgotten():
    world = play(f"{STRICT}; at 2s crash n2; at 2s crash n3; at 20s update n1 list; at 22s update n1 list", 21.0)
    for name in ("n2", "n3"):
        world.hosts["n1"].engine.forget_member(name, world.now)
    assert finish(world, 24.0) == [Reason.NO_MAJORITY, ACKNOWLEDGED]


def test_a_whole_site_restarts_from_its_disks():
    restarts = "; ".join(f"at 2s crash n{number} disk; at 3s restart n{number}" for number in (1, 2, 3))
    world = play(f"{STRICT}; {DISKS}; at 1s update n1 list; {restarts}; at 6s update n3 list", 3.0)
    assert finish(world, 9.0) == [ACKNOWLEDGED] * 2
    assert LOST_MAJORITY_EVENT not in list_warnings(world)


@pytest.mark.parametrize(("start", "cause"), [(2, "is waiting for n4"), (5, "most of its seeds are missing")])
def test_new_nodes_that_are_cut_off_from_their_seeds_appoint_no_voters(start, cause):
    joins = f"at 2s cut n4 n5 | n1 n2 n3; at 2s join n4; at {start}s join n5 via n4"
    calls = "at 1s update n1 list; at 8s update n5 list; at 14s heal; at 22s update n5 list"
    world = play(f"{STRICT} bootstrap=1s; {joins}; {calls}", 3.0)
    world.run_until(13.0)
    member = world.hosts["n5"].engine.conditions.order.select_member()
    assert cause in str(decide(world, member, creation("name")).error)
    assert finish(world, 25.0) == [ACKNOWLEDGED, Reason.NO_MAJORITY, ACKNOWLEDGED]


def test_the_setting_takes_effect_with_the_last_voter_and_ends_with_it():
    world = play("cluster 3; at 1s update n1 list; at 30s update n1 list", 2.0)

    def restart(name, cluster):
        host = world.hosts[name]
        world.apply(parse(f"cluster 3\nat 0s leave {name}").actions[0])
        world.run_until(world.now + 1)
        host.spec = parse(cluster).clusters[0]
        world.apply(parse(f"cluster 3\nat 0s restart {name}").actions[0])
        world.run_until(world.now + 2)
        return host.engine.conditions

    conditions = restart("n1", STRICT)
    assert (conditions.is_enforced, conditions.rules.list_lenient_members()) == (False, ["n2", "n3"])
    restart("n2", STRICT), restart("n3", STRICT)
    assert (conditions.is_enforced, conditions.rules.list_lenient_members()) == (True, [])
    assert list_voters(world) == ["n1", "n2", "n3"]
    restart("n2", "cluster 3"), restart("n3", "cluster 3")
    assert list_voters(world) == ["n1"]
    assert finish(world, 32.0) == [ACKNOWLEDGED] * 2


def test_each_site_has_its_own_voters_and_an_offline_branch_keeps_deciding():
    sites = "site office n1 n2 n3; site shop n4 non-voter; path shop > office latency=20ms"
    calls = "at 20s update n2 office; at 60s update n4 shop; at 60s update n3 office"
    world = play(f"cluster 4 strict=on profile=wan; {sites}; at 30s down shop office; {calls}; end 2m", 62.0)
    assert world.conditions.outcomes == [ACKNOWLEDGED] * 3
    assert (list_voters(world), list_voters(world, "n4")) == (["n1", "n2", "n3"], ["n4"])
    request = VoteRequest(2**60, 2**60, SiteVoters())
    assert world.hosts["n1"].engine.conditions.vote(world.hosts["n4"].store.origin, request, world.now) is None


# Generated schedules


@pytest.mark.no_cover
@pytest.mark.parametrize("workload", ["conditions", "strict-conditions"])
@pytest.mark.parametrize("seed", range(3))
def test_generated_schedules_lose_no_update(workload, seed):
    assert not run_seed(seed, workload=workload).violations
