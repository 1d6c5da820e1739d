"""Carries the votes and the forwarded calls to one member over one stream, in batches. A call needs no task of its own.

A link would not do: it leads only to a neighbour, and delays or drops its frames under load. Nothing is sent until the
member has responded on the stream. server/transport/streamed_calls.py is the other end.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from math import inf
from typing import Any

import grpc
import grpc.aio
from google.protobuf.message import DecodeError
from google.rpc.status_pb2 import Status

from gossip_grpc.gen.gossip.v1.peer_pb2 import CallsRequest, CallsResponse, StreamedCall
from gossip_grpc.process.runtime.tasks import TaskSupervisor, is_cancelled

DETAILS_KEY = "grpc-status-details-bin"
"""The trailing metadata key under which a node sends error details."""

MAX_STREAMED_BYTES = 256 << 10
"""A larger request would delay the others. A message takes no further call beyond this size."""

REOPEN_INTERVAL = 1.0
"""The least seconds between two attempts to open a stream."""

_CALLS = "/gossip.v1.PeerService/Calls"
_CODES = {code.value[0]: code for code in grpc.StatusCode}

type OnResult = Callable[[bytes | grpc.aio.AioRpcError], None]
"""Gets a response, or the error that a unary call would have raised. It must not raise."""


class CallQueue:
    """The calls or the responses that wait for the next message of a stream.

    Attributes:
        size: the bytes of their bodies.
    """

    def __init__(self) -> None:
        self.size = 0
        self._is_closed = False
        self._calls: dict[int, StreamedCall] = {}
        self._has_news = asyncio.Event()

    def add(self, call: StreamedCall) -> None:
        """Queue a call or a response, unless the stream has ended."""
        if self._is_closed:
            return
        self._calls[call.id] = call
        self.size += len(call.body)
        self._has_news.set()

    def remove(self, number: int) -> bool:
        """Take a call back. Returns False if it has been sent."""
        if (call := self._calls.pop(number, None)) is not None:
            self.size -= len(call.body)
        return call is not None

    def close(self) -> None:
        """End the stream after the queued calls."""
        self._is_closed = True
        self._has_news.set()

    async def take(self) -> list[StreamedCall]:
        """Wait for the content of a message, which is empty once the queue is closed."""
        while not (self._calls or self._is_closed):
            self._has_news.clear()
            await self._has_news.wait()
        taken, limit = [], self.size - MAX_STREAMED_BYTES
        for call in self._calls.values():
            if self.size <= limit:
                break
            taken.append(call)
            self.size -= len(call.body)
        for call in taken:
            del self._calls[call.id]
        return taken


class CallStream:
    """The calling side of one channel's stream."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self.is_open = False
        self._start: Any = channel.stream_stream(_CALLS, CallsRequest.SerializeToString, CallsResponse.FromString)
        self._loop = asyncio.get_running_loop()
        self._queue = CallQueue()
        self._ids = count(1)
        self._open_calls: dict[int, OnResult] = {}
        self._opens_at = -inf
        self._is_settled = asyncio.Event()  # the last attempt to open it has succeeded or failed

    def begin_opening(self, background: TaskSupervisor) -> None:
        """Open the stream in the background, unless it is open, or has just failed."""
        if self._loop.time() >= self._opens_at:
            self._opens_at = inf
            self._is_settled.clear()
            background.run("calling peers", self._run, ends=True)

    async def wait_settled(self, seconds: float) -> None:
        """Wait for the result of `begin_opening`."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._is_settled.wait()

    def start_call(self, method: str, request: bytes, seconds: float, on_result: OnResult) -> int:
        """Begin a call on the open stream, and return its number. The caller must cancel it at its deadline."""
        number = next(self._ids)
        self._open_calls[number] = on_result
        self._queue.add(StreamedCall(id=number, method=method, body=request, timeout_seconds=seconds))
        return number

    def cancel_call(self, number: int) -> bool:
        """Give up a call. Returns False if it has had its result."""
        if (is_open := self._open_calls.pop(number, None) is not None) and not self._queue.remove(number):
            self._queue.add(StreamedCall(id=number))
        return is_open

    async def call(self, method: str, request: bytes, seconds: float) -> bytes:
        """Make a call on the open stream, which fails as a unary one does."""
        result: asyncio.Future[bytes | grpc.aio.AioRpcError] = self._loop.create_future()

        def on_result(found: bytes | grpc.aio.AioRpcError | None = None) -> None:
            if not result.done():
                late = grpc.StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded"
                result.set_result(_build_error(*late) if found is None else found)

        number = self.start_call(method, request, seconds, on_result)
        # unsupervised: it only completes a future
        timer = self._loop.call_later(seconds, on_result)
        try:
            if isinstance(found := await result, bytes):
                return found
            raise found
        finally:
            timer.cancel()
            self.cancel_call(number)

    async def _run(self) -> None:
        self._queue, writer, stream = CallQueue(), None, None
        try:
            stream = self._start()
            while (message := await stream.read()) is not grpc.aio.EOF:
                if writer is None:
                    # unsupervised: a failed write ends the stream
                    writer = self._loop.create_task(self._write(stream))
                    self.is_open = True
                    self._is_settled.set()
                for call in message.calls:
                    result = _decode_status(call.status) if call.status else call.body
                    if (on_result := self._open_calls.pop(call.id, None)) is not None:
                        on_result(result)
        except grpc.aio.AioRpcError, grpc.aio.UsageError, DecodeError, asyncio.CancelledError:
            if is_cancelled():
                raise
        finally:
            self.is_open, self._opens_at = False, self._loop.time() + REOPEN_INTERVAL
            self._is_settled.set()
            for one in filter(None, (writer, stream)):
                one.cancel()
            while self._open_calls:
                self._open_calls.popitem()[1](
                    _build_error(grpc.StatusCode.UNAVAILABLE, "the stream of calls has ended")
                )

    async def _write(self, stream: Any) -> None:
        with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
            while True:
                await stream.write(CallsRequest(calls=await self._queue.take()))


def _decode_status(raw: bytes) -> grpc.aio.AioRpcError:
    status = Status.FromString(raw)
    return _build_error(_CODES.get(status.code, grpc.StatusCode.UNKNOWN), status.message, (DETAILS_KEY, raw))


def _build_error(code: grpc.StatusCode, details: str, *trailers: tuple[str, bytes]) -> grpc.aio.AioRpcError:
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata(*trailers), details)
