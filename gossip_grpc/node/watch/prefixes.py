"""The prefixes whose changes the watch log records, and how far back each of them can be resumed. No IO.

A watcher's token is that of its last change, so on a quiet prefix it is older than the whole log. The token remains
valid as long as the log has dropped no later change *of that prefix*.
"""

from __future__ import annotations

from dataclasses import dataclass

MAX_IDLE_PREFIXES = 1_000
"""The most prefixes that are still recorded after their last watcher has gone."""


@dataclass(slots=True, eq=False)
class WatchedPrefix:
    """A prefix of one kind of key.

    Attributes:
        complete_after: the log has every matching change after the entry with this number.
    """

    kind: object
    prefix: str
    complete_after: int
    watchers: int = 0


class WatchedPrefixes:
    """The prefixes that have a watcher, or had one recently."""

    def __init__(self) -> None:
        self._by_kind: dict[object, dict[int, dict[str, WatchedPrefix]]] = {}  # then by length, and by prefix
        self._idle_since: dict[WatchedPrefix, float] = {}  # oldest first

    def acquire(self, kind: object, prefix: str, number: int) -> WatchedPrefix:
        """Count a watcher. `number` is the log's last entry, after which a new prefix is recorded."""
        prefixes = self._by_kind.setdefault(kind, {}).setdefault(len(prefix), {})
        watched = prefixes.setdefault(prefix, WatchedPrefix(kind, prefix, number))
        watched.watchers += 1
        self._idle_since.pop(watched, None)
        return watched

    def release(self, watched: WatchedPrefix, now: float) -> None:
        """Stop counting a watcher."""
        watched.watchers -= 1
        if not watched.watchers:
            self._idle_since[watched] = now

    def expire_idle(self, before: float) -> bool:
        """Forget the prefixes that have been idle since `before`, or are too many. Returns whether there were any."""
        count = len(self._idle_since)
        while self._idle_since:
            watched, since = next(iter(self._idle_since.items()))
            if since > before and len(self._idle_since) <= MAX_IDLE_PREFIXES:
                break
            lengths, length = self._by_kind[watched.kind], len(watched.prefix)
            del self._idle_since[watched], lengths[length][watched.prefix]
            if not lengths[length]:
                del lengths[length]
        return len(self._idle_since) < count

    def get(self, kind: object, prefix: str) -> WatchedPrefix:
        """Return a prefix that has been acquired."""
        return self._by_kind[kind][len(prefix)][prefix]

    def matching(self, kind: object, key: str) -> list[WatchedPrefix]:
        """Return the watched prefixes of a key."""
        lengths = self._by_kind.get(kind, {})
        return [watched for length, prefixes in lengths.items() if (watched := prefixes.get(key[:length]))]

    def invalidate_tokens(self, number: int, kind: object = None) -> None:
        """Record that the log lacks changes up to an entry, for all prefixes of one kind or of every kind."""
        for lengths in self._by_kind.values() if kind is None else [self._by_kind.get(kind, {})]:
            for prefixes in lengths.values():
                for watched in prefixes.values():
                    watched.complete_after = max(watched.complete_after, number)
