"""The results of reading the history of keys."""

import json
from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any

from gossip_grpc.client.results.data import Value
from gossip_grpc.client.results.session import Dot
from gossip_grpc.common.session_tokens import WALL_TIME_CLOCKS


class VersionState(StrEnum):
    """Whether a version is current, or how it ended."""

    CURRENT = "current"
    """The node has received no later write of the key."""
    REPLACED = "replaced"
    """A put has replaced it."""
    DELETED = "deleted"
    """A delete has replaced it."""
    EXPIRED = "expired"
    """Its TTL has run out, or the node that it was bound to is gone. For a delete: its tombstone was purged."""
    UNKNOWN = "unknown"
    """A state that a newer node has sent."""


@dataclass(frozen=True, slots=True)
class Author:
    """The client that made a write. Each field may be empty."""

    credential: str
    """Its name in the access file or in its certificate, or `cluster key`."""
    name: str
    """The name that the client has given itself, which is not verified."""
    host: str
    """The host from which it called."""


@dataclass(frozen=True, slots=True)
class Version:
    """One write of a key: a put or a delete."""

    key: str
    """The key."""
    value: Value | None
    """The value. None for a delete, and if values were not requested."""
    is_delete: bool
    """Whether the write is a delete."""
    dot: Dot
    """The ID of the write."""
    clock: int
    """The Lamport clock of the write."""
    author: Author | None
    """The client that made the write. Only the node that accepted the write knows it."""
    state: VersionState
    """Whether the version is current, or how it ended."""
    replaced_by: Dot | None
    """The write that replaced it. None if there is none, or if it was a delete whose tombstone has been purged."""
    ended_at: float | None
    """When a node saw the version end, in Unix seconds. None while it is current."""
    expires_at: float | None = None
    """When the value's TTL ends or would have ended, in Unix seconds. None if it has none."""
    node_bound: bool = False
    """Whether the value is bound to the node that accepted it."""
    flags: int = 0
    """The number that was written with the value."""
    forwarded_by: str = ""
    """The node that the writer has called, if another one has decided the write."""

    @property
    def node_id(self) -> str:
        """The node that the writer has called."""
        return self.forwarded_by or self.dot.origin.node_id

    @property
    def written_at(self) -> float | None:
        """When the write was made, in Unix seconds by the cluster's hybrid clock. None if `clock` is not a time."""
        return self.clock / 1e6 if self.clock in WALL_TIME_CLOCKS else None

    def json(self) -> Any:
        """Parse the value as JSON; None if there is no value. Raises ValueError if it is not valid JSON."""
        return None if self.value is None else json.loads(self.value)


@dataclass(frozen=True, slots=True)
class HistoryGap:
    """A period in which a journal may have missed versions."""

    started_at: float
    """Its start, in Unix seconds."""
    ended_at: float
    """Its end, in Unix seconds."""
    cause: str
    """The cause, as readable text."""


@dataclass(frozen=True, slots=True)
class HistorySource:
    """A node whose journal was selected."""

    node_id: str
    """The node's ID."""
    problem: str
    """Why the result lacks some or all of this node's versions, as a phrase that follows its ID. Empty if none."""
    is_off: bool
    """Whether the problem is that the node keeps no history of these keys."""
    started_at: float | None
    """The journal has the versions that ended since this Unix time, apart from `gaps`. None if there is a problem."""
    gaps: tuple[HistoryGap, ...]
    """The gaps since then, oldest first."""
    read_at: float | None = field(default=None, compare=False)
    """The node's Unix time when it read the journal. None if there is a problem."""
    starts_with_data: bool = False
    """Whether the journal is as old as the cluster and has removed no version, so that nothing precedes it."""
    prefixes: tuple[str, ...] = ()
    """Up to 10 parts of the prefix that the node keeps and the caller may read, or else the whole prefix."""
    max_bytes: int = 0
    """The node's `history_max_bytes`; 0 if it is unknown."""
    may_be_partitioned: bool = False
    """In a listing of changes: whether the node is unreachable, but may be running and accepting writes."""


@dataclass(frozen=True, slots=True)
class History:
    """Versions of keys, and the nodes that they come from. Iterate over it, or index it, to get the versions."""

    versions: tuple[Version, ...]
    """The versions in key order, and newest first for each key."""
    sources: tuple[HistorySource, ...]
    """The selected nodes, in the order of their IDs."""
    has_more: bool = False
    """Whether `limit` has ended the listing, so that further versions may exist."""
    since: float | None = None
    """The Unix time from which versions were requested, if any."""

    @property
    def is_complete(self) -> bool:
        """Whether the journal of every selected node was read and has no gap, and one reaches back to `since`."""
        if any(source.problem or source.gaps for source in self.sources):
            return False
        since = self.since
        return not since or any(each.starts_with_data or (each.started_at or 0) <= since for each in self.sources)

    def __iter__(self) -> Iterator[Version]:
        return iter(self.versions)

    def __len__(self) -> int:
        return len(self.versions)

    def __getitem__(self, index: int) -> Version:
        return self.versions[index]
