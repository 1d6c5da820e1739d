"""The graphs and selectors of `simulate spread`: which nodes reach each other, and which of them a node selects.

Several runs are simulated side by side: node x of run r always has the number r * nodes + x. A selector is asked once a
round, and must not know which nodes know the update.

| topology | neighbours of a node |
| --- | --- |
| complete | all other nodes |
| zones | the same; the nodes are in zones of equal size |
| ring | the two beside it |
| grid | the four beside it; the edges are joined (a torus), and the grid is as square as possible |
| random-regular | 4, redrawn for each run (the configuration model, without self-loops and duplicates) |
| small-world | 2 on each side of a ring; a tenth of the links leads to random places instead (Watts, Strogatz 1998) |
"""

import math
from dataclasses import dataclass
from enum import StrEnum
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

Indices = NDArray[np.intp]

GRAPH_DEGREE = 4
"""Neighbours in the grid and the random regular graph, and on average in the small world."""

REWIRED_SHARE = 0.1
"""The share of links that the small world moves to random places."""

MAX_ROUND_ROBIN_BYTES = 2 << 30
"""Memory limit for the peer lists of the round-robin selector."""


class Topology(StrEnum):
    """The graphs by name."""

    COMPLETE = "complete"
    RING = "ring"
    GRID = "grid"
    RANDOM_REGULAR = "random-regular"
    SMALL_WORLD = "small-world"
    ZONES = "zones"

    @property
    def is_full_mesh(self) -> bool:
        """Whether a node can reach every other."""
        return self in (Topology.COMPLETE, Topology.ZONES)


MAX_NODES = {
    Topology.COMPLETE: (10_000_000, "a run of 10^7 takes up to a minute"),
    Topology.ZONES: (10_000_000, "a run of 10^7 takes up to a minute"),
    Topology.RING: (10_000, "it takes about as many rounds as there are nodes"),
    Topology.GRID: (1_000_000, "it takes about as many rounds as the grid has rows"),
    Topology.RANDOM_REGULAR: (1_000_000, "a new graph is generated for each run"),
    Topology.SMALL_WORLD: (1_000_000, "a new graph is generated for each run"),
}
"""The largest size of each kind, and the reason for it."""

MIN_NODES = {
    Topology.COMPLETE: 2,
    Topology.ZONES: 4,
    Topology.RING: 3,
    Topology.GRID: 9,
    Topology.RANDOM_REGULAR: GRAPH_DEGREE + 2,
    Topology.SMALL_WORLD: GRAPH_DEGREE + 2,
}

_FEWEST_NEIGHBOURS = {
    Topology.RING: 2,
    Topology.GRID: 4,
    Topology.RANDOM_REGULAR: GRAPH_DEGREE,
    Topology.SMALL_WORLD: 2,
}

MAX_FANOUT = 20
"""Maximum fan-out in a full mesh. A higher one would show nothing new."""


class InvalidTopologyError(ValueError):
    """A combination of parameters that is invalid or too large. The message gives the valid values."""


def check_parameters(topology: Topology, selector: PartnerKind, nodes: int, fanout: int, zones: int) -> None:
    """Validate the parameters of a simulation before any work is done.

    Raises:
        InvalidTopologyError: the combination is invalid or too large.
    """
    largest, why = MAX_NODES[topology]
    if not MIN_NODES[topology] <= nodes <= largest:
        raise InvalidTopologyError(
            f"{topology} can have {MIN_NODES[topology]:,} to {largest:,} nodes ({why}), not {nodes:,}."
        )
    if topology is Topology.GRID and _grid_rows(nodes) < 3:
        raise InvalidTopologyError(
            f"{nodes:,} nodes do not form a grid with 3 or more rows; try {_near_square(nodes):,} for a square."
        )
    if topology is Topology.ZONES and not 2 <= zones <= nodes // 2:
        raise InvalidTopologyError(f"{nodes:,} nodes can be split into 2 to {nodes // 2:,} zones, not {zones:,}.")
    if selector is PartnerKind.HYPERCUBE and not topology.is_full_mesh:
        raise InvalidTopologyError(
            f"hypercube needs a full mesh: use it with the topology complete or zones, not {topology}."
        )
    if selector is PartnerKind.HYPERCUBE and fanout > 1:
        raise InvalidTopologyError(f"hypercube has one partner per round, so it needs a fan-out of 1, not {fanout}.")
    if selector is PartnerKind.ZONE_AWARE and topology is not Topology.ZONES:
        raise InvalidTopologyError(f"zone-aware needs zones: use it with the topology zones, not {topology}.")
    most = min(nodes - 1, MAX_FANOUT) if topology.is_full_mesh else _FEWEST_NEIGHBOURS[topology]
    if fanout > most:
        raise InvalidTopologyError(f"{nodes:,} nodes in {topology} can have a fan-out of 1 to {most}, not {fanout}.")
    if selector is PartnerKind.ROUND_ROBIN:
        needed = 4 * nodes * ((nodes - 1) if topology.is_full_mesh else GRAPH_DEGREE)
        if needed > MAX_ROUND_ROBIN_BYTES:
            raise InvalidTopologyError(
                f"round-robin keeps a list of all peers at each node: for {nodes:,} nodes {needed / 1e9:,.0f} GB, "
                f"above the limit of {MAX_ROUND_ROBIN_BYTES / 1e9:.1f} GB; "
                f"use at most {math.isqrt(MAX_ROUND_ROBIN_BYTES // 4):,} nodes, "
                "or the random selector, which converges as fast."
            )


