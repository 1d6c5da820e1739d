"""Leads one watcher through a snapshot and then a log, with no gap or duplicate between the two.

A snapshot can be too large for one event-loop iteration, so it is read in chunks, in key order, and each chunk only
when the watcher has caught up with the log. A change beyond the last chunk is skipped, because a later chunk will show
its result. A change within an earlier chunk is sent before the next chunk. After each chunk, the watcher therefore has
exactly the node's state up to that key.

A slow watcher is disconnected, and can resume with its token. A token names the node's run and not its generation,
because with a disk the generation survives a restart, while the log does not.

A node that is still syncing sends no data, because an incomplete snapshot would look like deletions. CURRENT and SYNC
carry the node's sync state, and follow all changes that were logged when the node entered that state.
"""

import asyncio
import re
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator
from contextlib import AbstractContextManager
from typing import NamedTuple, Protocol

from xxhash import xxh3_64_intdigest

from gossip_grpc.core.engine import Engine
from gossip_grpc.core.liveness.sync_state import SyncStatus
from gossip_grpc.core.model.limits import UINT64_MAX
from gossip_grpc.errors import LimitError, LocalError, NotReadyError, Reason
from gossip_grpc.gen.gossip.v1 import common_pb2
from gossip_grpc.node.response_budget import FREE_RESPONSE_BYTES, finish_step, try_reserve_room
from gossip_grpc.node.watch.batches import ResponseBatcher
from gossip_grpc.node.watch.feeds import Feed, Interest
from gossip_grpc.node.watch.log import Keyed, LogEntry, ResponseCache, WatchLog
from gossip_grpc.node.wire.common import encode_sync_state

MAX_WATCHER_LAG = 1_000
"""Entries of its feed by which a watcher may lag for longer than `SLOW_WATCHER_TIMEOUT`, in addition to its backlog
when it resumed.

The timeout is needed because one step can log many more entries, for example when a partition heals.
"""

_TOKEN = re.compile(r"([^/]+)/([0-9]{1,20})/([0-9]{1,20})/([0-9a-f]{16})([0-9a-f]{16}|)", re.ASCII)


class WatchView[T: Keyed, R](Protocol):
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
    def interest(self) -> Interest:
        """The log items that this view follows."""

    def snapshot_chunks(self) -> Iterator[Iterable[R]]:
        """Yield the snapshot in chunks. Each chunk is read from the store only when it is requested.

        A chunk that finds no room (`try_reserve_room`) is empty, and is read again later.
        """

    def change_responses(
        self, entries: list[LogEntry[T]], token: Callable[[int], str], cache: ResponseCache
    ) -> Iterable[R]:
        """Return the responses for log entries. During a snapshot, changes beyond the last chunk are skipped.

        Args:
            token: returns the resume token for an entry's number.
            cache: responses that other watchers have already built.
        """

    def has_scope(self, checksum: str) -> bool:
        """Whether a token with this checksum covers the same data as this view."""

    def reset_marker(self, cause: str) -> R:
        """Return RESET, which announces a snapshot to a watcher whose token cannot be resumed."""

    def rescope_marker(self, cause: str) -> R:
        """Return RESET for a watcher whose permissions now cover other data than its token."""

    def current_marker(self, cause: str, token: str, sync: common_pb2.SyncState) -> R:
        """Return CURRENT, which separates the snapshot from new changes."""

    def sync_marker(self, token: str, sync: common_pb2.SyncState) -> R:
        """Return SYNC, which reports the node's sync state."""

    def last_responses(self, token: str) -> Iterable[R]:
        """Return the final responses for a caught-up watcher when the node stops."""


class WatchSource[T: Keyed](Protocol):
    """A log that watchers follow, with the ids of the node and its run for resume tokens."""

    log: WatchLog[T]
    engine: Engine
    node_id: str
    run_id: int

    def refresh(self, *, if_store_changed: bool = False) -> None:
        """Log all changes up to now. With `if_store_changed`, return early if the store's version is the same."""


