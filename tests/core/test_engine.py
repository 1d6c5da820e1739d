"""The engine: whole clusters in virtual time, and a single engine where the order of inputs matters."""

import os
import random
import subprocess
import sys
from collections.abc import Callable, Collection
from dataclasses import replace
from pathlib import Path

import pytest

from gossip_grpc.core.broadcast import RECENT_TTL
from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.engine import Engine, EngineSettings
from gossip_grpc.core.liveness.reconfiguration import VotersProbe
from gossip_grpc.core.members.membership import MemberState, Peer
from gossip_grpc.core.members.peer_selection import SelectorKind
from gossip_grpc.core.messages import (
    Call,
    Graft,
    Have,
    Heartbeat,
    Message,
    Notice,
    Prune,
    PullReply,
    PullRequest,
    PushReply,
    PushRequest,
    Records,
    Renewed,
    Send,
)
from gossip_grpc.core.model.lamport import MAX_CLOCK
from gossip_grpc.core.model.limits import INT64_MAX, INT64_MIN, MAX_TTL, UINT64_MAX, Limits
from gossip_grpc.core.model.records import Dot, Kind, Lease, Member, Origin, Record, UnreachableReason
from gossip_grpc.core.model.version_vector import Coverage
from gossip_grpc.core.node.leaving import LEAVE_RETRY_INTERVAL, LEAVE_TIMEOUT, MIN_LEAVE_DELAY, REQUIRED_LEAVE_ACKS
from gossip_grpc.core.node.lifecycle import MAX_LOGGED_CONFLICTS, MIN_RENEWAL_INTERVAL
from gossip_grpc.core.replica.digests import Chunk, Delta, Digest, Strategy
from gossip_grpc.core.replica.session import Session
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.sync.inbound import MAX_ANNOUNCED_DELTA, TRANSFER_TIMEOUT
from gossip_grpc.core.sync.scheduler import SESSION_FETCH_INTERVAL, TRANSFERS_LOST_EVENT
from gossip_grpc.core.writing.writes import PutEntry
from gossip_grpc.errors import LimitError, LocalError, NotReadyError, Reason, RemoteError
from gossip_grpc.node.wire.digests import decode_delta
from gossip_grpc.node.wire.records import encode_records
from tests.core.crdt.shadow import Shadow
from tests.core.virtual import SILENT, VirtualCluster
from tests.support.samples import A, B, C, count_guards, cover_dots, member, new_engine, register

ROOT = Path(__file__).parents[2]

Verb = Callable[[Engine, float], object]


def put(key: str, value: str) -> Verb:
    return lambda engine, now: engine.writes.put(key, value, now)


def delete(key: str) -> Verb:
    return lambda engine, now: engine.writes.delete(key, now)


def add(key: str, amount: int) -> Verb:
    return lambda engine, now: engine.writes.add(key, amount, now)


def grown(
    count: int, settings: EngineSettings | None = None, seed: int = 0, *, loss: float = 0.0, links: bool = True
) -> VirtualCluster:
    """A cluster that has formed and converged."""
    cluster = VirtualCluster(seed, loss=loss, links=links)
    cluster.grow(count, settings)
    assert cluster.pass_time(60.0, lambda: cluster.has_converged() and all(e.ready for e in cluster.engines.values()))
    return cluster


def sums(cluster: VirtualCluster, key: str) -> set[int]:
    return {engine.store.counters.value(key) for name, engine in cluster.engines.items() if name not in cluster.down}


def notices(cluster: VirtualCluster, event: str) -> list[tuple[str, Notice]]:
    return [(name, notice) for name, notice in cluster.told if notice.event == event]


# Replication


@pytest.mark.parametrize("strategy", Strategy)
@pytest.mark.parametrize("selector", SelectorKind)
def test_each_strategy_replicates_a_write_without_broadcast(strategy: Strategy, selector: SelectorKind) -> None:
    cluster = grown(10, EngineSettings(strategy=strategy, selector=selector), links=False)
    cluster.act("n3", put("x", "1"))
    assert cluster.pass_time(30.0, cluster.have("x", "1"))
    assert cluster.pass_time(30.0, cluster.has_converged)


@pytest.mark.parametrize(
    ("strategy", "gives", "takes"),
    [(Strategy.PUSH, True, False), (Strategy.PULL, False, True), (Strategy.PUSH_PULL, True, True)],
)
def test_a_round_moves_data_in_the_strategys_direction_only(strategy: Strategy, gives: bool, takes: bool) -> None:
    cluster = grown(2, EngineSettings(strategy=strategy), links=False)
    cluster.silence("n0")
    cluster.act("n0", put("there", "1"))
    cluster.act("n1", put("here", "1"))
    cluster.calls.clear()
    cluster.pass_time(20.0)
    assert (cluster.values("here")["n0"] is not None) == gives
    assert (cluster.values("there")["n1"] is not None) == takes
    requests = [call.request for _, call in cluster.calls]
    assert any(isinstance(r, PushRequest) and bool(r.delta or r.records) for r in requests) == gives
    assert any(isinstance(r, PullRequest) and r.digest is not None for r in requests) == takes


def test_an_idle_cluster_agrees_by_the_hash_alone() -> None:
    cluster = grown(5)
    for number in range(200):
        cluster.engines["n0"].writes.put(f"k{number}", "v", cluster.now)
    assert cluster.pass_time(30.0, cluster.has_converged)
    cluster.pass_time(5.0)
    cluster.calls.clear()
    before = [(e.stats.rounds, e.stats.rounds_agreed) for e in cluster.engines.values()]
    cluster.pass_time(10.0)
    after = [(e.stats.rounds, e.stats.rounds_agreed) for e in cluster.engines.values()]
    assert all(9 <= new[0] - old[0] <= 14 for old, new in zip(before, after, strict=True))
    assert all(new[0] - new[1] == old[0] - old[1] for old, new in zip(before, after, strict=True))
    assert all(
        isinstance(call.request, PullRequest) and call.request.digest is None and call.request.digest_hash is not None
        for _, call in cluster.calls
    )


def test_round_intervals_are_jittered() -> None:
    cluster = grown(5)
    cluster.pass_time(20.0)
    deadlines = [engine.deadline() for engine in cluster.engines.values()]
    assert max(deadlines) - min(deadlines) > 0.1


@pytest.mark.long
def test_a_random_seed_gives_the_same_run_in_every_process() -> None:
    script = """
from tests.core.virtual import SILENT, VirtualCluster
from gossip_grpc.core.engine import EngineSettings
from gossip_grpc.core.members.peer_selection import SelectorKind
for selector in SelectorKind:
    cluster = VirtualCluster(3, loss=0.2)
    cluster.grow(8, EngineSettings(selector=selector))
    for number in range(20):
        cluster.pass_time(0.5)
        cluster.engines["n0"].writes.put(f"k{number}", "v", cluster.now)
    print([(name, call.peer.address) for name, call in cluster.calls])
"""
    printed = {
        subprocess.run(
            [sys.executable, "-c", script],
            env={**os.environ, "PYTHONHASHSEED": seed},
            cwd=ROOT,
            check=True,
            capture_output=True,
            text=True,
        ).stdout
        for seed in ("1", "2")
    }
    assert len(printed) == 1


# Readiness

VERBS: dict[str, Verb] = {
    "put": put("x", "1"),
    "delete": delete("x"),
    "add": add("n", 1),
    "add 0": add("n", 0),
    "reset": lambda engine, now: engine.writes.reset("n", now),
    "set-add": lambda engine, now: engine.writes.set_add("s", ["e"], now),
    "set-remove": lambda engine, now: engine.writes.set_remove("s", ["e"], now),
    "publish": lambda engine, now: engine.writes.publish("t", "x", "", now),
}


def test_a_node_without_seeds_is_ready_immediately() -> None:
    cluster = VirtualCluster()
    engine = cluster.add("n0")
    assert engine.ready
    for verb in VERBS.values():
        cluster.act("n0", verb)


@pytest.mark.parametrize("seeds", [("n0",), ("nobody", "n0")], ids=str)
def test_a_node_with_seeds_is_ready_after_its_first_sync_and_logs_it(seeds: tuple[str, ...]) -> None:
    cluster = VirtualCluster()
    cluster.add("n0")
    cluster.act("n0", put("x", "1"))
    engine = cluster.add("n1", seeds=seeds)
    assert not engine.ready
    assert cluster.pass_time(1.0, lambda: engine.ready)
    assert cluster.values("x")["n1"] == "1"
    ((name, notice),) = notices(cluster, "ready")
    assert (name, notice.level, notice.facts) == ("n1", "info", {"why": "synced with n0:1"})


@pytest.mark.parametrize("verb", VERBS)
def test_writes_are_rejected_until_the_node_is_ready(verb: str) -> None:
    cluster = VirtualCluster()
    cluster.add("n1", seeds=("nobody",))
    before = cluster.engines["n1"].store.digest()
    with pytest.raises(NotReadyError, match="has not synced with its cluster yet") as caught:
        cluster.act("n1", VERBS[verb])
    assert caught.value.reason is Reason.NOT_READY
    assert cluster.engines["n1"].store.digest() == before


@pytest.mark.parametrize("seeds", [("nobody",), ("n1",), ("n1", "nobody")], ids=str)
def test_a_node_bootstraps_alone_if_no_seed_responds(seeds: tuple[str, ...]) -> None:
    cluster = VirtualCluster()
    engine = cluster.add("n1", EngineSettings(bootstrap_window=10.0), seeds=seeds)
    assert not cluster.pass_time(9.9, lambda: engine.ready)
    assert cluster.pass_time(1.0, lambda: engine.ready)
    assert str(notices(cluster, "ready")[0][1].facts["why"]).startswith("no seed has answered")


