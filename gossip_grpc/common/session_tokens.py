"""Merges session tokens and bounds their size. Pure functions, shared by nodes, clients and the simulator.

A token requires individual writes (`dots`) and, per origin, all writes up to a sequence (`complete`). Dots that
directly continue `complete` are folded into it without loss. If more than `exact` dots remain, the older ones are
folded in too. Such a token may require more writes than its client has seen, but never fewer.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from operator import attrgetter
from typing import Protocol, TypeVar

MAX_EXACT_DOTS = 4
"""Maximum individual writes in a client's token. Each adds about 30 bytes and a microsecond to every call."""

MAX_ENTRIES = 1_000
"""Maximum dots in a token, and maximum entries of `complete`."""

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


W = TypeVar("W", bound=WriteId)

_sequence = attrgetter("sequence")


def join(dots: Iterable[W], complete: Iterable[W], exact: int = MAX_EXACT_DOTS) -> tuple[tuple[W, ...], tuple[W, ...]]:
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