def _near_square(nodes: int) -> int:
    return max(3, round(math.sqrt(nodes))) ** 2


def _grid_rows(nodes: int) -> int:
    """The greatest divisor up to the square root."""
    return next(rows for rows in range(math.isqrt(nodes), 0, -1) if nodes % rows == 0)


# --- graphs ---


@dataclass(slots=True)
class Graph:
    """A graph as lists: the neighbours of x are ends[start[x] : start[x + 1]]."""

    start: Indices
    ends: NDArray[np.int32]

    @staticmethod
    def from_links(nodes: int, one: Indices, other: Indices) -> Graph:
        """The graph with a link between each item of `one` and the same item of `other`."""
        origin = np.concatenate([one, other])
        order = np.argsort(origin, kind="stable")
        ends = np.concatenate([other, one])[order].astype(np.int32)
        return Graph(np.concatenate([[0], np.cumsum(np.bincount(origin, minlength=nodes))]), ends)

    @staticmethod
    def full_mesh(nodes: int, runs: int) -> Graph:
        """The complete graph, once for each run."""
        # in place, since this is large: the numbers after x, modulo n
        ends = np.add.outer(np.arange(nodes, dtype=np.int32), np.arange(1, nodes, dtype=np.int32))
        ends %= nodes
        if runs > 1:
            ends = ends + (np.arange(runs, dtype=np.int32) * nodes)[:, None, None]
        return Graph(np.arange(nodes * runs + 1) * (nodes - 1), ends.ravel())


def build_graph(topology: Topology, nodes: int, runs: int, rng: np.random.Generator) -> Graph:
    """The graphs of all runs as one graph, with a separate part for each run."""
    if topology.is_full_mesh:
        return Graph.full_mesh(nodes, runs)
    here = np.arange(nodes)
    links = []
    draw = _random_regular if topology is Topology.RANDOM_REGULAR else _small_world
    for run in range(runs):
        if topology is Topology.RING:
            one, other = here, (here + 1) % nodes
        elif topology is Topology.GRID:
            columns = nodes // _grid_rows(nodes)
            right = here // columns * columns + (here + 1) % columns
            one, other = np.tile(here, 2), np.concatenate([right, (here + columns) % nodes])
        else:
            one, other = _draw_connected(draw, nodes, rng)
        links.append((one + run * nodes, other + run * nodes))
    ones, others = zip(*links, strict=True)
    return Graph.from_links(nodes * runs, np.concatenate(ones), np.concatenate(others))


class _Draw(Protocol):
    def __call__(self, nodes: int, rng: np.random.Generator) -> tuple[Indices, Indices]: ...


def _draw_connected(draw: _Draw, nodes: int, rng: np.random.Generator) -> tuple[Indices, Indices]:
    """Draw random links until the graph is connected, since an update could not reach every node otherwise."""
    while True:
        one, other = draw(nodes, rng)
        if is_connected(nodes, one, other):
            return one, other