def test_a_node_that_is_its_own_seed_stops_calling_itself() -> None:
    cluster = VirtualCluster()
    engine = cluster.add("n1", seeds=("alias",))
    cluster.alias("n1", "alias")
    cluster.pass_time(1.0)
    asked = len(cluster.calls)
    assert asked >= 1
    cluster.pass_time(5.0)
    assert len(cluster.calls) == asked
    assert not engine.ready


def bootstrapping(answering_until: float) -> Engine:
    """A cluster after a minute with a seed that responds to digest exchanges for a while, but never to a fetch."""
    engine = new_engine(has_seeds=True)
    engine.membership.directory.set_seeds(["b:1"])
    for second in range(60):
        engine.tick(float(second))
        for call in calls(engine):
            if second > answering_until:
                engine.on_failure(call, "silence", float(second))
                continue
            engine.on_pull_reply(call, B, "b:1", PullReply(digest=Digest(Coverage({B: 1}))), float(second))
            for fetch in calls(engine):
                engine.on_failure(fetch, "broken off", float(second))
    return engine


def test_repeatedly_lost_transfers_are_logged_once() -> None:
    engine = new_engine(has_seeds=True)
    engine.membership.directory.set_seeds(["b:1"])
    said = []
    for second in range(10):
        engine.tick(float(second))
        (call,) = calls(engine)
        engine.on_pull_reply(call, B, "b:1", PullReply(digest=Digest(Coverage({B: 1}))), float(second))
        (fetch,) = calls(engine)
        engine.on_failure(fetch, "silence", float(second))
        said += [
            (second, effect)
            for effect in engine.effects()
            if isinstance(effect, Notice) and effect.event == TRANSFERS_LOST_EVENT
        ]
    assert said == [(2, Notice(TRANSFERS_LOST_EVENT, "warning", {"peer": "b", "error": "silence"}))]


def test_a_node_keeps_waiting_while_a_seed_responds_without_syncing() -> None:
    assert not bootstrapping(answering_until=60.0).ready
    assert not bootstrapping(answering_until=51.0).ready


def test_the_bootstrap_window_counts_from_the_last_response() -> None:
    assert bootstrapping(answering_until=30.0).ready


def test_equal_digests_settle_only_the_writes_that_were_compared() -> None:
    engine = ready_engine(peers=(B,))
    call = round_of(engine, 2.0)
    before = engine.store.context.get(B, 0)
    engine.on_push(B, "b:1", [register("k", None, B, 2)], None, 2.0)
    engine.on_pull_reply(call, B, "b:1", PullReply(agreed=True), 2.1)
    assert engine.store.context[B] == max(before, 1)


def test_superseded_records_of_a_delta_are_not_announced() -> None:
    engine = synced_engine()
    engine.store.merge([member(C)], 0.0)
    engine.on_link_up(C, "c:1", 2.0)
    engine.effects()
    lost = register("k", "old", Origin("d", 1), 2)
    delta = Delta(Digest(), Digest(cover_dots([lost.dot])))
    chunk = Chunk(delta, records=[lost], superseded=True, complete=True)
    engine.on_push_chunk(B, "b:1", chunk, 3.0, transfer=1, number=0)
    engine.tick(4.0)
    assert take_messages(engine) == {}
    assert engine.store.registers.get("k") is None


def test_logging_of_node_id_conflicts_is_bounded() -> None:
    engine = ready_engine()
    for generation in range(A.generation + 1, A.generation + 2 * MAX_LOGGED_CONFLICTS):
        engine.on_push(Origin(A.node_id, generation), "twin:1", [], None, 1.0)
    errors = [effect for effect in engine.effects() if isinstance(effect, Notice) and effect.level == "error"]
    assert len(errors) == MAX_LOGGED_CONFLICTS


def test_a_peer_becomes_unreachable_when_another_node_has_its_address() -> None:
    engine = ready_engine(peers=(B,))
    for second in range(2, 30):
        engine.tick(float(second))
        for call in calls(engine):
            if call.round is not None:
                engine.on_failure(call, "c has that address", float(second), silence=UnreachableReason.REPLACED)
    assert not engine.membership.directory.is_reachable("b")


def test_a_leaving_node_does_not_count_its_own_acknowledgement() -> None:
    engine = ready_engine(peers=(B,))
    engine.leave(1.0)
    for call in calls(engine):
        engine.on_push_reply(call, A, "b:1", PushReply(fresh=1), 1.1)
    assert engine.leave_acks == set()


def test_a_leave_record_lets_peers_that_agree_settle_the_leavers_writes() -> None:
    cluster = VirtualCluster()
    cluster.grow(3)
    cluster.pass_time(5.0)
    cluster.act("n2", lambda engine, now: engine.writes.put("k", "v", now))
    cluster.pass_time(5.0)
    cluster.act("n2", lambda engine, now: engine.leave(now))
    cluster.pass_time(0.2)
    last = cluster.engines["n2"].store.coverage.sequence(Origin("n2", 1))
    assert any(cluster.engines[name].store.context.get(Origin("n2", 1)) == last for name in ("n0", "n1"))


def test_a_counter_beyond_int64_by_concurrent_additions_can_be_brought_back() -> None:
    engine = ready_engine()
    engine.writes.add("c", INT64_MAX, 0.0)
    engine.store.merge([Record(Kind.COUNTER_SHARE, ("c", B), B, 9, 9, (INT64_MAX, 0))], 0.0)
    engine.writes.add("c", -1, 1.0)
    assert engine.store.counters.value("c") == 2 * INT64_MAX - 1
    with pytest.raises(LocalError):
        engine.writes.add("c", 1, 2.0)


def test_a_repair_that_was_not_asked_for_is_refused() -> None:
    engine = ready_engine(peers=(B,))
    fetch = fetch_of(engine, {C: 5}, 2.0)
    with pytest.raises(RemoteError, match="repair"):
        engine.begin_delta(fetch, B, "b:1", Delta(Digest(), Digest(), repair=True), 2.1)


def test_a_joining_node_contacts_new_seeds_immediately() -> None:
    engine = new_engine(has_seeds=True)
    engine.tick(0.0)
    assert engine.deadline() > 0.0
    engine.set_seeds(["b:1"], 0.01)
    assert engine.deadline() <= 0.01
    ready = ready_engine()
    before = ready.deadline()
    ready.set_seeds(["b:1"], 0.0)
    assert ready.deadline() == before


def test_two_nodes_that_have_each_other_as_seeds_become_ready() -> None:
    cluster = VirtualCluster()
    cluster.add("n0", seeds=("n1",))
    cluster.add("n1", seeds=("n0",))
    assert cluster.pass_time(2.0, lambda: all(engine.ready for engine in cluster.engines.values()))


def test_a_joining_node_runs_frequent_push_pull_rounds_with_all_seeds() -> None:
    engine = new_engine(has_seeds=True, strategy=Strategy.PUSH)
    engine.membership.directory.set_seeds(["b:1", "c:1"])
    engine.tick(0.0)
    first = calls(engine)
    assert [call.peer for call in first] == [Peer("b:1"), Peer("c:1")]
    assert all(isinstance(call.request, PullRequest) for call in first), "pushing alone would not bring it anything"
    assert engine.deadline() <= 0.3


# Members


def test_joining_nodes_learn_all_members_quickly() -> None:
    cluster = grown(10)
    cluster.add("late", seeds=("n4",))
    assert cluster.pass_time(
        1.0, lambda: all(len(engine.membership.directory.peers()) == 10 for engine in cluster.engines.values())
    )


def test_a_seed_that_is_up_later_is_found_again() -> None:
    cluster = VirtualCluster()
    engine = cluster.add("n1", EngineSettings(bootstrap_window=1.0), seeds=("n0",))
    assert cluster.pass_time(5.0, lambda: engine.ready)
    cluster.act("n1", put("x", "1"))
    cluster.add("n0")
    assert cluster.pass_time(5.0, cluster.have("x", "1"))


def test_a_leaving_node_compares_with_a_peer_that_lacks_a_write_of_it() -> None:
    engine = ready_engine(peers=(B,))
    engine.writes.put("k", "v", 1.0)
    engine.leave(1.0)
    (push,) = calls(engine)
    engine.on_push_reply(push, B, "b:1", PushReply(fresh=1, digest=Digest()), 1.1)
    assert engine.leave_acks == set()
    (comparison,) = calls(engine)
    assert comparison.round is not None


def leaving_cluster() -> VirtualCluster:
    cluster = grown(6)
    cluster.silence()
    cluster.act("n3", lambda engine, now: engine.leave(now))
    return cluster


def test_a_member_that_left_is_left_everywhere_and_gets_no_calls() -> None:
    cluster = leaving_cluster()
    cluster.pass_time(1.0)
    for name, engine in cluster.engines.items():
        assert engine.membership.status("n3") is MemberState.LEFT
        assert name == "n3" or "n3" not in engine.membership.directory.peers()
    assert len(cluster.engines["n3"].leave_acks) >= 3
    assert "n3" not in cluster.engines["n3"].leave_acks


def test_a_leaving_node_rejects_writes_and_starts_no_rounds() -> None:
    cluster = grown(3)
    cluster.act("n2", lambda engine, now: engine.leave(now))
    for verb in VERBS.values():
        with pytest.raises(NotReadyError, match="the node is leaving") as caught:
            cluster.act("n2", verb)
        assert caught.value.reason is Reason.STOPPING
    cluster.pass_time(1.0)
    rounds = cluster.engines["n2"].stats.rounds
    cluster.pass_time(10.0)
    assert cluster.engines["n2"].stats.rounds == rounds


