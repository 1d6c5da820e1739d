"""The simulated network: whether a message arrives, and how long it takes."""

import random
from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

REORDER_DELAY = 0.1
"""Maximum extra delay of a reordered message, in seconds. The delay is uniform."""


class Latency(NamedTuple):
    """One-way latency in seconds: uniform from `low` to `high`, plus a random tail.

    The tail models queueing. It is exponential with a mean of `tail` seconds; 0 for none.
    """

    low: float = 0.0
    high: float = 0.0
    tail: float = 0.0

    def sample(self, rng: random.Random) -> float:
        """Draw the latency of one message."""
        seconds = self.low + (self.high - self.low) * rng.random()
        if self.tail:
            seconds += rng.expovariate(1.0 / self.tail)
        return seconds


DEFAULT_LATENCY = Latency(0.001, 0.005)


@dataclass(frozen=True, slots=True)
class LinkQuality:
    """The properties of the path from one node to another.

    Attributes:
        latency: one-way latency.
        loss: the fraction of messages that are lost.
        duplicate: the fraction of requests that arrive a second time.
        reorder: the fraction of messages that are delayed by up to `REORDER_DELAY`, so that later ones overtake them.
        bandwidth: bytes per second; messages queue behind earlier ones. None for no limit.
        tcp: whether a connection stays blackholed for a while after a partition. Applies to all links or none.
    """

    latency: Latency = DEFAULT_LATENCY
    loss: float = 0.0
    duplicate: float = 0.0
    reorder: float = 0.0
    bandwidth: float | None = None
    tcp: bool = False


class NetworkPartition(NamedTuple):
    """A network partition.

    Attributes:
        groups: node names. No message passes between two groups. Nodes in no group keep all their links.
        one_way: whether only messages from the first group to the second are lost.
    """

    groups: tuple[frozenset[str], ...]
    one_way: bool = False

    def blocks_message(self, source: str, target: str) -> bool:
        """Whether this partition blocks messages from source to target."""
        if self.one_way:
            return source in self.groups[0] and target in self.groups[1]
        here = there = None
        for number, group in enumerate(self.groups):
            if source in group:
                here = number
            if target in group:
                there = number
        return here is not None and there is not None and here != there


class SimulatedNetwork:
    """All links and partitions. A link's state at send time decides whether a message is lost or delayed.

    Attributes:
        plain: whether links only add latency, so that no message is lost or duplicated.
    """

    def __init__(self, default: LinkQuality) -> None:
        self.default = default
        self.cuts: list[NetworkPartition] = []
        self._links: dict[tuple[str, str], LinkQuality] = {}
        self._of_node: dict[str, LinkQuality] = {}
        self._busy: dict[tuple[str, str], float] = {}
        self.plain = False
        self._update_fast_path()

    def get_link(self, source: str, target: str) -> LinkQuality:
        """The link from source to target."""
        if not self._links and not self._of_node:
            return self.default
        return (
            self._links.get((source, target)) or self._of_node.get(source) or self._of_node.get(target) or self.default
        )

    def set_link(self, source: str, target: str, link: LinkQuality) -> None:
        """Change a link in one direction."""
        self._links[source, target] = link
        self._update_fast_path()

    def set_node(self, name: str, link: LinkQuality) -> None:
        """Change all links of a node, in both directions."""
        self._of_node[name] = link
        self._update_fast_path()

    def cut(self, groups: Iterable[Iterable[str]], *, one_way: bool = False) -> None:
        """Add a partition; see `NetworkPartition`."""
        self.cuts.append(NetworkPartition(tuple(frozenset(group) for group in groups), one_way))
        self._update_fast_path()

    def heal(self) -> None:
        """Remove all partitions, and reset every link."""
        self.cuts.clear()
        self._links.clear()
        self._of_node.clear()
        self._update_fast_path()

    def is_cut(self, source: str, target: str) -> bool:
        """Whether a partition blocks messages from source to target."""
        return any(cut.blocks_message(source, target) for cut in self.cuts)

    def send(self, source: str, target: str, size: int, now: float, rng: random.Random) -> float | None:
        """The arrival time of a message that is sent now; None if it is lost.

        Args:
            source: the name of the sending node.
            target: the name of the receiving node.
            size: bytes.
            now: virtual time.
            rng: the sender's random source.
        """
        if self.plain:  # fast path for the usual case, since this runs for every message
            low, high, _ = self.default.latency
            return now + low + (high - low) * rng.random()
        if self.cuts and self.is_cut(source, target):
            return None
        link = self.get_link(source, target)
        if link.loss and rng.random() < link.loss:
            return None
        arrival = now + link.latency.sample(rng)
        if link.bandwidth is not None:
            start = max(self._busy.get((source, target), 0.0), now)
            self._busy[source, target] = sent = start + size / link.bandwidth
            arrival += sent - now
        if link.reorder and rng.random() < link.reorder:
            arrival += rng.random() * REORDER_DELAY
        return arrival

    def send_duplicate(self, source: str, target: str, size: int, now: float, rng: random.Random) -> float | None:
        """The arrival time of the duplicate of a message that is sent now; None if there is no duplicate."""
        link = self.get_link(source, target)
        if not link.duplicate or rng.random() >= link.duplicate:
            return None
        return self.send(source, target, size, now, rng)

    def sent_at(self, source: str, target: str, now: float) -> float:
        """When the link has sent all earlier messages. This is now, unless bandwidth is limited."""
        return max(self._busy.get((source, target), 0.0), now)

    def _update_fast_path(self) -> None:
        """Recompute `plain`: whether all links only add a uniform latency."""
        first = self.default
        simple = LinkQuality(first.latency._replace(tail=0.0), tcp=first.tcp) == first
        self.plain = simple and not (self.cuts or self._links or self._of_node)
