"""The change log that all watchers read, each from its own position.

The log is bounded, however many watchers there are and however slowly they read. A watcher first receives a snapshot
and then every change, with no gap or duplicate between the two. A snapshot can be too large for one event-loop
iteration, so it is read in chunks, in key order, and each chunk only when the watcher has caught up with the log. A
change beyond the last chunk is skipped, because a later chunk will show its result. A change within an earlier chunk is
sent before the next chunk. After each chunk, the watcher therefore has exactly the node's state up to that key.

A slow watcher is disconnected, and can resume with its token. A token names the node's run and not its generation,
because with a disk the generation survives a restart, while the log does not.

`KeyLog` holds the changes of data. It records a prefix only while it has watchers, and for `LOG_LINGER_SECONDS` after
the last one has gone. That watcher can thus still resume, and a node without watchers pays nothing.

A node that is still syncing sends no data, because an incomplete snapshot would look like deletions. CURRENT and SYNC
carry the node's sync state, and follow all changes that were logged when the node entered that state.
"""

from __future__ import annotations

import asyncio
import math
import re
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from sys import getsizeof
from typing import Any, Generic, NamedTuple, Protocol, TypeVar
from weakref import WeakSet

from xxhash import xxh3_64_intdigest

from gossip_grpc.core.crdt.events import event_of
from gossip_grpc.core.engine import Engine
from gossip_grpc.core.liveness.sync_state import SyncStatus
from gossip_grpc.core.model.atomic_batches import MAX_ATOMIC_KEYS, is_same_batch
from gossip_grpc.core.model.changes import CounterUpdate, EventUpdate, RegisterUpdate, Update
from gossip_grpc.core.model.limits import UINT64_MAX, FairQuota
from gossip_grpc.core.model.records import Record, value_of
from gossip_grpc.errors import LimitError, LocalError, NotReadyError, Reason
from gossip_grpc.gen.gossip.v1 import common_pb2
from gossip_grpc.node.response_budget import FREE_RESPONSE_BYTES, finish_step, try_reserve_room
from gossip_grpc.node.watch.batches import BatchCache, ResponseBatcher
from gossip_grpc.node.watch.notices import EventNotices, GapNotice, Notice
from gossip_grpc.node.watch.prefixes import WatchedPrefixes
from gossip_grpc.node.watch.wakeups import PrefixWaits
from gossip_grpc.node.wire.common import encode_sync_state

MAX_WATCHER_LAG = 1_000
"""Entries by which a watcher may lag for longer than `SLOW_WATCHER_TIMEOUT`, in addition to its backlog when it
resumed.

The timeout is needed because one step can log many more entries, for example when a partition heals.
"""

SLOW_WATCHER_TIMEOUT = 5.0
"""Seconds that an entry may stay unread by a watcher that lags by more than `MAX_WATCHER_LAG`."""

MAX_LOG_ENTRIES = 100_000
"""Maximum number of log entries: ten seconds at 10,000 changes per second."""

MAX_LOG_BYTES = 64 << 20
"""Maximum memory of the log, including the key and the old and new value of each change."""

LOG_RETENTION = 60.0
"""Seconds for which a log keeps each entry within its limits, so that a watcher can reconnect and resume."""

RETAINED_LOG_BYTES = 4 << 20
"""The size up to which the log of data changes keeps older entries too."""

_TRIM_INTERVAL, _TRIM_BATCH_SIZE = 0.25, 2_000
"""Minimum seconds between two searches for old entries and idle prefixes, and the most entries that one drops."""

LOG_LINGER_SECONDS = 300.0
"""Seconds for which the log keeps recording after the last watcher has gone."""

ENTRY_OVERHEAD_BYTES = 500
"""Memory of a change and its record, excluding the key and the values."""

MAX_SHARED_RESPONSES, MAX_SHARED_BYTES = 256, 8 << 20
"""Limits of a `ResponseCache`: its responses, and the bytes of their keys and values."""

_MAX_BATCH_ENTRIES = 100
_MAX_BATCH_BYTES = 64 << 10
"""Limits of one read from the log, unless it would end within an atomic batch. A stalled watcher keeps it in memory."""

_TOKEN = re.compile(r"([^/]+)/([0-9]{1,20})/([0-9]{1,20})/([0-9a-f]{16})([0-9a-f]{16}|)", re.ASCII)