def test_the_leave_record_is_pushed_again_to_peers_that_have_not_acknowledged() -> None:
    cluster = grown(6)
    cluster.silence()
    cluster.network.cut([["n0"], ["n1"], ["n2"], ["n5"], ["n3", "n4"]])
    engine = cluster.engines["n3"]
    assert engine.leave(cluster.now) == pytest.approx(LEAVE_RETRY_INTERVAL)
    cluster.act("n3", lambda engine, now: engine.leave(now))
    cluster.pass_time(0.2)
    assert engine.leave_acks <= {"n4"}
    cluster.network.heal()
    while engine.leave(cluster.now) is not None:
        cluster.act("n3", lambda engine, now: engine.leave(now))
        cluster.pass_time(0.1)
    assert len(engine.leave_acks) >= REQUIRED_LEAVE_ACKS


def test_a_leaving_node_stops_at_the_timeout_without_acknowledgements() -> None:
    engine = ready_engine()
    assert engine.leave(1.0) == pytest.approx(LEAVE_RETRY_INTERVAL)
    assert engine.leave(1.0 + LEAVE_TIMEOUT - MIN_LEAVE_DELAY / 10) == MIN_LEAVE_DELAY
    assert engine.leave(1.0 + LEAVE_TIMEOUT) is None


def test_a_failed_leave_push_is_not_redirected() -> None:
    engine = ready_engine()
    engine.leave(0.0)
    (sent,) = [call for call in calls(engine) if call.peer.node_id == "b"]
    engine.on_failure(sent, "lost", 0.1)
    assert calls(engine) == []


def test_leave_is_idempotent() -> None:
    cluster = leaving_cluster()
    cluster.pass_time(1.0)
    cluster.calls.clear()
    record = cluster.engines["n3"].store.members()["n3"]
    cluster.act("n3", lambda engine, now: engine.leave(now))
    assert cluster.engines["n3"].store.members()["n3"] is record
    assert cluster.calls == []


def test_a_node_superseded_by_a_newer_generation_leaves_silently() -> None:
    engine = ready_engine()
    engine.store.merge([member(Origin("a", 2))], 0.0)
    engine.leave(1.0)
    assert engine.leaving
    assert calls(engine) == []


# Recovery


SHORT = EngineSettings(tombstone_retention=5.0)


def test_a_node_that_was_away_for_longer_than_the_retention_gets_a_full_sync() -> None:
    cluster = grown(3, SHORT)
    cluster.act("n0", put("x", "1"))
    cluster.act("n0", put("keep", "1"))
    assert cluster.pass_time(5.0, cluster.has_converged)
    cluster.partition("n2")
    cluster.act("n0", delete("x"))
    cluster.pass_time(30.0)
    cluster.network.heal()
    assert cluster.pass_time(60.0, cluster.has_converged)
    assert cluster.values("x") == {"n0": None, "n1": None, "n2": None}
    assert cluster.engines["n2"].stats.full_syncs == 1
    ((name, notice),) = notices(cluster, "full sync")
    assert (name, notice.level) == ("n2", "info")
    assert notice.facts["dropped"] == 1
    assert notice.facts["peer"] in ("n0", "n1")


@pytest.mark.long
def test_members_that_were_unreachable_are_tried_again_without_any_seed() -> None:
    cluster = grown(6)
    for engine in cluster.engines.values():
        engine.membership.directory.set_seeds([])
    cluster.partition("n0", "n1")
    cluster.pass_time(600.0)
    cluster.act("n0", put("x", "1"))
    cluster.network.heal()
    assert cluster.pass_time(30.0, cluster.have("x", "1"))


def test_two_separately_formed_halves_merge() -> None:
    cluster = VirtualCluster()
    cluster.network.cut([["n0"], ["n1"]])
    cluster.add("n0", EngineSettings(bootstrap_window=1.0), seeds=("n1",))
    cluster.add("n1", EngineSettings(bootstrap_window=1.0), seeds=("n0",))
    cluster.pass_time(20.0)
    cluster.act("n0", add("n", 1))
    cluster.act("n1", add("n", 2))
    cluster.network.heal()
    assert cluster.pass_time(20.0, cluster.has_converged)
    assert sums(cluster, "n") == {3}


@pytest.mark.parametrize("strategy", Strategy)
@pytest.mark.parametrize("harm", ["lost", "altered"])
def test_the_backstop_repairs_counts_and_logs_a_divergence_once(strategy: Strategy, harm: str) -> None:
    cluster = grown(2, EngineSettings(strategy=strategy))
    cluster.act("n0", put("x", "same"))
    cluster.act("n0", put("y", "1"))
    assert cluster.pass_time(5.0, cluster.has_converged)
    cluster.pass_time(3.0)
    cluster.silence("n1")
    store = cluster.engines["n1"].store
    record = store.get(Kind.REGISTER, "x")
    assert record is not None
    store.forget(Kind.REGISTER, "x")
    if harm == "altered":
        store.merge([register("x", "bits rot", record.origin, record.sequence, record.clock)], cluster.now, repair=True)
    assert not cluster.has_converged()

    assert cluster.pass_time(5.0, cluster.has_converged)

    cluster.pass_time(20.0)
    assert set(cluster.values("x").values()) == {"same"}
    assert [engine.stats.backstop_heals for engine in cluster.engines.values()] == [1, 0]
    ((name, notice),) = notices(cluster, "fingerprints differ at equal coverage; exchanging everything")
    assert (name, notice.level, notice.facts["peer"]) == ("n0", "warning", "n1")
    assert notice.facts["ours"] != notice.facts["theirs"]
    said = {name: notice.facts for name, notice in notices(cluster, "repaired")}
    found = {"missing_here": int(harm == "lost"), "older_here": int(harm == "altered"), "example": "REGISTER x"}
    found["cause"] = "something is corrupt"
    nothing = {"cause": "nothing was missing here", "missing_here": 0, "older_here": 0, "example": ""}
    assert said["n1"] == {"peer": "n0", **found}
    assert said["n0"] == {"peer": "n1", **nothing}
    damage = {name: dict(engine.stats.repairs) for name, engine in cluster.engines.items()}
    assert damage == {"n0": {"nothing": 1}, "n1": {"missing" if harm == "lost" else "older": 1}}


# A single engine


def ready_engine(settings: EngineSettings | None = None, peers: tuple[Origin, ...] = (B, C)) -> Engine:
    """Node a: ready, with some peers, no pending effects and no heartbeats."""
    settings = replace(settings or EngineSettings(), detector=SILENT)
    engine = Engine(A, Member(0, "a:1"), settings, random.Random(1), 0.0)
    engine.store.merge([member(peer) for peer in peers], 0.0)
    engine.store.run = 0  # matches the hand-built deltas
    engine.tick(0.0)
    engine.effects()
    return engine


def calls(engine: Engine) -> list[Call]:
    return [one for one in engine.effects() if isinstance(one, Call) and not isinstance(one.request, VotersProbe)]


def connected(settings: EngineSettings | None = None) -> Engine:
    """Node a, ready, with links to b and c."""
    engine = ready_engine(settings)
    for peer in (B, C):
        engine.on_link_up(peer, f"{peer.node_id}:1", 0.0)
    engine.tick(0.9)
    engine.effects()
    return engine


def take_messages(engine: Engine) -> dict[str, list[Message]]:
    """The pending link messages, by neighbour."""
    found: dict[str, list[Message]] = {}
    for effect in engine.effects():
        if isinstance(effect, Send):
            found.setdefault(effect.node_id, []).append(effect.message)
    return found


def round_of(engine: Engine, now: float) -> Call:
    """Start the next round, and return its first call."""
    engine.tick(max(now, engine.scheduler.timer.deadline))
    (call,) = calls(engine)
    assert call.round is not None
    return call


def fetch_of(engine: Engine, covered: dict[Origin, int], now: float) -> Call:
    """Run a round in which b reports this version vector, and return the resulting fetch."""
    engine.on_pull_reply(round_of(engine, now), B, "b:1", PullReply(digest=Digest(Coverage(covered))), now)
    (fetch,) = calls(engine)
    return fetch


def synced_engine() -> Engine:
    """Node a, synced with an empty b."""
    engine = ready_engine(peers=(B,))
    engine.on_pull_reply(round_of(engine, 2.0), B, "b:1", PullReply(agreed=True), 2.0)
    return engine


def test_a_round_ends_if_hashes_differ_but_digests_are_equal() -> None:
    engine = synced_engine()
    before = engine.stats.backstop_heals
    call = round_of(engine, 4.0)
    assert isinstance(call.request, PullRequest)
    theirs = engine.on_pull(B, "b:1", PullRequest(digest_hash=(call.request.digest_hash or 0) + 1), engine.store.now)
    assert theirs.digest == engine.store.digest()
    engine.on_pull_reply(call, B, "b:1", theirs, 4.0)
    assert calls(engine) == []
    assert engine.scheduler.last_success == (4.0, "b")
    assert (engine.stats.backstop_heals, engine.stats.rounds_failed) == (before, 0)


def test_a_neighbours_records_are_forwarded_once_and_never_back() -> None:
    engine = connected()
    news = [register("x", "1", Origin("d", 1), 2), register("y", "1", Origin("d", 1), 3)]
    engine.on_message(B, "b:1", Records(news[:1]), 1.0)
    assert take_messages(engine) == {"c": [Records(news[:1])]}
    engine.on_message(C, "c:1", Records(news), 2.0)
    assert take_messages(engine) == {"b": [Records(news[1:])]}
    assert (engine.stats.records_merged, engine.stats.records_ignored) == (2, 1)


