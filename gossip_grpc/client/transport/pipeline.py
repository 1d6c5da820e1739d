"""Pipelines unary calls over one stream, as Redis clients pipeline their commands.

A unary RPC costs gRPC several times as much CPU as the node needs for a write. So when a client's calls overlap, it
opens a stream to the node and sends them there. All queued calls go out in one message. Nothing is sent until the node
has responded on the stream, so an old node or a buffering proxy never leaves a call's outcome unknown. Calls wait
briefly for that response, and then fall back to unary RPCs.

A lone call is a unary RPC, because a message on a stream passes through more threads. So is a call that waits for a
lock, which would keep its stream open long after that has been replaced, and so use up its host's quota of streams.

Proxies limit the size and the duration of a request. The client therefore closes a stream before it gets too large, and
the node asks it to close one before it gets too old. A busy stream is replaced immediately, and its successor takes the
calls that did not fit.

The pipelines act as gRPC channels and raise gRPC's errors, so the rest of the client does not know how a call was sent.
"""

import asyncio
import itertools
import math
import sys
import threading
import time
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterator, Sized
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from queue import Empty, SimpleQueue
from types import FrameType
from typing import Any, Protocol

import grpc
import grpc.aio
from google.protobuf.message import DecodeError, Message
from google.rpc.status_pb2 import Status

from gossip_grpc.client.calls import CancelToken
from gossip_grpc.client.schema import is_waiter
from gossip_grpc.client.transport.backoff import add_jitter
from gossip_grpc.common.backoff import Backoff
from gossip_grpc.common.platforms.waits import wait_for_item
from gossip_grpc.gen.gossip.v1 import pipeline_pb2, pipeline_pb2_grpc
from gossip_grpc.process.runtime.green_threads import create_queue

MAX_PIPELINED_REQUEST_BYTES = 64 << 10
"""A larger request is sent as a unary RPC, because it would delay the other calls."""

BATCH_DELAY = 0.001
"""Maximum seconds that queued calls wait for others while more calls are in flight than are queued.

A message costs more than a call, so batching pays off. A single caller never waits.
"""

MAX_CALLS_PER_MESSAGE = 100
"""Maximum number of calls in one message."""

MAX_STREAM_BYTES = 1_000_000
"""Maximum bytes sent on one stream. nginx rejects a request body over 1 MiB, which would fail all calls in it."""

CALL_OVERHEAD_BYTES = 50
"""Upper bound on the bytes that a call adds to its request and method name."""

BUSY_CALL_COUNT = 8
"""Concurrent calls that make a stream busy. As unary RPCs, they would queue ahead of other clients' calls in gRPC."""

STREAM_OPEN_TIMEOUT = 5.0
"""Seconds within which the node must send its first response on a stream."""

POOL_LOCK_TIMEOUT = 0.25
"""Seconds that a call waits for the replacement of a stream, before it is sent as a unary RPC.

The wait is bounded because a finalizer may make a call in a thread of the new stream, while that thread is starting and
the thread that holds the lock is waiting for it.
"""

GRPC_CHANNEL_MODULE = "grpc._channel"
"""The private module whose code holds a stream's lock. If grpcio renames it, a test fails, but calls still work."""

STREAM_OPEN_WAIT = 1.0
"""Seconds after opening a stream during which calls wait for it, each for at most a quarter of its timeout."""

MIN_CONCURRENT_CALLS = 2
"""The calls in flight from which they share a stream."""

MAX_LASTING_CALLS = 500
"""Further waiters are pipelined once a client has this many waiters and streams.

A connection carries 1,000 calls. If waiters took all of them, the release that they wait for could not be sent.
"""

REOPEN_BACKOFF = Backoff(1.0, 600.0)
"""The backoff before a failed stream is replaced."""

STREAM_BROKEN_MESSAGE, CHANNEL_CLOSED_MESSAGE, DEADLINE_MESSAGE = (
    "the pipeline stream has ended",
    "Channel closed!",
    "Deadline Exceeded",
)
UNDECODABLE_MESSAGE = "the response cannot be decoded"
"""Messages of errors that originate in the client."""

_CODES: dict[int, grpc.StatusCode] = {code.value[0]: code for code in grpc.StatusCode}


class CallNotSent(Exception):  # noqa: N818  not an error: the call is resent
    """The stream ended before the call was sent."""


type Prepare = Callable[[Message], None]
"""A hook that is called with each request right before it is sent."""


