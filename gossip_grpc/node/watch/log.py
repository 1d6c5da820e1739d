"""The log of recent changes, which each watcher reads at its own position. It is bounded, however slowly they read."""

from collections.abc import Callable
from typing import Any, NamedTuple, Protocol
from weakref import WeakSet

from gossip_grpc.core.model.atomic_batches import MAX_ATOMIC_KEYS, is_same_batch
from gossip_grpc.core.model.changes import RegisterUpdate
from gossip_grpc.node.watch.feeds import Feed, Feeds
from gossip_grpc.node.watch.wakeups import Waits

SLOW_WATCHER_TIMEOUT = 5.0
"""Seconds that an entry may stay unread by a watcher that lags by more than `MAX_WATCHER_LAG`."""

LOG_RETENTION = 60.0
"""Seconds for which a log keeps each entry within its limits, so that a watcher can reconnect and resume."""

_TRIM_BATCH_SIZE = 2_000
"""The most old entries that are dropped at once."""

ENTRY_OVERHEAD_BYTES = 500
"""Memory of a change and its record, excluding the key and the values."""

_BYTES_PER_FEED = 24
"""Memory for listing an entry in one feed."""

MAX_SHARED_RESPONSES, MAX_SHARED_BYTES = 256, 8 << 20
"""Limits of a `ResponseCache`: its responses, and the bytes of their keys and values."""

_MAX_BATCH_ENTRIES = 100
_MAX_BATCH_BYTES = 64 << 10
"""Limits of one read from the log, unless it would end within an atomic batch. A stalled watcher keeps it in memory."""


class Keyed(Protocol):
    """An item that a log can hold."""

    @property
    def key(self) -> str:
        """The key that watchers' prefixes are matched against."""


class LogEntry[T: Keyed](NamedTuple):
    """A log item with its sequence number, its time, its approximate size in bytes, and the feeds that list it."""

    number: int
    at: float
    item: T
    size: int
    feeds: tuple[Feed, ...]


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
        self.max_bytes = MAX_SHARED_BYTES
        self._responses: dict[str, Any] = {}

    def clear(self) -> None:
        """Drop all responses."""
        self._responses, self.size = {}, 0

    def get_or_build[T: Keyed, R](self, entry: LogEntry[T], token: str, build: Callable[[LogEntry[T], str], R]) -> R:
        """Return the response for an entry. The resume token identifies both the entry and the request."""
        response: R | None = self._responses.get(token)
        if response is None:
            response = build(entry, token)
            if token:
                size = entry.size - ENTRY_OVERHEAD_BYTES  # a response copies the key and the values, and not the record
                if len(self._responses) >= MAX_SHARED_RESPONSES or self.size + size > self.max_bytes:
                    self.clear()
                self._responses[token] = response
                self.size += size
        return response


