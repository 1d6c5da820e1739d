"""Which member may decide a conditional write."""

import pytest

from gossip_grpc.core.conditions.changes import Change
from gossip_grpc.core.writing.writes import PutEntry
from gossip_grpc.errors import LocalError
from gossip_grpc.lab.sim.check import run_seed
from gossip_grpc.lab.sim.history import ACKNOWLEDGED
from gossip_grpc.lab.sim.schedule import format, parse  # noqa: A004
from tests.core.conditions.scenarios import (
    DECLARED,
    DISKS,
    creation,
    decide,
    deciding_members,
    finish,
    play,
)


def await_decision(world, change):
    decision = decide(world, "n1", change)
    world.run_until(world.now + 0.1)
    return decision


# Changes


def test_scenarios_keep_their_conditional_writes_through_formatting():
    text = "cluster 3 declared=on\nat 1s      update n1 a b\nat 2s      create n2 c required\nend 1m\n"
    assert parse(format(parse(text))) == parse(text)


def test_a_conflict_names_the_entry_and_writes_nothing():
    world = play("cluster 2 declared=on; at 1s n1 put taken 1", 2.0)
    conflict = await_decision(world, Change([("free", None), ("taken", None)], [PutEntry("free", "x")], [])).conflict
    assert (conflict.key, conflict.entry.content) == ("taken", "1")
    assert world.hosts["n1"].store.registers.get("free") is None


def test_a_put_keeps_an_expiry_time_but_not_a_node():
    world = play("cluster 2 declared=on; at 1s n1 put timed 1 ttl=100s; at 1s n1 put bound 1 node-bound", 20.0)
    before = world.hosts["n1"].store.registers.get("timed").content.expires_at
    (record,) = await_decision(world, Change([], [PutEntry("timed", "2")], [], frozenset({"timed"}))).records
    assert record.content.expires_at == before
    rejection = await_decision(world, Change([], [PutEntry("bound", "2")], [], frozenset({"bound"}))).rejection
    assert "node-bound" in str(rejection)


def test_only_the_deciding_member_decides():
    with pytest.raises(LocalError, match="n2 takes n1 for the deciding member"):
        decide(play("cluster 2 declared=on", 1.0), "n2", creation("key"))


# Fitness


@pytest.mark.parametrize("nodes", [2, 3])
def test_a_member_with_a_wrong_clock_passes_the_role_on_instead_of_expiring_a_key(nodes):
    world = play(
        f"cluster {nodes} declared=on; at 1s update n2 expiring; at 2s skew n1 +1h; at 3s update n2 expiring", 4.0
    )
    assert deciding_members(world) == {"n2"}
    assert world.hosts["n2"].store.registers.get("expiring").content.value == "t0 t1"


def test_a_member_with_a_failing_disk_passes_the_role_on():
    calls = "at 2s n1 put unsaved 1; at 3s update n2 list"
    world = play(f"{DECLARED}; {DISKS}; at 1s disk n1 failing; {calls}; at 16s disk n1 2ms", 2.5)
    assert finish(world, 25.0) == [ACKNOWLEDGED]
    assert deciding_members(world) == {"n2"}


def test_a_member_that_wakes_from_a_stall_forwards_its_waiting_call():
    calls = "at 1s update n2 list; at 3s update n1 list; at 12s update n2 list"
    world = play(f"{DECLARED}; at 2s pause n1; {calls}; at 14s resume n1", 15.0)
    assert finish(world, 20.0) == [ACKNOWLEDGED] * 3


def test_a_non_voter_goes_behind_the_voters_after_each_of_their_restarts():
    restarts = "; ".join(f"at {time}s leave n1; at {time + 1}s restart n1 via n2" for time in (3, 6))
    world = play(f"cluster 1 declared=on; at 1s join n2 non-voter; {restarts}", 5.0)
    assert deciding_members(world) == {"n1"}
    world.run_until(8.0)
    assert deciding_members(world) == {"n2"}, "it has only just resigned"
    world.run_until(16.0)
    assert deciding_members(world) == {"n1"}


def test_an_empty_node_that_has_not_synced_rejects_calls():
    world = play("cluster 2 declared=on; at 1s cut n3 | n1 n2; at 1s join n3", 1.2)
    with pytest.raises(LocalError, match="has not synced"):
        decide(world, "n3", creation("name"))


def test_a_lone_node_that_starts_empty_waits_to_be_found_before_it_decides():
    world = play("cluster 1; at 2s crash n1; at 3s restart n1; at 3s update n1 list", 3.0)
    assert "may still be found" in str(decide(world, "n1", creation("name")).obstacle)
    assert finish(world, 10.0) == [ACKNOWLEDGED]


# Generated schedules


@pytest.mark.no_cover
@pytest.mark.parametrize("seed", range(3))
def test_generated_schedules_lose_no_update(seed):
    assert not run_seed(seed, workload="conditions").violations
