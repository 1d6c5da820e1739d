"""Serves the peers' streams of calls (peers/call_streams.py). Each call is checked like a unary one."""

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import suppress
from typing import Any

from gossip_grpc.errors import LimitError, LocalError, ProtocolError, Reason
from gossip_grpc.gen.gossip.v1.peer_pb2 import CallsRequest, CallsResponse, StreamedCall
from gossip_grpc.node.calls.caller import Caller
from gossip_grpc.node.peers.call_streams import CallQueue
from gossip_grpc.node.peers.channels import DECIDE, PUSH
from gossip_grpc.node.server.methods import MethodTable
from gossip_grpc.node.server.transport.statuses import status_of

MAX_OPEN_CALLS, MAX_OPEN_BYTES = 12_000, 64 << 20
"""The calls in progress on one stream, which are mostly waiters for locks, and the bytes of their requests."""

MAX_UNREAD_BYTES = 32 << 20
"""The bytes of queued responses from which a stream ends, because its peer does not read them."""


class _StreamedCaller:
    """The caller of the stream, with the deadline of one call."""

    def __init__(self, caller: Caller, seconds: float) -> None:
        self._caller, self._deadline = caller, time.monotonic() + (seconds if seconds > 0 else 0.0)

    def time_remaining(self) -> float:
        return max(self._deadline - time.monotonic(), 0.0)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._caller, name)


class _ServedStream:
    def __init__(self, methods: MethodTable, caller: Caller) -> None:
        self.responses = CallQueue()
        self._methods = methods
        self._caller = caller
        self._loop = asyncio.get_running_loop()
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._open_bytes = 0
        self._is_draining = False

    async def read_calls(self, requests: AsyncIterator[CallsRequest]) -> None:
        try:
            with suppress(ProtocolError):
                async for request in requests:
                    for call in request.calls:
                        self._start_call(call)
        finally:
            self.cancel_calls()

    def _start_call(self, call: StreamedCall) -> None:
        if (task := self._tasks.pop(call.id, None)) is not None:
            task.cancel()
        if call.method:
            # unsupervised: its caller gets its error
            task = asyncio.Task(self._serve_call(call), loop=self._loop, eager_start=True)
            if not task.done():
                self._tasks[call.id] = task

    async def _serve_call(self, call: StreamedCall) -> None:
        number, method, body = call.id, call.method, call.body
        self._open_bytes += len(body)
        try:
            if method not in (PUSH, DECIDE):
                raise LocalError("this method cannot be called on a stream", reason=Reason.NOT_IMPLEMENTED)
            if method == DECIDE and (len(self._tasks) >= MAX_OPEN_CALLS or self._open_bytes > MAX_OPEN_BYTES):
                raise LimitError(
                    f"{len(self._tasks):,} calls of this node are waiting at the deciding member; retry shortly",
                    reason=Reason.DECISION_LIMIT,
                )
            response = await self._methods.handle_unary(
                method, body, _StreamedCaller(self._caller, call.timeout_seconds)
            )
            self.responses.add(StreamedCall(id=number, body=response.SerializeToString()))
        except ProtocolError as error:
            self.responses.add(StreamedCall(id=number, status=status_of(error).SerializeToString()))
        finally:
            self._open_bytes -= len(body)
            self._tasks.pop(number, None)
            if self.responses.size > MAX_UNREAD_BYTES:
                self.cancel_calls()
            elif self._is_draining:
                self.drain()

    def drain(self) -> None:
        """End the stream once it has no call in progress."""
        self._is_draining = True
        if not self._tasks:
            self.responses.close()

    def cancel_calls(self) -> None:
        """End the stream now."""
        self.responses.close()
        while self._tasks:
            self._tasks.popitem()[1].cancel()


class StreamedCalls:
    """The streams that peers have opened to one node.

    Attributes:
        methods: the peer listener's, once that exists.
    """

    def __init__(self) -> None:
        self.methods: MethodTable
        self._streams: set[_ServedStream] = set()

    async def serve(self, requests: AsyncIterator[CallsRequest], caller: Caller) -> AsyncGenerator[CallsResponse]:
        """Yield the responses to a stream's calls. Its end cancels those in progress."""
        self._streams.add(stream := _ServedStream(self.methods, caller))
        # unsupervised: its end closes the stream
        reader = asyncio.create_task(stream.read_calls(requests))
        try:
            yield CallsResponse()
            while calls := await stream.responses.take():
                yield CallsResponse(calls=calls)
        finally:
            self._streams.remove(stream)
            reader.cancel()
            stream.cancel_calls()

    def drain(self) -> None:
        """End each stream once it is idle, so that it does not delay the node's stop."""
        for stream in self._streams:
            stream.drain()