class Keyed(Protocol):
    """An item that a log can hold."""

    @property
    def key(self) -> str:
        """The key that watchers' prefixes are matched against."""


T = TypeVar("T", bound=Keyed)
R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)


class LogEntry(NamedTuple, Generic[T]):
    """A log item with its sequence number, its time and its approximate size in bytes."""

    number: int
    at: float
    item: T
    size: int


class ReadPosition:
    """A watcher's position in a log, for the lag metric.

    Attributes:
        last: the number of the last entry read; None while the watcher is caught up.
    """

    __slots__ = ("__weakref__", "last")

    def __init__(self) -> None:
        self.last: int | None = None


class ResponseCache:
    """Recently built responses. All watchers with the same request receive the same response for a log entry."""

    def __init__(self) -> None:
        self.size = 0
        self._responses: dict[str, Any] = {}

    def get_or_build(self, entry: LogEntry[T], token: str, build: Callable[[LogEntry[T], str], R]) -> R:
        """Return the response for an entry. The resume token identifies both the entry and the request."""
        response: R | None = self._responses.get(token)
        if response is None:
            response = build(entry, token)
            if token:
                size = entry.size - ENTRY_OVERHEAD_BYTES  # a response copies the key and the values, and not the record
                if len(self._responses) >= MAX_SHARED_RESPONSES or self.size + size > MAX_SHARED_BYTES:
                    self._responses, self.size = {}, 0
                self._responses[token] = response
                self.size += size
        return response


class WatchLog(Generic[T]):
    """A bounded log of recent changes, numbered from 1.

    Args:
        most: the maximum number of entries.
        most_bytes: the maximum total size of the entries. A single entry may exceed it.
        on_drop: called with each entry that is dropped because of its age or a limit.

    Attributes:
        waits: the watchers that are caught up.
        responses: the responses that watchers share.
    """

    def __init__(
        self, most: int, most_bytes: float = float("inf"), on_drop: Callable[[LogEntry[T]], None] | None = None
    ) -> None:
        self._on_drop = on_drop
        self.number = 0
        self.size = 0
        self.closed = False
        self._max_entries = most
        self._max_bytes = most_bytes
        self._entries: dict[int, LogEntry[T]] = {}  # by number, so that a watcher finds its position in O(1)
        self.waits = PrefixWaits()
        self.responses = ResponseCache()
        self._positions: WeakSet[ReadPosition] = WeakSet()  # of the active watchers

    def __len__(self) -> int:
        return len(self._entries)

    def add(self, items: Iterable[tuple[T, int]], at: float) -> None:
        """Append items with their sizes, and wake the matching watchers."""
        entries = self._entries
        for item, size in items:
            self.number += 1
            entries[self.number] = LogEntry(self.number, at, item, size)
            self.size += size
            while len(entries) > self._max_entries or (self.size > self._max_bytes and len(entries) > 1):
                self._drop_oldest()
            self.waits.wake(type(item), item.key, self.number)

    def trim(self, now: float, retained_bytes: int) -> None:
        """Shrink the log towards a size. Entries within `LOG_RETENTION`, or ahead of a reading watcher, remain."""
        if self.size > retained_bytes:
            first = self.number - len(self._entries) + 1
            for number in range(first, min(self._slowest_position() + 1, first + _TRIM_BATCH_SIZE)):
                if self.size <= retained_bytes or self._entries[number].at + LOG_RETENTION >= now:
                    break
                self._drop_oldest()

    def _drop_oldest(self) -> None:
        entry = self._entries.pop(self.number - len(self._entries) + 1)
        self.size -= entry.size
        if self._on_drop is not None:
            self._on_drop(entry)

    def _slowest_position(self) -> int:
        return min((place.last for place in self._positions if place.last is not None), default=self.number)

    def clear(self) -> None:
        """Discard all entries. This invalidates earlier tokens, so every watcher needs a new snapshot."""
        self._entries = {}
        self.size, self.responses = 0, ResponseCache()
        self.number += 1
        self.waits.wake_all()

    def close(self) -> None:
        """Disconnect all watchers."""
        self.closed = True
        self.wake_watchers()

    def wake_watchers(self) -> None:
        """Wake the idle watchers without a new entry, so that they check the node's state."""
        self.waits.wake_all(self.number + 1)

    def register_reader(self) -> ReadPosition:
        """Return the position of a new watcher. The log tracks it as long as the watcher holds a reference."""
        place = ReadPosition()
        self._positions.add(place)
        return place

    def lag(self, now: float) -> float:
        """Return the age in seconds of the oldest entry that the slowest watcher has not read."""
        waiting = self._entries.get(self._slowest_position() + 1)
        return now - waiting.at if waiting else 0.0

    def has_entries_after(self, number: int) -> bool:
        """Whether the log still has all entries after this number."""
        return self.number - len(self._entries) <= number <= self.number

    def read_after(self, number: int) -> list[LogEntry[T]]:
        """Return the next batch of entries after a number. It is a copy, since the log may change while it is sent."""
        found: list[LogEntry[T]] = []
        size = 0
        for following in range(number + 1, min(number + _MAX_BATCH_ENTRIES, self.number) + 1):
            entry = self._entries[following]
            size += entry.size
            if found and size > _MAX_BATCH_BYTES:
                break
            found.append(entry)
        # A view finds the end of an atomic batch in one read, and no marker may come between its changes.
        for following in range(number + len(found) + 1, min(number + len(found) + MAX_ATOMIC_KEYS, self.number) + 1):
            if not continues_batch(found[-1].item, self._entries[following].item):
                break
            found.append(self._entries[following])
        return found

    def keys_after(self, number: int, prefix: str) -> Iterator[str]:
        """Yield the keys with a prefix from all entries after a number."""
        for following in range(number + 1, self.number + 1):
            if (key := self._entries[following].item.key).startswith(prefix):
                yield key

    def is_too_slow(self, number: int, slack: float, now: float) -> bool:
        """Whether to disconnect a watcher that has read up to `number`, and may lag by `slack` entries."""
        if not self.has_entries_after(number):
            return True  # its next entries have been dropped
        return self.number - number > slack and now - self._entries[number + 1].at > SLOW_WATCHER_TIMEOUT


