"""Generations and node id conflicts, which are resolved without relying on wall clocks."""

import random
from dataclasses import replace

import pytest

from gossip_grpc.core.engine import Engine, EngineSettings
from gossip_grpc.core.members.phi_accrual import DetectorSettings
from gossip_grpc.core.messages import (
    Call,
    Notice,
    ProbeReply,
    ProbeRequest,
    PullReply,
    PullRequest,
    Renewed,
    Stage,
    StepDown,
)
from gossip_grpc.core.model.records import Kind, Member, Origin, UnreachableReason
from gossip_grpc.core.node.identity import CONFLICT_TIMEOUT, MAX_GENERATION_LEAD, next_generation
from gossip_grpc.core.node.lifecycle import MAX_ID_RECLAIMS
from gossip_grpc.core.replica.digests import Digest
from gossip_grpc.core.replica.store import Store
from gossip_grpc.errors import NotReadyError, Reason, RemoteError
from tests.core.virtual import SILENT
from tests.support.samples import A, B, C, accusation, member, register

NEWER = Origin("a", 1000)
"""A later generation of node a than `A`."""


def joining(*records: object, least: int = 1, detector: DetectorSettings = SILENT) -> tuple[Engine, list[Call]]:
    """Node a just after its sync with b, and the calls that it makes next."""
    engine = Engine(
        Origin("a", least), Member(0, "a:1"), EngineSettings(has_seeds=True, detector=detector), random.Random(1), 0.0
    )
    engine.set_seeds(["b:1"], 0.0)
    engine.tick(0.0)
    (compare,) = [effect for effect in engine.effects() if isinstance(effect, Call)]
    engine.store.merge([member(B), *records], 0.0)  # type: ignore[list-item]
    engine.on_pull_reply(compare, B, "b:1", PullReply(agreed=True), 0.1)
    return engine, questions(engine)


def running(*records: object) -> Engine:
    """Node a, ready, of generation 1."""
    engine = Engine(A, Member(0, "a:1", zone="z"), EngineSettings(detector=SILENT), random.Random(1), 0.0)
    engine.store.merge([member(B), *records], 0.0)  # type: ignore[list-item]
    engine.effects()
    return engine


def questions(engine: Engine) -> list[Call]:
    return [one for one in engine.effects() if isinstance(one, Call) and isinstance(one.request, ProbeRequest)]


def answer(
    engine: Engine,
    asked: list[Call],
    *,
    reached: bool,
    silence: UnreachableReason = UnreachableReason.REFUSED,
    now: float = 0.5,
) -> list[object]:
    """Resolve the probes so that only the last, or none, reaches the rival. Returns the resulting effects."""
    for call in asked:
        if reached and call is asked[-1]:
            engine.on_probe_reply(call, B, "b:1", ProbeReply(reached=True), now)
        elif engine.lifecycle.is_conflict_probe(call):
            engine.on_failure(call, "failed", now, silence=UnreachableReason.NO_ANSWER if reached else silence)
    return list(engine.effects())


def test_a_joining_node_writes_nothing_until_it_knows_its_previous_generations() -> None:
    engine, _ = joining(least=7)
    assert engine.ready
    assert engine.store.origin == Origin("a", 7)
    assert engine.store.coverage.sequence(Origin("a", 0)) == 0
    own = engine.membership.own_member()
    assert own is not None
    assert own.peer_address == "a:1"


def test_a_joining_node_neither_accuses_nor_reaps() -> None:
    engine = Engine(Origin("a", 1), Member(0, "a:1"), EngineSettings(has_seeds=True), random.Random(1), 0.0)
    engine.set_seeds(["b:1"], 0.0)
    engine.tick(0.0)
    (compare,) = [effect for effect in engine.effects() if isinstance(effect, Call)]
    engine.store.merge([member(B), member(NEWER, address="other:1")], 0.0)
    engine.on_pull_reply(compare, B, "b:1", PullReply(agreed=True), 0.1)  # a rival may exist, so it is still joining
    for tenth in range(1, 140):
        engine.tick(tenth / 10)
        for call in questions(engine):
            engine.on_failure(call, "silence", tenth / 10)
    assert not engine.ready
    with pytest.raises(NotReadyError, match="has not synced"):
        engine.forget_member("b", 14.0)
    assert engine.store.coverage.sequence(Origin("a", 0)) == 0


