"""Decides when a node announces new writes on its lazy links (see broadcast.py).

Announcements only serve to repair a broken tree, but at a few writes a second they would outnumber the writes. So they
are put off for as long as the same writers keep writing. A broken tree is still repaired: to a node below the break the
writer seems to have stopped, so the node announces, and its neighbours respond with the writes that it lacks.
"""

import random
from collections.abc import Set as AbstractSet
from math import inf

ANNOUNCE_INTERVAL = 0.5
"""Maximum seconds for which dots are batched for lazy links, unless their writers keep writing.

The actual delay is random, from half of this upwards, so that one of two neighbours announces first and the other can
skip the same dots.
"""

MAX_DEFERRED_INTERVALS, MAX_DEFERRED_DOTS = 16, 64
"""The age in delays, and the size, at which a batch is no longer put off."""


class AnnouncementTimer:
    """The deadline of the current batch of announcements."""

    def __init__(self, rng: random.Random) -> None:
        self.deadline = inf
        self._rng = rng
        self._is_deferred = False
        self._delay = self._earliest = self._latest = 0.0
        self._last_writes: dict[str, float] = {}  # by writer, in this batch
        self._earlier_writes: dict[str, float] = {}  # the same for the previous batch
        self._responded: set[str] = set()

    def record_writes(self, writers: AbstractSet[str], now: float, *, can_wait: bool, backoff: float) -> None:
        """Record that the batch has grown by writes of these nodes, and whether it may still be put off.

        `backoff` extends the interval in seconds. Otherwise a writer that is slowed down by a shortage of CPU would
        seem to stop after each write, and the announcements would sustain that shortage.
        """
        if not self._last_writes:
            self._delay = ANNOUNCE_INTERVAL * self._rng.uniform(0.5, 1.0)
            self._earliest, self._latest = now + self._delay, now + MAX_DEFERRED_INTERVALS * self._delay
        # A node cannot miss a stream of writes whose beginning it has never heard of.
        has_new_writer = any(
            now - self._earlier_writes.get(writer, -inf) > ANNOUNCE_INTERVAL + backoff
            for writer in writers
            if writer not in self._last_writes
        )
        if has_new_writer or not can_wait:
            self._latest = self._earliest
        self._last_writes.update(dict.fromkeys(writers, now))
        self.deadline = self._latest
        if self._latest > self._earliest:
            self.deadline = min(self._latest, min(self._last_writes.values(), default=now) + self._delay)
        self._is_deferred = self.deadline > self._earliest
        self.deadline += backoff

    def try_respond(self, neighbour: str) -> bool:
        """Return whether to announce a deferred batch to a neighbour now. Once, or two nodes would never stop."""
        if not self._is_deferred or neighbour in self._responded:
            return False
        self._responded.add(neighbour)
        return True

    def end_batch(self) -> None:
        """Record that the batch has been announced."""
        self.deadline = inf
        self._earlier_writes, self._last_writes = self._last_writes, {}
        self._responded.clear()