type _Call = tuple[int, str, Message, float]
"""A call's id, method, request and timeout."""


class CallQueue[W]:
    """The queued and in-flight calls of one stream, each with its waiter. It performs no IO."""

    def __init__(self, prepare: Prepare) -> None:
        self._prepare = prepare
        self._ids = itertools.count(1)
        self._queue: deque[_Call] = deque()
        self._cancelled: list[int] = []
        self._waiters: dict[int, W] = {}
        self._bytes_left = MAX_STREAM_BYTES
        self._had_many_calls = False
        self.is_established = False
        """Whether the node has responded on the stream. Nothing is sent until then."""
        self.is_draining = False
        """Whether the stream has stopped accepting calls."""

    def add(self, method: str, request: Message, timeout: float, waiter: W) -> int:
        """Queue a call, and return its id.

        Raises:
            CallNotSent: the stream is draining.
        """
        if self.is_draining:
            raise CallNotSent
        call_id = next(self._ids)
        self._waiters[call_id] = waiter
        self._queue.append((call_id, method, request, timeout))
        if len(self._waiters) >= BUSY_CALL_COUNT:
            self._had_many_calls = True
        return call_id

    def cancel(self, call_id: int) -> bool:
        """Abandon a call. Returns whether it was still waiting for its response."""
        if self._waiters.pop(call_id, None) is None:
            return False
        self._cancelled.append(call_id)
        return True

    def should_delay(self) -> bool:
        """Whether to wait for a larger batch, because more calls are in flight than are queued."""
        return len(self._waiters) > 2 * len(self._queue) and not (self._cancelled or self.is_draining)

    def next_message(self) -> pipeline_pb2.PipelineServiceCallRequest | None:
        """Build a message from as many queued calls as fit. Returns None if there is nothing to send.

        The stream starts draining when a call would exceed its byte limit.
        """
        queue = self._queue
        if self._bytes_left <= 0 or not self.is_established or not (queue or self._cancelled):
            return None
        cancelled, self._cancelled = self._cancelled, []
        self._bytes_left -= CALL_OVERHEAD_BYTES * len(cancelled)
        message = pipeline_pb2.PipelineServiceCallRequest(cancelled_ids=cancelled)
        add = message.calls.add
        for _ in range(min(len(queue), MAX_CALLS_PER_MESSAGE)):
            call_id, method, request, timeout = queue[0]
            if call_id in self._waiters:
                self._prepare(request)
                raw = request.SerializeToString()
                self._bytes_left -= len(raw) + len(method) + CALL_OVERHEAD_BYTES
                if self._bytes_left <= 0:
                    self.is_draining = True
                    break
                add(id=call_id, method=method, request=raw, timeout_ms=_to_timeout_ms(timeout))
            queue.popleft()
        return message

    @property
    def is_busy(self) -> bool:
        """Whether the stream has carried enough traffic to be worth replacing immediately."""
        return (self._had_many_calls and self.is_established) or self._bytes_left < MAX_STREAM_BYTES // 2

    def take_unsent(self) -> list[W]:
        """Remove the queued calls of a draining stream, and return their waiters."""
        queue, self._queue = self._queue, deque()
        return [self._waiters.pop(call_id) for call_id, *_ in queue if call_id in self._waiters]

    def take_answers(self, response: pipeline_pb2.PipelineServiceCallResponse) -> Iterator[tuple[W, bytes | Status]]:
        """Yield the waiter of each call that a message completes, with the call's response or error status."""
        self.is_established = True
        if response.closing:
            self.is_draining = True
        take = self._waiters.pop
        for answer in response.answers:
            if (waiter := take(answer.id, None)) is not None:
                yield waiter, Status.FromString(answer.status) if answer.HasField("status") else answer.response

    def take_all(self) -> tuple[list[W], list[W]]:
        """Remove all calls after the stream has ended. Returns the waiters of the sent and of the unsent calls."""
        self.is_draining = True
        unsent = self.take_unsent()
        sent = list(self._waiters.values())
        self._waiters.clear()
        return sent, unsent


class _PipelineStream(Protocol):
    @property
    def is_busy(self) -> bool: ...

    def retire(self) -> None: ...


class StreamPool[S: _PipelineStream]:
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