@pytest.mark.parametrize(
    "known",
    [
        [member(NEWER, left=True)],
        [register("forgotten", "1", NEWER, 3)],
        [member(Origin("a", 1000), address="a:1")],
    ],
    ids=["has left", "forgotten", "at this address"],
)
def test_an_ended_generation_supersedes_no_node_whatever_its_clock_was(known: list[object]) -> None:
    engine, asked = joining(*known)
    assert asked == []
    assert engine.ready
    assert engine.store.origin.generation > NEWER.generation
    assert engine.membership.own_member() is not None


def test_a_node_takes_the_id_of_a_rival_that_no_probe_reaches() -> None:
    engine, asked = joining(member(NEWER, address="old:1"))
    assert [call.peer.address for call in asked] == ["old:1", "b:1"]
    assert not engine.store.origin.generation, "it has not joined yet"
    answer(engine, asked, reached=False)
    assert engine.ready
    assert engine.store.origin.generation > NEWER.generation


def later(engine: Engine, now: float) -> list[Call]:
    """The probes of the rival that the node sends by that time."""
    while engine.deadline() <= now:
        engine.tick(engine.deadline())
    return [call for call in questions(engine) if engine.lifecycle.is_conflict_probe(call)]


@pytest.mark.parametrize("is_running", [False, True])
def test_a_joining_node_waits_until_helpers_no_longer_remember_a_lost_host(is_running: bool) -> None:
    engine, asked = joining(member(NEWER, address="old:1"), detector=DetectorSettings())
    answer(engine, asked, reached=True)
    assert engine.stage is Stage.JOINING
    answer(engine, later(engine, 8.0), reached=is_running, now=8.0)
    assert engine.stage is (Stage.LEFT if is_running else Stage.READY)


def test_a_paused_rival_keeps_its_id() -> None:
    engine, asked = joining(member(NEWER, address="old:1"))
    answer(engine, asked, reached=False, silence=UnreachableReason.NO_ANSWER)
    assert not engine.ready
    again = later(engine, 2.0)
    assert again, "it is asked again"
    (stop,) = [one for one in answer(engine, again[:1], reached=True, now=2.0) if isinstance(one, StepDown)]
    assert "at old:1" in stop.reason


@pytest.mark.parametrize("accused", [True, False])
def test_an_unresponsive_rival_is_gone_after_an_accusation_or_the_timeout(accused: bool) -> None:
    engine, asked = joining(member(NEWER, address="old:1"))
    now = 0.5
    while not engine.ready:
        answer(engine, asked, reached=False, silence=UnreachableReason.NO_ANSWER, now=now)
        if accused and now > 3.0:
            engine.on_push(B, "b:1", [accusation(NEWER, B)], None, now)
        now += 0.5
        asked = later(engine, now)
        assert now < CONFLICT_TIMEOUT + 3.0
    assert (now < 6.0) is accused
    assert engine.store.origin.generation > NEWER.generation


def test_restarts_leave_one_record_of_an_element_that_is_added_at_each() -> None:
    store = Store(Origin("a", 0))
    for life in range(1, 6):
        engine = Engine(
            Origin("a", life), Member(0, "a:1"), EngineSettings(detector=SILENT), random.Random(1), 0.0, store
        )
        engine.writes.set_add("services", ["web"], 0.5)
        assert len(engine.store.sets.additions("services", "web")) == 1
        store = Store(Origin("a", 0))
        store.merge(engine.store.delta(Digest()).records, 0.0)


@pytest.mark.parametrize("generation", [1, 1000], ids=["older", "newer"])
def test_a_joining_node_stops_if_its_id_is_in_use(generation: int) -> None:
    engine, asked = joining(member(Origin("a", generation), address="old:1"), least=500)
    assert engine.lifecycle.describe_wait() == "another node may be running with the same node id"
    (stop,) = [one for one in answer(engine, asked[:1], reached=True) if isinstance(one, StepDown)]
    assert stop.reason.startswith("another node runs as a, at old:1")
    assert not engine.ready
    engine.tick(60.0)
    assert not engine.ready


def test_a_running_node_stops_for_a_running_successor() -> None:
    engine = running()
    engine.on_push(B, "b:1", [member(NEWER, address="new:1")], None, 1.0)
    (stop,) = [one for one in answer(engine, questions(engine), reached=True) if isinstance(one, StepDown)]
    assert "at new:1" in stop.reason
    assert engine.leaving


