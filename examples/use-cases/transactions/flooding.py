"""Simulates ways to broadcast a transaction without trees, over the same links, to compare their cost.

A node notifies each neighbour once, unless it knows that the neighbour has the transaction. Some neighbours get the
transaction itself. The others get its hash, and request the transaction if they lack it.
"""

import random
from collections.abc import Callable, Iterable
from heapq import heappop, heappush

SECONDS = (0.001, 0.003)
"""The range of message latencies."""


def spread(
    links: Iterable[tuple[int, int]], begin: Iterable[int], wholes: Callable[[int], int], rng: random.Random
) -> tuple[int, int]:
    """Broadcast one transaction. Returns the number of full copies sent, and of hashes and requests.

    Args:
        links: pairs of nodes.
        begin: the nodes that receive it from outside, all at the same time.
        wholes: maps a node's number of neighbours to the number that get the full transaction.
        rng: the random source for latencies and choices.
    """
    neighbours: dict[int, list[int]] = {}
    for one, other in links:
        neighbours.setdefault(one, []).append(other)
        neighbours.setdefault(other, []).append(one)
    has: set[int] = set()
    asked: set[int] = set()
    told = {node: {node} for node in neighbours}  # the nodes that each node knows to have it
    sent = {"whole": 0, "hash": 0, "ask": 0}
    waiting = [(0.0, node, node, "whole") for node in begin]

    def send(now: float, source: int, target: int, what: str) -> None:
        sent[what] += 1
        heappush(waiting, (now + rng.uniform(*SECONDS), target, source, what))

    while waiting:
        now, node, source, what = heappop(waiting)
        if what == "ask":
            send(now, node, source, "whole")
            continue
        told[node].add(source)
        if what == "hash" and node not in has | asked:
            asked.add(node)
            send(now, node, source, "ask")
        elif what == "whole" and node not in has:
            has.add(node)
            others = [other for other in neighbours[node] if other not in told[node]]
            rng.shuffle(others)
            whole = wholes(len(neighbours[node]))
            for place, other in enumerate(others):
                told[node].add(other)
                send(now, node, other, "whole" if place < whole else "hash")
    return sent["whole"], sent["hash"] + sent["ask"]
