"""Merges session tokens and bounds their size. Pure functions, shared by nodes, clients and the simulator.

A token requires individual writes (`dots`) and, per origin, all writes up to a sequence (`complete`). Dots that
directly continue `complete` are folded into it without loss. If more than `exact` dots remain, the older ones are
folded in too. Such a token may require more writes than its client has seen, but never fewer.

Its `events` say which of those writes are events. They too are exact up to a limit, and then require more.
"""

from collections.abc import Hashable, Iterable
from operator import attrgetter
from typing import Any, NamedTuple, Protocol

MAX_EXACT_DOTS = 4
"""Maximum individual writes in a client's token. Each adds about 30 bytes and a microsecond to every call."""

MAX_ENTRIES = 1_000
"""Maximum dots in a token, and maximum entries of `complete` and of `events`."""

WALL_TIME_CLOCKS = range(10**15, 2**53)
"""The clocks that are Unix microseconds, from the year 2001 to 2255. No cluster makes that many writes."""


class WriteId(Protocol):
    """The node's or the client's `Dot` type. Equal dots identify the same write."""

    @property
    def origin(self) -> Hashable:
        """The origin that made the write."""
        ...

    @property
    def sequence(self) -> int:
        """The number of the write, from 1."""
        ...


class EventRange(NamedTuple):
    """All events of an origin from one sequence to another. `origin` has the node's or the client's `Origin` type."""

    origin: Any
    first: int
    last: int

    def __str__(self) -> str:
        return f"{self.origin}:events:{self.first}-{self.last}"


_sequence = attrgetter("sequence")


def join[W: WriteId](
    dots: Iterable[W], complete: Iterable[W], exact: int = MAX_EXACT_DOTS
) -> tuple[tuple[W, ...], tuple[W, ...]]:
    """Return a compact token that requires all of these writes: its dots, and one complete entry per origin.

    Args:
        dots: individual writes, the most recently seen last.
        complete: for each origin, the last write of a required prefix.
        exact: the maximum number of individual writes in the result.

    Beyond `MAX_ENTRIES` origins, the least recently seen are dropped.
    """
    ends: dict[Hashable, W] = {}
    last: dict[Hashable, int] = {}

    def extend_prefix(dot: W) -> None:
        origin, sequence = dot.origin, dot.sequence
        if sequence > last.get(origin, 0):
            ends.pop(origin, None)  # move the most recently seen origin to the end
            ends[origin], last[origin] = dot, sequence

    for end in complete:
        extend_prefix(end)
    loose = list(dict.fromkeys(dots))
    while True:
        steps = [dot.sequence - last.get(dot.origin, 0) for dot in loose]
        if 1 in steps:
            for dot in sorted(loose, key=_sequence):
                if dot.sequence == last.get(dot.origin, 0) + 1:
                    extend_prefix(dot)
            continue
        loose = [dot for dot, step in zip(loose, steps, strict=True) if step > 1]
        if len(loose) <= exact:
            return tuple(loose), tuple(ends.values())[-MAX_ENTRIES:]
        for dot in loose[: len(loose) - exact]:
            extend_prefix(dot)


def join_events(ranges: Iterable[EventRange], exact: int = MAX_EXACT_DOTS) -> tuple[EventRange, ...]:
    """Return few ranges that include all of these. They leave out the `exact` widest gaps between them, at most.

    Beyond `MAX_ENTRIES` origins, those that have been idle longest are dropped. The result is *full* only with that
    many origins, and a wait for copies does not confirm a full list.
    """
    by_origin: dict[Hashable, list[EventRange]] = {}
    for one in ranges:
        by_origin[one.origin] = parts = by_origin.pop(one.origin, [])
        parts.append(one)
    joined: list[EventRange] = []
    gaps: list[tuple[int, int]] = []  # each with its width, and the index of the range after it
    for origin, parts in by_origin.items():
        parts.sort()
        _, begin, end = parts[0]
        for _, first, last in parts:
            if first > end + 1:
                joined.append(EventRange(origin, begin, end))
                gaps.append((first - end, len(joined)))
                begin = first
            end = max(end, last)
        joined.append(EventRange(origin, begin, end))
    narrowest = sorted(gaps, reverse=True)[max(min(exact, MAX_ENTRIES - 1 - len(by_origin)), 0) :]
    for index in sorted((index for _, index in narrowest), reverse=True):
        last = joined.pop(index).last
        joined[index - 1] = joined[index - 1]._replace(last=last)
    return tuple(joined[-MAX_ENTRIES:])
