"""Fills the buffer of an asynchronous stream from a task, on the event loop of its first reader."""

import asyncio
import time
from collections.abc import AsyncGenerator, Callable, Iterable
from contextlib import suppress

from gossip_grpc.client.streaming.read_buffer import Buffering, ReadBuffer, timeout_error
from gossip_grpc.errors import GossipError


class TaskBuffer[T](ReadBuffer[T]):
    """Advances an asynchronous source in a task."""

    def __init__(self, source: AsyncGenerator[Iterable[T]], buffering: Buffering) -> None:
        super().__init__(buffering)
        self._source = source
        self._loop: asyncio.AbstractEventLoop | None = None
        self._fetching: asyncio.Task[None] | None = None
        self._closing: asyncio.Task[None] | None = None

    async def wait(self, condition: Callable[[], bool], deadline: float | None) -> None:
        """Request items until a condition holds. Raises TimeoutError at the deadline, which is a monotonic time."""
        loop = asyncio.get_running_loop()
        self._loop = self._loop or loop
        woken = asyncio.Event()
        try:
            self.waiters.add(woken.set)
            async with asyncio.timeout(None if deadline is None else deadline - time.monotonic()):
                while not condition():
                    if self._loop is not loop:
                        raise GossipError("this stream was first read in another event loop; open a new one here")
                    self.is_requested = True
                    if self._fetching is None or self._fetching.done():
                        self._fetching = loop.create_task(self._fetch_batches())
                    woken.clear()
                    await woken.wait()
        except TimeoutError:
            raise timeout_error() from None
        finally:
            self.waiters.discard(woken.set)

    def close(self) -> None:
        """Close the stream, from any thread."""
        self.is_closed = True
        self._call_soon(self._start_closing)

    async def aclose(self) -> None:
        """Close the stream. On its own event loop, also wait until the source is closed."""
        if self._loop is asyncio.get_running_loop():
            self.is_closed = True
            await asyncio.shield(self._start_closing())
        else:
            self.close()

    def abandon(self) -> None:
        """Stop the worker. The event loop then finalizes the source, like any asynchronous generator."""
        if self._fetching is not None and not self._fetching.done():
            self._call_soon(self._fetching.cancel)

    def _call_soon(self, function: Callable[[], object]) -> None:
        if self._loop is not None:
            with suppress(RuntimeError):  # the loop is closed, and the source with it
                self._loop.call_soon_threadsafe(function)

    def _start_closing(self) -> asyncio.Task[None]:
        self.wake_readers()
        self._closing = self._closing or asyncio.create_task(self._close_source())
        return self._closing

    async def _close_source(self) -> None:
        if self._fetching is not None and self._fetching.cancel():
            await asyncio.wait([self._fetching])
        await self._source.aclose()

    async def _fetch_batches(self) -> None:
        try:
            while self.needs_items():
                self.add(await anext(self._source))
        except StopAsyncIteration:
            self.finish()
        except Exception as error:  # noqa: BLE001  the reader raises it
            self.finish(error)
        except asyncio.CancelledError:
            self.finish(GossipError("the task behind this stream was cancelled; open a new stream"))
            raise