@pytest.mark.parametrize(("silence", "stops"), [(3.0, False), (4.5, True), (6.5, True), (30.0, True)])
def test_a_node_that_was_replaced_during_a_partition_stops(silence: float, stops: bool) -> None:
    """Monitors can accuse a node before it notices its isolation. A gap between two heartbeats is no partition."""
    engine = Engine(A, Member(0, "a:1"), EngineSettings(), random.Random(1), 0.0)
    for second in range(21):
        engine.on_push(B, "b:1", [member(B)], None, float(second))
    assert engine.sync.in_sync_seconds(20.0) == 20.0
    healed = 20.0 + silence
    engine.on_push(B, "b:1", [member(NEWER, address="new:1")], None, healed)
    (direct,) = [call for call in questions(engine) if call.peer.address == "new:1"]
    engine.on_probe_reply(direct, NEWER, "new:1", ProbeReply(reached=True, in_sync_seconds=0.5), healed + 0.01)
    assert any(isinstance(effect, StepDown) for effect in engine.effects()) == stops


def test_a_running_node_reclaims_its_id_from_a_dead_rival() -> None:
    engine = running()
    engine.on_push(B, "b:1", [member(NEWER, address="new:1")], None, 1.0)
    asked = questions(engine)
    engine.on_push(B, "b:1", [member(C)], None, 1.1)
    assert questions(engine) == [], "it is asked once"
    (renewed,) = [one for one in answer(engine, asked, reached=False) if isinstance(one, Renewed)]
    assert renewed.origin.generation > NEWER.generation
    own = engine.membership.own_member()
    assert own is not None
    assert own.zone == "z", "it says the same of itself"


def test_a_node_stops_if_a_rival_keeps_taking_higher_generations() -> None:
    """Two nodes with the same id and advertised address each mistake the other for a previous run."""
    engine = running()
    for _ in range(MAX_ID_RECLAIMS):
        above = Origin("a", engine.store.origin.generation + 10)
        engine.on_push(B, "b:1", [member(above, address="a:1")], None, 1.0)
        assert not engine.leaving
    engine.on_push(B, "b:1", [member(Origin("a", 10**9), address="a:1")], None, 1.0)
    assert [one for one in engine.effects() if isinstance(one, StepDown)]


def test_a_restarted_node_announces_its_new_address_although_it_was_accused() -> None:
    store = Store(A)
    store.write(Kind.MEMBER, "a", Member(1, "old:1", tags={"v": "1"}), 0.0)
    store.merge([member(B)], 0.0)
    now = Member(0, "new:1", tags={"v": "2"})
    engine = Engine(A, now, EngineSettings(has_seeds=True, detector=SILENT), random.Random(1), 0.0, store)
    engine.set_seeds(["b:1"], 0.0)
    engine.tick(0.0)
    compare = next(one for one in engine.effects() if isinstance(one, Call) and one.peer.address == "b:1")
    engine.on_push(B, "b:1", [accusation(A, B)], None, 0.1)
    engine.on_pull_reply(compare, B, "b:1", PullReply(agreed=True), 0.2)
    answer(engine, questions(engine), reached=False)
    own = engine.membership.own_member()
    assert own is not None
    assert (own.peer_address, own.tags) == ("new:1", {"v": "2"})
    assert own.incarnation > 1, "which refutes the accusation"


@pytest.mark.parametrize("ready", [True, False])
def test_a_new_address_is_announced_once_the_node_has_joined(ready: bool) -> None:
    settings = EngineSettings(has_seeds=not ready, detector=SILENT)
    engine = Engine(A, Member(0, "old:1", "old:2"), settings, random.Random(1), 0.0)
    engine.set_addresses("new:1", "new:2", 0.0)
    assert (engine.membership.own_member() is not None) == ready
    engine.tick(settings.bootstrap_window)
    own = engine.membership.own_member()
    assert own is not None
    assert (own.peer_address, own.client_address) == ("new:1", "new:2")