class WatchView(Protocol[T, R_co]):
    """Converts the store's data and the log's entries into one watcher's responses.

    Attributes:
        scope: the call and its parameters. A token is valid only for the same scope.
        narrowing: a second checksum for the token, if the watcher's permissions narrow its request; usually empty.
        noun: what is watched, for messages, such as "entries".
        is_current: whether CURRENT has been sent, and no RESET since.
    """

    scope: str
    narrowing: str
    noun: str
    is_current: bool

    @property
    def kind(self) -> object:
        """The type of the log items that this view follows."""

    @property
    def prefix(self) -> str:
        """The prefix of the watched keys."""

    def snapshot_chunks(self) -> Iterator[Iterable[R_co]]:
        """Yield the snapshot in chunks. Each chunk is read from the store only when it is requested.

        A chunk that finds no room (`try_reserve_room`) is empty, and is read again later.
        """

    def change_responses(
        self, entries: list[LogEntry[T]], token: Callable[[int], str], cache: ResponseCache
    ) -> Iterable[R_co]:
        """Return the responses for log entries. During a snapshot, changes beyond the last chunk are skipped.

        Args:
            token: returns the resume token for an entry's number.
            cache: responses that other watchers have already built.
        """

    def has_scope(self, checksum: str) -> bool:
        """Whether a token with this checksum covers the same data as this view."""

    def reset_marker(self, cause: str) -> R_co:
        """Return RESET, which announces a snapshot to a watcher whose token cannot be resumed."""

    def rescope_marker(self, cause: str) -> R_co:
        """Return RESET for a watcher whose permissions now cover other data than its token."""

    def current_marker(self, cause: str, token: str, sync: common_pb2.SyncState) -> R_co:
        """Return CURRENT, which separates the snapshot from new changes."""

    def sync_marker(self, token: str, sync: common_pb2.SyncState) -> R_co:
        """Return SYNC, which reports the node's sync state."""

    def last_responses(self, token: str) -> Iterable[R_co]:
        """Return the final responses for a caught-up watcher when the node stops."""


