"""A node knows whether its view of the cluster is current."""

import random
from functools import partial

import pytest

from gossip_grpc.core.engine import Engine, EngineSettings
from gossip_grpc.core.liveness.sync_state import SyncState, SyncStatus
from gossip_grpc.core.model.records import Member, Origin
from gossip_grpc.lab.sim.actions import Simulation
from gossip_grpc.lab.sim.host import SimulatedHost
from gossip_grpc.lab.sim.schedule import parse


class Cluster(Simulation):
    """A simulated cluster that records each status that a node goes through."""

    def __init__(self, *lines: str, seed: int = 1) -> None:
        self.seen: dict[str, list[str]] = {}
        super().__init__(parse("\n".join([*lines, "end 10m"])), seed)

    def pump(self, host: SimulatedHost) -> None:
        super().pump(host)
        if host.engine is not None:
            seen, status = self.seen.setdefault(host.name, []), host.engine.sync_state.status
            if seen[-1:] != [status]:
                seen.append(status)

    def engine(self, name: str) -> Engine:
        engine = self.hosts[name].engine
        assert engine is not None
        return engine

    def state(self, name: str) -> SyncState:
        return self.engine(name).sync_state

    def statuses_at(self, time: float) -> list[str]:
        self.run_until(time)
        assert not self.failures
        return [self.state(host.name).status for host in self.live_hosts()]


def start_alone(seeds: list[str], *, remembered: tuple[str, ...] = (), unresolved: bool = False) -> SyncState:
    engine = Engine(Origin("a", 1), Member(0, "a:1"), EngineSettings(has_seeds=True), random.Random(1), 0.0)
    engine.set_seeds(seeds, 0.0, remembered=remembered, unresolved=unresolved)
    engine.tick(5.0)
    assert engine.sync_state == SyncState(SyncStatus.SYNCING, 0.0)
    engine.tick(11.0)
    assert engine.ready
    return engine.sync_state


def test_the_uptime_of_the_cluster_is_the_longest_that_the_node_knows_of() -> None:
    sync = Engine(Origin("a", 1), Member(0, "a:1"), EngineSettings(), random.Random(1), 3.0).sync
    for seconds, since in ((0.0, 3.0), (-9.0, 3.0), (float("nan"), 3.0), (1.0, 3.0), (60.0, -55.0), (30.0, -55.0)):
        sync.record_cluster_uptime(seconds, 5.0)
        assert sync.cluster_up_since == since


def test_a_node_without_seeds_is_in_sync() -> None:
    state = Engine(Origin("a", 1), Member(0, "a:1"), EngineSettings(), random.Random(1), 3.0).sync_state
    assert (state.is_in_sync, state.has_synced, state.has_majority, state.is_isolated) == (True, True, True, False)
    assert (state.since, state.problem) == (3.0, "")


def test_a_node_whose_seeds_are_silent_reports_that_it_gave_up() -> None:
    state = start_alone(["b:1"])
    assert (state.status, state.since) == (SyncStatus.GAVE_UP, 0.0)
    assert (state.is_in_sync, state.has_synced, state.has_majority, state.is_isolated) == (False, False, False, True)


def test_a_node_that_is_its_own_only_seed_is_in_sync() -> None:
    assert start_alone(["a:1"]).is_in_sync
    assert start_alone([], remembered=("left:1",)).is_in_sync
    assert start_alone(["a:1"], unresolved=True).status is SyncStatus.GAVE_UP


def test_a_node_that_gave_up_is_in_sync_once_its_seed_responds() -> None:
    cluster = Cluster("cluster 2", "at 1s crash n2", "at 1s cut n1 | n2", "at 2s restart n2", "at 30s heal")
    assert cluster.statuses_at(29) == ["ISOLATED", "GAVE_UP"]
    assert cluster.statuses_at(45) == ["IN_SYNC"] * 2


def test_only_the_smaller_side_of_a_partition_reports_a_problem() -> None:
    cluster = Cluster("cluster 5", "at 5s cut n1 n2 | n3 n4 n5", "at 6s n3 put k v", "at 40s heal")
    assert cluster.statuses_at(20) == ["MINORITY"] * 2 + ["IN_SYNC"] * 3
    assert cluster.statuses_at(39)
    assert cluster.state("n1").problem == "reaches only 2 of 5 members, which is not a majority"
    assert 5 < cluster.state("n1").since < 20
    while not cluster.state("n1").is_in_sync:
        assert cluster.now < 60
        cluster.run_until(cluster.now + 0.001)
    assert cluster.hosts["n1"].store.registers.get("k") is not None
    assert cluster.statuses_at(60) == ["IN_SYNC"] * 5
    assert cluster.state("n1").since >= 40


@pytest.mark.parametrize("seed", [2, 3])
@pytest.mark.parametrize(("size", "minority"), [(3, 1), (5, 2)])
def test_the_majority_reports_no_problem_when_a_partition_heals(size: int, minority: int, seed: int) -> None:
    names = [f"n{number + 1}" for number in range(size)]
    cut = f"at 5s cut {' '.join(names[:minority])} | {' '.join(names[minority:])}"
    cluster = Cluster(f"cluster {size}", cut, "at 21s heal", seed=seed)
    assert cluster.statuses_at(4) == ["IN_SYNC"] * size
    cluster.seen.clear()
    assert cluster.statuses_at(36) == ["IN_SYNC"] * size
    assert [cluster.seen[name] for name in names[minority:]] == [["IN_SYNC"]] * (size - minority)