def test_a_neighbour_can_graft_and_prune() -> None:
    engine = connected()
    record = engine.writes.put("x", "1", 1.0)
    engine.effects()
    engine.on_message(B, "b:1", Prune([record.dot]), 1.0)
    later = engine.writes.put("y", "1", 1.1)
    assert take_messages(engine) == {"c": [Records([later])]}
    engine.tick(3.0)
    assert take_messages(engine) == {"b": [Have([later.dot])]}
    engine.on_message(B, "b:1", Graft([later.dot]), 3.0)
    assert take_messages(engine) == {"b": [Records([later])]}


def test_an_announced_record_that_does_not_arrive_is_grafted() -> None:
    engine = connected()
    dot = register("x", "1", B, 9).dot
    engine.on_message(B, "b:1", Have([dot]), 1.0)
    engine.tick(2.0)
    assert take_messages(engine) == {"b": [Graft([dot])]}


def test_a_reaped_node_reannounces_at_most_once_per_interval() -> None:
    engine = ready_engine(peers=(B,))
    incarnation = engine.membership.next_incarnation()
    for _ in range(2):
        engine.on_pull_reply(round_of(engine, 2.0), B, "b:1", PullReply(agreed=True, forgotten=True), 2.0)
    assert engine.membership.next_incarnation() == incarnation + 1


def test_a_mismatched_heartbeat_starts_no_round_on_a_leaving_node() -> None:
    engine = connected()
    engine.leave(1.0)
    engine.effects()
    engine.on_message(B, "b:1", Heartbeat(1, 1, engine.digest_hash() + 1), 2.0)
    assert calls(engine) == []


def test_an_invalid_link_message_has_no_effect() -> None:
    engine = connected()
    before = engine.store.digest()
    with pytest.raises(RemoteError):
        engine.on_message(B, "b:1", Records([register("x", "1", B, 2, MAX_CLOCK + 1)]), 1.0)
    assert engine.store.digest() == before
    assert take_messages(engine) == {}


def test_records_pushed_outside_of_links_are_broadcast() -> None:
    engine = connected()
    record = register("x", "1", B, 2)
    reply = engine.on_push(B, "b:1", [record], None, 1.0)
    assert (reply.fresh, reply.agreed, reply.digest) == (1, False, None)
    assert take_messages(engine) == {"c": [Records([record])]}
    assert engine.on_push(C, "c:1", [record], None, 1.1).fresh == 0
    assert take_messages(engine) == {}


def test_a_push_with_a_hash_is_answered_with_agreement_or_a_digest() -> None:
    engine = ready_engine()
    digest_hash = engine.digest()[1]
    assert engine.on_push(B, "b:1", [], digest_hash, 1.0) == PushReply(agreed=True)
    assert engine.on_push(B, "b:1", [], digest_hash + 1, 1.0) == PushReply(digest=engine.digest()[0])


def test_a_pull_is_answered_with_agreement_a_digest_or_a_delta() -> None:
    engine = ready_engine()
    engine.writes.put("x", "1", 1.0)
    digest_hash = engine.digest()[1]
    assert engine.on_pull(B, "b:1", PullRequest(digest_hash=digest_hash), engine.store.now) == PullReply(agreed=True)
    digest = engine.digest()[0]
    assert engine.on_pull(B, "b:1", PullRequest(digest_hash=digest_hash + 1), engine.store.now) == PullReply(
        digest=digest
    )
    assert engine.on_pull(B, "b:1", PullRequest(), engine.store.now) == PullReply(digest=digest)
    delta = engine.on_pull(B, "b:1", PullRequest(digest=Digest()), engine.store.now).delta
    assert delta is not None
    assert len(delta.records) == 4
    delta = engine.on_pull(B, "b:1", PullRequest(digest=digest, repair=True), engine.store.now).delta
    assert delta is not None
    assert (len(delta.records), delta.repair) == (4, True)


def test_an_observer_is_served_but_does_not_become_a_peer() -> None:
    engine = ready_engine()
    before = (engine.membership.directory.peers(), engine.store.context)
    assert engine.on_pull(None, "", PullRequest(digest_hash=engine.digest()[1]), engine.store.now) == PullReply(
        agreed=True
    )
    assert engine.on_pull(None, "", PullRequest(), engine.store.now) == PullReply(digest=engine.digest()[0])
    assert (engine.membership.directory.peers(), engine.store.context) == before


def test_the_digest_is_cached_for_each_store_version() -> None:
    engine = ready_engine()
    digest = engine.digest()[0]
    assert engine.digest()[0] is digest
    engine.writes.put("x", "1", 1.0)
    assert engine.digest()[0] is not digest
    assert engine.digest()[1] == engine.store.digest().hash()


def test_agreement_settles_the_peers_own_writes() -> None:
    engine = ready_engine(peers=(B,))
    engine.on_pull_reply(round_of(engine, 2.0), B, "b:1", PullReply(agreed=True), 2.0)
    assert engine.store.context[B] == 1
    engine = ready_engine(peers=(C,))
    engine.on_push(C, "c:1", [], engine.digest()[1], 1.0)
    assert engine.store.context[C] == 1
    engine.on_push(B, "b:1", [], engine.digest()[1], 1.0)
    assert B not in engine.store.context, "of a peer that never wrote there is nothing to settle"


def test_only_one_round_per_peer_runs_at_a_time() -> None:
    engine = ready_engine(peers=(B,))
    round_of(engine, 2.0)
    engine.tick(engine.deadline())
    assert calls(engine) == []


def test_a_sessions_writes_are_fetched_from_the_writer_or_a_fallback_peer() -> None:
    engine = ready_engine()
    missing = Session(dots=(Dot(C, 9),))
    engine.scheduler.fetch_for_session(missing, 2.0)
    (call,) = calls(engine)
    assert call.peer.node_id == "c"
    engine.on_failure(call, "lost", 2.0)
    engine.effects()
    engine.scheduler.fetch_for_session(missing, 2.0 + SESSION_FETCH_INTERVAL / 2)
    assert calls(engine) == [], "it was asked just now"
    engine.scheduler.fetch_for_session(missing, 2.0 + SESSION_FETCH_INTERVAL)
    (call,) = calls(engine)
    engine.on_failure(call, "lost", 2.3)
    engine.effects()
    engine.scheduler.clear_session_fetches()
    engine.scheduler.fetch_for_session(Session(complete=(Dot(Origin("gone", 1), 1),)), 2.3)
    assert len(calls(engine)) == 1


def test_a_lone_or_leaving_node_does_not_fetch_for_sessions() -> None:
    alone, leaving = ready_engine(peers=()), ready_engine()
    leaving.leave(1.0)
    for engine in (alone, leaving):
        engine.effects()
        engine.scheduler.fetch_for_session(Session(dots=(Dot(C, 9),)), 2.0)
        assert calls(engine) == []


def test_a_node_fetches_from_one_peer_at_a_time() -> None:
    engine = ready_engine()
    theirs = PullReply(digest=Digest(Coverage({B: 5, C: 5})))
    first = round_of(engine, 2.0)
    engine.on_pull_reply(first, B, "b:1", theirs, 2.0)
    (fetch,) = calls(engine)
    second = other_round(engine, first)
    engine.on_pull_reply(second, C, "c:1", theirs, 3.0)
    (send,) = calls(engine)
    assert isinstance(send.request, PushRequest), "what it lacks it gets nevertheless"
    engine.on_push_reply(send, C, "c:1", PushReply(fresh=1), 3.0)
    engine.on_failure(fetch, "lost", 4.0)
    engine.effects()
    third = other_round(engine, first)
    engine.on_pull_reply(third, C, "c:1", theirs, 5.0)
    assert [call.request for call in calls(engine)] == [PullRequest(digest=engine.digest()[0])]


def other_round(engine: Engine, first: Call) -> Call:
    """Start rounds until one selects a different peer than `first`."""
    for _ in range(50):
        engine.tick(engine.deadline())
        for call in calls(engine):
            if call.peer != first.peer:
                return call
    raise AssertionError("no round with another peer")


def test_a_divergence_is_counted_only_when_its_repair_starts() -> None:
    engine = ready_engine()
    first = round_of(engine, 2.0)
    second = other_round(engine, first)
    engine.on_pull_reply(first, B, "b:1", PullReply(digest=Digest(Coverage({B: 5}))), 2.0)
    assert len(calls(engine)) == 1
    differing = replace(engine.digest()[0], fingerprint=1)
    engine.on_pull_reply(second, C, "c:1", PullReply(digest=differing), 2.0)
    assert calls(engine) == []
    assert engine.stats.backstop_heals == 0


def test_a_round_pulls_first_and_then_pushes() -> None:
    engine = ready_engine(peers=(B,))
    engine.writes.put("x", "1", 1.0)
    engine.effects()
    call = round_of(engine, 2.0)
    sender = Store(B)
    sender.merge([member(B)], 0.0)
    sender.write(Kind.REGISTER, "y", "2", 0.0)
    engine.on_pull_reply(call, B, "b:1", PullReply(digest=sender.digest()), 2.0)
    (fetch,) = calls(engine)
    assert isinstance(fetch.request, PullRequest)
    assert fetch.request.digest is not None
    delta = sender.delta(fetch.request.digest)
    engine.begin_delta(fetch, B, "b:1", delta, 3.0)
    engine.merge_chunk(fetch, Chunk(records=delta.records), 2.0)
    engine.end_delta(fetch, 2.0)
    (send,) = calls(engine)
    assert isinstance(send.request, PushRequest)
    assert send.request.delta is not None
    assert {record.slot for record in send.request.delta.records} == {"a", "x"}
    engine.on_push_reply(send, B, "b:1", PushReply(fresh=2), 2.5)
    assert engine.scheduler.last_success == (2.5, "b")
    assert round_of(engine, 3.0).peer.node_id == "b"


