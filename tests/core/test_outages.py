"""A node notices quickly that it is isolated, keeps its majority through replacements, and resolves id conflicts."""

import random

import pytest

from gossip_grpc.core.engine import Engine, EngineSettings
from gossip_grpc.core.liveness.silence import SilenceProbe
from gossip_grpc.core.messages import ProbeReply, Stage
from gossip_grpc.core.model.records import Kind, Member, Origin
from gossip_grpc.core.node.identity import CONFLICT_TIMEOUT, TAKEOVER_PERIOD
from gossip_grpc.core.replica.store import Store
from tests.core.test_identity import NEWER, answer, joining, questions
from tests.core.test_sync_state import Cluster
from tests.support.samples import A, B, member


def cut(size: int, *side: int, at: float) -> str:
    others = (number for number in range(1, size + 1) if number not in side)
    return f"at {at}s cut " + " | ".join(" ".join(f"n{number}" for number in one) for one in (side, others))


@pytest.mark.parametrize(("size", "seed"), [(2, 1), (3, 2), (5, 3), (12, 4)])
def test_a_node_that_is_isolated_says_so_within_three_seconds(size: int, seed: int) -> None:
    cluster = Cluster(f"cluster {size}", cut(size, 1, at=10), "at 13s heal", seed=seed)
    assert cluster.statuses_at(12.9)[0] == "ISOLATED"
    assert cluster.statuses_at(30) == ["IN_SYNC"] * size


@pytest.mark.parametrize(
    "trouble",
    [
        (),
        ("at 5s crash n2",),
        ("at 5s pause n2", "at 25s resume n2"),
        tuple(f"at 5s slow n{number} 100ms" for number in range(1, 7)),
        tuple(f"at {at}s {verb} n{n}" for at, verb in ((9, "pause"), (13, "resume")) for n in range(1, 7)),
    ],
    ids=["idle", "a crash", "a hung peer", "slow nodes", "a stalled machine"],
)
@pytest.mark.parametrize("seed", range(2))
def test_a_connected_node_raises_no_false_alarm(trouble: tuple[str, ...], seed: int) -> None:
    cluster = Cluster("cluster 6", *trouble, seed=seed)
    cluster.run_until(24)
    assert all(seen == ["IN_SYNC"] for seen in cluster.seen.values())


@pytest.mark.long
@pytest.mark.parametrize(("size", "delay"), [(3, 0.1), (3, 5), (8, 5)], ids=["at once", "later", "8 nodes"])
def test_routine_replacement_keeps_the_majority(size: int, delay: float) -> None:
    numbers = range(size, 2 * size + 2)
    lines = [f"at {10 * n}s crash n{n}\nat {10 * n + delay}s join n{n + 1} via n1" for n in numbers]
    cluster = Cluster(f"cluster {size}", *lines)
    assert cluster.statuses_at(10 * numbers.stop + 30) == ["IN_SYNC"] * size
    assert cluster.seen["n1"] == cluster.seen["n2"] == ["IN_SYNC"]
    assert [cluster.state(host.name).members for host in cluster.live_hosts()] == [size] * size


@pytest.mark.long
@pytest.mark.parametrize("joins_at", [2, 9.9, 11, 17, 19, 40])
@pytest.mark.parametrize("seed", range(2))
def test_a_minority_does_not_become_a_majority_by_replacing_the_other_side(joins_at: float, seed: int) -> None:
    """Crashes refuse connections, as does a firewall, so the dead members may be running."""
    lost = [f"at 10s {'crash' if seed else 'pause'} n{number}" for number in (3, 4, 5)]
    cluster = Cluster("cluster 5", *lost, f"at {joins_at}s join n6 via n1", seed=seed)
    cluster.run_until(30)
    cluster.seen.clear()
    cluster.run_until(90)
    assert not any("IN_SYNC" in cluster.seen[name] for name in ("n1", "n2", "n6"))
    assert (cluster.state("n1").reachable, cluster.state("n1").members) == (3, 6)


