"""Lets the updates of one client take turns for each key, so that they do not conflict with each other.

The queue only saves attempts: the write's condition keeps an update correct. So an update may always go ahead without
its turn, and does so when the queue has stalled. That also ends any deadlock between nested updates. There is no lock,
because a signal handler may update a key.
"""

import asyncio
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field

from gossip_grpc.client.calls import CancelToken
from gossip_grpc.client.transport.connections import DEFAULT_TIMEOUT
from gossip_grpc.process.runtime.process import ProcessLocal

MAX_FUNCTION_SECONDS = 1.0
"""For how long an update's function may hold up the queue. It may be waiting for one of the queued updates.

Functions that raise share this time, because they cause no conflict, and so waiting for them saves nothing.
"""


@dataclass(slots=True)
class _Queue:
    turns: list[Turn] = field(default_factory=list)
    advanced_at: float = field(default_factory=time.monotonic)
    written_at: float = field(default_factory=time.monotonic)
    is_in_function: bool = False
    wasted_seconds: float = 0.0  # in functions that have raised


class Turn:
    """One update's place in the queue of its key.

    Attributes:
        is_queued: whether another update was ahead at first.
        wake_up: ends the wait, from any thread.
    """

    def __init__(self, queue: _Queue, deadline: float, timeout: float) -> None:
        self.is_queued = bool(queue.turns)
        self.wake_up: Callable[[], object] = lambda: None
        self._queue = queue
        self._joined_at = time.monotonic()
        self._max_wasted_seconds = queue.wasted_seconds + MAX_FUNCTION_SECONDS
        self._deadline = deadline
        self._timeout = timeout

    def wait(self) -> None:
        """Block until the update may go ahead."""
        woken = CancelToken()
        self.wake_up = woken.cancel
        while (seconds := self._find_wait()) > 0:
            woken.wait(seconds)

    async def wait_async(self) -> None:
        """Wait until the update may go ahead."""
        woken, loop = asyncio.Event(), asyncio.get_running_loop()
        self.wake_up = lambda: loop.call_soon_threadsafe(woken.set)
        while (seconds := self._find_wait()) > 0:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await woken.wait()

    @contextmanager
    def time_function(self) -> Iterator[None]:
        """Tell the queued updates that the node has responded, and that the application's function is running."""
        self._record_step(is_in_function=True)
        started_at = time.monotonic()
        try:
            yield
        except Exception:
            self._queue.wasted_seconds += time.monotonic() - started_at
            raise
        finally:
            self._record_step(is_in_function=False)

    def _record_step(self, *, is_in_function: bool) -> None:
        if self._queue.turns[0] is self:
            self._queue.advanced_at, self._queue.is_in_function = time.monotonic(), is_in_function

    def _find_wait(self) -> float:
        queue = self._queue
        if queue.turns[0] is self or queue.wasted_seconds >= self._max_wasted_seconds:
            return 0.0
        stalls_at = queue.advanced_at + (MAX_FUNCTION_SECONDS if queue.is_in_function else self._timeout)
        # While the updates ahead succeed, another one would only conflict with them.
        half_time = (max(self._joined_at, queue.written_at) + self._deadline) / 2
        return min(min(stalls_at, half_time) - time.monotonic(), MAX_FUNCTION_SECONDS)


class UpdateQueues:
    """The running updates of one client or embedded node."""

    def __init__(self) -> None:
        self._queues: ProcessLocal[dict[str, _Queue]] = ProcessLocal(dict)

    @contextmanager
    def join_queue(self, key: str, deadline: float, timeout: float | None) -> Iterator[Turn]:
        """Hold a place in a key's queue.

        Args:
            key: the key, which need not be valid.
            deadline: the monotonic time at which the update gives up.
            timeout: seconds for which the update waits while the node does not respond to the first one.
        """
        queues, key = self._queues.get(), str(key)
        queue = queues.setdefault(key, _Queue())
        turn = Turn(queue, deadline, timeout or DEFAULT_TIMEOUT)
        queue.turns.append(turn)
        try:
            yield turn
            queue.written_at = time.monotonic()
        finally:
            queue.turns.remove(turn)
            if following := queue.turns[:1]:
                with suppress(RuntimeError):  # its event loop is closed
                    following[0].wake_up()
            elif queues.get(key) is queue:
                queues.pop(key, None)