def test_a_delta_for_another_run_is_rejected_and_ends_the_round() -> None:
    engine = ready_engine(peers=(B,))
    fetch = fetch_of(engine, {B: 5}, 2.0)
    header = Delta(Digest(run=5), Digest(Coverage({B: 5})))
    with pytest.raises(RemoteError, match="compare digests again"):
        engine.begin_delta(fetch, B, "b:1", header, 3.0)
    engine.on_failure(fetch, "broken", 2.1, answered=True)
    assert not engine.store.coverage.covers(B, 5)
    assert engine.stats.rounds_failed == 1
    assert round_of(engine, 3.0).peer.node_id == "b"


def test_a_failed_round_is_counted_logged_and_can_be_retried() -> None:
    engine = ready_engine(peers=(B,))
    engine.on_failure(round_of(engine, 2.0), "timed out", 3.0)
    (notice,) = engine.effects()
    assert notice == Notice("round failed", "debug", {"peer": "b", "error": "timed out"})
    assert (engine.stats.rounds, engine.stats.rounds_failed) == (1, 1)
    assert engine.scheduler.last_success is None
    assert round_of(engine, 4.0).peer.node_id == "b"


def test_a_rejection_does_not_make_a_peer_unreachable() -> None:
    engine = ready_engine(peers=(B,))
    for _ in range(3):
        engine.on_failure(round_of(engine, 2.0), "refused", 3.0, answered=True)
        engine.effects()
    assert engine.membership.directory.is_reachable("b")


def test_rounds_request_the_full_digest_while_tombstones_are_unsettled() -> None:
    engine = ready_engine(EngineSettings(tombstone_retention=1.0), peers=(B,))
    engine.store.merge([register("x", None, C, 5)], engine.scheduler.timer.deadline - 1.0)
    engine.tick(engine.scheduler.timer.deadline)
    (call,) = calls(engine)
    assert call.request == PullRequest(about=[C]), "a hash would only say that both agree"
    engine.on_pull_reply(call, B, "b:1", PullReply(digest=replace(engine.digest()[0], context={C: 5})), 1.0)
    engine.tick(engine.deadline())
    assert engine.store.tombstone_count == 0
    assert engine.stats.purged == 1


def test_an_empty_reply_ends_the_round() -> None:
    engine = ready_engine(peers=(B,))
    engine.on_pull_reply(round_of(engine, 2.0), B, "b:1", PullReply(), 2.0)
    assert engine.stats.rounds_agreed == 0
    assert round_of(engine, 3.0).peer.node_id == "b"


def announced_dots(engine: Engine, delta: Delta) -> Collection[Dot]:
    """The dots announced to a neighbour after a whole delta was pushed."""
    engine.on_link_up(C, "c:1", 2.0)
    engine.effects()
    push_chunk(engine, delta, 0, delta.records, complete=True)
    engine.tick(4.0)
    messages = take_messages(engine).get("c", [])
    return [dot for message in messages if isinstance(message, Have) for dot in message.dots]


def delta_of(records: int) -> Delta:
    """A delta from B to A with one member and some registers."""
    d = Origin("d", 1)
    sender = Store(B)
    sender.merge([member(d), *(register(f"x{i}", "1", d, i) for i in range(2, records + 1))], 0.0)
    return sender.delta(synced_engine().digest()[0])


@pytest.mark.parametrize(("size", "count"), [(MAX_ANNOUNCED_DELTA, MAX_ANNOUNCED_DELTA), (MAX_ANNOUNCED_DELTA + 1, 1)])
def test_a_small_delta_is_announced_in_full_and_a_large_one_only_its_members(size: int, count: int) -> None:
    engine = synced_engine()
    engine.store.merge([member(C)], 0.0)
    delta = delta_of(size)
    assert announced_dots(engine, delta) == [record.dot for record in delta.records[:count]]
    assert delta.records[0].kind is Kind.MEMBER


def test_the_first_sync_is_not_announced() -> None:
    engine = ready_engine()
    engine.store.merge([member(C)], 0.0)
    assert announced_dots(engine, delta_of(3)) == []


# Impossible clocks


def poison(clock: int) -> list[Record]:
    return [register("fine", "1", B, 2, clock=1), register("x", "1", B, 3, clock=clock)]


@pytest.mark.parametrize("make", [ready_engine, synced_engine])
def test_a_message_with_an_impossible_clock_is_rejected_entirely(make: Callable[[], Engine]) -> None:
    engine, clock = make(), MAX_CLOCK
    before = (engine.store.digest(), engine.store.clock.time, engine.stats.records_merged)
    with pytest.raises(RemoteError) as caught:
        engine.on_push(B, "b:1", poison(clock), None, 3.0)
    assert caught.value.reason is Reason.CLOCK_POISON
    header = Delta(Digest(), Digest(Coverage({B: 3})))
    with pytest.raises(RemoteError):
        push_chunk(engine, header, 0, poison(clock), complete=True)
    with pytest.raises(RemoteError, match="is out of order"):
        push_chunk(engine, None, 1, [], complete=True)
    assert (engine.store.digest(), engine.store.clock.time, engine.stats.records_merged) == before


def test_a_fetch_with_an_impossible_clock_leaves_coverage_unchanged() -> None:
    engine = synced_engine()
    fetch = fetch_of(engine, {B: 5}, 3.0)
    engine.begin_delta(fetch, B, "b:1", Delta(Digest(), Digest(Coverage({B: 5}))), 3.0)
    before = engine.store.digest()
    with pytest.raises(RemoteError):
        engine.merge_chunk(fetch, Chunk(records=poison(MAX_CLOCK + 1)), 3.0)
    engine.on_failure(fetch, "poison", 3.0, answered=True)
    assert engine.store.digest() == before


# Deltas pushed in chunks


def push_chunk(
    engine: Engine,
    header: Delta | None,
    chunk: int,
    records: list[Record],
    *,
    complete: bool = False,
    transfer: int = 1,
    sender: Origin = B,
    superseded: bool = False,
    snapshot: Digest | None = None,
    digest_hash: int | None = None,
    now: float = 3.0,
) -> PushReply:
    return engine.on_push_chunk(
        sender,
        f"{sender.node_id}:1",
        Chunk(header, snapshot, records, superseded, complete),
        now,
        transfer=transfer,
        number=chunk,
        digest_hash=digest_hash,
    )


HEADER = Delta(Digest(), Digest(Coverage({C: 9})))
PARTS = [[register(f"k{number}", "v", C, number)] for number in (5, 6, 7)]


def test_the_senders_coverage_is_adopted_only_after_the_last_chunk() -> None:
    engine = ready_engine()
    assert push_chunk(engine, HEADER, 0, PARTS[0]).fresh == 1
    assert push_chunk(engine, None, 1, PARTS[1]).fresh == 1
    assert not engine.store.coverage.covers(C, 9)
    assert push_chunk(engine, None, 2, PARTS[2], complete=True).fresh == 1
    assert engine.store.coverage.covers(C, 9)
    with pytest.raises(RemoteError, match="is out of order"):
        push_chunk(engine, None, 3, [])


def test_the_coverage_of_a_pushed_delta_may_arrive_in_parts() -> None:
    engine = ready_engine()
    push_chunk(engine, HEADER, 0, [])
    push_chunk(engine, None, 1, [], snapshot=Digest(Coverage({Origin("d", 1): 7})))
    push_chunk(engine, None, 2, [], complete=True)
    assert engine.store.coverage.covers(C, 9)
    assert engine.store.coverage.covers(Origin("d", 1), 7)


def test_the_coverage_of_a_fetched_delta_may_arrive_in_parts() -> None:
    engine = synced_engine()
    fetch = fetch_of(engine, {B: 5}, 3.0)
    engine.begin_delta(fetch, B, "b:1", Delta(Digest(), Digest(Coverage({B: 5}))), 3.0)
    engine.merge_chunk(fetch, Chunk(snapshot=Digest(Coverage({C: 9}))), 3.0)
    engine.end_delta(fetch, 3.0)
    assert engine.store.coverage.covers(B, 5)
    assert engine.store.coverage.covers(C, 9)


def test_a_joining_node_rejects_pushed_deltas_during_its_first_fetch() -> None:
    engine = new_engine(has_seeds=True)
    engine.set_seeds(["b:1"], 0.0)
    engine.tick(0.0)
    (comparison,) = calls(engine)
    engine.on_pull_reply(comparison, B, "b:1", PullReply(digest=Digest(Coverage({B: 5}))), 0.1)
    (fetch,) = calls(engine)
    engine.begin_delta(fetch, B, "b:1", Delta(Digest(run=engine.store.run), Digest(Coverage({B: 5}))), 0.2)
    with pytest.raises(RemoteError, match="already running a full sync"):
        push_chunk(engine, HEADER, 0, [])


def test_a_node_that_leaves_early_does_not_become_ready() -> None:
    engine = new_engine(has_seeds=True)
    engine.store.run = 0
    push_chunk(engine, HEADER, 0, [])
    engine.leave(3.0)
    push_chunk(engine, None, 1, [], complete=True)
    assert not engine.ready


def test_a_complete_pushed_delta_makes_a_node_ready() -> None:
    engine = new_engine(has_seeds=True)
    engine.store.run = 0
    push_chunk(engine, HEADER, 0, PARTS[0])
    assert not engine.ready
    push_chunk(engine, None, 1, [], complete=True)
    assert engine.ready