def test_a_replaced_member_counts_again_when_it_returns() -> None:
    cluster = Cluster("cluster 3", "at 5s pause n3", "at 25s join n4 via n1", "at 50s resume n3")
    cluster.run_until(49)
    assert cluster.state("n1").members == 3
    assert cluster.statuses_at(70) == ["IN_SYNC"] * 4
    assert (cluster.state("n1").reachable, cluster.state("n1").members) == (4, 4)


def replace_hung_members(*hung: int) -> list[str]:
    """Replace members of a cluster of three, one in each 20 s. They hang until 70 s."""
    lines = [f"at {20 * i + 1}s pause n{n}\nat {20 * i + 2}s join n{i + 4} via n1" for i, n in enumerate(hung)]
    return ["cluster 3", *lines, *(f"at 70s resume n{n}" for n in hung)]


@pytest.mark.parametrize(
    ("hung", "cut_at", "side", "rest"),
    [
        ((2, 3), 69.9, "IN_SYNC", "MINORITY"),
        ((2, 3, 4), 69.9, "IN_SYNC", "MINORITY"),
        ((2, 3), 75, "MINORITY", "IN_SYNC"),
        ((2, 3), 100, "MINORITY", "IN_SYNC"),
    ],
    ids=["before their return", "with a replaced successor", "soon after it", "later"],
)
def test_replaced_members_that_still_run_make_no_second_majority_in_a_partition(
    hung: tuple[int, ...], cut_at: float, side: str, rest: str
) -> None:
    size = 3 + len(hung)
    cluster = Cluster(*replace_hung_members(*hung), cut(size, 1, 5, at=cut_at), f"at {cut_at + 50}s heal")
    for seconds in range(20, 50):
        assert cluster.statuses_at(cut_at + seconds) == [side if n in (1, 5) else rest for n in range(1, size + 1)]
    assert ("were replaced" in cluster.state("n2").problem) == (rest == "MINORITY")
    assert cluster.statuses_at(cut_at + 70) == ["IN_SYNC"] * size


def test_a_crashed_member_stays_replaced_if_its_accusations_are_withdrawn() -> None:
    lines = [f"at {10 * n}s crash n{n}\nat {10 * n + 5}s join n{n + 1} via n1" for n in (3, 4, 5)]
    cluster = Cluster("cluster 3", *lines, "at 70s cut n1 | n2 | n6", "at 100s heal")
    assert cluster.statuses_at(160) == ["IN_SYNC"] * 3
    assert cluster.state("n1").members == 3


def test_a_minority_that_grows_beyond_the_other_side_is_in_sync_without_a_majority() -> None:
    lines = "at 5s pause n2", "at 5s pause n3", "at 30s join n4 via n1", "at 50s join n5 via n1"
    cluster = Cluster("cluster 3", *lines, cut(5, 2, 3, at=60), "at 61s resume n2", "at 61s resume n3")
    cluster.run_until(49)
    assert not cluster.state("n1").has_majority
    assert cluster.statuses_at(90) == ["IN_SYNC"] * 5
    assert [name for name in cluster.hosts if cluster.state(name).has_majority] == ["n2", "n3"]


def test_an_old_join_replaces_no_member() -> None:
    lines = "at 6s join n6", "at 70s crash n4", "at 70s crash n5", "at 100s join n7", "at 100s join n8"
    cluster = Cluster("cluster 5", *lines)
    cluster.run_until(99)
    assert cluster.state("n1").members == 6
    cluster.run_until(130)
    assert cluster.state("n1").members == 6


@pytest.mark.parametrize("stop", ["leave", "crash"])
def test_a_returning_node_drops_a_member_that_was_reaped_while_it_was_away(stop: str) -> None:
    cluster = Cluster("cluster 5 reap=10s", "at 2s leave n3 disk", f"at 6s {stop} n4", "at 40s restart n3")
    cluster.run_until(40.1)
    assert sorted(cluster.hosts["n3"].store.members()) == ["n1", "n2", "n3", "n5"]


