"""Counts an embedded node's rate limit hits and increments in place, and writes them in batches.

A counter's share is a running total, so only its latest value has to be replicated. While a node is busy, the buffer is
*open*: a hit only updates a dictionary, and the changed keys are written together. A hit that the buffer declines takes
the ordinary write path, which flushes the buffer first. That applies to each hit of a quiet node, and to those of a
busy node near a key's limit.

**Threads.** Any thread may call `try_hit` and `try_add`. They take no lock, because a signal handler may
interrupt them and call the node. Instead they read optimistically, and `_commit` stores the result only if neither the
node's thread nor another caller has changed anything meanwhile.
"""

from math import inf
from typing import Protocol

from gossip_grpc.common.rate_limit import BusyDetector, RateLimit, RateLimitDecision, check_rate_limit, is_near_limit
from gossip_grpc.core.model.limits import RESERVED_PREFIX
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.writing.writes import Writes
from gossip_grpc.errors import ProtocolError

FLUSH_INTERVAL = 0.2
"""The most seconds for which a hit stays in the buffer."""

MAX_BUFFERED_KEYS = 5_000
"""The most keys between two flushes. A disk always has this many sequences in reserve (node/storage/writer.py)."""

PERMANENT_KEY_COST = 10
"""A permanent counter counts as this many keys, because it is flushed as a record of its own."""

MAX_BUFFERED_TOTAL = 2**62
"""Larger totals take the ordinary path, which checks for overflow."""

_NO_HITS: dict[str, int] = {}


class DriverState(Protocol):
    """The driver's state. The counts are a seqlock: they differ while the node's thread applies an input."""

    inputs_started: int
    inputs_finished: int

    @property
    def is_disk_lagging(self) -> bool:
        """Whether increments must take the ordinary path, which waits for the disk."""