def test_superseded_chunks_of_a_pushed_delta_are_kept_aside() -> None:
    engine = ready_engine()
    push_chunk(engine, HEADER, 0, PARTS[0])
    push_chunk(engine, None, 1, PARTS[1], superseded=True, complete=True)
    assert engine.store.registers.get("k6") is None
    assert count_guards(engine.store) == 1


def test_the_last_chunk_compares_digests_on_request() -> None:
    engine = ready_engine()
    assert push_chunk(engine, HEADER, 0, PARTS[0], digest_hash=1).digest is None
    reply = push_chunk(engine, None, 1, [], complete=True, digest_hash=1)
    assert reply.digest == engine.digest()[0]


@pytest.mark.parametrize(
    ("chunk", "transfer", "sender"),
    [(0, 1, B), (2, 1, B), (1, 2, B), (1, 1, C), (1, 1, Origin("b", 2))],
    ids=["repeated", "skipped", "of another transfer", "of another sender", "of another life"],
)
def test_an_out_of_order_chunk_is_rejected(chunk: int, transfer: int, sender: Origin) -> None:
    engine = ready_engine()
    push_chunk(engine, HEADER, 0, PARTS[0])
    with pytest.raises(RemoteError, match=f"chunk {chunk} of transfer {transfer} is out of order") as caught:
        push_chunk(engine, None, chunk, PARTS[1], transfer=transfer, sender=sender, complete=True)
    assert (caught.value.reason, caught.value.field) == (Reason.BROKEN_TRANSFER, "chunk")
    assert not engine.store.coverage.covers(C, 6)
    assert not engine.store.coverage.covers(C, 9)


def test_a_broken_transfer_is_aborted() -> None:
    engine = ready_engine()
    push_chunk(engine, HEADER, 0, PARTS[0])
    with pytest.raises(RemoteError):
        push_chunk(engine, None, 2, PARTS[2])
    with pytest.raises(RemoteError):
        push_chunk(engine, None, 1, PARTS[1], complete=True)
    assert engine.store.coverage == cover_dots([*engine.store.coverage.dots()])
    assert not engine.store.coverage.covers(C, 9)


def test_a_transfer_can_be_restarted() -> None:
    engine = ready_engine()
    push_chunk(engine, HEADER, 0, PARTS[0])
    push_chunk(engine, HEADER, 0, PARTS[0])
    push_chunk(engine, None, 1, PARTS[1], complete=True)
    assert engine.store.coverage.covers(C, 9)


def test_inbound_syncs_are_limited() -> None:
    engine = ready_engine(EngineSettings(limits=Limits(max_inbound_syncs=2)))
    push_chunk(engine, HEADER, 0, PARTS[0], transfer=1)
    push_chunk(engine, HEADER, 0, [], transfer=2)
    with pytest.raises(LimitError, match="2 inbound syncs are already in progress; retry later") as caught:
        push_chunk(engine, HEADER, 0, PARTS[1], transfer=3, sender=C)
    assert caught.value.reason is Reason.SYNC_LIMIT
    assert engine.transfers == 2
    assert not engine.store.coverage.covers(C, 6)
    push_chunk(engine, HEADER, 0, [], transfer=2)  # a transfer in progress may restart
    push_chunk(engine, None, 1, [], transfer=1, complete=True)
    push_chunk(engine, HEADER, 0, PARTS[1], transfer=3, sender=C)
    assert engine.store.coverage.covers(C, 6)


def test_a_new_transfer_evicts_the_senders_interrupted_ones() -> None:
    engine = ready_engine(EngineSettings(limits=Limits(max_inbound_syncs=2)))
    push_chunk(engine, HEADER, 0, [], transfer=1, sender=C)
    push_chunk(engine, HEADER, 0, [], transfer=1)
    push_chunk(engine, HEADER, 0, [], transfer=2)
    push_chunk(engine, None, 1, PARTS[0], transfer=2, complete=True)
    assert engine.store.coverage.covers(C, 5)
    push_chunk(engine, None, 1, [], transfer=1, sender=C, complete=True)  # another sender's transfer is kept


def test_an_idle_transfer_frees_its_slot_after_the_timeout() -> None:
    engine = ready_engine(EngineSettings(limits=Limits(max_inbound_syncs=1)))
    push_chunk(engine, HEADER, 0, PARTS[0], transfer=1, now=3.0)
    push_chunk(engine, None, 1, PARTS[1], transfer=1, now=20.0)
    with pytest.raises(LimitError):
        push_chunk(engine, HEADER, 0, [], transfer=2, sender=C, now=20.0 + TRANSFER_TIMEOUT)
    push_chunk(engine, HEADER, 0, [], transfer=2, sender=C, now=20.1 + TRANSFER_TIMEOUT)
    with pytest.raises(RemoteError):
        push_chunk(engine, None, 2, [], transfer=1, complete=True, now=20.2 + TRANSFER_TIMEOUT)


def test_a_round_expires_idle_transfers() -> None:
    engine = ready_engine()
    push_chunk(engine, HEADER, 0, PARTS[0], now=3.0)
    engine.tick(4.0 + TRANSFER_TIMEOUT)
    with pytest.raises(RemoteError):
        push_chunk(engine, None, 1, PARTS[1], complete=True, now=4.0 + TRANSFER_TIMEOUT)


# Client writes


def test_a_batch_is_written_in_order_and_pushed_immediately() -> None:
    engine = connected()
    engine.store.wall_offset = 1000.0
    entries = [PutEntry("a", "1"), PutEntry("b", b"2", ttl=500), PutEntry("a", "3", node_bound=True)]
    records = engine.writes.put_many(entries, 5.0)
    assert [record.content for record in records] == ["1", Lease(b"2", 1_005_500, False, 500), Lease("3", 0, True)]
    assert engine.store.registers.get("a") is records[2]
    assert take_messages(engine) == {"b": [Records(records)], "c": [Records(records)]}


def test_a_batch_is_written_completely_or_not_at_all() -> None:
    engine = ready_engine(EngineSettings(limits=Limits(max_records=3)))
    engine.writes.put_many([PutEntry("a", "v"), PutEntry("b", "v")], 5.0)
    with pytest.raises(LimitError):
        engine.writes.put_many([PutEntry("a", "w"), PutEntry("c", "v"), PutEntry("d", "v")], 5.0)
    assert list(engine.store.registers.keys.after()) == ["a", "b"]
    assert engine.store.registers.get("a").content == "v"  # type: ignore[union-attr]
    engine.writes.put_many([PutEntry("c", "v"), PutEntry("c", "w"), PutEntry("a", "w")], 5.0)
    assert engine.store.live_count == 3


def test_a_key_can_be_written_deleted_and_written_again() -> None:
    engine = ready_engine()
    assert engine.writes.delete("x", 1.0).is_tombstone
    record = engine.writes.put("x", b"1", 1.0)
    assert engine.store.registers.get("x") is record
    tombstone = engine.writes.delete("x", 1.0)
    assert tombstone.is_tombstone
    assert engine.writes.delete("x", 1.0).clock > tombstone.clock
    assert engine.writes.put("x", "", 1.0).content == ""


def test_adding_nothing_writes_nothing() -> None:
    engine = ready_engine()
    sequence = engine.store.coverage.sequence(A)
    assert engine.writes.add("n", 0, 1.0) is None
    assert engine.store.coverage.sequence(A) == sequence


def test_additions_and_subtractions_are_kept_apart() -> None:
    engine = ready_engine()
    for amount in (5, -2, 4, -9):
        engine.writes.add("n", amount, 1.0)
    [own] = engine.store.counters.actors("n")
    assert engine.store.counters.share("n", own) == (9, 11)
    assert engine.store.counters.value("n") == -2


@pytest.mark.parametrize(("first", "then"), [(INT64_MAX, 1), (INT64_MIN, -1), (1, INT64_MAX), (-2, INT64_MIN)])
def test_a_counter_cannot_leave_the_range_of_int64(first: int, then: int) -> None:
    engine = ready_engine()
    engine.writes.add("n", first, 1.0)
    with pytest.raises(
        LocalError, match=f"the counter's value would be {first + then}, which overflows int64"
    ) as caught:
        engine.writes.add("n", then, 1.0)
    assert (caught.value.reason, caught.value.field) == (Reason.COUNTER_OVERFLOW, "amount")
    assert engine.store.counters.value("n") == first


def test_a_counter_accepts_unlimited_additions_while_its_value_is_small() -> None:
    engine = ready_engine()
    for _ in range(5):
        engine.writes.add("n", INT64_MAX, 1.0)
        engine.writes.add("n", -INT64_MAX, 1.0)
        engine.writes.add("n", INT64_MAX, 1.0)
        engine.writes.reset("n", 1.0)
    engine.writes.add("n", 1, 1.0)
    assert engine.store.counters.value("n") == 1
    [own] = engine.store.counters.actors("n")
    assert engine.store.counters.share("n", own)[0] > UINT64_MAX, "what 64 bits have no room for"


def test_a_reset_writes_one_record_for_each_origin_with_a_live_share() -> None:
    engine = ready_engine()
    engine.writes.add("n", 5, 1.0)
    engine.store.merge([Record(Kind.COUNTER_SHARE, ("n", B), B, 2, 9, (3, 1))], 0.0)
    assert len(engine.writes.reset("n", 1.0)) == 2
    assert engine.store.counters.value("n") == 0
    assert engine.writes.reset("n", 1.0) == []
    engine.writes.add("n", -1, 1.0)
    assert [record.slot[1].node_id for record in engine.writes.reset("n", 1.0)] == ["a"]
    assert engine.store.counters.value("n") == 0
    assert engine.writes.reset("unknown", 1.0) == []


