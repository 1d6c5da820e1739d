"""Simulates only the broadcast trees (`core/broadcast.py`) in virtual time, for up to 10^4 nodes.

A store is reduced to its version vector. Each node has links to its successors on the rings, as in a real cluster of
that size. Real engines cannot reach such sizes in one process: each holds a record of every member, so memory and time
grow quadratically.
"""

import random
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from gossip_grpc.core.broadcast import Broadcast
from gossip_grpc.core.members.rings import MonitorRings
from gossip_grpc.core.messages import Graft, Have, Prune, Records, Send
from gossip_grpc.core.model.records import Dot, Kind, Member, Origin, Record
from gossip_grpc.core.model.version_vector import Coverage
from gossip_grpc.core.replica.store import Store
from gossip_grpc.lab.sim.events import EventQueue
from gossip_grpc.node.wire import digests

__all__ = ["LATENCY", "TreeNetwork", "TreeResult", "digest_bytes", "ring_links", "simulate"]

LATENCY = (0.001, 0.003)


class TreeNetwork(EventQueue):
    """Nodes connected by links that deliver messages in order.

    Args:
        links: pairs of node numbers.
        seed: the random seed.
        latency: minimum and maximum one-way latency in seconds.
        zone: maps a node to its zone.
        interval: `rumor_interval`, the seconds for which a node batches new records.

    Attributes:
        delays: for each write, the seconds after which each node received it.
        copies: the number of copies sent of each write.
        messages: the number of messages sent, by type.
        crossed: the number of copies of each write that crossed zones.
        is_lost: decides whether a message is lost.
    """

    def __init__(
        self,
        links: Iterable[tuple[int, int]],
        seed: int = 1,
        *,
        latency: tuple[float, float] = LATENCY,
        zone: Callable[[int], int] = lambda _: 0,
        interval: float = 0.005,
    ) -> None:
        super().__init__()
        self.rng = random.Random(seed)
        self.latency = latency
        self.zone = zone
        self.links = {frozenset(link) for link in links}
        self.coverage = {node: Coverage() for node in sorted({node for link in self.links for node in link})}
        self.trees = {
            node: Broadcast(coverage.covers, interval=interval, rng=random.Random(f"{seed}/{node}"))
            for node, coverage in self.coverage.items()
        }
        self.dead: set[int] = set()
        self.delays: dict[Dot, dict[int, float]] = {}
        self.copies: Counter[Dot] = Counter()
        self.crossed: Counter[Dot] = Counter()
        self.messages: Counter[type] = Counter()
        self.is_lost: Callable[[Send], bool] = lambda _: False
        self._written: dict[Dot, float] = {}
        self._arrived: dict[tuple[int, int], float] = {}
        for one, other in sorted(map(sorted, self.links)):
            self.connect(one, other)

    @property
    def alive(self) -> set[int]:
        """The running nodes."""
        return set(self.trees) - self.dead

    def connect(self, one: int, other: int) -> None:
        """Open a link."""
        self.links.add(frozenset((one, other)))
        for here, there in ((one, other), (other, one)):
            self.trees[here].on_link_up(str(there), is_far=self.zone(here) != self.zone(there))
            self._flush_sends(here)

    def kill(self, node: int) -> None:
        """Kill a node. Its neighbours notice after a few milliseconds."""
        self.dead.add(node)
        for link in sorted(map(sorted, self.links)):
            if node in link:
                (neighbour,) = set(link) - {node}
                self.at(self.now + self.rng.uniform(0.004, 0.03), self._on_link_down, neighbour, node)

    def write(self, node: int) -> Dot:
        """Write a record at a node."""
        origin = Origin(str(node), 1)
        sequence = self.coverage[node].sequence(origin) + 1
        record = Record(Kind.REGISTER, "key", origin, sequence, sequence, "value")
        self.coverage[node].add(*record.dot)
        self._written[record.dot] = self.now
        self.delays[record.dot] = {node: 0.0}
        self.trees[node].push_records([record], None, self.now)
        self._flush_sends(node)
        return record.dot

    def run(self, seconds: float) -> None:
        """Advance virtual time."""
        self.run_until(self.now + seconds)

    def _on_link_down(self, node: int, neighbour: int) -> None:
        self.trees[node].on_link_down(str(neighbour))
        self._flush_sends(node)

    def _flush_sends(self, node: int) -> None:
        tree = self.trees[node]
        if node in self.dead:
            return
        for send in tree.take_sends(self.now):
            target = int(send.node_id)
            message = send.message
            self.messages[type(message)] += 1
            if isinstance(message, Records):
                self.copies.update(record.dot for record in message.records)
                if self.zone(node) != self.zone(target):
                    self.crossed.update(record.dot for record in message.records)
            if not self.is_lost(send):
                arrival = max(self.now + self.rng.uniform(*self.latency), self._arrived.get((node, target), 0.0))
                self._arrived[node, target] = arrival
                self.at(arrival, self._on_message, target, node, message)
        due = tree.deadline()
        if due < float("inf"):
            self.at(max(due, self.now), self._on_timer, node, due)

    def _on_timer(self, node: int, due: float) -> None:
        if self.trees[node].deadline() == due:
            self._flush_sends(node)

    def _on_message(self, node: int, source: int, message: object) -> None:
        if node in self.dead:
            return
        tree, name = self.trees[node], str(source)
        if isinstance(message, Records):
            self._merge_records(node, name, list(message.records))
        elif isinstance(message, Have):
            tree.on_have(name, message.dots, self.now)
        elif isinstance(message, Graft):
            tree.on_graft(name, message.dots)
        elif isinstance(message, Prune):
            tree.on_prune(name, message.dots, self.now)
        self._flush_sends(node)

    def _merge_records(self, node: int, name: str, records: list[Record]) -> None:
        fresh = [record for record in records if self.coverage[node].add(*record.dot)]
        for record in fresh:
            self.delays[record.dot][node] = self.now - self._written[record.dot]
        repeated = [record for record in records if record not in fresh]
        self.trees[node].on_records(name, fresh, repeated, self.now)