class Watchers:
    """Counts and limits all watchers of a node.

    Args:
        most: the maximum number of watchers.
        life: identifies this run of the node.
        has_permissions: whether an access file may narrow a request, and thereby change the scope of its tokens.

    Attributes:
        logs: the logs that the watchers read.
    """

    def __init__(self, most: int, life: int, *, has_permissions: bool = False) -> None:
        self.run_id = life
        self.has_permissions = has_permissions
        self.logs: list[WatchLog[Any]] = []
        self._quota = FairQuota(most)

    @property
    def count(self) -> int:
        return self._quota.used

    @property
    def free_slots(self) -> int:
        return self._quota.capacity - self._quota.used

    @contextmanager
    def admit(self, client: str) -> Iterator[None]:
        """Hold a watch slot for the duration of the context.

        Args:
            client: the watcher's client. A single client cannot take all slots.

        Raises:
            LimitError: there are too many watchers.
        """
        if not self._quota.try_acquire(client):
            raise LimitError(
                f"the node already has {self.count} watchers, and max_watchers is {self._quota.capacity}; the last "
                "slots are reserved for other addresses and tokens; raise max_watchers, or use another node",
                reason=Reason.WATCH_LIMIT,
            )
        try:
            yield
        finally:
            self._quota.release(client)


class WatchSource(Protocol[T]):
    """A log that watchers follow, with the ids of the node and its run for resume tokens."""

    log: WatchLog[T]
    engine: Engine
    node_id: str
    run_id: int

    def refresh(self, *, if_store_changed: bool = False) -> None:
        """Log all changes up to now. With `if_store_changed`, return early if the store's version is the same."""

    def resume_after(self, view: WatchView[T, Any], number: int) -> int | None:
        """Return the entry after which a watcher at `number` continues, or None if it would miss a change."""


async def follow_log(
    source: WatchSource[T],
    view: WatchView[T, R],
    given: str,
    admitted: AbstractContextManager[None],
    *,
    report_sync: bool = False,
    batcher: ResponseBatcher | None = None,
    has_permissions: bool = False,
) -> AsyncGenerator[R, None]:
    """Yield a snapshot, or the changes after a resume token, and then new changes.

    Args:
        view: builds this watcher's responses.
        given: the watcher's resume token, or an empty string.
        admitted: holds the watcher's slot.
        report_sync: whether to report changes of the node's sync status.
        batcher: None if the watcher needs one message for each response.
        has_permissions: as in `Watchers`.

    Raises:
        LocalError: the token is malformed.
        LimitError: the watcher is too slow.
        NotReadyError: the node is stopping.
    """
    with admitted:
        log, engine, loop = source.log, source.engine, asyncio.get_running_loop()
        token = _parse_token(view, given, has_permissions=has_permissions) if given else None
        if report_sync and engine.sync_state.status is SyncStatus.SYNCING:
            yield view.sync_marker("", encode_sync_state(engine.sync_state, loop.time()))
        await _wait_until_ready(source)
        source.refresh()
        start, cause = _find_start(source, view, token)
        snapshot = view.snapshot_chunks() if start is None else None
        if token and snapshot is not None:
            yield view.reset_marker(cause) if view.has_scope(token.checksum) else view.rescope_marker(cause)
        source.refresh()  # the store may have changed while the RESET was sent
        cursor = _Cursor(source, view, snapshot, log.number if start is None else start)
        position = log.register_reader()
        while True:
            source.refresh(if_store_changed=view.is_current)
            if (marker := cursor.next_marker(cause, report_sync=report_sync)) is not None:
                yield marker
                continue
            if log.closed:
                for response in cursor.last_responses():
                    yield response
                raise _stopping_error(cursor.resume_token())
            if log.is_too_slow(cursor.last, cursor.slack, loop.time()):
                raise _slow_watcher_error(log.number - cursor.last, cursor.resume_token())
            if cursor.last == log.number and cursor.snapshot is None:
                position.last = None
                cursor.last = max(cursor.last, await log.waits.wait(view.kind, view.prefix) - 1)
                continue
            position.last = cursor.last if cursor.last < log.number else position.last
            if batcher is not None and (pause := batcher.take_pause(loop.time())):
                await asyncio.sleep(pause)
                continue
            for response in cursor.read_messages(batcher):
                yield response
                del response  # an idle watcher must not keep it
            if cursor.has_asked_for_room:
                await finish_step()
            if cursor.last < log.number or cursor.snapshot is not None:
                await asyncio.sleep(0)  # an embedded watcher may never suspend, so let other tasks run


