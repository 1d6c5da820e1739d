"""Logs the changes of members. Their watchers receive all members, and then each change."""

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

from gossip_grpc.core.engine import Engine
from gossip_grpc.core.members.membership import MemberChange, MemberState
from gossip_grpc.core.model.records import Origin, Record
from gossip_grpc.gen.gossip.v1 import cluster_pb2
from gossip_grpc.node.response_budget import try_reserve_room
from gossip_grpc.node.watch.cursor import follow_log
from gossip_grpc.node.watch.feeds import Feed, Interest
from gossip_grpc.node.watch.log import ENTRY_OVERHEAD_BYTES, LogEntry, ResponseCache, WatchLog
from gossip_grpc.node.watch.markers import ITEM_BYTES, Markers
from gossip_grpc.node.watch.quota import Watchers
from gossip_grpc.node.wire import members
from gossip_grpc.node.wire.common import encode_moment

MAX_MEMBER_LOG_ENTRIES = 10_000
"""Maximum number of entries in the log of member changes."""

MAX_MEMBER_LOG_BYTES = 16 << 20
"""Maximum memory of that log."""

RETAINED_MEMBER_LOG_BYTES = 256 << 10
"""The size up to which that log keeps entries beyond `LOG_RETENTION`."""


class LoggedChange(NamedTuple):
    """A member's change and its record, which is None if the member has been reaped."""

    change: MemberChange
    record: Record | None

    @property
    def key(self) -> str:
        return self.change.node_id


def _count_tag_bytes(record: Record) -> int:
    return sum(len(name) + len(text) for name, text in record.content.tags.items())


def _estimate_member(record: Record) -> int:
    return 2 * ITEM_BYTES + _count_tag_bytes(record)


class MemberEvents:
    """The log of member changes in one run of a node."""

    def __init__(self, engine: Engine, watchers: Watchers) -> None:
        self.log: WatchLog[LoggedChange] = WatchLog(MAX_MEMBER_LOG_ENTRIES, MAX_MEMBER_LOG_BYTES)
        self.feed = self.log.feeds.acquire(_MemberView.interest, 0)
        self.node_id = engine.store.origin.node_id
        self.run_id = watchers.run_id
        self.engine = engine
        self._watchers = watchers
        self._origins: dict[str, Origin] = {}  # of the members, as of their last change
        watchers.logs.append(self.log)

    def add(self, change: MemberChange, now: float) -> None:
        record = self.engine.store.members().get(change.node_id) if change.after is not None else None
        size = 2 * ENTRY_OVERHEAD_BYTES + (0 if record is None else _count_tag_bytes(record))
        self.log.add(LoggedChange(change, record), size, now, (self.feed,))
        self.log.trim(now, RETAINED_MEMBER_LOG_BYTES)
        self._report_event_gaps(change, record, now)

    def _report_event_gaps(self, change: MemberChange, record: Record | None, now: float) -> None:
        """A generation that is replaced or reaped without having left may have taken its last events with it."""
        gaps = self.engine.store.events.gaps
        if not {change.before, change.after}.isdisjoint((MemberState.SUSPECT, MemberState.DEAD)):
            gaps.record_disruption(now)
        previous = self._origins.pop(change.node_id, None)
        if record is not None:
            self._origins[change.node_id] = record.origin
        if previous and previous != self._origins.get(change.node_id) and change.before is not MemberState.LEFT:
            # A node that is starting may merely have missed the leave, and peers would take a crash for lost events.
            (gaps.record_crash if record and self.engine.ready else gaps.record_disappearance)(previous)

    def refresh(self, *, if_store_changed: bool = False) -> None:
        """Does nothing, since changes are logged when they happen."""

    @contextmanager
    def _admit(self, client: str) -> Iterator[Feed]:
        with self._watchers.admit(client):
            yield self.feed

    def watch(
        self, token: str, client: str = "", *, report_sync: bool = False
    ) -> AsyncGenerator[cluster_pb2.ClusterServiceWatchMembersResponse]:
        """Yield all members, or the changes after the token, and then new changes.

        Raises:
            LocalError: the token is malformed.
            LimitError: there are too many watchers, or this one is too slow.
            NotReadyError: the node is stopping.
        """
        return follow_log(self, _MemberView(self.engine), token, self._admit(client), report_sync=report_sync)


class _MemberView(Markers[cluster_pb2.ClusterServiceWatchMembersResponse]):
    """The view of a watcher of members."""

    scope = "members"
    noun = "members"
    response = cluster_pb2.ClusterServiceWatchMembersResponse
    markers = (
        cluster_pb2.MEMBER_EVENT_KIND_RESET,
        cluster_pb2.MEMBER_EVENT_KIND_CURRENT,
        cluster_pb2.MEMBER_EVENT_KIND_SYNC,
    )
    interest = Interest(LoggedChange, ("",))

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    def snapshot_chunks(self) -> Iterator[Iterable[cluster_pb2.ClusterServiceWatchMembersResponse]]:
        engine = self._engine
        while not try_reserve_room(sum(map(_estimate_member, engine.store.members().values()))):
            yield ()
        now = asyncio.get_running_loop().time()
        found = [members.encode_member(engine, record, now) for _, record in sorted(engine.store.members().items())]
        kind = cluster_pb2.MEMBER_EVENT_KIND_SNAPSHOT
        yield [
            cluster_pb2.ClusterServiceWatchMembersResponse(kind=kind, member=member, cause=member.cause)
            for member in found
        ]

    def change_responses(
        self,
        entries: list[LogEntry[LoggedChange]],
        token: Callable[[int], str],
        cache: ResponseCache,  # noqa: ARG002  a member's age differs between responses
    ) -> Iterable[cluster_pb2.ClusterServiceWatchMembersResponse]:
        return (self._encode_change(entry.item, entry.at, token(entry.number)) for entry in entries)

    def _encode_change(
        self, event: LoggedChange, at: float, token: str
    ) -> cluster_pb2.ClusterServiceWatchMembersResponse:
        change, record = event
        if record is None:
            member = cluster_pb2.Member(node_id=change.node_id)
        else:
            member = members.encode_member(self._engine, record, asyncio.get_running_loop().time())
        status = change.after or change.before  # a reaped member keeps its last status
        member.status = cluster_pb2.MemberStatus.Value(f"MEMBER_STATUS_{status}")
        if change.after is not change.before:
            word = "FORGOTTEN" if change.after is None else change.after
            member.cause = change.cause
        else:
            word = "UPDATED"
        return cluster_pb2.ClusterServiceWatchMembersResponse(
            kind=cluster_pb2.MemberEventKind.Value(f"MEMBER_EVENT_KIND_{word}"),
            member=member,
            cause=change.cause,
            resume_token=token,
            observe_time=encode_moment(at, self._engine.store.wall_offset),
        )
