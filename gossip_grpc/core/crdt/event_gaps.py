"""Detects that a store has missed events, and knows which events it can no longer deliver.

Coverage alone cannot reveal a gap: a dot that is covered without a record may be an expired event, but is usually an
overwritten value. So each store tracks its *horizon*: for each origin, the highest sequence that may belong to an event
that the store does not hold. A delta carries the part of the sender's horizon that concerns the receiver.

| the horizon advances when                                                  | is it a gap for current subscribers? |
| -------------------------------------------------------------------------- | ------------------------------------ |
| a delivered event expires                                                  | no                                   |
| the store is loaded from disk, which has no events                         | no, it has no subscribers yet        |
| a delta covers new dots below the sender's horizon, without their records  | yes                                  |
| a delta covers writes that their origin lost in a crash                    | yes                                  |
| an event is delivered although its predecessor never arrived               | yes                                  |
| an origin ends without a graceful leave, perhaps with unreplicated events  | yes                                  |

A subscriber that resumes from a position below the horizon may have missed events, too.
"""

from collections.abc import Iterable, Mapping

from gossip_grpc.core.model.records import Origin
from gossip_grpc.core.model.version_vector import Coverage

MAX_HORIZON_ORIGINS = 5_000
"""Most origins of a horizon in a delta. A larger horizon is omitted, and so unknown to the receiver."""

DISRUPTION_WINDOW = 10.0
"""Seconds after a disruption in which a delta with an unknown horizon is assumed to hide events."""

_RETIRED_ORIGINS = Origin("_retired", 0)
"""Stands for all retired origins in the horizon. Its sequence is their number."""


class EventGaps:
    """The horizon of one store, and the gaps that it has detected.

    Attributes:
        horizon: origin -> highest sequence that may be an event which the store does not hold. Do not change it.
        count: the number of gaps so far.
        cause: the last gap in words.
        is_restored: whether the horizon comes from a graceful shutdown.
    """

    def __init__(self, coverage: Coverage) -> None:
        self.horizon = {origin: coverage.highest_sequence(origin) for origin in coverage.origins()}
        self.count = 0
        self.cause = ""
        self.is_restored = False
        self._coverage = coverage
        self._disrupted_at = float("-inf")

    def encode_horizon(self, events: Iterable[tuple[Origin, int]]) -> str:
        """Encode the horizon, advanced past the dots of some events."""
        highest = dict(sorted([*self.horizon.items(), *events]))
        lines = (f"{origin.node_id} {origin.generation} {sequence}" for origin, sequence in highest.items())
        return "\n".join([str(self._coverage.hash()), *lines])

    def restore_horizon(self, encoded: str) -> None:
        """Lower the horizon of a store that was just loaded, which otherwise takes every write for a lost event.

        Does nothing if the text is damaged, or if the coverage has changed since it was saved.
        """
        coverage_hash, *lines = encoded.split("\n")
        try:
            saved = {Origin(name, int(generation)): int(last) for name, generation, last in map(str.split, lines)}
        except ValueError:
            return
        if coverage_hash == str(self._coverage.hash()):
            self.horizon = {one: min(last, saved[one]) for one, last in self.horizon.items() if one in saved}
            self.is_restored = True

    def advance_horizon(self, origin: Origin, sequence: int) -> None:
        """Record that the store no longer holds an event."""
        self.horizon[origin] = max(self.horizon.get(origin, 0), sequence)

    def record_gap(self, origin: Origin, sequence: int, cause: str) -> None:
        """Record that an origin's events up to a sequence may never be delivered."""
        self.advance_horizon(origin, sequence)
        self.count += 1
        self.cause = cause

    def record_crash(self, origin: Origin) -> None:
        """Record that an origin has stopped abruptly. Its last events may not have reached any other node."""
        cause = f"{origin.node_id} stopped without leaving, and may not have replicated its last events"
        self.record_gap(origin, self._coverage.highest_sequence(origin) + 1, cause)

    def record_disappearance(self, origin: Origin) -> None:
        """Note that a member was reaped without having left, or was replaced while this node was down.

        The member may still be publishing behind a partition, so its own horizon must not advance: subscribers would
        skip its next event. The gap is kept under generation 0, which never writes.
        """
        cause = f"{origin.node_id} was reaped as dead, and may not have replicated its last events"
        self.record_gap(Origin(origin.node_id, 0), origin.generation, cause)

    def record_retirement(self, total: int, *, has_missed_writes: bool) -> None:
        """Note that origins were retired. Their horizons are gone, so any of their writes may have been an event."""
        self.advance_horizon(_RETIRED_ORIGINS, total)
        if has_missed_writes:
            self.record_gap(_RETIRED_ORIGINS, total, "members were retired before their writes arrived")

    def forget_origin(self, origin: Origin) -> None:
        """Drop the horizon of a retired origin."""
        self.horizon.pop(origin, None)
        if self.horizon.get(Origin(origin.node_id, 0)) == origin.generation:
            del self.horizon[Origin(origin.node_id, 0)]

    def record_disruption(self, now: float) -> None:
        """Record that this node or a member is, or has just been, unreachable."""
        self._disrupted_at = now

    def is_behind_horizon(self, position: Mapping[Origin, int]) -> bool:
        """Whether a subscriber that has all events up to `position` may lack one that the store does not hold."""
        return any(position.get(origin, 0) < sequence for origin, sequence in self.horizon.items())

    def can_continue(self, position: Mapping[Origin, int]) -> bool:
        """Whether this store can deliver all events after a position that a subscriber reached elsewhere.

        An unknown origin means that the subscriber comes from a cluster whose state was lost, or that is out of reach.
        """
        is_known = all(self._coverage.highest_sequence(origin) for origin in position if origin.generation)
        return bool(position) and is_known and not self.is_behind_horizon(position)

    def horizon_for(self, receiver: Coverage) -> Coverage | None:
        """The part of the horizon below which this store covers dots that a receiver lacks; None if it is too large."""
        part = {
            origin: sequence
            for origin, sequence in self.horizon.items()
            if _adds_dots(self._coverage, receiver, origin, sequence)
        }
        return Coverage(part) if len(part) <= MAX_HORIZON_ORIGINS else None

    def check_delta(self, sender: Coverage, horizon: Coverage | None, now: float) -> None:
        """Look for gaps after a delta's records were merged, and before the sender's coverage is.

        The sender's `horizon` is None if it has too many origins to be sent. Every dot without a record may then
        be an event. That is only assumed after a disruption, because such dots are common under load.
        """
        if horizon is None:
            horizon = sender if now - self._disrupted_at < DISRUPTION_WINDOW else Coverage()
        for origin in sorted(horizon.origins()):
            sequence = min(horizon.highest_sequence(origin), sender.highest_sequence(origin) + 1)
            if _adds_dots(sender, self._coverage, origin, sequence):
                self.record_gap(origin, sequence, f"writes of {origin.node_id} expired before they arrived")
        for origin in sorted(sender.irregular_origins()):
            for _, last in sender.lost_ranges(origin):
                if not self._coverage.covers(origin, last):
                    self.record_gap(origin, last, f"{origin.node_id} crashed, and may have lost its last events")


def _adds_dots(source: Coverage, target: Coverage, origin: Origin, limit: int) -> bool:
    """Whether `source` covers a dot of the origin, up to the sequence `limit`, that `target` lacks."""
    if target.sequence(origin) >= limit:
        return False
    above = [(first, min(last, limit)) for first, last in source.ranges_above(origin) if first <= limit]
    return not target.includes(Coverage({origin: min(source.sequence(origin), limit)}, {origin: above}), [origin])