def test_node_bound_values_move_to_the_next_generation() -> None:
    engine = running()
    engine.writes.put("here", "yes", 0.5, node_bound=True)
    engine.writes.put("soon", "yes", 0.5, node_bound=True, ttl=100)
    engine.on_push(B, "b:1", [member(NEWER, left=True)], None, 1.0)
    record = engine.store.registers.get("here")
    assert record is not None
    assert record.origin == engine.store.origin != A
    assert engine.store.registers.get("soon") is None


def test_a_leaving_node_does_not_defend_its_id() -> None:
    engine = running()
    engine.on_push(B, "b:1", [member(NEWER, address="new:1")], None, 1.0)
    asked = questions(engine)
    assert engine.on_probe(B, "b:1", ProbeRequest(A), 0.0) == ProbeReply(reached=True)
    engine.leave(1.0)
    engine.effects()
    assert engine.on_probe(B, "b:1", ProbeRequest(A), 0.0) == ProbeReply(reached=False)
    assert not [one for one in answer(engine, asked, reached=True) if isinstance(one, StepDown)]


@pytest.mark.parametrize("generation", [0, 1000], ids=["that joins", "newer"])
def test_an_id_conflict_is_logged_once(generation: int) -> None:
    engine = running()
    for now in (1.0, 2.0):
        engine.on_push(Origin("a", generation), "new:1", [], None, now)
    (notice,) = [one for one in engine.effects() if isinstance(one, Notice)]
    assert notice.level == "error"
    assert notice.facts == {"address": "new:1", "generation": generation, "own_generation": 1}


def test_a_seed_that_points_to_the_node_itself_is_no_id_conflict() -> None:
    engine = running()
    engine.on_push(Origin("a", 0), "a:1", [], None, 1.0)  # sent before it had joined
    assert [one for one in engine.effects() if isinstance(one, Notice)] == []


def test_a_message_with_an_impossible_generation_locks_no_node_out() -> None:
    engine = running()
    giant = Origin("a", 2**64 - 1)
    for sender, records in ((giant, []), (B, [member(giant)]), (B, [register("x", "1", giant, 1)])):
        with pytest.raises(RemoteError) as caught:
            engine.on_push(sender, "b:1", records, None, 1.0)
        assert caught.value.reason is Reason.CLOCK_POISON
    assert engine.membership.own_member() is not None
    assert engine.store.coverage.sequence(giant) == 0


def test_a_node_that_first_started_in_1970_accepts_its_peers_once_its_clock_is_set() -> None:
    engine, unix_time = running(), 1_800_000_000
    peer = Origin("b", 1000 * unix_time)
    with pytest.raises(RemoteError):
        engine.on_push(peer, "b:1", [member(peer)], None, 1.0)
    engine.set_wall_offset(unix_time)
    engine.on_push(peer, "b:1", [member(peer)], None, 2.0)
    assert engine.store.members()["b"].origin == peer


def test_a_generation_is_unix_time_or_above_all_known_generations() -> None:
    store, rng = Store(Origin("a", 0)), random.Random(1)
    assert next_generation(store, 50, rng) == 50
    store.merge([register("x", "1", Origin("a", 50), 1)], 0.0)
    first, second = (next_generation(store, 50, random.Random(seed)) for seed in (1, 2))
    assert 50 < first != second > 50, "two that go above the same one do not meet"
    far = Origin("z", 10 * MAX_GENERATION_LEAD)
    store.merge([register("x", "1", far, 1)], 0.0)
    assert far.generation - MAX_GENERATION_LEAD < next_generation(store, 50, rng), "or it could not believe the others"


def test_a_seed_with_the_same_node_id_is_synced_like_any_other_peer() -> None:
    """Only two nodes, with the same id, and each is the other's seed."""
    engine = running()
    engine.set_seeds(["other:1"], 0.0)
    asked: list[Call] = []
    while not asked:
        engine.tick(engine.deadline())
        asked = [one for one in engine.effects() if isinstance(one, Call) and one.peer.address == "other:1"]
    (compare,) = asked
    other = Store(NEWER)
    other.write(Kind.MEMBER, "a", Member(1, "other:1"), 0.0)
    engine.on_pull_reply(compare, NEWER, "other:1", PullReply(digest=replace(other.digest(), named=())), 1.0)
    (fetch,) = [one for one in engine.effects() if isinstance(one, Call) and isinstance(one.request, PullRequest)]
    assert isinstance(fetch.request.digest, Digest)  # type: ignore[union-attr]
