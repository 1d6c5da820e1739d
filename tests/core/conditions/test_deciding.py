"""Which member may decide a conditional write."""

import pytest

from gossip_grpc.core.conditions.changes import Change
from gossip_grpc.core.conditions.handover import INCOMPLETE_EVENT
from gossip_grpc.core.writing.writes import PutEntry
from gossip_grpc.errors import LocalError, Reason
from gossip_grpc.lab.sim.check import run_seed
from gossip_grpc.lab.sim.history import ACKNOWLEDGED
from gossip_grpc.lab.sim.schedule import format, parse  # noqa: A004
from tests.core.conditions.scenarios import (
    DISKS,
    act,
    creation,
    decide,
    deciding_members,
    finish,
    list_warnings,
    play,
)

# Changes


def test_scenarios_keep_their_conditional_writes_through_formatting():
    text = "cluster 3 strict=on\nat 1s      update n1 a b\nat 2s      create n2 c required\nend 1m\n"
    assert parse(format(parse(text))) == parse(text)


def test_a_conflict_names_the_entry_and_writes_nothing():
    world = play("cluster 2; at 1s n1 put taken 1", 2.0)
    conflict = decide(world, "n1", Change([("free", None), ("taken", None)], [PutEntry("free", "x")], [])).conflict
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
    calls = "at 2s n1 put unsaved 1; at 3s update n2 list; at 15s update n2 list"
    world = play(f"cluster 3; {DISKS}; at 1s disk n1 failing; {calls}; at 16s disk n1 2ms", 2.5)
    assert finish(world, 25.0) == [Reason.MEMBER_UNREACHABLE, ACKNOWLEDGED]
    assert INCOMPLETE_EVENT in list_warnings(world)
    assert world.hosts["n2"].engine.conditions.handover.last_timeout[1] == "n1"


@pytest.mark.parametrize("has_new_record", [False, True], ids=["at the next call", "with a new member record"])
def test_a_write_with_an_unknown_outcome_reaches_the_successor_of_a_member_with_a_failing_disk(has_new_record):
    calls = "at 2s update n1 list; at 4s update n2 list; at 16s disk n1 2ms"
    world = play(f"cluster 3; {DISKS}; at 1s disk n1 failing; {calls}", 3.0)
    if has_new_record:
        host = world.hosts["n1"]
        host.engine.lifecycle.announce_again(host.monotonic_time(world.now))  # as after an accusation
        world.pump(host)
    assert finish(world, 25.0) == [Reason.OUTCOME_UNKNOWN, ACKNOWLEDGED]
    assert world.hosts["n3"].store.registers.get("list").content == "t0 t1"


@pytest.mark.parametrize("caller", ["n1", "n2"])
def test_a_member_with_a_failing_disk_hands_its_writes_from_memory_to_its_successor(caller):
    calls = f"at 2s update {caller} memory; at 3s update n2 memory; at 15s update n3 memory"
    world = play(f"cluster 3; {DISKS}; at 1s disk n1 failing; {calls}; at 16s crash n1 disk", 2.5)
    assert finish(world, 35.0) == [ACKNOWLEDGED] * 3
    assert deciding_members(world) == {"n2"}


def test_a_member_with_a_failing_disk_keeps_the_role_until_its_successor_has_its_writes():
    calls = "at 2s update n1 memory; at 2100ms cut n1 | n2; at 2200ms update n1 list; at 2900ms update n1 list"
    world = play(f"cluster 3; {DISKS}; at 1s disk n1 failing; {calls}; at 3s heal; at 9s update n3 memory", 2.99)
    assert deciding_members(world) == {"n1"}
    world.run_until(14.0)
    act(world, "crash n1 disk")
    assert finish(world, 35.0)[::3] == [ACKNOWLEDGED] * 2


def test_a_stream_of_writes_to_memory_does_not_keep_the_role_at_a_member_whose_disk_hangs():
    calls = "; ".join(f"at {3000 + 100 * number}ms update n2 memory{number}" for number in range(10))
    world = play(f"cluster 3; {DISKS}; at 1s disk n1 20s; at 2s update n1 memory; {calls}", 2.5)
    world.hosts["n1"].engine.conditions.is_disk_failing = lambda: True  # unlike a full disk, it rejects no write
    world.run_until(4.0)
    assert deciding_members(world) == {"n2"}
    assert world.hosts["n3"].store.registers.get("memory") is not None