async def follow_log[T: Keyed, R](
    source: WatchSource[T],
    view: WatchView[T, R],
    given: str,
    admitted: AbstractContextManager[Feed],
    *,
    report_sync: bool = False,
    batcher: ResponseBatcher | None = None,
    has_permissions: bool = False,
) -> AsyncGenerator[R]:
    """Yield a snapshot, or the changes after a resume token, and then new changes.

    Args:
        view: builds this watcher's responses.
        given: the watcher's resume token, or an empty string.
        admitted: holds the watcher's slot and its feed.
        report_sync: whether to report changes of the node's sync status.
        batcher: None if the watcher needs one message for each response.
        has_permissions: as in `Watchers`.

    Raises:
        LocalError: the token is malformed.
        LimitError: the watcher is too slow.
        NotReadyError: the node is stopping.
    """
    with admitted as feed:
        log, engine, loop = source.log, source.engine, asyncio.get_running_loop()
        token = _parse_token(view, given, has_permissions=has_permissions) if given else None
        if report_sync and engine.sync_state.status is SyncStatus.SYNCING:
            yield view.sync_marker("", encode_sync_state(engine.sync_state, loop.time()))
        await _wait_until_ready(source)
        source.refresh()
        start, cause = _find_start(source, view, feed, token)
        snapshot = view.snapshot_chunks() if start is None else None
        if token and snapshot is not None:
            yield view.reset_marker(cause) if view.has_scope(token.checksum) else view.rescope_marker(cause)
        source.refresh()  # the store may have changed while the RESET was sent
        cursor = _Cursor(source, view, feed, snapshot, log.number if start is None else start)
        position = log.register_reader()
        while True:
            source.refresh(if_store_changed=view.is_current)
            cursor.last = log.skip_others(feed, cursor.last)
            if (marker := cursor.next_marker(cause, report_sync=report_sync)) is not None:
                yield marker
                continue
            if log.closed:
                for response in cursor.last_responses():
                    yield response
                raise _stopping_error(cursor.resume_token())
            if log.is_too_slow(feed, cursor.last, cursor.slack, loop.time()):
                raise _slow_watcher_error(feed, cursor.last, cursor.resume_token())
            if cursor.last == log.number and cursor.snapshot is None:
                position.last = None
                await log.waits.wait(feed)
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


class _Cursor[T: Keyed, R]:
    """One watcher's progress through the snapshot and the log, and the marker that it needs next.

    Attributes:
        snapshot: the chunks that remain to be sent; None once the snapshot is complete.
        last: the number of the last entry that the watcher has read.
        slack: the number of entries by which the watcher may lag.
        has_asked_for_room: whether the last read has called `try_reserve_room`, which a lone small change does not.
    """

    def __init__(
        self,
        source: WatchSource[T],
        view: WatchView[T, R],
        feed: Feed,
        snapshot: Iterator[Iterable[R]] | None,
        last: int,
    ) -> None:
        self.snapshot = snapshot
        self.last = last
        self.has_asked_for_room = False
        self.slack = float("inf") if snapshot is not None else MAX_WATCHER_LAG + feed.count_after(last)
        self._feed = feed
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
            batch = log.read_after(self._feed, self.last)
            self.has_asked_for_room = len(batch) > 1 or batch[0].size > FREE_RESPONSE_BYTES
            if self.has_asked_for_room and not try_reserve_room(sum([entry.size for entry in batch])):
                return ()
            self.last = log.skip_others(self._feed, batch[-1].number)
            return self._view.change_responses(batch, self.resume_token, log.responses)
        self.has_asked_for_room, chunk = True, next(self.snapshot, None)
        if chunk is None:
            self.snapshot, self._mark, self.slack = None, self.last, MAX_WATCHER_LAG
        return chunk or ()

    def last_responses(self) -> Iterable[R]:
        """Return the watcher's final responses when the node stops."""
        is_caught_up = self._view.is_current and self.last == self._source.log.number
        return self._view.last_responses(self.resume_token()) if is_caught_up else ()


async def _wait_until_ready[T: Keyed](source: WatchSource[T]) -> None:
    """Wait until the node has synced with its cluster, or has given up on its seeds."""
    while source.engine.sync_state.status is SyncStatus.SYNCING:
        if source.log.closed:
            raise _stopping_error("")
        await source.log.waits.wait(SyncStatus)  # only `wake_all` ends this


def _stopping_error(token: str) -> NotReadyError:
    metadata = {"resume_token": token} if token else {}
    return NotReadyError("the node is stopping; watch another one", reason=Reason.STOPPING, metadata=metadata)


def _slow_watcher_error(feed: Feed, last: int, token: str) -> LimitError:
    behind = f"{'more than ' if last < feed.complete_after else ''}{feed.count_after(last)}"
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


def _find_start[T: Keyed, R](
    source: WatchSource[T], view: WatchView[T, R], feed: Feed, token: _Token | None
) -> tuple[int | None, str]:
    """Return the entry number to resume after, or None if a snapshot is needed, and an explanation for the client."""
    if token is None:
        return None, f"these are all {view.noun}"
    node_id, life, number, _ = token
    if not view.has_scope(token.checksum):
        return None, f"the caller's permissions have changed, so these are all {view.noun}"
    if (node_id, life) != (source.node_id, source.run_id):
        whose = f"another run of {node_id}" if node_id == source.node_id else f"node {node_id}"
        return None, f"the token is from {whose}, so these are all {view.noun}"
    if not source.log.can_resume(feed, number):
        return None, f"the changes after the token are no longer retained, so these are all {view.noun}"
    return number, "resumed"


def _parse_token[T: Keyed, R](view: WatchView[T, R], token: str, *, has_permissions: bool) -> _Token:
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