class WatchLog[T: Keyed]:
    """A bounded log of recent changes, numbered from 1.

    Args:
        most: the maximum number of entries.
        most_bytes: the maximum total size of the entries. A single entry may exceed it.
        is_dispensable: whether a watcher may miss an item.

    Attributes:
        feeds: the index of the entries by what is watched.
        waits: the watchers that are caught up, by their feed.
        responses: the responses that watchers share.
    """

    def __init__(
        self, most: int, most_bytes: float = float("inf"), is_dispensable: Callable[[T], bool] = lambda _: False
    ) -> None:
        self._is_dispensable = is_dispensable
        self.number = 0
        self.size = 0
        self.closed = False
        self._max_entries = most
        self._max_bytes = self._full_bytes = most_bytes
        self._entries: dict[int, LogEntry[T]] = {}  # by number, so that a watcher finds its position in O(1)
        self.feeds = Feeds()
        self.waits = Waits()
        self.responses = ResponseCache()
        self._positions: WeakSet[ReadPosition] = WeakSet()  # of the active watchers

    def __len__(self) -> int:
        return len(self._entries)

    def add(self, item: T, size: int, at: float, feeds: tuple[Feed, ...]) -> None:
        """Append an item for some feeds, and wake their watchers."""
        entries = self._entries
        self.number += 1
        entries[self.number] = LogEntry(self.number, at, item, size, feeds)
        self.size += size + _BYTES_PER_FEED * len(feeds)
        for feed in feeds:
            feed.append(self.number)
            self.waits.wake(feed)
        while len(entries) > self._max_entries or (self.size > self._max_bytes and len(entries) > 1):
            self._drop_oldest()

    def scale(self, fraction: float) -> None:
        """Use only a fraction of the log's bytes, because the node is short of memory."""
        self._max_bytes, self.responses.max_bytes = fraction * self._full_bytes, int(fraction * MAX_SHARED_BYTES)
        while self.size > self._max_bytes and len(self._entries) > 1:
            self._drop_oldest()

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
        self.size -= entry.size + _BYTES_PER_FEED * len(entry.feeds)
        is_loss = not self._is_dispensable(entry.item)
        for feed in entry.feeds:
            feed.drop_oldest()
            if is_loss:
                feed.complete_after = entry.number

    def _slowest_position(self) -> int:
        return min((place.last for place in self._positions if place.last is not None), default=self.number)

    def clear(self) -> None:
        """Discard all entries. This invalidates earlier tokens, so every watcher needs a new snapshot."""
        self._entries = {}
        self.size = 0
        self.responses.clear()
        self.number += 1
        for feed in self.feeds:
            feed.restart(self.number)
        self.waits.wake_all()

    def close(self) -> None:
        """Disconnect all watchers."""
        self.closed = True
        self.waits.wake_all()

    def register_reader(self) -> ReadPosition:
        """Return the position of a new watcher. The log tracks it as long as the watcher holds a reference."""
        place = ReadPosition()
        self._positions.add(place)
        return place

    def lag(self, now: float) -> float:
        """Return the age in seconds of the oldest entry that the slowest watcher has not read."""
        waiting = self._entries.get(self._slowest_position() + 1)
        return now - waiting.at if waiting else 0.0

    def can_resume(self, feed: Feed, number: int) -> bool:
        """Whether the log still has all of a feed's entries after this number."""
        return feed.complete_after <= number <= self.number

    def skip_others(self, feed: Feed, number: int) -> int:
        """Return the number before a feed's next entry, or else the log's last one. It never skips a lost entry."""
        if number < feed.complete_after or number == self.number:
            return number
        following = feed.numbers_after(number, 1)
        return following[0] - 1 if following else self.number

    def read_after(self, feed: Feed, number: int) -> list[LogEntry[T]]:
        """Return a feed's next batch of entries. It is a copy, since the log may change while it is sent."""
        found: list[LogEntry[T]] = []
        size = 0
        for following in feed.numbers_after(number, _MAX_BATCH_ENTRIES + MAX_ATOMIC_KEYS):
            entry = self._entries[following]
            size += entry.size
            is_full = len(found) >= _MAX_BATCH_ENTRIES or size > _MAX_BATCH_BYTES
            # A view finds the end of an atomic batch in one read, and no marker may come between its changes.
            if found and is_full and not continues_batch(found[-1].item, entry.item):
                break
            found.append(entry)
        return found

    def keys_after(self, feed: Feed, number: int) -> list[str]:
        """Return the keys of all of a feed's entries after a number."""
        return [self._entries[following].item.key for following in feed.numbers_after(number, len(self))]

    def is_too_slow(self, feed: Feed, number: int, slack: float, now: float) -> bool:
        """Whether to disconnect a watcher that has read up to `number`, and may lag by `slack` entries of its feed."""
        if number < feed.complete_after:
            return True  # its next entries have been dropped
        if self.number - number <= slack or feed.count_after(number) <= slack:
            return False
        return now - self._entries[feed.numbers_after(number, 1)[0]].at > SLOW_WATCHER_TIMEOUT


def continues_batch(item: object, following: object) -> bool:
    """Whether two log items are changes of one atomic batch."""
    return (
        type(item) is RegisterUpdate
        and type(following) is RegisterUpdate
        and item.cause is following.cause
        and is_same_batch(item.record, following.record)
    )
