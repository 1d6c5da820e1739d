"""The pipeline of `AsyncClient`, whose streams run on the event loop."""

import asyncio
import math
import time
from collections.abc import AsyncGenerator, Callable, Sized
from contextlib import suppress
from typing import Any

import grpc
import grpc.aio
from google.protobuf.message import DecodeError, Message

from gossip_grpc.client.transport.pipeline.call_queue import CallNotSent, CallQueue, Prepare
from gossip_grpc.client.transport.pipeline.routing import BasePipeline
from gossip_grpc.client.transport.pipeline.rpc_errors import (
    DEADLINE_MESSAGE,
    STREAM_BROKEN_MESSAGE,
    UNDECODABLE_MESSAGE,
    PipelineRpcError,
    describe_stream_failure,
    to_rpc_status,
)
from gossip_grpc.client.transport.pipeline.stream_pool import STREAM_OPEN_TIMEOUT, StreamPool
from gossip_grpc.gen.gossip.v1 import pipeline_pb2, pipeline_pb2_grpc

BATCH_DELAY = 0.001
"""Maximum seconds that queued calls wait for others while more calls are in flight than are queued.

A message costs more than a call, so batching pays off. A single caller never waits.
"""


class AsyncPipeline(BasePipeline["_AsyncStream"]):
    """The pipeline of `AsyncClient`."""

    def __init__(self, channel: grpc.aio.Channel, prepare: Prepare, other_streams: Sized, *, shares: bool) -> None:
        super().__init__(channel, prepare, other_streams, _AsyncStream, shares=shares)

    def unary_unary(self, path: str, **coders: Any) -> Callable[..., Any]:
        """Create the callable for a unary method, as the generated stubs expect of a channel."""
        unary_rpc: Callable[..., Any] = self._channel.unary_unary(path, **coders)
        decode = coders["response_deserializer"]

        async def call(request: Any, *, timeout: float) -> Any:  # noqa: ASYNC109  gRPC's own parameter
            in_flight, is_shared = self._route_call(request)
            in_flight.append(None)
            try:
                if is_shared and (opening := self._open_if_concurrent(timeout)):
                    deadline = time.monotonic() + timeout
                    with suppress(TimeoutError):
                        async with asyncio.timeout(opening[1]):
                            await opening[0].opened.wait()
                    timeout = self._time_left(deadline)
                while is_shared and (stream := self._streams.current) is not None:
                    deadline = time.monotonic() + timeout
                    try:
                        return decode(await stream.call(path, request, timeout))
                    except CallNotSent:
                        timeout = self._on_unsent(stream, deadline)
                    except DecodeError:
                        raise PipelineRpcError(grpc.StatusCode.INTERNAL, UNDECODABLE_MESSAGE) from None
                self._prepare(request)
                return await unary_rpc(request, timeout=timeout)
            finally:
                in_flight.pop()

        return call

    async def close(self) -> None:
        """Cancel all streams and their calls."""
        for stream in self._streams.close():
            await stream.close()


