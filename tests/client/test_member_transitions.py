"""The events of `members handle`, from the snapshots of a watch that restarts."""

from dataclasses import replace

import pytest

from gossip_grpc.client import Member, MemberEvent, MemberEventKind, MemberStatus
from gossip_grpc.client.membership import MemberTransitions

A, B, C = (Member(name, 1, 1, "h:1", "h:2", "", {}, "1", MemberStatus.ALIVE, True, None, 0.0, "") for name in "abc")


def apply_snapshot(transitions: MemberTransitions, *members: Member) -> list[str]:
    events = [
        MemberEvent(MemberEventKind.RESET, None, "", ""),
        *(MemberEvent(MemberEventKind.SNAPSHOT, member, "", "") for member in members),
        MemberEvent(MemberEventKind.CURRENT, None, "", "token"),
    ]
    return [f"{kind} {member.node_id}" for event in events for kind, member in transitions.on_event(event)]


def test_a_node_that_has_lost_its_member_list_causes_no_deaths_of_others() -> None:
    transitions, restarted = MemberTransitions({}), replace(A, generation=2)
    assert apply_snapshot(transitions, A, B, C) == []
    assert apply_snapshot(transitions, restarted) == ["dead a", "join a"]
    assert apply_snapshot(transitions, restarted) == []
    assert apply_snapshot(transitions, restarted, B) == ["dead c"]  # it has found its cluster, which has reaped c


@pytest.mark.parametrize("field", ["peer_address", "client_address", "zone", "version"])
def test_a_changed_value_is_an_update_but_a_suspicion_is_not(field: str) -> None:
    transitions = MemberTransitions({})
    apply_snapshot(transitions, A)
    assert apply_snapshot(transitions, replace(A, status=MemberStatus.SUSPECT, incarnation=2)) == []
    assert apply_snapshot(transitions, replace(A, **{field: "new"})) == ["update a"]
