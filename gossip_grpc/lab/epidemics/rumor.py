"""Rumors as Demers et al. (1987) define them: a node spreads a rumor until it loses interest.

**One rule for all three modes.** Time goes in cycles. In each cycle a node contacts one partner, chosen uniformly among
the others. With push, only interested nodes do so. With pull, all nodes do, since they have other news to ask for. The
update goes from caller to partner (push), from partner to caller (pull), or both ways (push-pull), if the sending side
is interested. Each node that is sent the update is a *recipient* of the sender in that cycle.

A cycle is *useful* for a sender if one of its recipients did not know the update when the cycle began. It does not
matter whether another node told the same recipient in the same cycle. At the end of a cycle a sender may lose interest:

| | after which cycles | so |
| --- | --- | --- |
| feedback | with recipients, none of which needed the update | it must learn what they knew |
| blind | with recipients | |
| counter | after k such cycles; with feedback a useful cycle sets the counter back to 0 | k consecutive ones |
| coin | each time with probability 1/k | |

A cycle without recipients changes nothing. Only pull has such cycles. Nodes that learn the update take part from the
next cycle on.

**Measures** of one run: the residue s is the share of nodes that never learn the update. The traffic m is the number of
updates sent, useful or not, divided by n. t_last is the cycle in which the last node learns it. t_ave is the average
cycle in which a node learns it, without the source and the nodes that never do.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from gossip_grpc.core.replica.digests import Strategy

MAX_NODES = 10_000_000
"""Maximum number of nodes. At 64 bytes each they take 640 MB, and a run takes ten seconds."""

_BATCH_SIZE = 1 << 20
"""Nodes that are simulated together, across runs: enough to vectorize well, and few enough for the CPU cache."""

Floats = NDArray[np.float64]


@dataclass(frozen=True, slots=True)
class Rules:
    """How nodes spread a rumor, and when they lose interest.

    Attributes:
        mode: the direction of the update in a contact.
        feedback: whether only useless cycles count.
        counter: whether interest ends after k of them. Otherwise each ends it with probability 1/k.
        k: at least 1.
    """

    mode: Strategy = Strategy.PUSH
    feedback: bool = True
    counter: bool = True
    k: int = 1


@dataclass(slots=True)
class RumorResult:
    """The results of a set of runs. Arrays have one item per run.

    Attributes:
        residue: s.
        traffic: m.
        t_ave: cycles.
        t_last: cycles.
        susceptible: share of nodes that do not know the update after each cycle, from cycle 0, averaged over the runs.
        infective: likewise, the share of nodes that know the update and still spread it.
    """

    residue: Floats
    traffic: Floats
    t_ave: Floats
    t_last: Floats
    susceptible: list[float] = field(default_factory=list)
    infective: list[float] = field(default_factory=list)


def simulate(
    rules: Rules, nodes: int, runs: int, seed: int, on_progress: Callable[[float], None] = lambda _: None
) -> RumorResult:
    """Run the epidemic from a single source, until no node spreads the rumor any more.

    Args:
        rules: how nodes spread the rumor.
        nodes: 2 to MAX_NODES.
        runs: the number of runs.
        seed: the random seed.
        on_progress: called with the number of finished runs, which may be fractional.
    """
    rng = np.random.default_rng(seed)
    at_once = max(1, min(runs, _BATCH_SIZE // nodes))
    outcome = RumorResult(np.empty(runs), np.empty(runs), np.empty(runs), np.empty(runs))
    susceptible: list[float] = []
    infective: list[float] = []
    for first in range(0, runs, at_once):
        some = slice(first, min(first + at_once, runs))
        epidemic = _Epidemic(rules, nodes, some.stop - some.start, rng)
        counts = [epidemic.count_states()]
        while counts[-1][1]:
            epidemic.run_cycle()
            counts.append(epidemic.count_states())
            on_progress(some.start + (1 - counts[-1][0] / epidemic.known.size) * (some.stop - some.start))
        outcome.residue[some], outcome.traffic[some], outcome.t_ave[some], outcome.t_last[some] = (
            epidemic.compute_metrics()
        )
        _accumulate_counts(susceptible, [count[0] for count in counts])
        _accumulate_counts(infective, [count[1] for count in counts])
        on_progress(some.stop)
    outcome.susceptible = [total / (nodes * runs) for total in susceptible]
    outcome.infective = [total / (nodes * runs) for total in infective]
    return outcome


def _accumulate_counts(totals: list[float], counts: list[int]) -> None:
    """Add the counts of each cycle to `totals`. A finished run keeps its last count."""
    longest = max(len(totals), len(counts))
    totals += [totals[-1] if totals else 0] * (longest - len(totals))
    for cycle in range(longest):
        totals[cycle] += counts[min(cycle, len(counts) - 1)]


class _Epidemic:
    """Several runs side by side: node x of run r has the number r * nodes + x."""

    def __init__(self, rules: Rules, nodes: int, runs: int, rng: np.random.Generator) -> None:
        self._rules, self._nodes, self._runs, self._rng = rules, nodes, runs, rng
        self.known = np.zeros(nodes * runs, bool)
        self._interested = np.zeros(nodes * runs, bool)
        self._counter = np.zeros(nodes * runs, np.uint16)
        self._learned = np.zeros(nodes * runs, np.uint32)
        self._sent = np.zeros(runs, np.int64)
        self._cycle = 0
        # All nodes are alike, so the first one can be the source.
        self.known[::nodes] = self._interested[::nodes] = True

    def count_states(self) -> tuple[int, int]:
        """The numbers of susceptible and of infective nodes, over all runs."""
        return self.known.size - int(np.count_nonzero(self.known)), int(np.count_nonzero(self._interested))

    def run_cycle(self) -> None:
        """One cycle of all runs."""
        self._cycle += 1
        infective = np.flatnonzero(self._interested)
        senders, recipients = self._select_transfers(infective)
        self._sent += np.bincount(senders // self._nodes, minlength=self._runs)
        # Evaluate all contacts of this cycle before applying any of them.
        useful = ~self.known[recipients]
        news = recipients[useful]
        self._lose_interest(infective, senders, senders[useful])
        self.known[news] = self._interested[news] = True
        self._learned[news] = self._cycle

    def _select_transfers(self, infective: NDArray[np.intp]) -> tuple[NDArray[np.intp], NDArray[np.intp]]:
        """The senders and recipients of the update in this cycle."""
        mode = self._rules.mode
        callers = infective
        if mode.fetches:
            going_on = np.zeros(self._runs, bool)
            going_on[infective // self._nodes] = True
            callers = np.flatnonzero(np.repeat(going_on, self._nodes))
        partners = self._select_partners(callers)
        senders, recipients = [], []
        if mode.sends:
            pushes = self._interested[callers]
            senders.append(callers[pushes])
            recipients.append(partners[pushes])
        if mode.fetches:
            answers = self._interested[partners]
            senders.append(partners[answers])
            recipients.append(callers[answers])
        return np.concatenate(senders), np.concatenate(recipients)

    def _select_partners(self, callers: NDArray[np.intp]) -> NDArray[np.intp]:
        """One other node of the same run for each caller, uniformly."""
        run_start = callers // self._nodes * self._nodes
        partners = run_start + self._rng.integers(0, self._nodes - 1, len(callers), dtype=np.uint32)
        partners += partners >= callers  # leave out the caller itself
        return partners

    def _lose_interest(
        self, infective: NDArray[np.intp], senders: NDArray[np.intp], useful_senders: NDArray[np.intp]
    ) -> None:
        """Update the interest of the senders at the end of a cycle, before new nodes take part."""
        rules = self._rules
        counts = np.zeros(self.known.size, bool)
        counts[senders] = True
        if rules.feedback:
            counts[useful_senders] = False
            self._counter[useful_senders] = 0
        counting = infective[counts[infective]]
        if rules.counter:
            self._counter[counting] += 1
            stopping = counting[self._counter[counting] >= rules.k]
        else:
            stopping = counting[self._rng.random(len(counting)) < 1 / rules.k]
        self._interested[stopping] = False

    def compute_metrics(self) -> tuple[Floats, Floats, Floats, Floats]:
        """Residue, traffic, t_ave and t_last of each run."""
        learned = self._learned.reshape(self._runs, self._nodes)
        reached = np.count_nonzero(learned, axis=1)
        return (
            1 - (reached + 1) / self._nodes,
            self._sent / self._nodes,
            # The first contact of a source is always useful, so every run reaches at least one node.
            learned.sum(axis=1) / reached,
            learned.max(axis=1).astype(np.float64),
        )
