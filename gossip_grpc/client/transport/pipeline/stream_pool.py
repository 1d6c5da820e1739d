"""Opens and replaces the streams of one channel."""

import threading
import time
from collections.abc import Callable
from typing import Protocol

from gossip_grpc.client.transport.backoff import add_jitter
from gossip_grpc.common.backoff import Backoff

STREAM_OPEN_TIMEOUT = 5.0
"""Seconds within which the node must send its first response on a stream."""

POOL_LOCK_TIMEOUT = 0.25
"""Seconds that a call waits for the replacement of a stream, before it is sent as a unary RPC.

The wait is bounded because a finalizer may make a call in a thread of the new stream, while that thread is starting and
the thread that holds the lock is waiting for it.
"""

STREAM_OPEN_WAIT = 1.0
"""Seconds after opening a stream during which calls wait for it, each for at most a quarter of its timeout."""

REOPEN_BACKOFF = Backoff(1.0, 600.0)
"""The backoff before a failed stream is replaced."""


class PipelineStream(Protocol):
    """What a pool needs of a stream."""

    @property
    def is_busy(self) -> bool: ...

    def retire(self) -> None: ...


class StreamPool[S: PipelineStream]:
    """The streams of one channel, at most one of which accepts calls. It is thread-safe, and performs no IO.

    The backoff before a new stream grows with each failed stream, and is reset by one that closes normally.

    Args:
        make: opens a stream, which must then call `on_established` and `on_ended`.

    Attributes:
        current: the stream that accepts calls, if any.
        is_closed: whether the pool has stopped opening streams.
    """

    def __init__(self, make: Callable[[StreamPool[S]], S]) -> None:
        self.current: S | None = None
        self.is_closed = False
        self._stream_factory = make
        self._lock = threading.Lock()
        self._open: set[S] = set()
        self._pending: S | None = None  # becomes `current` once it is established
        self._failures = 0
        self._retry_at = 0.0
        self._opened_at = 0.0

    def open(self) -> None:
        """Open a stream, unless one exists or another thread is opening one."""
        if self._lock.locked():
            return
        with self._lock:
            if self.current is None and self._pending is None:
                self._opened_at = time.monotonic()
                self._pending = self._open_stream()

    def pending_stream(self, timeout: float) -> tuple[S, float] | None:
        """Return the stream that is being opened, and how long a call with this timeout should wait for it."""
        left = self._opened_at + STREAM_OPEN_WAIT - time.monotonic()
        if (stream := self._pending) is None or self._failures or left <= 0:
            return None
        return stream, min(left, timeout / 4)

    def on_established(self, stream: S) -> None:
        """Start using a stream on which the node has responded."""
        with self._lock:
            if self._pending is stream:
                self.current, self._pending = stream, None

    def release_stream(self, stream: S) -> None:
        """Stop using a stream. A busy one is replaced by a new stream, which queues calls until it is established."""
        is_locked = False
        try:
            is_locked = self._lock.acquire(timeout=POOL_LOCK_TIMEOUT)
            if self.current is stream:
                self.current = self._open_stream() if is_locked and stream.is_busy else None
        finally:
            if is_locked:
                self._lock.release()

    def on_ended(self, stream: S, *, in_order: bool) -> None:
        with self._lock:
            self._open.discard(stream)
            self._failures = 0 if in_order else self._failures + 1
            self._retry_at = 0.0 if in_order else time.monotonic() + add_jitter(REOPEN_BACKOFF.delay(self._failures))
            if self._pending is stream:
                self._pending = None
            if self.current is stream:
                self.current = None

    def close(self) -> list[S]:
        """Stop opening streams, and return those that are still open."""
        self.is_closed = True
        return list(self._open)

    def _open_stream(self) -> S | None:
        if self.is_closed or time.monotonic() < self._retry_at:
            return None
        stream = self._stream_factory(self)
        self._open.add(stream)
        return stream
