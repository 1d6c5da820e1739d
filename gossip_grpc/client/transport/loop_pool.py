"""The connection pool of `AsyncClient`. Each event loop has its own, because a gRPC channel belongs to one loop."""

import asyncio
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any

import grpc

from gossip_grpc.client.calls import CancelToken
from gossip_grpc.client.transport.connector import Connector
from gossip_grpc.client.transport.failures import Failure
from gossip_grpc.client.transport.pipeline.async_pipeline import AsyncPipeline
from gossip_grpc.client.transport.pool import Connection, ConnectionPool, OnEnd, OnResponse, PoolUnavailableError
from gossip_grpc.common.responses import reading
from gossip_grpc.process.runtime.green_threads import create_queue
from gossip_grpc.process.security import Credentials, tls

MAX_RESUMING_STREAMS = 8
"""Maximum streams of one loop that resume concurrently. Unlimited, a busy loop starts all and finishes none."""

LOOP_TIMEOUT, LOOP_POLL_INTERVAL = 5.0, 0.5
"""Seconds for which the monitor waits for a busy event loop, and between its checks whether the loop still runs."""

IDLE_TIMEOUT = 10.0
"""Seconds without a call or a stream after which the monitor ends its tasks in a loop, which may be awaiting them."""


class LoopPool(ConnectionPool):
    """The asyncio channels of the running event loop.

    Attributes:
        health_checks: the running checks that calls are waiting for.
        resuming: limits the streams that resume concurrently.
        stream_count: the application's streams, including those that are between two calls.
    """

    def __init__(self, connector: Connector) -> None:
        super().__init__(connector)
        self.loop = asyncio.get_running_loop()
        self.health_checks: dict[object, asyncio.Task[Failure | None]] = {}
        self.resuming = asyncio.Semaphore(MAX_RESUMING_STREAMS)
        self.stream_count = 0
        self._tasks: set[asyncio.Task[Any]] = set()

    async def close(self) -> None:
        """Close all connections, and cancel their calls. Any event loop may call this."""
        if self.loop is asyncio.get_running_loop():
            for connection in self._connections.copy().values():
                await connection.pipeline.close()
            await self._close_channels()
            await asyncio.gather(*self._tasks, return_exceptions=True)
        elif self.loop.is_closed():
            await self._close_channels()
        elif self.loop.is_running():
            for channel in self._channels:
                self._close_channel(channel)

    @contextmanager
    def count_stream(self) -> Iterator[None]:
        """Keep the monitor at work while a stream exists, even if its retries take long."""
        self.stream_count += 1
        try:
            yield
        finally:
            self.stream_count -= 1

    def bind_to_loop(self, function: Callable[[], object]) -> Callable[[], None]:
        """Return a function that schedules `function` in the pool's loop, from any thread."""
        return partial(self._schedule, function)

    def can_be_monitored(self) -> bool:
        """Whether the loop is running, and is using the client."""
        return self.loop.is_running() and (bool(self.stream_count) or time.monotonic() < self.used_at + IDLE_TIMEOUT)

    def is_established(self, connection: Connection) -> bool:
        """Read the channel's state, which gRPC allows in any thread."""
        return connection.handle.channel.get_state() is grpc.ChannelConnectivity.READY

    def invoke[T](self, function: Callable[[], T]) -> T:
        """Call the function in the loop."""

        async def call() -> T:
            return function()

        return self._wait_for_task(call, LOOP_TIMEOUT)

    def call_once(self, method: Any, request: object, timeout: float) -> tuple[Any, Any]:
        """Make the call in a task of the loop."""

        async def send() -> tuple[Any, Any]:
            self.connector.check_open()
            call = method(request, timeout=timeout)
            return await call, tuple(await call.trailing_metadata())

        return self._wait_for_task(send, timeout + LOOP_TIMEOUT)

    def read_in_background(
        self, method: Any, request: object, ending: CancelToken, on_response: OnResponse, on_end: OnEnd
    ) -> None:
        """Read the stream in a task of the loop."""

        async def read_responses() -> None:
            try:
                call = method(request)
                ending.set_callback(self.bind_to_loop(call.cancel))
                async with reading(call) as responses:
                    async for response in responses:
                        on_response(response)
            except grpc.RpcError as error:
                on_end(error)
            except asyncio.CancelledError, grpc.aio.UsageError:  # the call was cancelled, or the channel is closed
                on_end(None)
            else:
                on_end(None)

        self._schedule(partial(self._start_task, read_responses))

    def _wait_for_task[T](self, work: Callable[[], Coroutine[Any, Any, T]], timeout: float) -> T:
        finished: SimpleQueue[asyncio.Task[T]] = create_queue()

        def report(task: asyncio.Task[T]) -> None:
            if not task.cancelled():
                task.exception()  # the monitor may have stopped waiting, and asyncio would then log the error
            finished.put(task)

        self._schedule(lambda: self._start_task(work).add_done_callback(report))
        deadline = time.monotonic() + timeout
        while True:
            try:
                return finished.get(timeout=LOOP_POLL_INTERVAL).result()
            except asyncio.CancelledError:
                raise PoolUnavailableError from None
            except Empty:
                if not self.loop.is_running() or time.monotonic() >= deadline:
                    raise PoolUnavailableError from None

    def _start_task[T](self, work: Callable[[], Coroutine[Any, Any, T]]) -> asyncio.Task[T]:
        task = self.loop.create_task(work())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _close_channels(self) -> None:
        for channel in self._channels:
            await channel.close(None)

    def _create_channel(self, address: str, options: tls.Options, credentials: Credentials | None) -> grpc.aio.Channel:
        return tls.connect_async(address, options, credentials)

    def _create_pipeline(self, channel: Any) -> AsyncPipeline:
        return AsyncPipeline(channel, self.connector.session.attach, self.streams, shares=not self.connector.tracing)

    def _close_channel(self, channel: grpc.aio.Channel) -> None:
        self._schedule(lambda: self._start_task(partial(channel.close, None)))

    def _schedule(self, function: Callable[[], object]) -> None:
        with suppress(RuntimeError):  # the loop is closed, and its calls with it
            self.loop.call_soon_threadsafe(function)
