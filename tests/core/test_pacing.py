"""A node that is behind does less background work, and a healthy one repairs losses as fast as it can."""

import random

import pytest

from gossip_grpc.core.engine import Engine, EngineSettings
from gossip_grpc.core.members.membership import Peer
from gossip_grpc.core.messages import Call, HostProbe, ProbeRequest, Records
from gossip_grpc.core.model.loop_lag import LAG_SAMPLES, LoopLagDetector
from gossip_grpc.core.model.records import Member, Origin
from gossip_grpc.core.sync.pacing import IDLE_ROUND_PERIOD, MAX_ROUNDS_IN_FLIGHT, QuietPeriod, RoundBackoff
from gossip_grpc.core.sync.scheduler import RoundTimer
from gossip_grpc.lab.sim.actions import Simulation
from gossip_grpc.lab.sim.schedule import parse
from tests.core.virtual import VirtualCluster


def fall_behind(lag: LoopLagDetector, seconds: float) -> None:
    for _ in range(LAG_SAMPLES):
        lag.record_lag(seconds, 0.0)


def start_rounds(engine: Engine, now: float) -> list[Call]:
    engine.tick(now)
    return [effect for effect in engine.effects() if isinstance(effect, Call) and effect.round is not None]


def joining_engine(seeds: int, window: float = 10.0) -> Engine:
    settings = EngineSettings(has_seeds=True, bootstrap_window=window)
    engine = Engine(Origin("a", 1), Member(0, "a:1"), settings, random.Random(1), 0.0)
    engine.set_seeds([f"s{number}:1" for number in range(seeds)], 0.0)
    return engine


def test_a_node_is_behind_from_its_second_late_timer_until_timers_are_punctual() -> None:
    lag = LoopLagDetector()
    lag.record_lag(60.0, 0.0)
    assert lag.seconds == 0
    lag.record_lag(0.3, 0.0)
    assert lag.seconds == 0.3
    fall_behind(lag, 0.01)
    assert lag.seconds == 0


def test_rounds_to_peers_that_do_not_respond_are_bounded() -> None:
    cluster = VirtualCluster()
    engine = cluster.grow(16)[0]
    cluster.pass_time(3.0)
    calls = [call for step in range(1, 200) for call in start_rounds(engine, cluster.now + 2 * step)]
    assert MAX_ROUNDS_IN_FLIGHT <= len(calls) <= MAX_ROUNDS_IN_FLIGHT + 8  # and the peers that it heard last


def test_a_differing_heartbeat_starts_no_second_round_until_the_node_has_caught_up() -> None:
    cluster = VirtualCluster()
    engine = cluster.grow(3)[0]
    cluster.pass_time(3.0)
    fall_behind(engine.loop_lag, 1.0)
    for name in ("n1", "n2"):
        engine.scheduler.on_digest_mismatch(Peer(f"{name}:1", name), 100.0)
    assert set(engine.scheduler.active_rounds) == {"n1:1"}
    fall_behind(engine.loop_lag, 0.0)
    engine.scheduler.on_digest_mismatch(Peer("n2:1", "n2"), 100.0)
    assert set(engine.scheduler.active_rounds) == {"n1:1", "n2:1"}


@pytest.mark.parametrize(("seconds", "rounds"), [(0.0, 60), (0.05, 6), (100.0, 2)])
def test_rounds_slow_down_with_the_lag_but_never_stop(seconds: float, rounds: int) -> None:
    lag = LoopLagDetector()
    fall_behind(lag, seconds)
    backoff = RoundBackoff(lag)
    assert sum(backoff.try_start(now, in_flight=0, peers=100) for now in range(60)) == rounds


def test_two_slow_responses_pause_the_rounds_but_one_does_not() -> None:
    backoff = RoundBackoff(LoopLagDetector())
    backoff.record_latency(30.0, 0.0)
    assert backoff.try_start(0.0, in_flight=0, peers=5)
    backoff.record_latency(2.0, 0.0)
    assert [backoff.try_start(now, in_flight=0, peers=5) for now in (1.0, 2.0)] == [False, True]


@pytest.mark.parametrize(("seconds", "calls"), [(0.0, [4, 8, 16, 4]), (0.5, [4, 1, 1, 1])])
def test_a_joining_node_calls_a_few_seeds_first(seconds: float, calls: list[int]) -> None:
    engine = joining_engine(32)
    fall_behind(engine.loop_lag, seconds)
    assert [len(start_rounds(engine, 0.3 * step)) for step in range(4)] == calls


