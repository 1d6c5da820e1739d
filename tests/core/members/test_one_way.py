"""One-way partitions and refused connections: detection, logging and accusations."""

import random

import pytest

from gossip_grpc.core.crdt.members import accusation_of
from gossip_grpc.core.engine import Engine, EngineSettings
from gossip_grpc.core.members.membership import Peer
from gossip_grpc.core.members.reachability import (
    MAX_TRACKED_PEERS,
    ONE_WAY_THRESHOLD,
    PROBE_AFTER_REFUSALS,
    REPROBE_AFTER_FAILURES,
    ReachabilityTracker,
)
from gossip_grpc.core.members.status import UNREACHABLE_CAUSES
from gossip_grpc.core.messages import Call, Heartbeat, LinkEnd, Notice, ProbeReply, ProbeRequest
from gossip_grpc.core.model.records import Member, UnreachableReason
from tests.support.samples import A, B, C, D, member


def made() -> Engine:
    engine = Engine(A, Member(1, "a:1"), EngineSettings(has_seeds=False), random.Random(0), 0.0)
    engine.effects()
    return engine


def beat(number: int) -> Heartbeat:
    return Heartbeat(1, number, 0)


def _reached() -> ProbeReply:
    return ProbeReply(reached=True)


def test_a_one_way_partition_is_logged_once() -> None:
    engine = made()
    said = []
    for number in range(1, 3 * ONE_WAY_THRESHOLD):
        engine.on_dial_failure(Peer("b:1", "b"), "connection refused", number, UnreachableReason.REFUSED)
        engine.on_message(B, "b:1", beat(number), number)
        notices = [effect for effect in engine.effects() if isinstance(effect, Notice)]
        said += [notice for notice in notices if notice.event == "a member cannot be called"]
    [notice] = said
    assert notice.level == "warning"
    assert notice.facts["member"] == "b"
    assert notice.facts["address"] == "b:1"
    assert "cannot be called at b:1, which it advertises (connection refused)" in str(notice.facts["error"])
    assert engine.reachability.describe_problem("b") == notice.facts["error"]
    engine.on_probe_reply(Call(Peer("b:1", "b"), ProbeRequest(B)), B, "b:1", _reached(), 99.0)
    assert engine.reachability.describe_problem("b") == ""


def test_a_member_that_crashes_and_restarts_is_no_one_way_partition() -> None:
    engine = made()
    for _ in range(2 * ONE_WAY_THRESHOLD):
        for number in range(2 * ONE_WAY_THRESHOLD):
            engine.on_message(B, "b:1", beat(number), 0.0)
        engine.on_link_down(B, LinkEnd.ENDED, 0.0)
        for _ in range(2 * ONE_WAY_THRESHOLD):
            engine.on_dial_failure(Peer("b:1", "b"), "connection refused", 0.0, UnreachableReason.REFUSED)
    assert not [effect for effect in engine.effects() if isinstance(effect, Notice)]


def test_a_duplicate_address_is_reported() -> None:
    engine = made()
    call = Call(Peer("x:1", "b"), ProbeRequest(B))
    for number in range(1, 2 * ONE_WAY_THRESHOLD):
        engine.on_message(B, "x:1", beat(number), number)
        engine.on_failure(call, "c has that address", number, silence=UnreachableReason.REPLACED)
    assert "cannot be called at x:1, which it advertises (c has that address)" in engine.reachability.describe_problem(
        "b"
    )
    assert engine.reachability.describe_problem("c") == ""


def test_a_member_unreachable_in_both_directions_is_no_one_way_partition() -> None:
    found = ReachabilityTracker()
    assert not any(found.record_failure("b", "b:1", "timeout") for _ in range(3 * ONE_WAY_THRESHOLD))
    assert found.describe_problem("b") == ""


def test_a_new_address_resets_the_failure_counts() -> None:
    found = ReachabilityTracker()
    for _ in range(ONE_WAY_THRESHOLD):
        found.record_failure("b", "b:1", "timeout")
        found.record_inbound_call("b")
    found.record_inbound_call("c")
    assert found.record_failure("b", "b:1", "timeout")
    assert not found.record_failure("b", "b:2", "timeout")
    assert found.describe_problem("b") == ""


def test_only_a_limited_number_of_one_way_links_is_tracked() -> None:
    found = ReachabilityTracker()
    for number in range(MAX_TRACKED_PEERS + 1):
        found.record_failure(f"n{number}", "x:1", "timeout")
    assert len(found.unreachable) == 1