class _AsyncStream:
    def __init__(self, channel: grpc.aio.Channel, prepare: Prepare, streams: StreamPool[_AsyncStream]) -> None:
        self._calls: CallQueue[asyncio.Future[bytes]] = CallQueue(prepare)
        self._loop = asyncio.get_running_loop()
        self._wake = asyncio.Event()
        self.opened = asyncio.Event()  # set once the stream is established or has failed
        self._streams = streams
        self._timer: asyncio.TimerHandle | None = None
        self._has_waited = False
        self._deadlines: dict[asyncio.Future[bytes], float] = {}
        # One timer serves all calls, because a timer costs a tenth of a call.
        self._expiry: asyncio.TimerHandle | None = None
        self._due = math.inf
        self._reader = self._loop.create_task(self._read_responses(channel))

    @property
    def is_busy(self) -> bool:
        return self._calls.is_busy

    async def call(self, method: str, request: Message, timeout: float) -> bytes:  # noqa: ASYNC109  one timer serves all
        answered: asyncio.Future[bytes] = self._loop.create_future()
        name = self._calls.add(method, request, timeout, answered)
        self._wake.set()
        deadline = self._deadlines[answered] = time.monotonic() + timeout
        if deadline < self._due:
            self._expire_at(deadline)
        try:
            return await answered
        finally:
            del self._deadlines[answered]
            if self._calls.cancel(name):
                self._wake.set()

    def _expire_at(self, due: float) -> None:
        if self._expiry is not None:
            self._expiry.cancel()
        self._due = due
        self._expiry = None if math.isinf(due) else self._loop.call_later(due - time.monotonic(), self._expire_calls)

    def _expire_calls(self) -> None:
        now = time.monotonic()
        for answered, deadline in self._deadlines.items():
            if deadline <= now and not answered.done():
                answered.set_exception(PipelineRpcError(grpc.StatusCode.DEADLINE_EXCEEDED, DEADLINE_MESSAGE))
        self._expire_at(min((deadline for deadline in self._deadlines.values() if deadline > now), default=math.inf))

    def retire(self) -> None:
        self._calls.is_draining = True
        self._wake.set()

    async def close(self) -> None:
        self._reader.cancel()
        await asyncio.wait([self._reader])

    async def _generate_requests(self) -> AsyncGenerator[pipeline_pb2.PipelineServiceCallRequest]:
        while True:
            await self._wake.wait()
            self._wake.clear()
            if self._calls.should_delay() and not self._has_waited:
                if self._timer is None:
                    self._timer = self._loop.call_later(BATCH_DELAY, self._end_batch_delay)
                continue
            self._has_waited = False
            if self._timer is not None:
                self._timer.cancel()
                self._timer = None
            while (message := self._calls.next_message()) is not None:
                yield message
            if self._calls.is_draining:
                _fail_unsent(self._calls.take_unsent())
                return

    def _end_batch_delay(self) -> None:
        self._has_waited = True
        self._wake.set()

    async def _read_responses(self, channel: grpc.aio.Channel) -> None:
        problem, in_order = STREAM_BROKEN_MESSAGE, False
        method: Any = pipeline_pb2_grpc.PipelineServiceStub(channel).Call
        call = method(self._generate_requests())
        try:
            async with asyncio.timeout(STREAM_OPEN_TIMEOUT):
                response = await call.read()
            while response is not grpc.aio.EOF:
                if not self._calls.is_established:
                    self._streams.on_established(self)
                    self.opened.set()
                self._resolve_calls(response)
                response = await call.read()
            in_order = self._calls.is_draining
        except grpc.aio.AioRpcError as failure:
            problem = describe_stream_failure(failure)
        except TimeoutError, asyncio.CancelledError:
            pass  # a cancelled task would keep the call, and so its connection, until a garbage collection
        finally:
            call.cancel()
            self._fail_calls(problem)
            self._streams.on_ended(self, in_order=in_order)
            self.opened.set()

    def _resolve_calls(self, response: pipeline_pb2.PipelineServiceCallResponse) -> None:
        for answered, outcome in self._calls.take_answers(response):
            if answered.done():
                continue
            if isinstance(outcome, bytes):
                answered.set_result(outcome)
            else:
                answered.set_exception(PipelineRpcError(*to_rpc_status(outcome)))
        self._wake.set()  # after the callers, so that their next calls join the message

    def _fail_calls(self, problem: str) -> None:
        sent, unsent = self._calls.take_all()
        self._expire_at(math.inf)
        self._wake.set()  # gRPC does not cancel the request generator when the server ends the stream
        for answered in sent:
            if not answered.done():
                answered.set_exception(PipelineRpcError(grpc.StatusCode.UNAVAILABLE, problem))
        _fail_unsent(unsent)


def _fail_unsent(unsent: list[asyncio.Future[bytes]]) -> None:
    for answered in unsent:
        if not answered.done():
            answered.set_exception(CallNotSent())
