"""A member's status, with its cause and times. membership.py derives these values; this module has no state."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import NamedTuple

from gossip_grpc.core.crdt.members import accusation_of, member_of
from gossip_grpc.core.model.records import Record, UnreachableReason

NEVER = float("inf")

ALIVE_CAUSE = "not suspected"

UNVERIFIED_CAUSE = "known only from this node's disk"
"""The cause of a member that is SUSPECT because no peer has confirmed it since this node started."""

VERIFIED_CAUSE = "confirmed since this node started"
"""The cause with which such a member becomes ALIVE."""

NO_ROUTE_CAUSE = "no route to its site"
"""The cause of a member that has no accuser, but is beyond a lost link (lost_routes.py)."""

ROUTE_RESTORED_CAUSE = "the route to its site has returned"
"""The cause with which such a member becomes ALIVE."""

RECOVERY_CAUSES = {UNVERIFIED_CAUSE: VERIFIED_CAUSE, NO_ROUTE_CAUSE: ROUTE_RESTORED_CAUSE}
"""The cause with which a member that had no accuser becomes ALIVE, by its previous cause."""

UNREACHABLE_CAUSES = {
    UnreachableReason.NO_ANSWER: "no answer at {}",
    UnreachableReason.REFUSED: "connection refused at {}",
    UnreachableReason.REPLACED: "another node answers at {}",
    UnreachableReason.INSECURE: "no secure connection to {}",
}
"""Templates for the cause of an accusation, each formatted with the member's address."""


class MemberState(StrEnum):
    """A member's status in the local view."""

    ALIVE = "ALIVE"
    SUSPECT = "SUSPECT"
    DEAD = "DEAD"
    LEFT = "LEFT"


class MemberChange(NamedTuple):
    """A change of a member in the local view.

    Attributes:
        node_id: the member.
        before: the previous status. None for a new member.
        after: the new status. None for a member that was reaped or removed.
        updated: whether its member record has changed.
        cause: the reason, for display.
    """

    node_id: str
    before: MemberState | None
    after: MemberState | None
    updated: bool
    cause: str


@dataclass(slots=True)
class MemberInfo:
    """The derived state of one member, like memberlist's `nodeState`.

    Attributes:
        status: derived from the records.
        since: when the status or the generation last changed, on the monotonic clock. For a member that was already
            dead or had left when this node first saw it, the same as `gone_at`.
        record: the member record that the status was derived from.
        cause: the reason for the status, for display.
        suspected_at: when this node received the first currently valid accusation, or found the member cut off.
            Infinite if neither applies.
        gone_at: when the member died or left, as reported by itself or its accusers. Converted to the monotonic clock,
            and never later than this node learned of it.
        cleared_at: when the member's last accusation was refuted or withdrawn, or its route returned.
    """

    status: MemberState
    since: float
    record: Record
    cause: str
    suspected_at: float = NEVER
    gone_at: float | None = None
    cleared_at: float = float("-inf")


def incarnation_id(record: Record) -> tuple[int, int]:
    """The generation and incarnation, which together identify the target of an accusation."""
    return record.origin.generation, member_of(record).incarnation


def absence_seconds(info: MemberInfo | None, record: Record, now: float) -> float:
    """Seconds for which a member that is now alive was considered dead.

    Infinite if the member is new to this node but past its first incarnation, because this node may have reaped it.
    """
    if info is None:
        return NEVER if member_of(record).incarnation > 1 else 0.0
    return now - info.since if info.status is MemberState.DEAD else 0.0


def departure_time(
    status: MemberState, record: Record, accusations: Mapping[str, Record], now: float, wall_offset: float
) -> float | None:
    """Compute `MemberInfo.gone_at`. The event may predate this node's start, but is never later than `now`."""
    if status is MemberState.LEFT:
        left_at = member_of(record).left_at
        return min(now, left_at - wall_offset) if left_at else now
    return last_accusation_time(accusations.values(), now, wall_offset) if status is MemberState.DEAD else None


def last_accusation_time(accusations: Iterable[Record], now: float, wall_offset: float) -> float | None:
    """When the latest of some accusations was written, on the monotonic clock and at most `now`. None without any."""
    times = [accusation_of(accusation).at - wall_offset for accusation in accusations]
    return min(now, max(times)) if times else None


def describe_cause(status: MemberState, address: str, accusations: Mapping[str, Record]) -> str:
    """Explain a status for an operator."""
    if status is MemberState.LEFT:
        return "left gracefully"
    if not accusations:
        return ALIVE_CAUSE if status is MemberState.ALIVE else NO_ROUTE_CAUSE
    silences = {accusation_of(accusation).silence for accusation in accusations.values()}
    found = [UNREACHABLE_CAUSES[silence].format(address) for silence in sorted(silences) if silence]
    return ": ".join(filter(None, (f"accused by {', '.join(sorted(accusations))}", ", ".join(found))))