class _Cursor(Generic[T, R]):
    """One watcher's progress through the snapshot and the log, and the marker that it needs next.

    Attributes:
        snapshot: the chunks that remain to be sent; None once the snapshot is complete.
        last: the number of the last entry that the watcher has read.
        slack: the number of entries by which the watcher may lag.
        has_asked_for_room: whether the last read has called `try_reserve_room`, which a lone small change does not.
    """

    def __init__(
        self, source: WatchSource[T], view: WatchView[T, R], snapshot: Iterator[Iterable[R]] | None, last: int
    ) -> None:
        self.snapshot = snapshot
        self.last = last
        self.has_asked_for_room = False
        self.slack = float("inf") if snapshot is not None else MAX_WATCHER_LAG + source.log.number - last
        self._source = source
        self._view = view
        self._checksum = scope_checksum(view.scope) + view.narrowing
        self._mark = source.log.number  # the next marker follows this entry
        self._state = source.engine.sync_state  # as of `_mark`
        self._reported: SyncStatus | None = None

    def resume_token(self, number: int | None = None) -> str:
        """Return the resume token of an entry, by default the last one read. It is empty during the snapshot."""
        if self.snapshot is not None:
            return ""
        return (
            f"{self._source.node_id}/{self._source.run_id}/{self.last if number is None else number}/{self._checksum}"
        )

    def next_marker(self, cause: str, *, report_sync: bool) -> R | None:
        """Return CURRENT or SYNC, if one is due."""
        state = self._source.engine.sync_state
        if state.status is not self._state.status:
            self._mark = self._source.log.number
        self._state = state
        is_news = report_sync and state.status is not self._reported
        if self.snapshot is not None or self.last < self._mark or (self._view.is_current and not is_news):
            return None
        self._reported = state.status
        sync = encode_sync_state(state, asyncio.get_running_loop().time())
        if self._view.is_current:
            return self._view.sync_marker(self.resume_token(), sync)
        return self._view.current_marker(cause, self.resume_token(), sync)

    def read_messages(self, batcher: ResponseBatcher | None) -> Iterable[R]:
        """Return the watcher's next messages."""
        responses = self._read_responses()
        if batcher is None:
            return responses
        is_caught_up = self._view.is_current and self.last == self._source.log.number
        return batcher.combine_responses(responses, is_caught_up=is_caught_up)

    def _read_responses(self) -> Iterable[R]:
        """Return the responses for the next log entries or, if the watcher is caught up, the next snapshot chunk."""
        log = self._source.log
        if self.snapshot is None or self.last < log.number:
            batch = log.read_after(self.last)
            self.has_asked_for_room = len(batch) > 1 or batch[0].size > FREE_RESPONSE_BYTES
            if self.has_asked_for_room and not try_reserve_room(self._count_own_bytes(batch)):
                return ()
            self.last = batch[-1].number
            return self._view.change_responses(batch, self.resume_token, log.responses)
        self.has_asked_for_room, chunk = True, next(self.snapshot, None)
        if chunk is None:
            self.snapshot, self._mark, self.slack = None, self.last, MAX_WATCHER_LAG
        return chunk or ()

    def _count_own_bytes(self, batch: list[LogEntry[T]]) -> int:
        kind, prefix = self._view.kind, self._view.prefix
        return sum([each.size for each in batch if type(each.item) is kind and each.item.key.startswith(prefix)])

    def last_responses(self) -> Iterable[R]:
        """Return the watcher's final responses when the node stops."""
        is_caught_up = self._view.is_current and self.last == self._source.log.number
        return self._view.last_responses(self.resume_token()) if is_caught_up else ()


async def _wait_until_ready(source: WatchSource[T]) -> None:
    """Wait until the node has synced with its cluster, or has given up on its seeds."""
    while source.engine.sync_state.status is SyncStatus.SYNCING:
        if source.log.closed:
            raise _stopping_error("")
        await source.log.waits.wait(SyncStatus, "")  # no log item has this kind


def _stopping_error(token: str) -> NotReadyError:
    metadata = {"resume_token": token} if token else {}
    return NotReadyError("the node is stopping; watch another one", reason=Reason.STOPPING, metadata=metadata)


def _slow_watcher_error(behind: int, token: str) -> LimitError:
    advice = "resume with its token" if token else "start over"
    return LimitError(
        f"this watcher is {behind} events behind; {advice}, and read faster",
        reason=Reason.SLOW_WATCHER,
        metadata={"resume_token": token} if token else {},
    )


class _Token(NamedTuple):
    node_id: str
    run_id: int
    number: int
    checksum: str  # of the scope and its narrowing


