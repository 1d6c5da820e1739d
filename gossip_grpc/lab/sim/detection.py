"""Measures the failure detector: detection time, false positives and traffic.

One world is used for many crashes: once all nodes have detected a crash, the crashed nodes restart. An idle phase comes
first, in which traffic is counted and nodes may stall, causing false positives. No node stalls while crashes are timed,
because a stalled observer would distort the detection time.
"""

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.members.membership import MemberChange, MemberState
from gossip_grpc.lab.sim.actions import Simulation
from gossip_grpc.lab.sim.host import SimulatedHost
from gossip_grpc.lab.sim.links import DEFAULT_LATENCY, Latency, LinkQuality
from gossip_grpc.lab.sim.scenario import Action, ClusterSpec, Schedule
from gossip_grpc.lab.sim.stats import KINDS, percentile

WARMUP_TIME = 10.0
"""Seconds before measurement starts, so that detectors can learn the heartbeat intervals."""

DETECTION_TIMEOUT = 120.0
"""Seconds after which a crash or a restart that some node has not noticed counts as missed."""

POLL_INTERVAL = 0.05
"""Seconds between two checks of the nodes' views."""


@dataclass(frozen=True, slots=True)
class DetectionSetup:
    """The parameters of one simulation.

    Attributes:
        nodes: the number of nodes.
        crashes: the number of consecutive crashes.
        at_once: the number of nodes that crash each time.
        refused: whether only the process dies, so its host refuses connections. Otherwise the host is unresponsive.
        loss: the fraction of messages that are lost.
        latency: one-way message latency.
        rest: seconds of the idle phase before the first crash.
        stalls: the range of seconds for which a random node stalls during the idle phase.
        stall_every: mean seconds between two stalls; 0 for none.
        threshold: the phi threshold.
        pause: the `acceptable_pause` setting.
    """

    nodes: int = 100
    crashes: int = 20
    at_once: int = 1
    refused: bool = False
    loss: float = 0.0
    latency: Latency = DEFAULT_LATENCY
    rest: float = 30.0
    stalls: tuple[float, float] = (1.0, 1.0)
    stall_every: float = 0.0
    threshold: float = 8.0
    pause: float = 4.0

    @property
    def link(self) -> LinkQuality:
        """The properties of each link."""
        return LinkQuality(self.latency, self.loss)


@dataclass(slots=True)
class DetectionResult:
    """The results of one simulation. Lists of times are sorted.

    Attributes:
        suspect: seconds from a crash until a live node reported SUSPECT, or directly DEAD. One value per crash and live
            node.
        dead: the same, until the node reported DEAD.
        everywhere: seconds from a crash until the last live node reported all its victims DEAD.
        missed: crashes that some node had not detected within `DETECTION_TIMEOUT`.
        returns: seconds from the restart of the victims until the last live node reported them ALIVE.
        false_suspicions: generations and incarnations of running nodes that some node reported SUSPECT or DEAD.
        false_deaths: those that some node reported DEAD.
        node_seconds: the total uptime of all nodes while false positives were counted.
        traffic: messages and bytes per node and second while idle, by kind.
        phi: phi at the monitors of the first victim, as pairs of seconds since the crash and phi.
    """

    suspect: list[float] = field(default_factory=list)
    dead: list[float] = field(default_factory=list)
    everywhere: list[float] = field(default_factory=list)
    missed: int = 0
    returns: list[float] = field(default_factory=list)
    false_suspicions: int = 0
    false_deaths: int = 0
    node_seconds: float = 0.0
    traffic: dict[str, tuple[float, float]] = field(default_factory=dict)
    phi: dict[str, list[tuple[float, float]]] = field(default_factory=dict)

    @property
    def messages(self) -> float:
        """Messages per node and second while idle."""
        return sum(messages for messages, _ in self.traffic.values())

    @property
    def bytes(self) -> float:
        """Bytes per node and second while idle."""
        return sum(size for _, size in self.traffic.values())

    def as_json(self) -> dict[str, Any]:
        """All results, with times in seconds."""
        return {
            "suspect": _summarize_times(self.suspect),
            "dead": _summarize_times(self.dead),
            "dead_everywhere": _summarize_times(self.everywhere),
            "missed": self.missed,
            "alive_again_everywhere": _summarize_times(self.returns),
            "false_suspicions": self.false_suspicions,
            "false_deaths": self.false_deaths,
            "node_hours": self.node_seconds / 3600,
            "messages_per_node_second": self.messages,
            "bytes_per_node_second": self.bytes,
            "traffic": {
                kind: {"messages_per_node_second": messages, "bytes_per_node_second": size}
                for kind, (messages, size) in self.traffic.items()
            },
        }


