"""Knows which events a store has received, also after they have expired. A wait for copies needs that proof.

Coverage cannot give it: a delta also covers the events that its sender no longer holds. But each event names its
predecessor, so it vouches for the sequences between the two. Without a missed event, an origin thus takes one range.

An entry stays true forever. One that was dropped can only make a wait report a loss, and never confirm one.
"""

from collections.abc import Mapping

from gossip_grpc.common.session_tokens import EventRange
from gossip_grpc.core.model.records import Origin, Record
from gossip_grpc.core.model.version_vector import Coverage, Ranges, merge_ranges

MAX_RECEIVED_RANGES = 1_000
"""The most ranges of all origins together. Those of the origin that has been silent longest are dropped first."""


def range_of(event: Record) -> EventRange:
    """Return the sequences of an event's origin that have this event and no other."""
    return EventRange(event.origin, event.content.previous + 1, event.sequence)


class ReceivedEvents:
    """For each origin, the ranges of sequences in which one store has missed no event."""

    def __init__(self) -> None:
        self._ranges: dict[Origin, Ranges] = {}  # the lists are replaced and never changed, so snapshots share them
        self._count = 0
        self._snapshot: Mapping[Origin, Ranges] | None = None

    def add(self, origin: Origin, first: int, last: int) -> None:
        """Record that the store has received all events of an origin in a range."""
        before = self._ranges.pop(origin, [])
        after = self._ranges[origin] = merge_ranges(before, [(first, last)])
        self._count += len(after) - len(before)
        self._snapshot = None
        if self._count > MAX_RECEIVED_RANGES:
            self._count -= 1
            oldest = next(iter(self._ranges))
            self._ranges[oldest] = self._ranges[oldest][1:]
            if not self._ranges[oldest]:
                del self._ranges[oldest]

    def includes(self, events: EventRange) -> bool:
        """Whether the store has received all of these events."""
        return any(first <= events.first and events.last <= last for first, last in self._ranges.get(events.origin, ()))

    def find_last(self, origin: Origin) -> int:
        """Return the end of an origin's last range, or 0."""
        return self._ranges[origin][-1][1] if origin in self._ranges else 0

    def snapshot(self) -> Mapping[Origin, Ranges]:
        """Return the state for a disk. Another thread may read it."""
        if self._snapshot is None:
            self._snapshot = dict(self._ranges)
        return self._snapshot

    def restore(self, saved: Mapping[Origin, Ranges] | None, coverage: Coverage) -> None:
        """Load a snapshot. A disk of a release that kept none has only its coverage to go by."""
        if saved is None:
            origins = sorted(coverage.origins(), key=lambda origin: origin.generation)
            saved = {origin: [(1, coverage.sequence(origin))] for origin in origins if coverage.sequence(origin)}
        for origin, ranges in saved.items():
            for first, last in ranges:
                self.add(origin, first, last)