def _find_start(source: WatchSource[T], view: WatchView[T, R], token: _Token | None) -> tuple[int | None, str]:
    """Return the entry number to resume after, or None if a snapshot is needed, and an explanation for the client."""
    if token is None:
        return None, f"these are all {view.noun}"
    node_id, life, number, _ = token
    if not view.has_scope(token.checksum):
        return None, f"the caller's permissions have changed, so these are all {view.noun}"
    if (node_id, life) != (source.node_id, source.run_id):
        whose = f"another run of {node_id}" if node_id == source.node_id else f"node {node_id}"
        return None, f"the token is from {whose}, so these are all {view.noun}"
    if (start := source.resume_after(view, number)) is None:
        return None, f"the changes after the token are no longer retained, so these are all {view.noun}"
    return start, "resumed"


def _parse_token(view: WatchView[T, R], token: str, *, has_permissions: bool) -> _Token:
    found = _TOKEN.fullmatch(token)
    # Other permissions may also have changed the scope, because permitted prefixes replace the requested ones.
    is_ours = found and (has_permissions or found[4] == scope_checksum(view.scope) or found[5] != view.narrowing)
    if found and is_ours and int(found[2]) <= UINT64_MAX:
        return _Token(found[1], int(found[2]), int(found[3]), found[4] + found[5])
    raise LocalError(
        "resume_token was not issued for this method and request; omit it to start over",
        field="resume_token",
    )


def scope_checksum(scope: str) -> str:
    """Return the checksum that binds a resume token to its request."""
    return f"{xxh3_64_intdigest(scope.encode()):016x}"


class _PrefixesExpired(NamedTuple):
    """An entry that no watcher receives. Its number separates an expired prefix's tokens from a later recording."""

    key: str = ""


