"""Indexes a watch log by what is watched, so that a watcher neither reads nor lags by the changes of others. No IO.

A watcher's token is that of its last change, so on a quiet prefix it is older than the whole log. The token remains
valid as long as the log has dropped no later change *of its feed*.
"""

from bisect import bisect_right
from collections.abc import Iterator
from typing import NamedTuple

from gossip_grpc.core.model.changes import RegisterUpdate
from gossip_grpc.core.model.limits import RESERVED_PREFIX

MAX_IDLE_FEEDS = 1_000
"""The most feeds that are still recorded after their last watcher has gone."""


class Interest(NamedTuple):
    """What a watcher follows: the log items of one type that have one of some prefixes, or one of some keys."""

    kind: type
    prefixes: tuple[str, ...]
    keys: tuple[str, ...] = ()


class Feed:
    """The numbers of the log entries that match an interest. Watchers with the same interest share it.

    Attributes:
        complete_after: the log has every matching change after the entry with this number.
    """

    __slots__ = ("_first", "_numbers", "complete_after", "interest", "watchers")

    def __init__(self, interest: Interest, complete_after: int) -> None:
        self.interest = interest
        self.complete_after = complete_after
        self.watchers = 0
        self._numbers: list[int] = []
        self._first = 0  # the earlier numbers have left the log

    def append(self, number: int) -> None:
        self._numbers.append(number)

    def drop_oldest(self) -> None:
        self._first += 1
        if 2 * self._first > len(self._numbers):
            del self._numbers[: self._first]
            self._first = 0

    def restart(self, number: int) -> None:
        """Record that the log has lost all entries up to `number`."""
        self.complete_after, self._numbers, self._first = number, [], 0

    def numbers_after(self, number: int, most: int) -> list[int]:
        first = bisect_right(self._numbers, number, self._first)
        return self._numbers[first : first + most]

    def count_after(self, number: int) -> int:
        return len(self._numbers) - bisect_right(self._numbers, number, self._first)


class Feeds:
    """The feeds that have a watcher, or had one recently."""

    def __init__(self) -> None:
        self._feeds: dict[Interest, Feed] = {}
        # By kind, by the length of the prefix or None for a whole key, and by that text. The last is an ordered set.
        self._index: dict[type, dict[int | None, dict[str, dict[Feed, None]]]] = {}
        self._idle_since: dict[Feed, float] = {}  # oldest first

    def __iter__(self) -> Iterator[Feed]:
        return iter(self._feeds.values())

    def acquire(self, interest: Interest, number: int) -> Feed:
        """Count a watcher. `number` is the log's last entry, after which a new feed is recorded."""
        if (feed := self._feeds.get(interest)) is None:
            feed = self._feeds[interest] = Feed(interest, number)
            lengths = self._index.setdefault(interest.kind, {})
            for length, text in _list_places(interest):
                lengths.setdefault(length, {}).setdefault(text, {})[feed] = None
        feed.watchers += 1
        self._idle_since.pop(feed, None)
        return feed

    def release(self, feed: Feed, now: float) -> None:
        """Stop counting a watcher."""
        feed.watchers -= 1
        if not feed.watchers:
            self._idle_since[feed] = now

    def expire_idle(self, before: float) -> bool:
        """Forget the feeds that have been idle since `before`, or are too many. Returns whether there were any."""
        count = len(self._idle_since)
        while self._idle_since:
            feed, since = next(iter(self._idle_since.items()))
            if since > before and len(self._idle_since) <= MAX_IDLE_FEEDS:
                break
            del self._idle_since[feed], self._feeds[feed.interest]
            lengths = self._index[feed.interest.kind]
            for length, text in _list_places(feed.interest):
                del lengths[length][text][feed]
                if not lengths[length][text]:
                    del lengths[length][text]
                if not lengths[length]:
                    del lengths[length]
        return len(self._idle_since) < count

    def get(self, interest: Interest) -> Feed:
        """Return a feed that has been acquired."""
        return self._feeds[interest]

    def matching(self, kind: type, key: str) -> tuple[Feed, ...]:
        """Return the feeds of a key. A watch of all keys does not cover the reserved ones."""
        found: dict[Feed, None] = {}
        for length, texts in self._index.get(kind, {}).items():
            feeds = texts.get(key[:length])
            if feeds and not (length == 0 and kind is RegisterUpdate and key.startswith(RESERVED_PREFIX)):
                found |= feeds
        return tuple(found)


def _list_places(interest: Interest) -> set[tuple[int | None, str]]:
    return {*((len(prefix), prefix) for prefix in interest.prefixes), *((None, key) for key in interest.keys)}
