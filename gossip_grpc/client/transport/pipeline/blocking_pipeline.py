"""The pipeline of `Client`, whose streams run in threads."""

import math
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sized
from contextvars import copy_context
from queue import Empty, SimpleQueue
from types import FrameType
from typing import Any

import grpc
import grpc.aio
from google.protobuf.message import DecodeError, Message

from gossip_grpc.client.calls import CancelToken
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
from gossip_grpc.common.platforms.waits import wait_for_item
from gossip_grpc.gen.gossip.v1 import pipeline_pb2, pipeline_pb2_grpc
from gossip_grpc.process.runtime.green_threads import create_queue

GRPC_CHANNEL_MODULE = "grpc._channel"
"""The private module whose code holds a stream's lock. If grpcio renames it, a test fails, but calls still work."""


class Pipeline(BasePipeline["_ThreadStream"]):
    """The pipeline of `Client`. It is thread-safe."""

    def __init__(self, channel: grpc.Channel, prepare: Prepare, other_streams: Sized, *, shares: bool) -> None:
        super().__init__(channel, prepare, other_streams, _ThreadStream, shares=shares)

    def unary_unary(self, path: str, **coders: Any) -> Callable[..., Any]:
        """Create the callable for a unary method, as the generated stubs expect of a channel."""
        unary_rpc: Callable[..., Any] = self._channel.unary_unary(path, **coders)
        decode = coders["response_deserializer"]

        def call(request: Any, *, timeout: float) -> Any:
            in_flight, is_shared = self._route_call(request)
            is_shared = is_shared and not (sys.is_finalizing() or may_hold_grpc_lock())
            in_flight.append(None)
            try:
                if is_shared and (opening := self._open_if_concurrent(timeout)):
                    deadline = time.monotonic() + timeout
                    opening[0].opened.wait(opening[1])
                    timeout = self._time_left(deadline)
                while is_shared and (stream := self._streams.current) is not None:
                    deadline = time.monotonic() + timeout
                    try:
                        return decode(stream.call(path, request, timeout))
                    except CallNotSent:
                        timeout = self._on_unsent(stream, deadline)
                    except DecodeError:
                        raise PipelineRpcError(grpc.StatusCode.INTERNAL, UNDECODABLE_MESSAGE) from None
                self._prepare(request)
                return unary_rpc(request, timeout=timeout)
            finally:
                in_flight.pop()

        return call

    def close(self) -> None:
        """Cancel all streams and their calls."""
        for stream in self._streams.close():
            stream.close()


def may_hold_grpc_lock() -> bool:
    """Whether a signal handler or a finalizer may have interrupted this thread while it holds a gRPC stream's lock.

    One thread delivers the events of all streams on a channel, and takes each stream's lock to do so. A pipelined call
    could therefore deadlock, but a unary RPC does not need that thread. Only the stack can tell, because gRPC also
    takes the lock in a finalizer of its own.
    """
    frame: FrameType | None = sys._getframe()  # noqa: SLF001  documented, despite its name
    while frame is not None:
        if frame.f_globals.get("__name__") == GRPC_CHANNEL_MODULE:
            return True
        frame = frame.f_back
    return False


class _ThreadStream:
    """A stream with its own thread for reading responses. One of gRPC's threads consumes the requests."""

    def __init__(self, channel: grpc.Channel, prepare: Prepare, streams: StreamPool[_ThreadStream]) -> None:
        self._calls: CallQueue[SimpleQueue[bytes | grpc.RpcError | CallNotSent]] = CallQueue(prepare)
        self._lock = threading.Lock()
        self.opened = CancelToken()  # set once the stream is established or has failed
        self._wake: SimpleQueue[None] = create_queue()
        self._streams = streams
        self._call: Any = pipeline_pb2_grpc.PipelineServiceStub(channel).Call(self._generate_requests())
        # Both threads take locks, so they inherit the context that marks a call from a finalizer as re-entrant.
        for work in (self._read_responses, self._cancel_if_not_established):
            threading.Thread(target=copy_context().run, args=[work], name="gossip-grpc pipeline", daemon=True).start()

    @property
    def is_busy(self) -> bool:
        return self._calls.is_busy

    def call(self, method: str, request: Message, timeout: float) -> bytes:
        answered: SimpleQueue[bytes | grpc.RpcError | CallNotSent] = create_queue()
        with self._lock:
            name = self._calls.add(method, request, timeout, answered)
        self._wake.put(None)
        try:
            outcome = wait_for_item(answered, None if math.isinf(timeout) else timeout)
        except BaseException as error:  # a signal handler may raise any exception
            with self._lock:
                self._calls.cancel(name)
            self._wake.put(None)
            if isinstance(error, Empty):
                raise PipelineRpcError(grpc.StatusCode.DEADLINE_EXCEEDED, DEADLINE_MESSAGE) from None
            raise
        if isinstance(outcome, bytes):
            return outcome
        raise outcome

    def retire(self) -> None:
        self._calls.is_draining = True
        self._wake.put(None)

    def close(self) -> None:
        self._call.cancel()
        self.retire()

    def _generate_requests(self) -> Iterator[pipeline_pb2.PipelineServiceCallRequest]:
        is_over = False
        while not is_over:
            for _ in range(self._wake.qsize() or 1):
                self._wake.get()
            while True:
                with self._lock:
                    message, is_over = self._calls.next_message(), self._calls.is_draining
                if message is None:
                    break
                yield message
        with self._lock:
            unsent = self._calls.take_unsent()
        for answered in unsent:
            answered.put(CallNotSent())

    def _cancel_if_not_established(self) -> None:
        self.opened.wait(STREAM_OPEN_TIMEOUT)
        with self._lock:
            if self._calls.is_established:
                return
            _, unsent = self._calls.take_all()  # first, so that nothing is sent if the node responds right now
        for answered in unsent:
            answered.put(CallNotSent())
        self._call.cancel()

    def _read_responses(self) -> None:
        problem, in_order = STREAM_BROKEN_MESSAGE, False
        try:
            for response in self._call:
                is_first = not self._calls.is_established
                with self._lock:
                    answers = list(self._calls.take_answers(response))
                if is_first:
                    self._streams.on_established(self)
                    self.opened.cancel()
                    self._wake.put(None)
                for answered, outcome in answers:
                    answered.put(outcome if isinstance(outcome, bytes) else PipelineRpcError(*to_rpc_status(outcome)))
                if self._calls.is_draining:
                    self._wake.put(None)
            in_order = self._calls.is_draining
        except grpc.RpcError as error:
            problem = describe_stream_failure(error)
        finally:
            with self._lock:
                sent, unsent = self._calls.take_all()
            self._wake.put(None)
            self._streams.on_ended(self, in_order=in_order)
            self.opened.cancel()
            for answered in sent:
                answered.put(PipelineRpcError(grpc.StatusCode.UNAVAILABLE, problem))
            for answered in unsent:
                answered.put(CallNotSent())