class HitBuffer:
    """The unwritten increments of one node.

    Attributes:
        deadline: when `tick` must be called next; infinite while the buffer is closed.
        counter_watchers: the open counter watches. Permanent counters bypass the buffer while there is one, so that
            watchers see each increment.
    """

    def __init__(self, store: Store, writes: Writes, max_key_bytes: int) -> None:
        self.deadline = inf
        self.counter_watchers = 0
        self._store = store
        self._writes = writes
        self._max_key_bytes = max_key_bytes
        self._load = BusyDetector()
        self._inputs: DriverState | None = None  # None while the buffer is closed
        self._pending: dict[tuple[int, int, int] | None, dict[str, int]] = {}  # by window length, number and `keep`
        self._free_keys = self._commits = self._commits_at_tick = 0

    @property
    def is_empty(self) -> bool:
        """Whether the store has every increment."""
        return not self._pending

    # Any thread

    @property
    def is_contended(self) -> bool:
        """Whether calls are being declined only because the node's thread is applying an input."""
        return (inputs := self._inputs) is not None and inputs.inputs_started != inputs.inputs_finished

    def try_hit(self, key: str, rule: RateLimit, amount: int, keep: int, unix: int) -> RateLimitDecision | None:
        """Decide on a request at `unix` milliseconds, and count it. None if it must take the ordinary path."""
        if (inputs := self._inputs) is None:
            return None
        version, commits, length = inputs.inputs_finished, self._commits, rule.length
        number = unix // length
        period = length, number, keep
        current = self._total(key, length, number, unix)
        previous = self._total(key, length, number - 1, unix) if rule.sliding else 0
        time_left = (number + 1) * length - unix
        decision = check_rate_limit(rule, amount, current=current, previous=previous, time_left=time_left)
        allowed, remaining, _ = decision
        if not (current or self._is_valid_key(key)) or not 0 < amount < MAX_BUFFERED_TOTAL - current:
            return None
        if not (allowed or rule.counts_rejected):
            return decision if inputs.inputs_started == version else None
        unsent = self._pending.get(period, _NO_HITS).get(key, 0) + amount
        if is_near_limit(rule.limit, remaining, amount, unsent, is_busy=True):
            return None
        return decision if self._commit(inputs, version, commits, period, key, unsent) else None

    def try_add(self, key: str, amount: int) -> int | None:
        """Add to a permanent counter, and return its value. None if the increment must take the ordinary path."""
        if (inputs := self._inputs) is None or self.counter_watchers:
            return None
        version, commits = inputs.inputs_finished, self._commits
        unsent = self._pending.get(None, _NO_HITS).get(key, 0) + amount
        value = self._store.counters.value(key) + unsent
        if not (amount and unsent and abs(value) < MAX_BUFFERED_TOTAL and self._is_valid_key(key)):
            return None
        return value if self._commit(inputs, version, commits, None, key, unsent) else None

    def unsent_amount(self, key: str) -> int:
        """The buffered increments of a permanent counter."""
        return self._pending.get(None, _NO_HITS).get(key, 0)

    def _total(self, key: str, length: int, number: int, unix: int) -> int:
        total = self._store.windows.total(key, length, number, unix)
        for period, hits in self._pending.items():
            if key in hits and period and period[:2] == (length, number) and unix < (number + 1) * length + period[2]:
                total += hits[key]
        return total

    def _is_valid_key(self, key: str) -> bool:
        if not (key.isascii() or key.isprintable()):  # UTF-8 cannot encode a lone surrogate
            return False
        size = len(key) if key.isascii() else len(key.encode())
        return 0 < size <= self._max_key_bytes and key[0] != RESERVED_PREFIX

    def _commit(
        self,
        inputs: DriverState,
        version: int,
        commits: int,
        period: tuple[int, int, int] | None,
        key: str,
        unsent: int,
    ) -> bool:
        pending = self._pending
        cost = 1 if period else PERMANENT_KEY_COST
        if period not in pending:
            # A copy, because other threads iterate over the original. The cost keeps that loop short.
            pending, cost = {**pending, period: {}}, len(pending) * PERMANENT_KEY_COST + cost
        hits = pending[period]
        free = self._free_keys - (0 if key in hits else cost)
        # CPython switches threads, and runs signal handlers, only at calls and loops. The next lines have none.
        if free < 0 or inputs.inputs_started != version or self._commits != commits or self._inputs is None:
            return False
        hits[key] = unsent
        self._pending = pending
        self._free_keys = free
        self._commits = commits + 1
        return True

    # The node's thread, within an input

    def record_unbuffered(self, inputs: DriverState, now: float) -> None:
        """Record an increment that took the ordinary path, and open the buffer if there are many."""
        if self._load.record_call(now) and self._inputs is None and self._is_writable():
            self._inputs, self.deadline = inputs, now + FLUSH_INTERVAL
            self._free_keys = min(MAX_BUFFERED_KEYS, self._writes.free_records)

    def flush(self, now: float) -> None:
        """Write and broadcast the buffered increments."""
        if self._inputs is not None:
            pending, self._pending = self._pending, {}
            for period, amounts in pending.items():
                self._writes.add_accepted(period, amounts, now)
            self._free_keys = 0 if self._inputs.is_disk_lagging else min(MAX_BUFFERED_KEYS, self._writes.free_records)
            if not self._is_writable():
                self._inputs, self.deadline = None, inf

    def close(self, now: float) -> None:
        """Flush, and decline further increments until the node is busy again."""
        self.flush(now)
        self._inputs, self.deadline = None, inf

    def tick(self, now: float) -> None:
        """Flush if that is due. An idle node closes the buffer, and so sets no timer."""
        if now < self.deadline:
            return
        if self._commits - self._commits_at_tick > 2:
            self.deadline = now + FLUSH_INTERVAL
            self.flush(now)
        else:
            self.close(now)
        self._commits_at_tick = self._commits

    def _is_writable(self) -> bool:
        try:
            self._writes.check_windows_writable()
        except ProtocolError:
            return False
        return True
