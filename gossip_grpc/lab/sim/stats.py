"""Collects the traffic and the convergence times of a simulated cluster while it runs."""

from array import array
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from gossip_grpc.core.messages import Call, PullRequest, PushRequest
from gossip_grpc.core.model.records import Dot
from gossip_grpc.lab.sim.host import SimulatedHost

KINDS = ("rumor", "compare", "fetch", "send", "heartbeat", "probe")
"""The purposes of messages: rumors on links, comparing digests, fetching a delta, sending one, and failure
detection."""

KIND_RUMOR, KIND_COMPARE, KIND_FETCH, KIND_SEND, KIND_HEARTBEAT, KIND_PROBE = range(6)


def kind_of(call: Call) -> int:
    """The purpose of a call, as an index of `KINDS`."""
    request = call.request
    if isinstance(request, PushRequest):
        if request.delta is not None:
            return KIND_SEND
        return KIND_RUMOR if call.round is None else KIND_COMPARE
    if isinstance(request, PullRequest):
        return KIND_COMPARE if request.digest is None else KIND_FETCH
    return KIND_PROBE


class WritePropagation:
    """Tracks the replication of one write.

    Attributes:
        time: when the write was made.
        node: the node that accepted it.
        dot: the dot of its last record.
        delays: seconds after which other nodes covered it, in ascending order.
        nodes: the number of live nodes in its cluster at the time of the write.
        agreed_at: when the last live node of its cluster covered it; None until then.
    """

    __slots__ = ("agreed_at", "delays", "dot", "lacking", "node", "nodes", "time")

    def __init__(self, time: float, node: str, dot: Dot, lacking: int) -> None:
        self.time = time
        self.node = node
        self.dot = dot
        self.lacking = lacking
        self.nodes = lacking + 1
        self.delays = array("d")
        self.agreed_at: float | None = None if lacking else time


@dataclass(frozen=True, slots=True)
class ClusterSample:
    """Statistics of all clusters for the virtual second that ends at `time`.

    Attributes:
        time: virtual seconds.
        rounds: rounds that started.
        agreed: rounds in which both sides were already in sync.
        failed: rounds that failed.
        informed: fraction of the live nodes that cover all acknowledged writes, at the end of the second.
        live: live nodes at the end of the second.
        bytes: mean bytes that a live node sent in the second, by kind of message (see `KINDS`).
    """

    time: float
    rounds: int
    agreed: int
    failed: int
    informed: float
    live: int
    bytes: tuple[float, ...]


class SimulationStats:
    """The counters of a world.

    Attributes:
        requests: messages and bytes of requests, by kind (see `KINDS`).
        answers: messages and bytes of responses, by kind.
        copies: records sent on links, including duplicates.
        lost: messages that never arrived.
        largest: bytes of the largest message.
        spreads: the replication of each write, in order.
        samples: one per virtual second.
    """

    __slots__ = ("_before", "_open", "_sent", "answers", "copies", "largest", "lost", "requests", "samples", "spreads")

    def __init__(self) -> None:
        self.requests = [[0, 0] for _ in KINDS]
        self.answers = [[0, 0] for _ in KINDS]
        self.largest = 0
        self.copies = 0
        self.lost = 0
        self.spreads: list[WritePropagation] = []
        self.samples: list[ClusterSample] = []
        self._before = (0, 0, 0)
        self._sent = [0] * len(KINDS)
        self._open: dict[Dot, WritePropagation] = {}

    @property
    def messages(self) -> int:
        """The number of requests and responses, including lost ones."""
        return sum(count for count, _ in (*self.requests, *self.answers))

    @property
    def bytes(self) -> int:
        """The bytes of all messages, including lost ones."""
        return sum(size for _, size in (*self.requests, *self.answers))

    def count_message(self, host: SimulatedHost, kind: int, size: int, *, is_answer: bool = False) -> None:
        """Count a sent message, here and in the host's engine. A frame on a link counts as a request."""
        count = (self.answers if is_answer else self.requests)[kind]
        count[0] += 1
        count[1] += size
        self.largest = max(self.largest, size)
        if host.engine is not None:
            host.engine.stats.bytes_sent += size

    def on_write(self, host: SimulatedHost, dot: Dot, hosts: Iterable[SimulatedHost], now: float) -> None:
        """Start tracking a write that a host acknowledged. `hosts` are all live hosts of its cluster."""
        lacking = 0
        for other in hosts:
            if other is not host:
                other.lacks[dot] = None
                lacking += 1
        spread = WritePropagation(now, host.name, dot, lacking)
        self.spreads.append(spread)
        if lacking:
            self._open[dot] = spread

    def on_store_change(self, host: SimulatedHost, now: float) -> None:
        """Record which of its missing writes a host has received."""
        covers = host.store.coverage.covers
        found = [dot for dot in host.lacks if covers(dot.origin, dot.sequence)]
        for dot in found:
            del host.lacks[dot]
            spread = self._open.get(dot)
            if spread is not None:
                spread.delays.append(now - spread.time)
                self._count_down(spread, now)

    def on_host_stop(self, host: SimulatedHost, now: float) -> None:
        """Stop waiting for a host whose process has exited."""
        for dot in host.lacks:
            spread = self._open.get(dot)
            if spread is not None:
                self._count_down(spread, now)
        host.lacks.clear()

    def on_host_start(self, host: SimulatedHost, origins: set[str]) -> None:
        """Start waiting for a new host, which may lack recent writes. `origins` are the nodes of its cluster."""
        covers = host.store.coverage.covers
        for dot, spread in self._open.items():
            if dot.origin.node_id in origins and not covers(dot.origin, dot.sequence):
                host.lacks[dot] = None
                spread.lacking += 1

    def take_sample(self, time: float, hosts: Iterable[SimulatedHost], totals: tuple[int, int, int]) -> None:
        """Sample the second that ends now. `totals` are the rounds started, agreed and failed so far."""
        live = [host for host in hosts if host.up]
        informed = sum(not host.lacks for host in live) / len(live) if live else 0.0
        rounds, agreed, failed = (total - before for total, before in zip(totals, self._before, strict=True))
        self._before = totals
        sent = [out + back for (_, out), (_, back) in zip(self.requests, self.answers, strict=True)]
        share = tuple((now - before) / max(len(live), 1) for now, before in zip(sent, self._sent, strict=True))
        self._sent = sent
        self.samples.append(ClusterSample(time, rounds, agreed, failed, informed, len(live), share))

    def _count_down(self, spread: WritePropagation, now: float) -> None:
        spread.lacking -= 1
        if not spread.lacking:
            spread.agreed_at = now
            del self._open[spread.dot]


# Summaries


def percentile(values: Sequence[float], share: float) -> float | None:
    """The nearest-rank percentile of sorted values, for a `share` from 0 to 1; None if there are no values."""
    if not values:
        return None
    return values[min(max(-int(-share * len(values) // 1), 1), len(values)) - 1]


def informed_shares(spreads: Sequence[WritePropagation], delay: float) -> list[float]:
    """For each write, the fraction of nodes that covered it after `delay` seconds; sorted."""
    return sorted(min((1 + bisect_right(spread.delays, delay)) / spread.nodes, 1.0) for spread in spreads)