class KeyLog:
    """The log of data changes in one run of a node.

    Attributes:
        notices: the source of the log's entries about gaps and positions.
    """

    def __init__(self, engine: Engine, watchers: Watchers) -> None:
        self.log: WatchLog[Update | Notice | _PrefixesExpired] = WatchLog(MAX_LOG_ENTRIES, MAX_LOG_BYTES, self._on_drop)
        self.node_id = engine.store.origin.node_id
        self.run_id = watchers.run_id
        self.is_recording = False
        self.engine = engine
        self.notices = EventNotices(engine)
        self._sync_status = engine.sync_state.status
        self._watchers = watchers
        watchers.logs.append(self.log)
        self._count = 0
        self._prefixes = WatchedPrefixes()
        self._batches = BatchCache()
        self._next_trim = -math.inf
        self._version = -1  # of the store, at the last refresh
        self._linger_timer: asyncio.TimerHandle | None = None

    def refresh(self, *, if_store_changed: bool = False) -> None:
        """Log the changes since the last call. The driver calls this after every input to the engine."""
        version = self.engine.store.version
        if if_store_changed and version == self._version:
            return
        self._version = version
        # A gap comes before the events that follow it, and a position after the events that it includes.
        self._add_notice(self.notices.take_gap())
        if updates := self.engine.store.changes.take_updates():
            try:
                watched = [update for update in updates if self._prefixes.matching(type(update), update.key)]
                self.log.add([(update, _update_size(update)) for update in watched], asyncio.get_running_loop().time())
            except Exception:  # watchers would miss these changes, so force them to take a new snapshot
                self.log.clear()
                self._prefixes.invalidate_tokens(self.log.number)
                raise
        if self.is_recording and (now := asyncio.get_running_loop().time()) >= self._next_trim:
            self.trim(now)
        self._add_notice(self.notices.take_progress())
        if self.engine.sync_state.status is not self._sync_status:
            self._sync_status = self.engine.sync_state.status
            for log in self._watchers.logs:
                log.wake_watchers()

    def trim(self, now: float) -> None:
        """Drop old entries, and stop recording the prefixes that have had no watcher for `LOG_LINGER_SECONDS`."""
        self._next_trim = now + _TRIM_INTERVAL
        if self._count:  # otherwise the linger timer will forget all prefixes
            self._expire_prefixes(now)
        self.log.trim(now, RETAINED_LOG_BYTES)

    def _expire_prefixes(self, now: float) -> None:
        if self._prefixes.expire_idle(now - LOG_LINGER_SECONDS):
            self.log.add([(_PrefixesExpired(), ENTRY_OVERHEAD_BYTES)], now)

    def resume_after(self, view: WatchView[Any, Any], number: int) -> int | None:
        """Return the entry after which a watcher at `number` continues, or None if it would miss a change."""
        if not self._prefixes.get(view.kind, view.prefix).complete_after <= number <= self.log.number:
            return None
        return max(number, self.log.number - len(self.log))

    def _on_drop(self, entry: LogEntry[Any]) -> None:
        if type(entry.item) is GapNotice:
            self._prefixes.invalidate_tokens(entry.number, EventUpdate)
        for watched in self._prefixes.matching(type(entry.item), entry.item.key):
            watched.complete_after = max(watched.complete_after, entry.number)

    def _add_notice(self, notice: Notice | None) -> None:
        if notice is not None and self.is_recording:
            size = ENTRY_OVERHEAD_BYTES * (1 if isinstance(notice, GapNotice) else 1 + len(notice.position))
            self.log.add([(notice, size)], asyncio.get_running_loop().time())
            self.log.waits.wake_kind(EventUpdate, self.log.number)

    def close(self) -> None:
        """Disconnect all watchers, and discard the log once the last one has ended.

        Peers can push events until then. Unless those are logged, a subscriber's final position would skip them.
        """
        self.log.close()
        self._set_recording(on=self._count > 0)

    def watch(
        self,
        view: WatchView[Any, R],
        token: str,
        client: str = "",
        *,
        report_sync: bool = False,
        allow_batches: bool = False,
        batch_interval: float = 0.0,
    ) -> AsyncGenerator[R, None]:
        """Yield a snapshot, or the changes after the token, and then new changes.

        Raises:
            LocalError: the token is malformed.
            LimitError: there are too many watchers, or this one is too slow.
            NotReadyError: the node is stopping.
        """
        admitted = self.track_watcher(client, view.kind, view.prefix)
        batcher = (
            ResponseBatcher(self._batches, lambda: self._prefixes.get(view.kind, view.prefix).watchers, batch_interval)
            if allow_batches
            else None
        )
        return follow_log(
            self,
            view,
            token,
            admitted,
            report_sync=report_sync,
            batcher=batcher,
            has_permissions=self._watchers.has_permissions,
        )

    @contextmanager
    def track_watcher(self, client: str, kind: object, prefix: str) -> Iterator[None]:
        """Hold a watch slot, and keep the log recording while there are watchers."""
        with self._watchers.admit(client):
            self._set_recording(on=True)
            self._count += 1
            watched = self._prefixes.acquire(kind, prefix, self.log.number)
            loop = asyncio.get_running_loop()
            self._expire_prefixes(loop.time())
            try:
                yield
            finally:
                self._count -= 1
                self._prefixes.release(watched, loop.time())
                if self.log.closed:
                    self._set_recording(on=self._count > 0)
                elif not self._count:
                    # unsupervised: the next watcher to finish sets a new timer
                    self._linger_timer = loop.call_later(LOG_LINGER_SECONDS, partial(self._set_recording, on=False))

    def _set_recording(self, *, on: bool) -> None:
        """Start or stop the store's recording of changes. Stopping clears the log, which would otherwise have a gap."""
        if self._linger_timer is not None:
            self._linger_timer.cancel()
            self._linger_timer = None
        if self.is_recording != on:
            self.is_recording = on
            self.engine.store.changes.set_watched(on=on)
            if not on:
                self.notices.tracks_positions = False
                self._prefixes.expire_idle(math.inf)
                self.log.clear()
                self._prefixes.invalidate_tokens(self.log.number)


def continues_batch(item: object, following: object) -> bool:
    """Whether two log items are changes of one atomic batch."""
    return (
        type(item) is RegisterUpdate
        and type(following) is RegisterUpdate
        and item.cause is following.cause
        and is_same_batch(item.record, following.record)
    )


def _update_size(update: Update) -> int:
    """Estimate the memory that a change takes in the log."""
    if isinstance(update, EventUpdate):
        return ENTRY_OVERHEAD_BYTES + event_size(update.record)
    size = ENTRY_OVERHEAD_BYTES + getsizeof(update.key)
    if isinstance(update, RegisterUpdate):
        return size + _value_size(update.before) + _value_size(update.after)
    return size if isinstance(update, CounterUpdate) else size + getsizeof(update.element)


def _value_size(record: Record | None) -> int:
    return 0 if record is None else getsizeof(value_of(record))


def event_size(record: Record) -> int:
    """Estimate the memory of an event's topic, payload and ordering key."""
    event = event_of(record)
    return getsizeof(event.topic) + getsizeof(event.payload) + getsizeof(event.ordering_key)
