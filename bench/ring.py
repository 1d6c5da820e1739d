"""Compares two ways to find the owners of a key: rendezvous hashing, which `gossip_grpc.ring` uses, and virtual nodes.

`python -m bench.ring FILE.svg` draws the plot of docs/sharding.md. It depends only on hashes.
"""

import sys
from bisect import bisect
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from bench.results import Benchmark, Measurement
from bench.timing import timed
from gossip_grpc.client import Member, MemberStatus
from gossip_grpc.core.members.rings import ring_position
from gossip_grpc.lab.epidemics.plots import Panel, Series, draw
from gossip_grpc.ring import Ring

MANY = 1000
"""The cluster size for measuring lookup time."""
MEMBERS = 100
"""The cluster size for balance and key movement. A larger one would need far more keys to rise above the noise."""
COPIES = 3
TOKENS = 128
"""Virtual nodes of each member."""

KEYS, SOME = 100_000, 10_000

Owners = Callable[[str], list[str]]


def rendezvous(names: list[str]) -> Owners:
    ring = Ring(Member(name, 1, 1, "", "", "", {}, "", MemberStatus.ALIVE, True, None, 0.0, "") for name in names)
    return lambda key: [owner.node_id for owner in ring.owners(key, COPIES)]


def virtual_nodes(names: list[str]) -> Owners:
    """Each member has many tokens on one ring. The owners of a key are the next members after its position."""
    ring = sorted((ring_position(f"{name}/{token}"), name) for name in names for token in range(TOKENS))

    def owners(key: str) -> list[str]:
        found: dict[str, None] = {}
        index = bisect(ring, (ring_position(key), ""))
        while len(found) < COPIES:
            found[ring[index % len(ring)][1]] = None
            index += 1
        return list(found)

    return owners


def remainder(names: list[str]) -> Owners:
    """The naive method: the hash of the key, modulo the number of members."""
    return lambda key: [names[(ring_position(key) + copy) % len(names)] for copy in range(COPIES)]


METHODS = {"rendezvous": rendezvous, f"{TOKENS} virtual nodes": virtual_nodes, "hash % members": remainder}


def node_ids(count: int) -> list[str]:
    return [f"n{number}" for number in range(count)]


def loads(owners: Owners, names: list[str]) -> list[float]:
    """Each member's number of keys relative to the mean, in descending order."""
    counts = Counter(dict.fromkeys(names, 0))
    counts.update(name for key in range(KEYS) for name in owners(f"key-{key}"))
    return [count * len(names) / KEYS / COPIES for _, count in counts.most_common()]


def moved_share(before: Owners, after: Owners) -> float:
    """The fraction of replicas that change their owner."""
    return sum(len(set(after(key)) - set(before(key))) for key in map("key-{}".format, range(SOME))) / SOME / COPIES


def run(runs: int) -> list[Measurement]:
    lines = []
    for label in list(METHODS)[:2]:
        make = METHODS[label]
        built, asked = [], []
        for _ in range(runs):
            with timed() as took:
                owners = make(node_ids(MANY))
            built.append(took.cpu * 1e3)
            with timed() as took:
                for key in range(1000):
                    owners(f"key-{key}")
            asked.append(took.cpu * 1e3)
        few, more = make(node_ids(MEMBERS)), make(node_ids(MEMBERS + 1))
        lines += [
            Measurement(f"{label}, {MANY:,} members: owners of a key", "µs", asked),
            Measurement(f"{label}, {MANY:,} members: after a change of members", "ms", built),
            Measurement(f"{label}, {MEMBERS} members: the busiest", "x average", [loads(few, node_ids(MEMBERS))[0]]),
            Measurement(f"{label}, {MEMBERS} members: one more moves", "% of copies", [100 * moved_share(few, more)]),
        ]
    return lines


def plot(path: Path) -> None:
    """Draw balance and movement."""
    balance = Panel("member, the busiest first", "share of the keys, relative to the average")
    movement = Panel("members, before one more comes", "copies that move", percent=True, x_log=True)
    names, counts = node_ids(MEMBERS), [3, 5, 10, 20, 50, 100]
    for colour, (label, make) in enumerate(METHODS.items()):
        shares = loads(make(names), names)
        balance.series.append(Series(label, range(1, len(names) + 1), shares, colour=colour))
        parts = [moved_share(make(node_ids(count)), make(node_ids(count + 1))) for count in counts]
        movement.series.append(Series(label, counts, parts, colour=colour))
    draw(path, "Who owns which key", [balance, movement])


BENCHMARK = Benchmark("ring", "owners of keys: rendezvous hashing and virtual nodes", run)

if __name__ == "__main__":
    plot(Path(sys.argv[1]))