class _BasePipeline[S: _PipelineStream]:
    """A channel that moves its unary calls onto a stream while they overlap.

    Args:
        other_streams: the application's streams, which may share the connection.
    """

    def __init__(
        self, channel: Any, prepare: Prepare, other_streams: Sized, stream: Callable[..., S], *, shares: bool
    ) -> None:
        self._channel = channel
        self._prepare = prepare
        self._other_streams = other_streams
        self._is_enabled = shares
        # One item per call in flight. Unlike an integer, a list is thread-safe without a lock.
        self._calls: list[None] = []
        self._waiters: list[None] = []
        self._last_overlapped = False
        self._streams: StreamPool[S] = StreamPool(partial(stream, channel, prepare))
        self.unary_stream = channel.unary_stream
        self.stream_unary = channel.stream_unary

    def retire(self) -> None:
        """Close the current stream once its calls have completed."""
        if (stream := self._streams.current) is not None:
            stream.retire()

    def _route_call(self, request: Message) -> tuple[list[None], bool]:
        """Return the list that counts a new call while it is in flight, and whether the call may take a stream."""
        if is_waiter(request) and len(self._waiters) + len(self._other_streams) < MAX_LASTING_CALLS:
            return self._waiters, False
        # The first call of a burst overlaps none yet, so it follows the last call of the previous burst.
        followed, self._last_overlapped = self._last_overlapped, len(self._calls) + 1 >= MIN_CONCURRENT_CALLS
        is_shared = self._is_enabled and (followed or self._last_overlapped)
        return self._calls, is_shared and request.ByteSize() <= MAX_PIPELINED_REQUEST_BYTES

    def _open_if_concurrent(self, timeout: float) -> tuple[S, float] | None:
        """Open a stream if another call is in flight. Returns the stream to wait for, and for how many seconds."""
        if self._streams.current is not None or len(self._calls) < MIN_CONCURRENT_CALLS:
            return None
        self._streams.open()
        return self._streams.pending_stream(timeout)

    def _on_unsent(self, stream: S, deadline: float) -> float:
        """Release a stream that did not send a call. Returns the seconds left until the call's deadline."""
        self._streams.release_stream(stream)
        return self._time_left(deadline)

    def _time_left(self, deadline: float) -> float:
        """Return the seconds left until a call's deadline. Raises if the channel was closed while the call waited."""
        if self._streams.is_closed:
            raise PipelineRpcError(grpc.StatusCode.CANCELLED, CHANNEL_CLOSED_MESSAGE) from None
        return max(deadline - time.monotonic(), 0.001)


class AsyncPipeline(_BasePipeline["_AsyncStream"]):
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
            problem = _describe_stream_failure(failure)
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
                answered.set_exception(PipelineRpcError(*_to_rpc_status(outcome)))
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


class Pipeline(_BasePipeline["_ThreadStream"]):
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
                    answered.put(outcome if isinstance(outcome, bytes) else PipelineRpcError(*_to_rpc_status(outcome)))
                if self._calls.is_draining:
                    self._wake.put(None)
            in_order = self._calls.is_draining
        except grpc.RpcError as error:
            problem = _describe_stream_failure(error)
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


class PipelineRpcError(grpc.RpcError):
    """The failure of a pipelined call, with the interface of gRPC's own errors."""

    def __init__(self, code: grpc.StatusCode, details: str, trailer: Any = ()) -> None:
        super().__init__(details)
        self._status = code, details, trailer

    def code(self) -> grpc.StatusCode:
        return self._status[0]

    def details(self) -> str:
        return self._status[1]

    def trailing_metadata(self) -> Any:
        return self._status[2]


def _describe_stream_failure(failure: Any) -> str:
    """Return the error message for the calls of a broken stream. Their outcome is unknown, whatever its status."""
    return (
        failure.details() or STREAM_BROKEN_MESSAGE
        if failure.code() is grpc.StatusCode.UNAVAILABLE
        else STREAM_BROKEN_MESSAGE
    )


def _to_rpc_status(status: Status) -> tuple[grpc.StatusCode, str, Any]:
    """Convert a node's status into the code, details and trailing metadata of a gRPC error."""
    trailer = (("grpc-status-details-bin", status.SerializeToString()),)
    return _CODES.get(status.code, grpc.StatusCode.UNKNOWN), status.message, trailer


def _to_timeout_ms(timeout: float) -> int:
    """Convert a timeout for the node. It is at least 1 ms, because 0 means no deadline."""
    return 0 if timeout > 4e6 else max(1, int(timeout * 1000))
