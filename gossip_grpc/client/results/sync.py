"""A node's sync state, which says whether its data is current."""

from dataclasses import dataclass
from enum import StrEnum


class SyncStatus(StrEnum):
    """A summary of a node's sync state. Only IN_SYNC means that its data is current."""

    UNKNOWN = "unknown"
    """The node sent a status that this version of the client does not know."""
    SYNCING = "syncing"
    """The node has started, and has neither synced with its cluster nor given up on its seeds."""
    GAVE_UP = "gave_up"
    """No seed responded, and the node has not synced since. Missing data is unknown, not deleted."""
    ISOLATED = "isolated"
    """The node reaches none of its peers."""
    MINORITY = "minority"
    """The node reaches at most half of the members that have not left."""
    CATCHING_UP = "catching_up"
    """The node has not completed a sync since a partition, or knows of writes that do not arrive."""
    IN_SYNC = "in_sync"
    """The node has synced, and reaches a majority of the members."""
    STOPPED = "stopped"
    """The embedded node has stopped, and serves its last state."""


@dataclass(frozen=True, slots=True)
class SyncState:
    """Whether a node's data is current, and if not, why."""

    status: SyncStatus
    """The summary of the other fields."""
    has_synced: bool
    """Whether the node has synced with its cluster since it started, or has no cluster to sync with."""
    has_majority: bool
    """Whether the node has synced, and reaches more than half of `members` and of the cluster's voters."""
    isolated: bool
    """Whether the node should reach a peer, and reaches none."""
    age: float
    """Seconds since the node last entered or left IN_SYNC."""
    reachable: int
    """The number of members that the node reaches, including itself."""
    members: int
    """The number of members that have not left, including the node itself."""
    problem: str
    """Why the data may be stale, as a phrase that follows "the node". Empty while IN_SYNC."""
