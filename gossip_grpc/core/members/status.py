"""One member's entry, and the pure functions that derive its status, cause and times. membership.py keeps the entries.

`derive_status` applies the first row of this table that holds:

| status    | condition                                                                                          |
| --------- | -------------------------------------------------------------------------------------------------- |
| `LEFT`    | its member record says that it has left                                                            |
| `ALIVE`   | it is neither *doubted* (accused in its current incarnation, or cut off) nor unverified            |
| `SUSPECT` | it is not doubted, but *unverified*: known only from this node's disk                              |
| `DEAD`    | it was `DEAD` already, or has two *witnesses*: accusers that are not doubted themselves            |
| `DEAD`    | it has been doubted for `suspicion_timeout`, and has any two accusers, one monitor, or is cut off  |
| `SUSPECT` | otherwise                                                                                          |

So one faulty monitor cannot get a healthy node declared dead. Nor can two monitors that were partitioned together and
accuse everyone: they are accused themselves, which gives their targets time to refute by raising their incarnation.

A member that is *cut off* beyond a lost link (lost_routes.py) needs no accuser. Its witnesses are the members on this
side that could confirm the loss.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import NamedTuple

from gossip_grpc.core.crdt.members import accusation_of, member_of
from gossip_grpc.core.model.records import Member, Record, UnreachableReason

NEVER = float("inf")

ACCUSER_QUORUM = 2
"""Accusers needed to declare a member dead: a majority of three monitors, or both of two."""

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
    """All derived state of one member, like memberlist's `nodeState`.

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
        synced_at: when the last round began after which this node had all that the member had.
        is_accused: whether its current incarnation has accusations that count.
        deferral: since and until when its accusations do not count yet. None unless they are deferred.
        is_unverified: whether `record` comes from this node's disk, and nothing has confirmed it since.
        is_new: whether no status has been derived yet.
    """

    status: MemberState
    since: float
    record: Record
    cause: str
    suspected_at: float = NEVER
    gone_at: float | None = None
    cleared_at: float = float("-inf")
    synced_at: float = float("-inf")
    is_accused: bool = False
    deferral: tuple[float, float] | None = None
    is_unverified: bool = False
    is_new: bool = False

    def apply_status(self, status: MemberState, record: Record, cause: str, now: float) -> MemberChange | None:
        """Store a newly derived status, and return the change that it makes, if any."""
        name = record.origin.node_id
        if self.is_new:
            self.status, self.since, self.record, self.cause, self.is_new = status, now, record, cause, False
            return MemberChange(name, None, status, True, cause)
        # Ignore clocks and dots, because a restart from disk rewrites the same content.
        before, has_restarted = self.status, self.record.origin != record.origin
        is_updated = has_restarted or self.record.content != record.content
        self.status, self.record = status, record
        if status is before and not has_restarted:
            if self.suspected_at != NEVER or status is MemberState.LEFT:
                self.cause = cause  # there may be more accusers by now, or a stopped member has left permanently
            return MemberChange(name, before, status, True, "updated its member record") if is_updated else None
        if has_restarted and status is MemberState.ALIVE:
            cause = f"restarted at {member_of(record).peer_address}"
        elif before is not MemberState.LEFT and status is MemberState.ALIVE:
            cause = "refuted the accusations" if is_updated else "the accusations were withdrawn"
            cause = RECOVERY_CAUSES.get(self.cause, cause)
        self.since, self.cause = now, cause
        return MemberChange(name, before, status, is_updated, cause)


class Evidence(NamedTuple):
    """The facts from which a member's status follows; see the table in the module docstring.

    Attributes:
        accusers: the number of accusations that count.
        was_dead: whether it was DEAD in this incarnation, or in any while it is cut off.
        has_sole_monitor: whether no second monitor could accuse it.
        timeout_at: when it will have been doubted for `suspicion_timeout`.
    """

    has_left: bool = False
    is_unverified: bool = False
    is_cut_off: bool = False
    accusers: int = 0
    witnesses: int = 0
    was_dead: bool = False
    has_sole_monitor: bool = False
    timeout_at: float = NEVER

    @property
    def dies_at(self) -> float:
        """When a suspect is declared dead without further evidence. Infinite if the timeout would change nothing."""
        is_enough = self.accusers >= ACCUSER_QUORUM or self.has_sole_monitor or self.is_cut_off
        return self.timeout_at if is_enough else NEVER


def derive_status(evidence: Evidence, now: float) -> MemberState:
    """A member's status, by the table in the module docstring."""
    if evidence.has_left:
        return MemberState.LEFT
    if not (evidence.accusers or evidence.is_cut_off):
        return MemberState.SUSPECT if evidence.is_unverified else MemberState.ALIVE
    if evidence.was_dead or evidence.witnesses >= ACCUSER_QUORUM or now >= evidence.dies_at:
        return MemberState.DEAD
    return MemberState.SUSPECT


def incarnation_id(record: Record) -> tuple[int, int]:
    """The generation and incarnation, which together identify the target of an accusation."""
    return record.origin.generation, member_of(record).incarnation


def absence_seconds(info: MemberInfo, record: Record, now: float) -> float:
    """Seconds for which a member that is now alive was considered dead.

    Infinite if the member is new to this node but past its first incarnation, because this node may have reaped it.
    """
    if info.is_new:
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


def describe_cause(status: MemberState, member: Member, accusations: Mapping[str, Record]) -> str:
    """Explain a status for an operator."""
    if status is MemberState.LEFT:
        return "left gracefully" if member.is_final else "stopped gracefully, and may return"
    if not accusations:
        return ALIVE_CAUSE if status is MemberState.ALIVE else NO_ROUTE_CAUSE
    silences = {accusation_of(accusation).silence for accusation in accusations.values()}
    found = [UNREACHABLE_CAUSES[silence].format(member.peer_address) for silence in sorted(silences) if silence]
    return ": ".join(filter(None, (f"accused by {', '.join(sorted(accusations))}", ", ".join(found))))