def is_connected(nodes: int, one: Indices, other: Indices) -> bool:
    """Whether all nodes can be reached from the first."""
    seen = np.zeros(nodes, bool)
    seen[0] = True
    before, now = 0, 1
    while before < now:
        seen[other[seen[one]]] = True
        seen[one[seen[other]]] = True
        before, now = now, int(np.count_nonzero(seen))
    return now == nodes


def _random_regular(nodes: int, rng: np.random.Generator) -> tuple[Indices, Indices]:
    """Pair the link ends of all nodes at random. Self-loops and duplicates are reshuffled until none is left."""
    pairs = rng.permutation(np.repeat(np.arange(nodes), GRAPH_DEGREE)).reshape(-1, 2)
    while True:
        bad = np.flatnonzero(_find_loops(pairs) | _find_duplicates(nodes, pairs))
        if not len(bad):
            return pairs[:, 0], pairs[:, 1]
        mixed = np.union1d(bad, rng.integers(0, len(pairs), len(bad) + 1))
        pairs[mixed] = rng.permutation(pairs[mixed].ravel()).reshape(-1, 2)


def _small_world(nodes: int, rng: np.random.Generator) -> tuple[Indices, Indices]:
    """Each node keeps its end of the links to the next two nodes, so it has at least two neighbours."""
    here = np.arange(nodes)
    pairs = np.stack([np.tile(here, 2), np.concatenate([(here + 1) % nodes, (here + 2) % nodes])], axis=1)
    moved = rng.random(len(pairs)) < REWIRED_SHARE
    moving = np.flatnonzero(moved)
    while len(moving):
        pairs[moving, 1] = rng.integers(0, nodes, len(moving))
        moving = np.flatnonzero(moved & (_find_loops(pairs) | _find_duplicates(nodes, pairs)))
    return pairs[:, 0], pairs[:, 1]


def _find_loops(pairs: Indices) -> NDArray[np.bool_]:
    return np.asarray(pairs[:, 0] == pairs[:, 1])


def _find_duplicates(nodes: int, pairs: Indices) -> NDArray[np.bool_]:
    """Which links exist more than once, in either direction."""
    _, which, count = np.unique(pairs.min(axis=1) * nodes + pairs.max(axis=1), return_inverse=True, return_counts=True)
    return np.asarray(count[which] > 1)


# --- selectors ---


NEAR_SHARE = 0.8
"""Share of exchanges that the zone-aware selector keeps within the caller's zone."""


class PartnerKind(StrEnum):
    """How a node selects its partners."""

    RANDOM = "random"
    ROUND_ROBIN = "round-robin"
    HYPERCUBE = "hypercube"
    ZONE_AWARE = "zone-aware"


class PartnerSelector(Protocol):
    """Selects partners."""

    def select(self, number: int, callers: Indices) -> Indices:
        """The partners of each caller in round `number`, from 0: one row for each caller, `fanout` wide."""
        ...


def make_selector(
    kind: PartnerKind, topology: Topology, nodes: int, runs: int, fanout: int, zones: int, rng: np.random.Generator
) -> PartnerSelector:
    """Create a selector for all nodes of all runs. `check_parameters` must have accepted the combination."""
    if kind is PartnerKind.HYPERCUBE:
        return _Hypercube(nodes)
    if kind is PartnerKind.ZONE_AWARE:
        return _ZoneAware(nodes, fanout, zones, rng)
    if kind is PartnerKind.ROUND_ROBIN:
        return _RoundRobinNeighbour(build_graph(topology, nodes, runs, rng), fanout, rng)
    if topology.is_full_mesh:
        return _AnyOther(nodes, fanout, rng)
    return _AnyNeighbour(build_graph(topology, nodes, runs, rng), fanout, rng)


class _AnyOther:
    """Selects uniformly among all other nodes. The partners of one round are distinct."""

    def __init__(self, nodes: int, fanout: int, rng: np.random.Generator) -> None:
        self._nodes, self._fanout, self._rng = nodes, fanout, rng

    def select(self, number: int, callers: Indices) -> Indices:  # noqa: ARG002  # independent of the round
        draws = [self._rng.integers(0, self._nodes - 1 - n, len(callers), dtype=np.uint32) for n in range(self._fanout)]
        here = callers[:, None]
        partners: Indices = _make_distinct(draws) + here // self._nodes * self._nodes
        partners += partners >= here  # leave out the caller itself
        return partners