@pytest.mark.parametrize(("seed", "second_cut"), [(2, ""), (8, ""), (25, ""), (22, "at 5s cut n1 | n2")])
def test_a_sync_with_another_stale_node_does_not_end_catching_up(seed: int, second_cut: str) -> None:
    cluster = Cluster(
        "cluster 5",
        "network latency=1ms..5ms bandwidth=64KB",
        "at 5s cut n1 n2 | n3 n4 n5",
        second_cut,
        "at 6s n3 fill f 1500",
        "at 15s n3 put k v",
        *(f"at {32 + i / 10:.1f}s n{i % 5 + 1} put b{i % 5} v{i}" for i in range(40)),
        "at 33s heal",
        seed=seed,
    )
    for millisecond in range(33_000, 40_000, 5):
        cluster.run_until(millisecond / 1000)
        for name in ("n1", "n2"):
            assert cluster.hosts[name].store.registers.get("k") or not cluster.state(name).is_in_sync
    assert cluster.statuses_at(40) == ["IN_SYNC"] * 5


def test_a_node_catches_up_through_its_own_side_if_it_has_no_other_path() -> None:
    cluster = Cluster(
        "cluster 5", "at 5s cut n1 n2 | n3 n4 n5", "at 6s n3 put k v", "at 30s heal", "at 30s cut n1 | n3 n4 n5"
    )
    assert cluster.statuses_at(29)[0] == "MINORITY"
    assert cluster.statuses_at(60) == ["IN_SYNC"] * 5
    assert cluster.hosts["n1"].store.registers.get("k") is not None


def test_half_of_the_members_are_no_majority() -> None:
    assert Cluster("cluster 4", "at 5s cut n1 n2 | n3 n4").statuses_at(25) == ["MINORITY"] * 4


def test_a_node_of_a_large_cluster_notices_its_isolation_as_fast_as_any_other() -> None:
    cluster = Cluster("cluster 30", "at 5s cut n1 | " + " ".join(f"n{number}" for number in range(2, 31)))
    assert cluster.statuses_at(12.1) == ["ISOLATED"] + ["IN_SYNC"] * 29
    assert cluster.state("n1").is_isolated


def test_a_minority_does_not_become_a_majority_by_reaping() -> None:
    cluster = Cluster("cluster 5 reap=20s", "at 5s cut n1 n2 | n3 n4 n5", "at 90s heal")
    assert cluster.statuses_at(89) == ["MINORITY"] * 2 + ["IN_SYNC"] * 3
    assert list(cluster.hosts["n1"].store.members()) == ["n1", "n2"]
    assert (cluster.state("n1").members, cluster.state("n3").members) == (5, 3)
    assert cluster.statuses_at(120) == ["IN_SYNC"] * 5
    assert (cluster.state("n1").reachable, cluster.state("n1").members) == (5, 5)


LOST_MAJORITY = ("cluster 5 reap=20s", "at 5s crash n3", "at 5s crash n4", "at 5s crash n5")


@pytest.mark.parametrize("disk", ["", "disk"])
def test_a_minority_does_not_become_a_majority_by_restarting(disk: str) -> None:
    cluster = Cluster(*LOST_MAJORITY, f"at 80s leave n2 {disk}", "at 85s restart n2")
    assert cluster.statuses_at(100) == ["MINORITY"] * 2
    assert cluster.state("n2").members == 5
    assert "IN_SYNC" not in cluster.seen["n2"][1:]


def test_removing_reaped_members_restores_the_majority_on_every_node() -> None:
    cluster = Cluster(*LOST_MAJORITY)
    assert cluster.statuses_at(80) == ["MINORITY"] * 2
    for remove in (partial(cluster.engine("n1").forget_member, name) for name in ("n3", "n4")):
        remove(cluster.now)
    cluster.pump(cluster.hosts["n1"])
    assert cluster.statuses_at(85) == ["IN_SYNC"] * 2


def test_a_node_whose_peers_have_all_left_is_in_sync() -> None:
    cluster = Cluster("cluster 3 reap=20s", "at 5s leave n2", "at 6s leave n3")
    cluster.run_until(60)
    assert cluster.seen["n1"] == ["IN_SYNC"]


@pytest.mark.parametrize("stop", ["leave {}", "crash {}", "crash {} disk"])
@pytest.mark.parametrize("seed", range(3))
def test_a_rolling_restart_reports_no_problem(stop: str, seed: int) -> None:
    lines = [
        line
        for number in (1, 2, 3)
        for line in (f"at {20 * number}s {stop.format(f'n{number}')}", f"at {20 * number + 12}s restart n{number}")
    ]
    cluster = Cluster("cluster 3", *lines, seed=seed)
    cluster.run_until(90)
    assert list(cluster.seen.values()) == [["IN_SYNC", "SYNCING", "IN_SYNC"]] * 3


def test_a_node_that_was_paused_catches_up_before_it_is_in_sync() -> None:
    cluster = Cluster("cluster 3", "at 5s pause n1", "at 6s n2 put k v", "at 30s resume n1")
    assert cluster.statuses_at(35) == ["IN_SYNC"] * 3
    assert cluster.state("n1").since >= 30