def test_a_node_does_not_bootstrap_alone_before_it_has_called_every_seed() -> None:
    engine, called = joining_engine(40, window=0.5), set()
    fall_behind(engine.loop_lag, 0.5)
    for now in range(12):
        for call in start_rounds(engine, now):
            called.add(call.peer.address)
            engine.on_failure(call, "no response", now)
    assert engine.ready
    assert len(called) == 40


def test_the_nodes_of_a_large_idle_cluster_do_not_run_their_rounds_together() -> None:
    nodes = [QuietPeriod(f"n{number}") for number in range(100)]
    rounds = [sum(not one.skip_round(is_converged=True, peers=99) for one in nodes) for _ in range(IDLE_ROUND_PERIOD)]
    assert sum(rounds) == 100
    assert max(rounds) < 10


@pytest.mark.parametrize(("heartbeat", "deadline"), [(0.1, 0.8), (1.1, 1.1), (5.0, 1.0)])
def test_an_idle_round_moves_towards_the_heartbeat_within_its_jitter(heartbeat: float, deadline: float) -> None:
    timer = RoundTimer(1.0, random.Random(1), 1.0, has_seeds=True)
    timer.align_with(heartbeat, 0.0)
    assert timer.deadline == deadline


def test_a_second_differing_heartbeat_causes_one_round_in_a_large_cluster() -> None:
    quiet, skipped = QuietPeriod("a"), []
    for matches in [True, True, True, False, True, True, False, True]:
        agrees = quiet.record_heartbeat(matches=matches, monitored=3, peers=99)
        skipped.append(quiet.skip_round(is_converged=agrees, peers=99))
    assert skipped == [True] * 6 + [False] * 2
    quiet.record_round()
    assert quiet.skip_round(is_converged=True, peers=99)
    assert not quiet.record_heartbeat(matches=False, monitored=3, peers=5)


# Probes


def monitoring_engine(lag: float) -> Engine:
    """A node of a healthy cluster at 10 s, which receives nothing further."""
    world = Simulation(parse("cluster 4"), 1)
    world.run_until(10.0)
    engine = world.hosts["n1"].protocol.engine
    fall_behind(engine.loop_lag, lag)
    return engine


@pytest.mark.parametrize(("lag", "earliest", "latest"), [(0.0, 0, 4), (0.2, 6, 14)])
def test_a_node_that_is_behind_waits_longer_for_a_heartbeat(lag: float, earliest: float, latest: float) -> None:
    engine = monitoring_engine(lag)
    begun = engine.store.now
    while not any(isinstance(effect, HostProbe) for effect in engine.effects()):
        engine.tick(engine.deadline())
        assert engine.store.now < begun + latest
    assert engine.store.now >= begun + earliest


@pytest.mark.parametrize(("lag", "is_probing"), [(0.0, True), (0.2, False)])
def test_an_overloaded_node_relays_a_probe_without_adding_its_own(lag: float, is_probing: bool) -> None:
    engine = monitoring_engine(0.0)
    for _ in range(3):
        engine.record_loop_lag(lag, engine.store.now)
    request = ProbeRequest(engine.store.members()["n2"].origin, relay=True)
    assert isinstance(engine.failure_detection.on_probe(request, engine.stage, engine.store.now), Call)
    assert bool(engine.failure_detection.prober.inquiries) is is_probing


def test_a_broadcast_ends_the_probes_of_its_sender_while_the_node_is_behind() -> None:
    engine = monitoring_engine(0.2)
    engine.failure_detection.prober.probe_member("n2", engine.store.now)
    engine.on_message(engine.store.members()["n2"].origin, "n2:1", Records([]), engine.store.now)
    assert not engine.failure_detection.prober.inquiries


def test_a_cluster_that_is_short_of_cpu_recovers_from_writes_without_a_storm_of_rounds() -> None:
    world = Simulation(parse("cluster 24 cpu=1%\nevery 200ms from 5s to 15s n2 put k{i} v"), 1)
    world.run_until(25.0)
    assert world.has_converged()
    assert sum(host.protocol.engine.stats.rounds for host in world.live_hosts()) < 5 * 24
    assert max(host.busy for host in world.live_hosts()) < world.now + 1


def test_nodes_that_share_a_core_wait_for_each_other() -> None:
    def time_broadcast(cores: int) -> float:
        world = Simulation(parse(f"cluster 24 cores={cores}\nnetwork latency=0ms..1ms\nat 5s n2 put k v"), 1)
        world.run_until(5.0)
        while not all(host.store.registers.get("k") for host in world.live_hosts()):
            world.run_until(world.now + 0.001)
        return world.now - 5.0

    assert time_broadcast(0) < time_broadcast(24) < time_broadcast(1) / 2