class _AnyNeighbour:
    """Selects uniformly among the neighbours. The partners of one round are distinct."""

    def __init__(self, graph: Graph, fanout: int, rng: np.random.Generator) -> None:
        self._graph, self._fanout, self._rng = graph, fanout, rng
        self._degree = np.diff(graph.start)

    def select(self, number: int, callers: Indices) -> Indices:  # noqa: ARG002  # independent of the round
        degree = self._degree[callers]
        draws = [(self._rng.random(len(callers)) * (degree - n)).astype(np.uint32) for n in range(self._fanout)]
        partners: Indices = self._graph.ends[self._graph.start[callers][:, None] + _make_distinct(draws)].astype(
            np.intp
        )
        return partners


def _make_distinct(draws: list[NDArray[np.uint32]]) -> Indices:
    """Turns numbers, of which the nth is below limit - n, into distinct ones below limit: each skips earlier ones."""
    chosen = draws[0].astype(np.intp)[:, None]
    for draw in draws[1:]:
        following = draw.astype(np.intp)
        for before in np.sort(chosen, axis=1).T:
            following += following >= before
        chosen = np.concatenate([chosen, following[:, None]], axis=1)
    return chosen


class _RoundRobinNeighbour:
    """Cycles through a list of the neighbours, reshuffled for each pass. All nodes advance in every round.

    The shuffle is Fisher-Yates, done one step at a time.
    """

    def __init__(self, graph: Graph, fanout: int, rng: np.random.Generator) -> None:
        self._graph, self._fanout, self._rng = graph, fanout, rng
        self._degree = np.diff(graph.start)
        self._place = np.zeros_like(self._degree)
        self._number = -1
        self._partners = np.empty((len(self._degree), fanout), np.intp)

    def select(self, number: int, callers: Indices) -> Indices:
        if number != self._number:
            self._number = number
            for column in range(self._fanout):
                self._partners[:, column] = self._next_partners()
        return self._partners[callers]

    def _next_partners(self) -> NDArray[np.int32]:
        ends, left = self._graph.ends, self._degree - self._place
        here = self._graph.start[:-1] + self._place
        other = here + (self._rng.random(len(left)) * left).astype(np.intp)
        chosen = ends[other]
        ends[other] = ends[here]
        ends[here] = chosen
        self._place = (self._place + 1) % self._degree
        return np.asarray(chosen)


class _Hypercube:
    """Selects the node 2^(step mod d) ranks further on, with d = ceil(log2 n), as computers on a hypercube do."""

    def __init__(self, nodes: int) -> None:
        self._nodes = nodes

    def select(self, number: int, callers: Indices) -> Indices:
        distance = 1 << (number % (self._nodes - 1).bit_length())
        run_start = callers // self._nodes * self._nodes
        return np.asarray(run_start + (callers - run_start + distance) % self._nodes)[:, None]


class _ZoneAware:
    """Selects the own zone with probability `NEAR_SHARE`, otherwise another one. Partners of one round may coincide."""

    def __init__(self, nodes: int, fanout: int, zones: int, rng: np.random.Generator) -> None:
        self._nodes, self._fanout, self._rng = nodes, fanout, rng
        self._bounds = -(-np.arange(zones + 1) * nodes // zones)
        self._zones = zones

    def select(self, number: int, callers: Indices) -> Indices:  # noqa: ARG002  # independent of the round
        size = (len(callers), self._fanout)
        here = (callers % self._nodes)[:, None]
        zone = zone_of(here, self._nodes, self._zones)
        first, after = self._bounds[zone], self._bounds[zone + 1]
        near = first + (self._rng.random(size) * (after - first - 1)).astype(np.intp)
        near += near >= here
        far = (self._rng.random(size) * (self._nodes - after + first)).astype(np.intp)
        far += np.where(far >= first, after - first, 0)
        is_near = self._rng.random(size) < NEAR_SHARE
        picked = np.where(is_near, near, far)
        picked += callers[:, None] // self._nodes * self._nodes
        return picked


def zone_of(places: Indices, nodes: int, zones: int) -> Indices:
    """The zones of the nodes at these places (0 to nodes - 1). The first nodes are in the first zone, and so on."""
    return np.asarray(places * zones // nodes)