def test_elements_are_added_to_a_set_and_removed_from_it() -> None:
    engine = ready_engine()
    assert len(engine.writes.set_add("s", ["e", b"e"], 1.0)) == 2
    engine.store.merge([Record(Kind.SET_ELEMENT, ("s", "e", B), B, 2, 9, (2, False))], 0.0)
    assert set(engine.store.sets.elements("s")) == {"e", b"e"}
    removed = engine.writes.set_remove("s", ["e", "unknown"], 1.0)
    assert {record.slot for record in removed} == {("s", "e", A), ("s", "e", B)}
    assert set(engine.store.sets.elements("s")) == {b"e"}
    assert engine.writes.set_remove("unknown", ["e"], 1.0) == []


def test_an_element_named_twice_in_a_call_is_written_once() -> None:
    engine = ready_engine()
    assert len(engine.writes.set_add("s", ["e", "f", "e"], 1.0)) == 2
    assert len(engine.writes.set_remove("s", ["e", "e"], 1.0)) == 1
    assert set(engine.store.sets.elements("s")) == {"f"}


def full_engine(room: int) -> Engine:
    """A node with capacity for `room` more records."""
    engine = ready_engine(EngineSettings(limits=Limits(max_records=6 + room)))
    engine.writes.put("x", "1", 1.0)
    engine.writes.put("gone", "1", 1.0)
    engine.writes.delete("gone", 1.0)
    engine.writes.add("n", 1, 1.0)
    engine.writes.set_add("s", ["e"], 1.0)
    engine.store.merge([Record(Kind.COUNTER_SHARE, ("m", B), B, 2, 9, (3, 1))], 0.0)
    engine.store.merge([Record(Kind.SET_ELEMENT, ("s", "theirs", B), B, 3, 9, (3, False))], 0.0)
    return engine


NEW_RECORDS: dict[str, Verb] = {
    "put": put("new", "1"),
    "put over a tombstone": put("gone", "back"),
    "add": add("new", 1),
    "add to another's": add("m", 1),
    "set-add": lambda engine, now: engine.writes.set_add("s", ["f"], now),
    "set-add another's": lambda engine, now: engine.writes.set_add("s", ["theirs"], now),
}


@pytest.mark.parametrize("verb", NEW_RECORDS)
def test_a_write_that_needs_capacity_is_rejected_at_the_limit(verb: str) -> None:
    NEW_RECORDS[verb](full_engine(room=1), 2.0)
    engine = full_engine(room=0)
    before = engine.store.digest()
    with pytest.raises(LimitError, match=r"holds 6 records, and max_records is 6; .* raise the limit") as caught:
        NEW_RECORDS[verb](engine, 2.0)
    assert caught.value.reason is Reason.RECORD_LIMIT
    assert engine.store.digest() == before


LARGE: dict[str, Verb] = {
    "text": put("k", "x" * 5_000),
    "text that is not ASCII": put("k", "\u20ac" * 1_250),
    "a value with an end": lambda engine, now: engine.writes.put("k", bytes(5_000), now, ttl=9),
    "an element": lambda engine, now: engine.writes.set_add("k", [bytes(5_000)], now),
    "an event": lambda engine, now: engine.writes.publish("k", bytes(5_000), "", now),
}


@pytest.mark.parametrize("kind", LARGE)
def test_a_large_value_counts_as_several_records_until_it_is_gone(kind: str) -> None:
    engine = ready_engine(EngineSettings(limits=Limits(max_records=20)))
    LARGE[kind](engine, 1.0)
    assert engine.store.size["large"] == 9
    if kind != "an event":
        LARGE[kind](engine, 1.0)  # replaces the first
    for key in ("k", "other"):
        with pytest.raises(LimitError):
            engine.writes.put(key, bytes(11_000), 1.0)
    engine.store.forget_events(100.0, 60.0)
    for record in list(engine.store.records()):
        engine.store.forget(record.kind, record.slot)
    assert engine.store.usage.value_bytes == 0


def test_a_write_that_needs_no_capacity_is_accepted_at_the_limit() -> None:
    engine = full_engine(room=0)
    engine.writes.put("x", "2", 2.0)
    engine.writes.add("n", 1, 2.0)
    engine.writes.set_add("s", ["e"], 2.0)
    engine.writes.set_remove("s", ["e", "theirs"], 2.0)
    engine.writes.delete("x", 2.0)
    assert engine.writes.reset("unknown", 2.0) == []
    assert engine.store.live_count + engine.store.tombstone_count == 6


def test_a_counter_can_be_reset_at_a_full_node() -> None:
    engine = full_engine(room=0)
    engine.writes.reset("n", 2.0)
    assert engine.store.counters.value("n") == 0


def test_several_elements_are_written_all_or_none_at_the_limit() -> None:
    engine = full_engine(room=1)
    with pytest.raises(LimitError):
        engine.writes.set_add("s", ["f", "g"], 2.0)
    assert "f" not in engine.store.sets.elements("s")


def test_the_member_record_has_the_configured_content() -> None:
    told = Member(77, "a:1", "a:2", "zone", {"k": "v"}, "1.2.3", abstains=True)
    engine = Engine(A, told, EngineSettings(), random.Random(1), 0.0)
    assert member_of(engine.store.members()["a"]) == told._replace(incarnation=1, first_incarnation=1)


# Restoring


def test_a_restored_node_resumes_without_reannouncing() -> None:
    cluster = grown(3)
    cluster.act("n1", put("x", "1"))
    assert cluster.pass_time(10.0, cluster.has_converged)
    old = cluster.engines["n1"]
    own = old.membership.own_member()
    assert own is not None

    def restored(member: Member) -> Engine:
        return Engine(old.store.origin, member, EngineSettings(), random.Random(1), 0.0, old.store)

    again = restored(own)
    assert again.store.registers.get("x") is not None
    assert calls(again) == []
    assert again.writes.put("y", "2", 0.0).sequence == 3
    origin = old.store.origin
    elsewhere = restored(own._replace(peer_address="elsewhere:1"))
    moved = elsewhere.membership.own_member()
    assert moved is not None
    assert (moved.peer_address, moved.incarnation) == ("elsewhere:1", 1)
    assert elsewhere.store.origin.generation > origin.generation, "without seeds, it cannot rule out being a clone"


def test_a_restored_node_announces_its_new_address_after_syncing() -> None:
    cluster = grown(2)
    old = cluster.engines["n1"]
    moved = Member(0, "elsewhere:1")
    again = Engine(
        old.store.origin, moved, EngineSettings(has_seeds=True, detector=SILENT), random.Random(1), 0.0, old.store
    )
    written = again.store.next_sequence
    assert again.store.members()["n1"].content.peer_address != "elsewhere:1"
    cluster.adopt("n1", again)
    assert cluster.pass_time(30.0, lambda: again.ready)
    assert again.store.members()["n1"].content.peer_address == "elsewhere:1"
    assert again.store.next_sequence == written + 1


def test_a_rolled_back_node_announces_its_address_under_a_new_generation() -> None:
    cluster = grown(2)
    old = cluster.engines["n1"]
    copy = old.store.snapshot()()
    kept = [one for one in copy.stored if one.record.origin.node_id != "x"]
    known = copy.origins
    cluster.act("n1", put("later", "1"))
    assert cluster.pass_time(10.0, cluster.has_converged)
    store = Store.load(copy.origin, copy.clock, kept, known, 0.0, 0.0)
    store.reserved_sequence = 100
    again = Engine(
        copy.origin,
        Member(0, "n1:1", zone="z"),
        EngineSettings(has_seeds=True, detector=SILENT),
        random.Random(1),
        0.0,
        store,
    )
    again.set_seeds(["n0:1"], 0.0)
    cluster.adopt("n1", again)
    assert cluster.pass_time(30.0, lambda: again.ready and cluster.has_converged())
    assert again.store.origin.generation > copy.origin.generation
    assert again.store.registers.get("later") is not None
    assert again.store.members()["n1"].content.zone == "z"
    assert again.store.coverage.sequence(copy.origin) == old.store.coverage.sequence(copy.origin)


def test_the_write_guard_rejects_writes_before_any_change() -> None:
    engine = ready_engine()
    before = engine.store.digest()

    def guard(_origin: object, _sequence: int) -> None:
        raise LocalError("the disk is full", reason=Reason.DISK_FAILED)

    engine.writes.guard = guard
    with pytest.raises(LocalError, match="the disk is full"):
        engine.writes.put("x", "1", 1.0)
    assert engine.store.digest() == before


def test_tags_are_replaced_and_announced_once() -> None:
    engine = connected()
    for _ in range(2):
        engine.set_tags({"role": "db"}, 1.0)
        own = engine.membership.own_member()
        assert own is not None
        assert (own.tags, own.incarnation) == ({"role": "db"}, 2)
    (message,) = take_messages(engine)["b"]
    assert isinstance(message, Records)
    assert [record.content.tags for record in message.records] == [{"role": "db"}]


# Leases


def wall_clocked() -> Engine:
    """Node a, ready, whose first round is far away."""
    engine = ready_engine(EngineSettings(gossip_interval=3600.0))
    engine.store.wall_offset = 1_000.0
    engine.tick(1.0)
    engine.effects()
    return engine


def test_a_ttl_uses_the_writers_wall_clock_and_expires_on_a_tick() -> None:
    engine = wall_clocked()
    record = engine.writes.put("x", "v", 1.0, ttl=2_500)
    assert record.content == Lease("v", 1_003_500, False, 2_500)
    assert engine.deadline() <= 3.5
    engine.effects()
    engine.tick(2.0)
    assert engine.deadline() == 3.5
    engine.tick(3.4)
    assert engine.store.registers.get("x") is not None
    engine.tick(3.5)
    assert engine.store.registers.get("x") is None
    assert engine.deadline() > 3.5
    engine.tick(3600.0)
    assert engine.stats.expired == 1


