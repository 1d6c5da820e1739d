"""The buffer between a stream's readers and its worker. It decides when the worker fetches, and performs no IO.

It has no lock, because a signal handler may close the stream. thread_buffer.py and task_buffer.py add the workers.
"""

from collections import deque
from collections.abc import Callable, Iterable
from enum import Enum, auto
from typing import Any

MAX_READ_AHEAD = 100
"""Maximum items that a worker buffers before a woken reader runs. The source already had them in memory."""


class Buffering(Enum):
    """How far a worker runs ahead of its readers."""

    PAGES = auto()
    """A listing. A page is fetched only when a reader finds the buffer empty."""
    EVENTS = auto()
    """A watch or a subscription. While a reader waits, up to `MAX_READ_AHEAD` items are fetched."""
    LATEST = auto()
    """A state. From the first read on, the worker follows the source, and each item replaces the previous one."""


class ReadBuffer[T]:
    """The state that readers and the worker share.

    Attributes:
        waiters: one function for each waiting reader, which wakes it.
        batches: the number of batches received.
        is_requested: whether a reader has asked for an item. It stays set after a timeout, so that polling works.
        is_live: whether the node has started the stream.
        is_finished: whether the source has ended, with `error` if it failed.
        is_closed: whether the application has closed the stream.
    """

    def __init__(self, buffering: Buffering) -> None:
        self.buffering = buffering
        self.items: deque[T] = deque(maxlen=1 if buffering is Buffering.LATEST else None)
        self.waiters: set[Callable[[], object]] = set()
        self.batches = 0
        self.error: Exception | None = None
        self.is_requested = self.is_live = self.is_finished = self.is_closed = False

    # For the worker

    def needs_items(self) -> bool:
        """Whether the worker should fetch another batch."""
        if self.is_finished or self.is_closed:
            return False
        if self.buffering is Buffering.LATEST and self.batches:
            return True
        limit = 1 if self.buffering is Buffering.PAGES else MAX_READ_AHEAD
        return (self.is_requested or bool(self.waiters)) and len(self.items) < limit

    def add(self, batch: Iterable[T]) -> None:
        """Pass the items of one response to the readers."""
        self.batches += 1
        added = list(batch)
        self.items.extend(added)
        if not (added and _precedes_start(added[-1])):
            self.is_live = True
        self.is_requested = False
        self.wake_readers()

    def finish(self, error: Exception | None = None) -> None:
        """Record the end of the source. Its first error is kept."""
        self.error = self.error or error
        self.is_finished = True
        self.wake_readers()

    def wake_readers(self) -> None:
        """Let each waiting reader check its condition again."""
        for wake in self.waiters.copy():
            wake()

    # For readers

    def is_readable(self) -> bool:
        """Whether a read would return or raise without waiting."""
        return bool(self.items) or self.is_finished or self.is_closed

    def check_open(self) -> None:
        """Raise EOFError or the source's error if no item will follow."""
        if self.is_closed:
            raise EOFError("the stream is closed")
        if self.is_finished and not self.items:
            # Every later read raises the error again, so that a failed stream never looks complete.
            raise self.error or EOFError("the stream has ended")

    def has_started(self) -> bool:
        """Whether the stream is live, or never will be."""
        return self.is_live or self.is_finished or self.is_closed

    def check_live(self) -> None:
        """Raise EOFError or the source's error if the stream has ended before it was live."""
        if self.is_live:
            return
        if self.is_closed:
            raise EOFError("the stream is closed")
        if self.error is not None:
            raise self.error


def timeout_error() -> TimeoutError:
    """Build the error of a wait whose deadline has passed."""
    return TimeoutError("nothing arrived within the timeout; the stream is still open")


def _precedes_start(item: Any) -> bool:
    """A node that is still syncing sends SYNC without a token before it starts the stream."""
    return getattr(item, "kind", "") == "sync" and not item.token