def _summarize_times(values: Sequence[float]) -> dict[str, float | None]:
    return {"median": percentile(values, 0.5), "p99": percentile(values, 0.99), "max": values[-1] if values else None}


def simulate(
    setup: DetectionSetup, seed: int, on_progress: Callable[[float], None] = lambda _: None
) -> DetectionResult:
    """Run a simulation. `on_progress` is called periodically with the completed fraction."""
    return _DetectionRun(setup, seed, on_progress).run()


class _DetectionRun:
    """The state of a running simulation."""

    def __init__(self, setup: DetectionSetup, seed: int, on_progress: Callable[[float], None]) -> None:
        self._setup, self._on_progress = setup, on_progress
        self._rng = random.Random(f"{seed}/detection")
        spec = ClusterSpec(setup.nodes, threshold=setup.threshold, pause=setup.pause)
        self._world = Simulation(Schedule((spec,), setup.link), seed)
        self._events = self._world.events
        self._names = [f"n{number}" for number in range(1, setup.nodes + 1)]
        self._down: set[str] = set()
        self._stalled: set[str] = set()
        self._views: dict[tuple[str, str], MemberState] = {}
        self._wrong: dict[MemberState, set[tuple[str, tuple[int, int]]]] = {
            MemberState.SUSPECT: set(),
            MemberState.DEAD: set(),
        }
        self._crashed_at = 0.0
        self._times: dict[MemberState, dict[tuple[str, str], float]] = {
            MemberState.SUSPECT: {},
            MemberState.DEAD: {},
        }
        self._outcome = DetectionResult()
        self._world.after_change.append(self._on_member_change)

    def run(self) -> DetectionResult:
        """Run the warm-up, the idle phase and the crashes."""
        setup, outcome = self._setup, self._outcome
        self._advance_time(WARMUP_TIME)
        begun = self._events.now
        self._wrong[MemberState.SUSPECT].clear()
        self._wrong[MemberState.DEAD].clear()
        self._run_idle_phase()
        if setup.crashes:
            self._advance_time(WARMUP_TIME)
            for number in range(setup.crashes):
                self._measure_crash(first=number == 0)
                self._on_progress((number + 1) / setup.crashes)
        outcome.node_seconds += setup.nodes * (self._events.now - begun)
        outcome.false_suspicions = len(self._wrong[MemberState.SUSPECT])
        outcome.false_deaths = len(self._wrong[MemberState.DEAD])
        for times in (outcome.suspect, outcome.dead, outcome.everywhere, outcome.returns):
            times.sort()
        return outcome

    def _advance_time(self, seconds: float) -> None:
        self._events.run_until(self._events.now + seconds)

    def _run_idle_phase(self) -> None:
        setup, begun = self._setup, self._events.now
        end = begun + setup.rest
        if setup.stall_every:
            self._schedule_stall(end)
        before = self._traffic_totals()
        steps = max(int(setup.rest / 60), 1)
        for step in range(1, steps + 1):
            self._events.run_until(begun + setup.rest * step / steps)
            if not setup.crashes:
                self._on_progress(step / steps)
        share = setup.nodes * setup.rest
        self._outcome.traffic = {
            kind: ((messages - before[kind][0]) / share, (size - before[kind][1]) / share)
            for kind, (messages, size) in self._traffic_totals().items()
            if share
        }

    # Stalls

    def _schedule_stall(self, end: float) -> None:
        due = self._events.now + self._rng.expovariate(1 / self._setup.stall_every)
        if due < end:
            self._events.at(due, self._stall_node, end)

    def _stall_node(self, end: float) -> None:
        name = self._rng.choice(self._names)
        if name not in self._stalled:
            self._stalled.add(name)
            self._apply_action("pause", name)
            until = min(self._events.now + self._rng.uniform(*self._setup.stalls), end)
            self._events.at(until, self._resume_node, name)
        self._schedule_stall(end)

    def _resume_node(self, name: str) -> None:
        self._stalled.discard(name)
        self._apply_action("resume", name)

    # Crashes

    def _measure_crash(self, *, first: bool) -> None:
        setup, world, outcome = self._setup, self._world, self._outcome
        victims = self._rng.sample(self._names, setup.at_once)
        self._crashed_at = self._events.now + self._rng.uniform(1, 2)
        while self._events.now < self._crashed_at:
            if first:
                self._record_phi(victims[0])
            self._advance_time(min(POLL_INTERVAL, self._crashed_at - self._events.now))
        self._down = set(victims)
        live = [name for name in self._names if name not in self._down]
        for victim in victims:
            if not setup.refused:
                world.network.cut([[victim], [name for name in self._names if name != victim]])
            self._apply_action("crash", victim, False)
        for times in self._times.values():
            times.clear()
        pairs = [(observer, victim) for observer in live for victim in victims]
        if not self._wait_for_status(MemberState.DEAD, pairs, victims[0] if first else None):
            outcome.missed += 1
        for status, found in ((MemberState.SUSPECT, outcome.suspect), (MemberState.DEAD, outcome.dead)):
            found += [seconds for pair in pairs if (seconds := self._times[status].get(pair)) is not None]
        last = [self._times[MemberState.DEAD].get(pair) for pair in pairs]
        outcome.everywhere += [max(seconds for seconds in last if seconds is not None)] if all(last) else []
        outcome.node_seconds -= len(victims) * (self._events.now - self._crashed_at)
        self._down = set()
        world.network.heal()
        begun = self._events.now
        for victim in victims:
            self._apply_action("restart", victim)
        if self._wait_for_status(MemberState.ALIVE, pairs):
            outcome.returns.append(self._events.now - begun)
        self._advance_time(WARMUP_TIME)

    def _wait_for_status(self, status: MemberState, pairs: list[tuple[str, str]], noted: str | None = None) -> bool:
        """Wait until each observer in `pairs` reports `status` for its member. Returns False on timeout."""
        end = self._events.now + DETECTION_TIMEOUT
        while self._events.now < end:
            if all(self._views.get(pair, MemberState.ALIVE) is status for pair in pairs):
                return True
            if noted is not None:
                self._record_phi(noted)
            self._advance_time(POLL_INTERVAL)
        return False

    def _record_phi(self, name: str) -> None:
        now = self._events.now
        for host in self._world.live_hosts():
            engine = host.engine
            if (
                engine is not None
                and (level := engine.failure_detection.phi(name, host.monotonic_time(now))) is not None
            ):
                self._outcome.phi.setdefault(host.name, []).append((now - self._crashed_at, level))

    def _on_member_change(self, host: SimulatedHost, change: MemberChange) -> None:
        """Record a change of a member's status in one node's view."""
        member, status = change.node_id, change.after
        standing = host.engine.membership.member_info(member) if host.engine is not None else None
        if standing is None or status in (None, change.before):
            return
        origin = standing.record.origin
        if origin != self._world.hosts[member].store.origin:
            return  # reporting a previous generation dead is not a false positive
        self._views[host.name, member] = status
        if status not in self._times:
            return
        if member not in self._down:
            life = (origin.generation, member_of(standing.record).incarnation)
            self._wrong[MemberState.SUSPECT].add((member, life))
            if status is MemberState.DEAD:
                self._wrong[MemberState.DEAD].add((member, life))
            return
        since = self._events.now - self._crashed_at
        self._times[MemberState.SUSPECT].setdefault((host.name, member), since)
        if status is MemberState.DEAD:
            self._times[MemberState.DEAD].setdefault((host.name, member), since)

    # The world

    def _apply_action(self, verb: str, name: str, *args: object) -> None:
        self._world.apply(Action(self._events.now, verb, (name,), args))

    def _traffic_totals(self) -> dict[str, tuple[int, int]]:
        """Messages and bytes sent so far, by kind."""
        counts = zip(KINDS, self._world.stats.requests, self._world.stats.answers, strict=True)
        return {kind: (calls + answers, sent + back) for kind, (calls, sent), (answers, back) in counts}