def test_a_node_bound_value_belongs_to_its_generation_and_may_have_a_ttl() -> None:
    engine = wall_clocked()
    assert engine.writes.put("x", "v", 1.0, node_bound=True).content == Lease("v", 0, True)
    assert engine.writes.put("y", b"v", 1.0, ttl=1, node_bound=True).content == Lease(b"v", 1_001_001, True, 1)
    assert engine.writes.put("z", "v", 1.0).content == "v"
    engine.leave(2.0)
    engine.tick(2.0)
    assert list(engine.store.registers.keys.after()) == ["z"], "who leaves takes along what stands for it"


def test_the_maximum_ttl_is_accepted_locally_and_by_peers() -> None:
    engine = wall_clocked()
    engine.store.wall_offset = 2e9
    record = engine.writes.put("x", "v", 1.0, ttl=MAX_TTL)
    (message,) = encode_records([record], 1 << 20)
    assert decode_delta(message).records == [record]


def test_a_lease_counts_towards_the_record_limit() -> None:
    engine = full_engine(1)
    engine.writes.put("a", "v", 1.0, ttl=1_000)
    engine.writes.put("a", "v", 1.0, ttl=2_000)
    with pytest.raises(LimitError):
        engine.writes.put("b", "v", 1.0, ttl=1_000)


# A restored backup


def restored(written: int = 2, *, memory: bool = False, wall_offset: float = 0.0) -> Engine:
    """Node a, restored from a disk with its member record and some writes. It knows b."""
    store = Store(A)
    store.merge([member(B)], 0.0)
    own = Member(1, "a:1", tags={"role": "db"}, abstains=True, first_incarnation=1)
    store.write(Kind.MEMBER, "a", own, 0.0)
    for number in range(1, written):
        store.write(Kind.REGISTER, f"k{number}", "v", 0.0)
    engine = Engine(A, own, EngineSettings(detector=SILENT), random.Random(1), 0.0, None if memory else store)
    if memory:
        engine.store.merge([member(B)], 0.0)
    engine.store.wall_offset = wall_offset
    engine.store.run = 0  # as above
    engine.tick(0.0)
    engine.effects()
    return engine


def ahead(sequence: int = 5) -> PullReply:
    """The reply of a peer that has seen more of a's writes than a has."""
    return PullReply(digest=Digest(Coverage({A: sequence, B: 1})))


def renewals(engine: Engine) -> list[Origin]:
    return [effect.origin for effect in engine.effects() if isinstance(effect, Renewed)]


def test_a_restored_node_detects_lost_writes_and_starts_a_new_generation() -> None:
    engine = restored(wall_offset=1_700_000_000.0)
    call = round_of(engine, 2.0)
    engine.on_pull_reply(call, B, "b:1", ahead(), 2.0)
    effects = engine.effects()
    new = Origin("a", 1_700_000_002_000)
    assert [effect.origin for effect in effects if isinstance(effect, Renewed)] == [new]
    (notice,) = [effect for effect in effects if isinstance(effect, Notice)]
    assert (notice.level, notice.facts) == ("warning", {"generation": new.generation, "old_generation": 1})
    assert engine.store.origin == new
    own = engine.membership.own_member()
    assert own is not None
    assert (own.incarnation, own.tags) == (1, {"role": "db"}), "it says the same of itself"
    assert engine.store.registers.get("k1") is not None, "it keeps what it held"
    assert engine.writes.put("x", "1", 2.0).dot == (new, 2)
    fetches = [effect for effect in effects if isinstance(effect, Call) and isinstance(effect.request, PullRequest)]
    assert len(fetches) == 1, "and goes on to fetch what it has lost"
    assert fetches[0].request.digest.coverage.sequence(new) == 1  # type: ignore[union-attr]


def test_a_clock_that_was_set_back_does_not_set_the_generation_back() -> None:
    engine = restored(wall_offset=-1e6)
    engine.on_pull_reply(round_of(engine, 2.0), B, "b:1", ahead(), 2.0)
    assert engine.store.origin.generation > 1


def test_a_pushed_delta_reveals_a_rollback() -> None:
    engine = restored()
    lost = [register("lost", "1", A, 3), register("lost too", "1", A, 4)]
    header = Delta(Digest(), Digest(Coverage({A: 4, B: 1})))
    assert push_chunk(engine, header, 0, lost, complete=True).fresh == 2
    assert engine.store.origin.generation > 1
    assert engine.store.registers.get("lost") is not None
    assert engine.store.coverage.sequence(A) == 4


def test_a_fetch_reveals_a_rollback_that_the_digest_did_not_show() -> None:
    engine = restored()
    fetch = fetch_of(engine, {A: 2, B: 7}, 2.0)
    engine.begin_delta(fetch, B, "b:1", Delta(Digest(), Digest(Coverage({A: 9, B: 1}))), 2.0)
    assert len(renewals(engine)) == 1


@pytest.mark.parametrize(
    ("claim", "lives"), [(Coverage({A: 3}), 1), (Coverage({}, {A: [(9, 9)]}), 1), (Coverage({A: 2, B: 1}), 0)]
)
def test_only_coverage_beyond_its_own_writes_indicates_a_rollback(claim: Coverage, lives: int) -> None:
    engine = restored()
    engine.on_pull_reply(round_of(engine, 2.0), B, "b:1", PullReply(digest=Digest(claim)), 2.0)
    assert len(renewals(engine)) == lives


def test_a_rollback_starts_only_one_new_generation() -> None:
    engine = restored()
    engine.on_pull_reply(round_of(engine, 2.0), B, "b:1", ahead(), 2.0)
    (new,) = renewals(engine)
    claim = Delta(Digest(), Digest(Coverage({new: 99})))
    with pytest.raises(RemoteError, match="has not made"):
        push_chunk(engine, claim, 0, [])
    assert engine.store.origin == new


def test_a_node_starts_a_new_generation_when_a_peer_accepts_forged_writes() -> None:
    engine = restored(memory=True)
    with pytest.raises(RemoteError, match="has not made"):
        push_chunk(engine, Delta(Digest(), Digest(Coverage({A: 99}))), 0, [])
    assert renewals(engine) == []
    engine.on_pull_reply(round_of(engine, 2.0), B, "b:1", ahead(), 2.0)
    [new] = renewals(engine)
    for now, lives in ((4.0, 0), (3.0 + MIN_RENEWAL_INTERVAL, 1)):  # rate limited: each leaves an origin behind
        engine.lifecycle.detect_rollback(Coverage({new: 99}), now, compared=True)
        assert len(renewals(engine)) == lives


def test_a_leaving_or_superseded_node_starts_no_new_generation() -> None:
    leaving = restored()
    call = round_of(leaving, 2.0)
    leaving.leave(2.0)
    leaving.effects()
    leaving.on_pull_reply(call, B, "b:1", ahead(9), 2.0)
    assert renewals(leaving) == []
    followed = restored()
    call = round_of(followed, 2.0)
    followed.store.merge([member(Origin("a", 5), address="elsewhere:1")], 2.0)
    followed.on_pull_reply(call, B, "b:1", ahead(9), 2.0)
    assert renewals(followed) == []


def test_messages_of_its_previous_generation_are_no_id_conflict() -> None:
    engine = restored()
    engine.on_pull_reply(round_of(engine, 2.0), B, "b:1", ahead(), 2.0)
    engine.effects()
    engine.on_push(A, "a:1", [], None, 2.1)
    assert [effect for effect in engine.effects() if isinstance(effect, Notice)] == []


def test_a_restored_node_in_a_cluster_catches_up_and_loses_nothing() -> None:
    cluster = grown(3)
    cluster.act("n1", put("x", "kept"))
    cluster.act("n1", add("n", 5))
    assert cluster.pass_time(10.0, cluster.has_converged)
    disk = Shadow(cluster.engines["n1"].store).copy()
    cluster.act("n1", put("x", "lost on disk"))
    cluster.act("n1", add("n", 2))
    cluster.act("n0", put("y", "since"))
    assert cluster.pass_time(10.0, cluster.has_converged)
    cluster.kill("n1")
    own = cluster.engines["n1"].membership.own_member()
    assert own is not None
    settings = EngineSettings(has_seeds=True, detector=SILENT)
    again = Engine(Origin("n1", 1), own, settings, random.Random(1), cluster.now, disk.load(cluster.now))
    again.membership.directory.set_seeds(["n0:1"])
    cluster.adopt("n1", again)
    assert cluster.pass_time(20.0, lambda: again.ready and cluster.has_converged())
    assert again.store.origin.generation > 1
    cluster.act("n1", add("n", 10))
    assert cluster.pass_time(20.0, cluster.has_converged)
    assert sums(cluster, "n") == {17}
    assert set(cluster.values("x").values()) == {"lost on disk"}
    assert set(cluster.values("y").values()) == {"since"}


def test_the_cache_of_broadcasts_follows_the_free_memory_and_expires() -> None:
    cluster = grown(2)
    engine = cluster.engines["n0"]
    engine.scale_broadcast_cache(0.0)
    for _ in range(16):
        cluster.act("n0", lambda engine, now: engine.writes.put("key", bytes(500_000), now))
    assert 500_000 < engine.broadcast.memory_bytes < 6_000_000
    engine.expire_broadcast_cache(cluster.now + RECENT_TTL + 1)
    assert engine.broadcast.memory_bytes < 500_000
