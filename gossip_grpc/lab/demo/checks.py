"""Compares each node's data with the acknowledged writes.

This module does no IO, so that tests can feed it every kind of failure.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field

from gossip_grpc.client import Value

MAX_LINES = 5
"""Maximum number of lines per kind of failure and node; the rest are counted."""


@dataclass(slots=True)
class ExpectedData:
    """The data that every node must hold, and the deleted keys that none may hold."""

    values: dict[str, Value] = field(default_factory=dict)
    sets: dict[str, frozenset[Value]] = field(default_factory=dict)
    deleted: set[str] = field(default_factory=set)
    counter: int = 0

    def put(self, key: str, value: Value) -> None:
        """Record a write of a register."""
        self.values[key] = value
        self.deleted.discard(key)

    def delete(self, key: str) -> None:
        """Record a deletion of a register."""
        del self.values[key]
        self.deleted.add(key)


@dataclass(frozen=True, slots=True)
class ObservedData:
    """The data read from one node.

    Attributes:
        node: the node's name.
        values: all registers that it lists.
        sets: all sets that it lists, with their elements.
        counter: the value of the demo's counter.
        answered: deleted keys that a direct read still returns.
    """

    node: str
    values: Mapping[str, Value]
    sets: Mapping[str, frozenset[Value]]
    counter: int
    answered: frozenset[str] = frozenset()


def find_problems(expected: ExpectedData, sightings: Iterable[ObservedData]) -> list[str]:
    """One line per difference from the expected data; empty if there is none."""
    return [
        line
        for seen in sightings
        for kind in _problems_by_kind(expected, seen)
        for line in _truncate_lines(seen.node, kind)
    ]


def compare_value(key: str, expected: Value, found: Value | None) -> str | None:
    """Describe how a register differs from its expected value; None if it matches."""
    if found is None:
        return f"{key} is missing, expected {expected!r}"
    if found != expected:
        return f"{key} is {found!r}, expected {expected!r}"
    return None


def compare_set(key: str, expected: frozenset[Value], found: frozenset[Value]) -> str | None:
    """Describe how a set differs from its expected elements; None if it matches."""
    return (
        None if found == expected else f"{key} holds {_format_elements(found)}, expected {_format_elements(expected)}"
    )


def compare_counter(expected: int, found: int) -> str | None:
    """Describe how the counter differs from its expected value; None if it matches."""
    return None if found == expected else f"the counter is {found:,}, expected {expected:,}"


def _problems_by_kind(expected: ExpectedData, seen: ObservedData) -> Iterator[list[str]]:
    """Yield one list of problems per kind of failure."""
    counter = compare_counter(expected.counter, seen.counter)
    yield [counter] if counter else []
    wrong = (compare_value(key, value, seen.values.get(key)) for key, value in expected.values.items())
    yield [line for line in wrong if line]
    back = seen.answered | (seen.values.keys() & expected.deleted)
    yield [f"{key} was deleted and is readable again" for key in sorted(back)]
    yield [f"{key} exists, but was never written" for key in sorted(seen.values.keys() - expected.values.keys() - back)]
    keys = sorted(expected.sets.keys() | seen.sets.keys())
    sets = (compare_set(key, expected.sets.get(key, frozenset()), seen.sets.get(key, frozenset())) for key in keys)
    yield [line for line in sets if line]


def _format_elements(elements: frozenset[Value]) -> str:
    return ", ".join(sorted(map(repr, elements))) or "nothing"


def _truncate_lines(node: str, lines: list[str]) -> Iterator[str]:
    for line in lines[:MAX_LINES]:
        yield f"{node}: {line}"
    if len(lines) > MAX_LINES:
        yield f"{node}: and {len(lines) - MAX_LINES:,} more like this"
