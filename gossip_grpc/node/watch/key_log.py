"""Fills a watch log with the store's changes.

A prefix is recorded only while it has watchers, and for `LOG_LINGER_SECONDS` after the last one has gone. That watcher
can thus still resume, and a node without watchers pays nothing.
"""

import asyncio
import math
from collections.abc import AsyncGenerator, Iterator
from contextlib import contextmanager
from functools import partial
from sys import getsizeof
from typing import Any, NamedTuple

from gossip_grpc.core.crdt.events import event_of
from gossip_grpc.core.engine import Engine
from gossip_grpc.core.model.changes import CounterUpdate, EventUpdate, RegisterUpdate, Update
from gossip_grpc.core.model.records import Record, value_of
from gossip_grpc.node.watch.batches import BatchCache, ResponseBatcher
from gossip_grpc.node.watch.cursor import WatchView, follow_log
from gossip_grpc.node.watch.feeds import Feed, Interest
from gossip_grpc.node.watch.log import ENTRY_OVERHEAD_BYTES, WatchLog
from gossip_grpc.node.watch.notices import EventNotices, GapNotice, Notice, PositionNotice
from gossip_grpc.node.watch.quota import Watchers

MAX_LOG_ENTRIES = 100_000
"""Maximum number of log entries: ten seconds at 10,000 changes per second."""

MAX_LOG_BYTES = 64 << 20
"""Maximum memory of the log, including the key and the old and new value of each change."""

RETAINED_LOG_BYTES = 4 << 20
"""The size up to which the log of data changes keeps older entries too."""

_TRIM_INTERVAL = 0.25
"""Minimum seconds between two searches for old entries and idle prefixes."""

LOG_LINGER_SECONDS = 300.0
"""Seconds for which the log keeps recording after the last watcher has gone."""


class _PrefixesExpired(NamedTuple):
    """An entry that no watcher receives. Its number separates an expired prefix's tokens from a later recording."""

    key: str = ""


class KeyLog:
    """The log of data changes in one run of a node.

    Attributes:
        notices: the source of the log's entries about gaps and positions.
    """

    def __init__(self, engine: Engine, watchers: Watchers) -> None:
        self.log: WatchLog[Update | Notice | _PrefixesExpired] = WatchLog(
            MAX_LOG_ENTRIES, MAX_LOG_BYTES, lambda item: type(item) is PositionNotice
        )
        self.node_id = engine.store.origin.node_id
        self.run_id = watchers.run_id
        self.is_recording = False
        self.engine = engine
        self.notices = EventNotices(engine)
        self._sync_status = engine.sync_state.status
        self._watchers = watchers
        watchers.logs.append(self.log)
        self._count = 0
        self._batches = BatchCache()
        self._next_trim = -math.inf
        self._version: int | None = None  # of the store, at the last refresh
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
                log, at = self.log, asyncio.get_running_loop().time()
                for update in updates:
                    if feeds := log.feeds.matching(type(update), update.key):
                        log.add(update, _update_size(update), at, feeds)
            except Exception:  # watchers would miss these changes, so force them to take a new snapshot
                self.log.clear()
                raise
        if self.is_recording and (now := asyncio.get_running_loop().time()) >= self._next_trim:
            self.trim(now)
        self._add_notice(self.notices.take_progress())
        if self.engine.sync_state.status is not self._sync_status:
            self._sync_status = self.engine.sync_state.status
            for log in self._watchers.logs:
                log.waits.wake_all()

    def trim(self, now: float) -> None:
        """Drop old entries, and stop recording the prefixes that have had no watcher for `LOG_LINGER_SECONDS`."""
        self._next_trim = now + _TRIM_INTERVAL
        if self._count:  # otherwise the linger timer will forget all prefixes
            self._expire_prefixes(now)
        self.log.trim(now, RETAINED_LOG_BYTES)

    def _expire_prefixes(self, now: float) -> None:
        if self.log.feeds.expire_idle(now - LOG_LINGER_SECONDS):
            self.log.add(_PrefixesExpired(), ENTRY_OVERHEAD_BYTES, now, ())

    def _add_notice(self, notice: Notice | None) -> None:
        if notice is not None and self.is_recording:
            size = ENTRY_OVERHEAD_BYTES * (1 if isinstance(notice, GapNotice) else 1 + len(notice.position))
            subscribers = tuple(feed for feed in self.log.feeds if feed.interest.kind is EventUpdate)
            self.log.add(notice, size, asyncio.get_running_loop().time(), subscribers)

    def close(self) -> None:
        """Disconnect all watchers, and discard the log once the last one has ended.

        Peers can push events until then. Unless those are logged, a subscriber's final position would skip them.
        """
        self.log.close()
        self._set_recording(on=self._count > 0)

    def watch[R](
        self,
        view: WatchView[Any, R],
        token: str,
        client: str = "",
        *,
        report_sync: bool = False,
        allow_batches: bool = False,
        batch_interval: float = 0.0,
    ) -> AsyncGenerator[R]:
        """Yield a snapshot, or the changes after the token, and then new changes.

        Raises:
            LocalError: the token is malformed.
            LimitError: there are too many watchers, or this one is too slow.
            NotReadyError: the node is stopping.
        """
        admitted = self.track_watcher(client, view.interest)
        batcher = (
            ResponseBatcher(self._batches, lambda: self.log.feeds.get(view.interest).watchers, batch_interval)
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
    def track_watcher(self, client: str, interest: Interest) -> Iterator[Feed]:
        """Hold a watch slot, and keep the log recording while there are watchers."""
        with self._watchers.admit(client):
            self._set_recording(on=True)
            self._count += 1
            feed = self.log.feeds.acquire(interest, self.log.number)
            loop = asyncio.get_running_loop()
            self._expire_prefixes(loop.time())
            try:
                yield feed
            finally:
                self._count -= 1
                self.log.feeds.release(feed, loop.time())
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
                self.log.feeds.expire_idle(math.inf)
                self.log.clear()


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
