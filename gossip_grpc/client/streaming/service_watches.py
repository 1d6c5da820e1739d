"""The streams of `watch_service`. A list is a state, so a slow reader gets the current one and skips the rest."""

import asyncio
import math
import time
from collections.abc import AsyncGenerator, Generator, Iterable

from gossip_grpc.client import arguments as checked
from gossip_grpc.client.calls import CancelToken
from gossip_grpc.client.operations.instance_lists import current_list, seconds_until_expiry
from gossip_grpc.client.results import InstanceList
from gossip_grpc.client.streaming.read_buffer import Buffering
from gossip_grpc.client.streaming.readers import AsyncResultStream, ResultStream

CATCH_UP_PAUSE, MAX_CATCH_UP_PAUSES = 0.02, 25
"""A reader that has blocked its event loop leaves responses in gRPC's buffers. So its next read first lets them in,
until none has arrived for this many seconds."""


class _Read:
    """The waits of one read, which also ends when the reader's last list expires."""

    def __init__(self, last: InstanceList, timeout: float | None) -> None:
        self._last = last
        self._is_last_wait = False
        self._deadline = time.monotonic() + (math.inf if timeout is None else checked.check_seconds("timeout", timeout))

    def time_left(self) -> float:
        return max(self._deadline - time.monotonic(), 0)

    def next_wait(self) -> float | None:
        time_left, until_expiry = self.time_left(), seconds_until_expiry(self._last)
        self._is_last_wait = time_left <= until_expiry  # decided here, because a test may have frozen the clock
        seconds = min(time_left, until_expiry)
        return None if seconds == math.inf else seconds

    def on_timeout(self, error: TimeoutError) -> InstanceList | None:
        """Return the successor of an expired list, or None to wait again."""
        if (found := current_list(self._last)) is not self._last:
            return found
        if self._is_last_wait:
            raise error
        return None


class ServiceWatch(ResultStream[InstanceList]):
    """Yields the current instances of a service whenever they differ from those that the reader has."""

    def __init__(self, source: Generator[Iterable[InstanceList]], ending: CancelToken) -> None:
        super().__init__(source, ending, Buffering.LATEST)
        self._last = InstanceList()

    def read(self, timeout: float | None = None) -> InstanceList:
        """Return the next list; see `ResultStream.read`."""
        read, found = _Read(self._last, timeout), None
        while found is None:
            try:
                found = super().read(read.next_wait())
            except TimeoutError as error:
                found = read.on_timeout(error)
        self._last = current_list(found)
        return self._last

    def __next__(self) -> InstanceList:
        return self._read_next()  # a buffered list may have expired


class AsyncServiceWatch(AsyncResultStream[InstanceList]):
    """The asyncio form of `ServiceWatch`."""

    def __init__(self, source: AsyncGenerator[Iterable[InstanceList]]) -> None:
        super().__init__(source, Buffering.LATEST)
        self._last = InstanceList()
        self._returned_at: float | None = None  # None once the next read has begun

    async def read(self, timeout: float | None = None) -> InstanceList:  # noqa: ASYNC109  as in the base class
        """Return the next list; see `AsyncResultStream.read`."""
        read, found = _Read(self._last, timeout), None
        if self._returned_at is not None and time.monotonic() - self._returned_at > CATCH_UP_PAUSE:
            self._returned_at = None  # only once, or a reader that cancels each read early would never get a list
            await self._catch_up(read)
        while found is None:
            try:
                found = await super().read(read.next_wait())
            except TimeoutError as error:
                found = read.on_timeout(error)
        self._last, self._returned_at = current_list(found), time.monotonic()
        return self._last

    async def __anext__(self) -> InstanceList:
        return await self._read_next()  # a buffered list may have expired

    async def _catch_up(self, read: _Read) -> None:
        for _ in range(MAX_CATCH_UP_PAUSES):
            before, started = self._buffer.batches, time.perf_counter()
            await asyncio.sleep(0)
            if time.perf_counter() != started:  # no timer would fire if the application's test has frozen the clocks
                await asyncio.sleep(min(CATCH_UP_PAUSE, read.time_left()))
            if self._buffer.batches == before:
                return