def test_a_heartbeat_proves_liveness_for_a_limited_time() -> None:
    engine = made()
    engine.store.merge([member(B)], 0.0)
    engine.lifecycle.update_derived_state(0.0)
    assert not engine.failure_detection.has_recent_heartbeat(B, 0.0)
    engine.on_message(B, "b:1", beat(1), 1.0)
    assert engine.failure_detection.has_recent_heartbeat(B, 1.5)
    assert not engine.failure_detection.has_recent_heartbeat(B, 3.5)
    assert not engine.failure_detection.has_recent_heartbeat(B._replace(generation=9), 1.5)
    assert not engine.failure_detection.has_recent_heartbeat(C, 1.5)


def test_a_member_is_accused_if_its_host_refuses_and_nothing_comes_from_it() -> None:
    engine = made()
    engine.on_push(C, "c:1", [member(B, 1)], None, 0.0)
    states = []
    for now in range(1, 5):
        engine.on_dial_failure(Peer("b:1", "b"), "UNAVAILABLE: Connection refused", now, UnreachableReason.REFUSED)
        engine.on_dial_failure(
            Peer("x:1", "x"), "UNAVAILABLE: Connection refused", now, UnreachableReason.REFUSED
        )  # an unknown node
        states.append((str(engine.membership.status("b")), len(engine.store.accusations("b"))))
    assert states == [("ALIVE", 0), *[("SUSPECT", 1)] * 3]


def test_a_member_that_calls_or_only_times_out_is_left_to_its_monitors() -> None:
    for speaks, silence in ((True, UnreachableReason.REFUSED), (False, UnreachableReason.NO_ANSWER)):
        engine = made()
        engine.on_push(C, "c:1", [member(B, 1)], None, 0.0)
        for now in range(1, 5):
            engine.on_dial_failure(Peer("b:1", "b"), "failed", now, silence)
            if speaks:
                engine.on_message(B, "b:1", beat(now), now)
        assert not engine.store.accusations("b")


@pytest.mark.parametrize("silence", UNREACHABLE_CAUSES)
def test_an_accusation_has_the_reason_for_the_failure(silence: UnreachableReason) -> None:
    engine = made()
    engine.on_push(C, "c:1", [member(B, 1)], None, 0.0)
    engine.on_link_up(B, "b:1", 0.0)
    engine.on_link_down(B, LinkEnd.ENDED, 0.0)
    [call] = [effect for effect in engine.effects() if isinstance(effect, Call)]
    engine.on_failure(call, "refused certificate", 0.0, silence=silence)
    while not engine.store.accusations("b") and engine.deadline() < 5.0:
        engine.tick(engine.deadline())
    [accusation] = engine.store.accusations("b").values()
    assert accusation_of(accusation).silence is silence
    standing = engine.membership.member_info("b")
    assert standing is not None
    assert standing.cause == f"accused by a: {UNREACHABLE_CAUSES[silence].format('b:1')}"


def asked_of(engine: Engine) -> list[Call]:
    """The indirect probes of b that follow one more refused connection."""
    engine.on_dial_failure(Peer("b:1", "b"), "UNAVAILABLE: Connection refused", 0.0, UnreachableReason.REFUSED)
    request = ProbeRequest(B, relay=True)
    return [effect for effect in engine.effects() if isinstance(effect, Call) and effect.request == request]


@pytest.mark.parametrize("reached", [True, False])
def test_a_refusing_member_is_probed_indirectly_before_it_is_accused(*, reached: bool) -> None:
    engine = made()
    engine.on_push(C, "c:1", [member(B, 1), member(C, 1), member(D, 1)], None, 0.0)
    asked = [len(asked_of(engine)) for _ in range(REPROBE_AFTER_FAILURES + PROBE_AFTER_REFUSALS - 1)]
    assert [number for number, calls in enumerate(asked, 1) if calls] == [PROBE_AFTER_REFUSALS]
    first, second = asked_of(engine)
    engine.on_probe_reply(first, C, "c:1", ProbeReply(reached=False), 0.1)
    assert not engine.store.accusations("b")
    engine.on_probe_reply(second, D, "d:1", ProbeReply(reached=reached), 0.1)
    assert bool(engine.store.accusations("b")) is not reached


def test_a_refusing_member_reaped_during_the_probes_is_not_accused() -> None:
    engine = made()
    engine.on_push(C, "c:1", [member(B, 1), member(C, 1)], None, 0.0)
    *_, [call] = (asked_of(engine) for _ in range(PROBE_AFTER_REFUSALS))
    engine.failure_detection.reaper.drop_member("b")
    engine.on_failure(call, "lost", 0.1)
    assert not engine.store.accusations("b")