def start_alone(settings: EngineSettings, store: Store | None = None) -> Engine:
    engine = Engine(Origin("a", 1), Member(0, "a:1"), settings, random.Random(1), 0.0, store)
    engine.set_seeds(["b:1"], 0.0)
    engine.tick(11.0)
    return engine


def seniority_of(engine: Engine, now: float) -> float:
    engine.on_push(B, "b:1", [member(B)], None, now)
    return engine.lifecycle.seniority(now)


@pytest.mark.parametrize("is_relayed_first", [False, True])
def test_a_copy_that_started_alone_loses_to_an_original_that_was_stalled(is_relayed_first: bool) -> None:
    copy = start_alone(EngineSettings(has_seeds=True))
    copy.sync.record_sync("b")
    original = Engine(A, Member(0, "a:1"), EngineSettings(), random.Random(1), 0.0)
    original.on_push(B, "b:1", [member(B)], None, 0.0)
    original.on_push(B, "b:1", [member(NEWER, address="copy:1")], None, 30.0)
    direct, relayed = questions(original)
    if is_relayed_first:
        original.on_probe_reply(relayed, B, "b:1", ProbeReply(reached=True), 30.0)
    original.on_probe_reply(direct, NEWER, "copy:1", ProbeReply(True, seniority_of(copy, 12.0)), 30.0)
    assert original.stage is Stage.READY
    assert seniority_of(copy, 12.0 + CONFLICT_TIMEOUT) >= 0


def test_a_replacement_wins_over_a_predecessor_that_has_not_noticed_its_partition() -> None:
    replacement, probes = joining(member(A, address="old:1"))
    answer(replacement, probes, reached=False)
    predecessor = Engine(A, Member(0, "old:1"), EngineSettings(), random.Random(1), 0.0)
    predecessor.on_push(B, "b:1", [member(B), member(NEWER, address="a:1")], None, 86_400.0)
    reply = ProbeReply(True, seniority_of(replacement, 1.0))
    predecessor.on_probe_reply(questions(predecessor)[0], NEWER, "a:1", reply, 86_400.0)
    assert predecessor.stage is Stage.LEFT
    assert seniority_of(replacement, 1.0 + TAKEOVER_PERIOD) < 100


def test_without_bootstrap_alone_only_a_node_with_stored_state_starts_alone() -> None:
    settings = EngineSettings(has_seeds=True, bootstrap_alone="off")
    new = start_alone(settings)
    assert not new.ready
    assert "start a seed" in new.lifecycle.describe_wait()
    store = Store(A)
    store.write(Kind.MEMBER, "a", Member(1, "a:1"), 0.0)
    assert start_alone(settings, store).ready


@pytest.mark.parametrize(("voters", "starts"), [("", True), ("a", True), ("abc", False)])
def test_a_node_whose_only_seed_is_itself_starts_alone_unless_it_lists_other_voters(voters, starts) -> None:
    settings = EngineSettings(has_seeds=True, bootstrap_alone="off", initial_voters=frozenset(voters))
    engine = Engine(Origin("a", 1), Member(0, "a:1"), settings, random.Random(1), 0.0)
    engine.set_seeds([], 0.0, unresolved=True)
    engine.tick(60.0)
    assert "does not resolve" in engine.lifecycle.describe_wait()
    engine.set_seeds(["a:1"], 100.0)
    for now, is_ready in [(100.0, False), (108.0, False), (111.0, starts)]:
        engine.tick(now)
        assert engine.ready is is_ready


def test_a_harmless_silence_costs_one_probe(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, times = Cluster("cluster 5"), []

    def record_probe(origin: Origin) -> SilenceProbe:
        times.append(cluster.now)
        return SilenceProbe(origin)

    # Shorter than the usual gaps between heartbeats, so that silences occur with any seed.
    monkeypatch.setattr("gossip_grpc.core.members.phi_accrual.DetectorSettings.silence_probe_delay", 0.9)
    monkeypatch.setattr("gossip_grpc.core.liveness.silence.SilenceProbe", record_probe)
    cluster.run_until(15)
    late = [time for time in times if time > 5]
    assert 0 < len(late) < 1.5 * len(set(late))
