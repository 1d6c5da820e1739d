"""Conditional writes continue when the deciding member hangs, loses its quorum, or is behind a broken link."""

import pytest

from gossip_grpc.core.members.membership import MemberState
from gossip_grpc.core.model.lamport import TICKS_PER_SECOND
from gossip_grpc.errors import Reason
from gossip_grpc.lab.sim.conditions.calls import SimulatedCall
from gossip_grpc.lab.sim.history import ACKNOWLEDGED
from tests.core.conditions.scenarios import (
    DECLARED,
    DISKS,
    act,
    deciding_members,
    finish,
    play,
    wait_for_held_group,
    wait_until,
)

WARM = "at 1900ms update n1 list"


@pytest.mark.parametrize("caller", ["n2", "n3"])
def test_a_successor_takes_the_update_that_waits_at_a_hung_member_which_stays_alive(caller):
    world = play(f"{DECLARED}; {DISKS}; {WARM}; at 2s pause n1; at 2s update {caller} list; at 4s resume n1", 3.3)
    assert world.conditions.outcomes == [ACKNOWLEDGED] * 2
    assert world.hosts["n2"].engine.membership.status("n1") is MemberState.ALIVE
    assert finish(world, 9.0) == [ACKNOWLEDGED] * 2
    assert deciding_members(world) == {"n2"}
    assert not world.hosts["n2"].engine.conditions.order.is_doubted("n1")


def test_a_create_is_not_offered_twice_because_its_condition_could_hold_again():
    world = play(f"{DECLARED}; {WARM}; at 2s pause n1; at 2s create n2 name; at 5s resume n1", 4.9)
    assert world.conditions.outcomes[1] == "pending"
    assert finish(world, 9.0) == [ACKNOWLEDGED] * 2


def test_a_call_does_not_take_its_own_first_attempt_for_a_conflict():
    world = play(f"{DECLARED}; {DISKS}; {WARM}; at 2s update n2 list; at 9s resume n1", 2.0)
    wait_for_held_group(world)
    act(world, "pause n1")
    assert finish(world, 15.0) == [ACKNOWLEDGED, Reason.OUTCOME_UNKNOWN]
    assert world.hosts["n3"].store.registers.get("list").content == "t0 t1"


def test_a_call_whose_second_attempt_may_count_is_not_repeated_after_the_first_is_rejected():
    world = play(f"{DECLARED}; {DISKS}; {WARM}; at 2s pause n1; at 2s update n3 list; at 5s resume n1", 2.0)
    wait_until(world, lambda: world.hosts["n3"].store.promise.held.records)
    act(world, "crash n2 disk")
    assert finish(world, 15.0) == [ACKNOWLEDGED, Reason.OUTCOME_UNKNOWN]


def test_a_forwarded_call_that_never_ends_does_not_outlive_its_deadline(monkeypatch):
    monkeypatch.setattr(SimulatedCall, "_end_forward", lambda *_: None)
    assert finish(play(f"{DECLARED}; at 2s update n2 list", 2.0), 8.0) == [Reason.OUTCOME_UNKNOWN]


@pytest.mark.parametrize(
    "scenario",
    [
        f"{DECLARED}; at 2s disk n1 600ms; at 2s disk n2 600ms; at 2s disk n3 600ms",
        f"{DECLARED}; at 2s pause n1; at 2500ms pause n2; at 3400ms resume n2; at 3500ms resume n1",
        "cluster 2 declared=on; at 2s pause n1; at 3500ms resume n1",
    ],
    ids=["slow disks", "the caller stalls too", "no quorum without it"],
)
def test_a_slow_member_keeps_the_role(scenario):
    world = play(f"{scenario}; {WARM}; at 2001ms update n2 list", 2.0)
    assert finish(world, 10.0) == [ACKNOWLEDGED] * 2
    assert deciding_members(world) == {"n1"}


def test_a_member_that_reaches_only_a_non_voter_resigns():
    calls = "at 3s update n4 list; at 9s update n4 list required"
    world = play(f"{DECLARED}; at 1s join n4 non-voter; at 2s cut n1 | n2 n3; {calls}", 2.0)
    assert finish(world, 13.0)[1] == ACKNOWLEDGED


@pytest.mark.parametrize("cluster", ["cluster 6 declared=on", DECLARED])
def test_one_broken_link_never_stops_updates(cluster):
    calls = "; ".join(f"at {time}s update n{1 + time % 2} list" for time in range(3, 45, 3))
    world = play(f"{cluster}; at 2s cut n1 | n2; {calls}", 2.0)
    assert set(finish(world, 50.0)) == {ACKNOWLEDGED}


@pytest.mark.parametrize("latency", ["400ms", "700ms"])
def test_voters_that_are_far_apart_keep_their_deciding_member_and_their_clocks(latency):
    links = "; ".join(f"at 2s link {pair} latency={latency}" for pair in ("n1 n2", "n1 n3", "n2 n3"))
    calls = "; ".join(f"at {time}s create n{1 + time % 3} name{time}" for time in range(3, 63))
    world = play(f"{DECLARED}; {DISKS}; {WARM}; {links}; {calls}", 63.0)
    store = world.hosts["n1"].store
    assert store.clock.time / TICKS_PER_SECOND - store.unix_time < 10
    assert finish(world, 80.0).count(ACKNOWLEDGED) >= 0.8 * 61