def ring_links(nodes: int) -> set[tuple[int, int]]:
    """The links of a cluster: from each node to its successor on every ring."""
    monitors = MonitorRings()
    for node in range(nodes):
        monitors.add(str(node))
    pairs = {(node, int(name)) for node in range(nodes) for name in monitors.monitors_of(str(node))}
    return {(min(pair), max(pair)) for pair in pairs}


@dataclass(frozen=True, slots=True)
class TreeResult:
    """The mean cost of a write, excluding the first write of each writer.

    Attributes:
        links: links per node.
        copies: copies sent per write; n - 1 is the minimum.
        messages: messages of all types per write.
        median: median seconds until all nodes have a write.
        slowest: the same for the slowest write.
        missed: writes that did not reach all nodes.
    """

    links: float
    copies: float
    messages: float
    median: float
    slowest: float
    missed: int


def simulate(
    nodes: int,
    *,
    writes: int = 50,
    writers: int = 10,
    rate: float = 10.0,
    latency: tuple[float, float] = LATENCY,
    interval: float = 0.005,
    loss: float = 0.0,
    seed: int = 0,
) -> TreeResult:
    """Let some nodes write at random times, after the broadcast tree of each has formed.

    Args:
        nodes: the cluster size.
        writes: the number of measured writes.
        writers: the number of writing nodes; capped at `nodes`.
        rate: writes per second, over all writers.
        latency: minimum and maximum one-way latency in seconds.
        interval: see `TreeNetwork`.
        loss: the fraction of messages that are lost.
        seed: the random seed.
    """
    links = ring_links(nodes)
    network = TreeNetwork(links, seed, latency=latency, interval=interval)
    writing = network.rng.sample(range(nodes), min(writers, nodes))
    for node in writing:
        network.write(node)
        network.run(50 * latency[1])
    network.run(2.0)
    network.copies.clear()
    network.messages.clear()
    network.is_lost = lambda _: network.rng.random() < loss
    dots: list[Dot] = []
    for _ in range(writes):
        dots.append(network.write(network.rng.choice(writing)))
        network.run(network.rng.expovariate(rate))
    messages = sum(network.messages.values())
    network.run(10.0 + 100 * latency[1])
    times = sorted(max(network.delays[dot].values()) for dot in dots if len(network.delays[dot]) == nodes)
    return TreeResult(
        2 * len(links) / nodes,
        sum(network.copies[dot] for dot in dots) / writes,
        messages / writes,
        times[len(times) // 2] if times else float("inf"),
        times[-1] if times else float("inf"),
        writes - len(times),
    )


def digest_bytes(nodes: int) -> int:
    """Size in bytes of the digest of a cluster that holds only its member records."""
    store = Store(Origin("0", 1))
    origins = [Origin(str(node), 1) for node in range(nodes)]
    store.merge([Record(Kind.MEMBER, origin.node_id, origin, 1, 1, Member(1, "")) for origin in origins], 0.0)
    return digests.encode_digest(store.digest()).ByteSize()
