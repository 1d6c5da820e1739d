"""Detects convergence (equal fingerprints and version vectors), and measures how long each node took.

This module does no IO: the caller passes in observed states and their times.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field

from gossip_grpc.client import Origin, Status

type Ranges = tuple[tuple[int, int], ...]


@dataclass(frozen=True, slots=True)
class ReplicaState:
    """The part of a node's status that is equal on converged nodes."""

    fingerprint: str
    coverage: frozenset[tuple[Origin, int]]
    above: frozenset[tuple[Origin, Ranges]]
    members: int
    records: int = field(default=0, compare=False)
    """Live records. Each node ends a killed node's instances by its own timer, which is not replication time."""

    @classmethod
    def from_status(cls, status: Status) -> ReplicaState:
        """Extract the state from a node's status."""
        return cls(
            status.fingerprint,
            frozenset(status.coverage.items()),
            frozenset(status.coverage_above.items()),
            status.members,
            status.records,
        )


def majority_state(states: Collection[ReplicaState]) -> ReplicaState | None:
    """The state that more than half of several nodes share, if there is one."""
    state, count = next(iter(Counter(states).most_common(1)), (None, 0))
    return state if count > max(1, len(states) // 2) else None


class ConvergenceTracker:
    """Tracks nodes until all of them report the same state.

    Args:
        nodes: the nodes that must converge.
        members: the number of members that each must know, including killed ones.

    Attributes:
        changed: the last time that any node's state was seen to change.
    """

    def __init__(self, nodes: Iterable[str], members: int) -> None:
        self.nodes = tuple(nodes)
        self.members = members
        self.changed = 0.0
        self._since: dict[str, tuple[ReplicaState, float]] = {}
        self._latest: Mapping[str, ReplicaState] = {}

    def observe(self, states: Mapping[str, ReplicaState], at: float) -> bool:
        """Record the nodes' states, `at` seconds after the last write. Returns whether they have converged."""
        for node, state in states.items():
            if node not in self._since or self._since[node][0] != state:
                self._since[node] = (state, at)
                self.changed = at
        self._latest = states
        return not self.list_problems()

    def convergence_times(self) -> dict[str, float]:
        """After convergence: the time at which each node was first seen in the common state."""
        return {node: self._since[node][1] for node in self.nodes}

    def list_problems(self) -> list[str]:
        """Describe the nodes that differed in the latest observation."""
        silent = [node for node in self.nodes if node not in self._latest]
        told = {node: self._latest[node] for node in self.nodes if node not in silent}
        problems = [f"{node} does not respond" for node in silent]
        if not told:
            return problems
        common = Counter(told.values()).most_common(1)[0][0]
        example = next(node for node, state in told.items() if state == common)
        for node, state in told.items():
            if state.fingerprint != common.fingerprint:
                problems.append(f"{node} has fingerprint {state.fingerprint}, {example} has {common.fingerprint}")
            elif (state.coverage, state.above) != (common.coverage, common.above):
                problems.append(f"{node} and {example} have equal fingerprints, but different version vectors")
            elif state.records != common.records:
                problems.append(f"{node} has {state.records} records, {example} has {common.records}")
            if state.members != self.members:
                problems.append(f"{node} knows {state.members} members, not {self.members}")
        return problems
