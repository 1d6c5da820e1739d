"""Counts the rounds until one update reaches all nodes, for up to 10^7 nodes.

This is anti-entropy without the engine.

**Definitions.** Rounds are synchronous: exchanges use the state at the start of the round. One node knows the update at
first. In each round every node selects `fanout` partners, and makes one exchange with each. Push sends the update to
the partner, pull fetches it, and push-pull does both. In each exchange the update travels in at most one direction, and
is lost with probability `loss`.

Two costs are counted until all nodes are informed. *Messages* are the exchanges that nodes start. With push only
informed nodes start one, since the others have nothing to send. *Updates* are the transmissions of the update itself,
lost or not. Push sends it unconditionally. With pull and push-pull, digests show which side lacks it.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from gossip_grpc.core.replica.digests import Strategy
from gossip_grpc.lab.epidemics import theory
from gossip_grpc.lab.epidemics.topology import Indices, PartnerKind, Topology, make_selector, zone_of

_BATCH_SIZE = 1 << 20
"""Nodes that are simulated together, across runs: enough to vectorize well, and few enough for the CPU cache."""

Floats = NDArray[np.float64]


@dataclass(frozen=True, slots=True)
class SpreadSetup:
    """The parameters of a simulation.

    Attributes:
        strategy: the direction of updates in an exchange.
        nodes: the number of nodes.
        loss: the share of updates that are lost, below 1.
        fanout: partners of each node in each round.
        topology: which nodes reach each other.
        selector: how partners are selected.
        zones: the number of zones, if the topology has zones.
    """

    strategy: Strategy = Strategy.PUSH_PULL
    nodes: int = 1000
    loss: float = 0.0
    fanout: int = 1
    topology: Topology = Topology.COMPLETE
    selector: PartnerKind = PartnerKind.RANDOM
    zones: int = 4

    def predict_rounds(self) -> float | None:
        """The number of rounds that theory.py predicts; None if it has no formula for this setup."""
        if self.selector is PartnerKind.HYPERCUBE:
            return None if self.loss else theory.hypercube_rounds(self.strategy, self.nodes)
        if self._is_classic():
            return theory.expected_rounds(self.strategy, self.nodes, self.loss, self.fanout)
        return None

    def predict_shares(self) -> list[float] | None:
        """The share of nodes that know after each round, by the mean-field recursion, or None if it does not apply."""
        if self._is_classic():
            return theory.informed_shares(self.strategy, self.nodes, self.loss, self.fanout)
        return None

    def _is_classic(self) -> bool:
        return self.topology.is_full_mesh and self.selector is PartnerKind.RANDOM


@dataclass(slots=True)
class SpreadResult:
    """The results of a set of runs. Arrays have one item per run.

    Attributes:
        rounds: rounds until all nodes were informed.
        messages: exchanges per node.
        updates: transmissions of the update per node.
        between_zones: the share of exchanges between zones; 0 without zones.
        informed: the share of informed nodes after each round, from round 0, averaged over the runs.
    """

    rounds: Floats
    messages: Floats
    updates: Floats
    between_zones: Floats
    informed: list[float] = field(default_factory=list)


def simulate(
    setup: SpreadSetup, runs: int, seed: int, on_progress: Callable[[float], None] = lambda _: None
) -> SpreadResult:
    """Spread an update from a single node until all nodes know it.

    Args:
        setup: parameters that `topology.check_parameters` accepts.
        runs: the number of runs.
        seed: the random seed.
        on_progress: called with the number of finished runs, which may be fractional.
    """
    rng = np.random.default_rng(seed)
    # with a list of all peers at each node, a run takes `nodes` times as much memory
    with_lists = setup.selector is PartnerKind.ROUND_ROBIN and setup.topology.is_full_mesh
    at_once = max(1, min(runs, _BATCH_SIZE // (setup.nodes * (setup.nodes if with_lists else 1))))
    outcome = SpreadResult(np.empty(runs), np.empty(runs), np.empty(runs), np.empty(runs))
    shares: list[Floats] = []
    for first in range(0, runs, at_once):
        some = slice(first, min(first + at_once, runs))
        count = some.stop - some.start
        spreading = _SpreadBatch(setup, count, rng)
        while not spreading.done:
            spreading.run_round()
            on_progress(first + spreading.estimate_progress() * count)
        outcome.rounds[some] = spreading.rounds
        outcome.messages[some] = spreading.messages / setup.nodes
        outcome.updates[some] = spreading.updates / setup.nodes
        outcome.between_zones[some] = spreading.between_zones / spreading.drawn
        shares += spreading.informed_shares()
        on_progress(some.stop)
    longest = max(map(len, shares))
    whole = np.ones((runs, longest))
    for row, share in zip(whole, shares, strict=True):
        row[: len(share)] = share
    outcome.informed = whole.mean(axis=0).tolist()
    return outcome


class _SpreadBatch:
    """Several runs side by side: node x of run r has the number r * nodes + x.

    Attributes:
        done: whether all nodes know in every run.
        rounds: the rounds of each run.
        messages: the exchanges of each run.
        updates: how often each run has sent the update.
        drawn: the exchanges of each run whose partners were drawn, since only these can matter.
        between_zones: those of them between zones.
    """

    def __init__(self, setup: SpreadSetup, runs: int, rng: np.random.Generator) -> None:
        self._setup, self._runs, self._rng = setup, runs, rng
        nodes = setup.nodes
        self._selector = make_selector(setup.selector, setup.topology, nodes, runs, setup.fanout, setup.zones, rng)
        self._knows = np.zeros(nodes * runs, bool)
        self._knows[np.arange(runs) * nodes + rng.integers(0, nodes, runs)] = True
        self._counts = [np.ones(runs, np.int64)]
        self._estimate = setup.predict_rounds()
        self.done = False
        self.rounds = np.zeros(runs, np.int64)
        self.messages, self.updates, self.drawn, self.between_zones = (np.zeros(runs, np.int64) for _ in range(4))

    def estimate_progress(self) -> float:
        """The progress from 0 to 1: by rounds if theory knows their number, otherwise by nodes."""
        if self._estimate is None:
            return float(self._counts[-1].mean()) / self._setup.nodes
        return min(1.0, (len(self._counts) - 1) / self._estimate)

    def informed_shares(self) -> list[Floats]:
        """For each run, the share of informed nodes after each round, from round 0."""
        counts = np.stack(self._counts, axis=1) / self._setup.nodes
        return [row[: rounds + 1] for row, rounds in zip(counts, self.rounds, strict=True)]

    def run_round(self) -> None:
        """One round of all runs that are not done yet."""
        setup = self._setup
        before = self._knows.copy()
        going_on = self._counts[-1] < setup.nodes
        blind = setup.strategy is Strategy.PUSH
        self.rounds += going_on
        calls = setup.fanout * (self._counts[-1] if blind else setup.nodes) * going_on
        self.messages += calls
        if blind:
            self.updates += calls
        for start in range(0, len(before), _BATCH_SIZE):
            part = before[start : start + _BATCH_SIZE]
            self._run_exchanges(before, self._relevant_callers(part) + start, going_on)
        self._counts.append(np.count_nonzero(self._knows.reshape(self._runs, -1), axis=1))
        self.done = bool((self._counts[-1] == setup.nodes).all())

    def _relevant_callers(self, knows: NDArray[np.bool_]) -> Indices:
        """The nodes whose exchanges can matter."""
        if self._setup.strategy is Strategy.PUSH_PULL:
            return np.arange(len(knows))
        return np.flatnonzero(knows if self._setup.strategy is Strategy.PUSH else ~knows)

    def _run_exchanges(self, before: NDArray[np.bool_], callers: Indices, going_on: NDArray[np.bool_]) -> None:
        setup = self._setup
        if not going_on.all():
            callers = callers[going_on[callers // setup.nodes]]
        partners = self._selector.select(len(self._counts) - 1, callers).ravel()
        callers = np.repeat(callers, setup.fanout)
        self._count_per_run(self.drawn, callers)
        if setup.topology is Topology.ZONES:
            zone, other = (zone_of(x % setup.nodes, setup.nodes, setup.zones) for x in (callers, partners))
            self._count_per_run(self.between_zones, callers[zone != other])
        # The update can travel if exactly one side knows it. The strategy has already selected the callers.
        news = np.flatnonzero(before[callers] != before[partners])
        if setup.strategy is not Strategy.PUSH:
            self._count_per_run(self.updates, callers[news])
        if setup.loss:
            news = news[self._rng.random(len(news)) >= setup.loss]
        self._knows[callers[news]] = True
        self._knows[partners[news]] = True

    def _count_per_run(self, totals: NDArray[np.int64], who: Indices) -> None:
        totals += np.bincount(who // self._setup.nodes, minlength=self._runs) if self._runs > 1 else len(who)