def test_the_push_of_an_unsaved_write_does_not_count_for_a_later_write_of_its_key():
    world = play(
        f"cluster 3; {DISKS}; at 1s disk n1 20s; at 2s update n1 memory; at 2500ms link n1 n2 latency=200ms", 3.0
    )
    conditions = world.hosts["n1"].engine.conditions
    assert not conditions.unsaved.hand_over()
    act(world, "update n1 memory")
    world.run_until(4.0)
    assert not conditions.unsaved.hand_over()
    world.pump(world.hosts["n1"])
    world.run_until(5.0)
    assert conditions.unsaved.hand_over()
    assert world.hosts["n2"].store.registers.get("memory").content == "t0 t1"


def test_a_single_node_whose_disk_hangs_keeps_accepting_writes_to_memory():
    world = play("cluster 1; at 0s disk n1 2ms; at 1s disk n1 20s; at 2s update n1 memory; at 3s update n1 memory", 2.5)
    world.hosts["n1"].engine.conditions.is_disk_failing = lambda: True
    world.run_until(4.0)
    assert world.conditions.outcomes == [ACKNOWLEDGED] * 2


def test_a_write_to_memory_that_has_reached_the_disk_delays_no_resignation():
    calls = "at 1s update n1 memory; at 3s update n1 list; at 4s update n2 list"
    assert deciding_members(play(f"cluster 3; {DISKS}; at 2s disk n1 failing; {calls}", 6.0)) == {"n2"}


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
    assert decide(world, member, creation("name")).conflict


WITHOUT_DATA = {
    "gave up": "at 1s cut n3 | n1 n2; at 1s join n3",
    "may be a seed": "at 1s join n3; at 3s leave n3; at 4s cut n3 | n1 n2; at 5s restart n3 via n3",
}


@pytest.mark.parametrize("start", WITHOUT_DATA)
def test_a_node_without_data_applies_a_batch_that_reads_no_key(start):
    world = play(f"cluster 2 bootstrap=1s; {WITHOUT_DATA[start]}", 5.0)
    assert decide(world, "n3", Change([], [PutEntry("own", "1")], [])).records


@pytest.mark.parametrize(("setting", "kept"), [("strict=on", ()), ("", ("unknown",))])
def test_a_node_without_data_rejects_a_batch_that_is_strict_or_keeps_an_unknown_expiry(setting, kept):
    world = play(f"cluster 2 bootstrap=1s {setting}; {WITHOUT_DATA['gave up']}", 5.0)
    with pytest.raises(LocalError, match="started alone because no seed responded"):
        decide(world, "n3", Change([], [PutEntry("unknown", "1")], [], frozenset(kept)))


def test_a_restarted_seed_waits_to_be_found_unless_the_call_has_no_time_for_that():
    world = play("cluster 3; at 1s update n1 list; at 2s leave n1; at 3s restart n1 via n1; at 3s update n1 list", 3.0)
    assert decide(world, "n1", creation("patient")).obstacle
    assert decide(world, "n1", creation("hurried"), seconds=1.0).records
    assert finish(world, 10.0) == [ACKNOWLEDGED] * 2


def test_a_successor_waits_for_the_writes_of_a_generation_that_it_has_missed():
    restart = "at 1s cut n2 | n1 n3; at 1100ms update n1 list; at 1200ms leave n1; at 4300ms restart n1 via n3"
    world = play(f"cluster 3 pause=60s; {restart}", 5.0)
    successor, record = world.hosts["n2"], world.hosts["n1"].store.members()["n1"]
    successor.engine.on_push(world.hosts["n3"].store.origin, world.hosts["n3"].address, [record], None, world.now)
    assert "last writes of n1" in str(decide(world, "n2", creation("list")).obstacle)
    world.network.heal()
    world.run_until(12.0)
    assert decide(world, "n2", creation("list")).conflict


# Generated schedules


@pytest.mark.no_cover
@pytest.mark.parametrize("workload", ["conditions", "strict-conditions", "declared-voters"])
@pytest.mark.parametrize("seed", range(3))
def test_generated_schedules_lose_no_update(workload, seed):
    assert not run_seed(seed, workload=workload).violations
