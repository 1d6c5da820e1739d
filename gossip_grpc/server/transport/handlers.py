"""The gRPC handlers of a listener. They read requests, pass them to its method table, and send the responses.

Proxies close idle streams: HAProxy after 50 s, nginx after 60 s. HTTP/2 pings do not help, because they stop at the
proxy. A caller can therefore ask for an empty response at an interval (`responses.py`). `KeepaliveTimer` schedules
those, for gRPC and for HTTP calls.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from typing import Any, Self, TypeVar

import grpc
import grpc.aio

from gossip_grpc.common.responses import CLUSTER, MAX_SILENCE, REASON, empty
from gossip_grpc.core.messages import GossipStats
from gossip_grpc.errors import LocalError, ProtocolError
from gossip_grpc.server.access.admission import MAX_UNREAD_LARGE_RESPONSES, SMALL_MESSAGE_BYTES, AdmissionControl
from gossip_grpc.server.fairness.clients import CALL_BYTES, Call, ClientTable
from gossip_grpc.server.methods import Caller, MethodTable, RpcMethod, client_of, slow_consumer_error
from gossip_grpc.server.transport.statuses import STATUS, status_of

MIN_KEEPALIVE_INTERVAL, MAX_KEEPALIVE_INTERVAL = 1.0, 3600.0
"""Range of the keepalive interval that a caller may request, in seconds."""

KEEPALIVE_SLOTS = 10
"""Keepalives are sent at only this many moments of each interval, because waking up costs more than sending one."""

T = TypeVar("T")


class Handlers(grpc.GenericRpcHandler):
    """The gRPC handlers for all methods of a listener.

    For a unary method, gRPC reads the request before it calls the handler. All methods are therefore registered as
    client-streaming, so that admission control decides whether and when a request is read.

    Args:
        methods: the method table.
        client: identifies a caller's client for admission control.
        stats: counts the bytes sent and received.
        patience: seconds within which a caller must read each response of a stream; None for no limit.
        cluster: the cluster name to send in the initial metadata of response streams; empty to send none.
        clients: the table in whose queue the calls take turns; None to run them at once, as for peers.
    """

    def __init__(
        self,
        methods: MethodTable,
        client: Callable[[Caller], str] = client_of,
        *,
        stats: GossipStats | None = None,
        patience: float | None = None,
        cluster: str = "",
        clients: ClientTable | None = None,
    ) -> None:
        self._methods = methods
        self._stats = stats or GossipStats()
        self._identify_client = client
        self._write_deadlines = _WriteDeadlines(patience)
        self._clients = clients
        self._cluster = cluster
        self._admission = AdmissionControl()
        self._handlers = {method.name: self._build_handler(method) for method in methods}

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Any, Any] | None:
        """Return the handler of the called method, or None if there is none."""
        return self._handlers.get(handler_call_details.method)

    def _build_handler(self, method: RpcMethod) -> grpc.RpcMethodHandler[Any, Any]:
        if method.server_streaming:
            return grpc.stream_stream_rpc_method_handler(self._stream_behavior(method))
        return grpc.stream_unary_rpc_method_handler(self._unary_behavior(method))

    async def _serve_call(
        self, method: RpcMethod, context: Any, handle: Callable[[RpcMethod, Any, Call | None], Coroutine[Any, Any, T]]
    ) -> T | ProtocolError:
        """Admit a call, and handle it.

        Its request is read outside the fair queue. A queued call would keep its permit, for which others may wait.
        """
        if self._clients is None:
            return self._admit_call(method, context, None) or await handle(method, context, None)
        self._clients.queue.new_calls += 1
        with self._clients.open_call(context, method.name) as call:
            call.client.calls += 1
            if (rejection := self._admit_call(method, context, call.check_capacity)) is not None:
                await call.delay_rejection(context)
                return rejection
            # Waiting calls start in bulk, and must not take the room of other clients once their requests are read.
            await call.reserve_bytes(CALL_BYTES + (0 if call.client.can_back_off else SMALL_MESSAGE_BYTES))
            return await handle(method, context, call)

    def _admit_call(self, method: RpcMethod, context: Any, reserve: Callable[[], None] | None) -> ProtocolError | None:
        try:
            self._methods.admit(method, context, reserve)
        except ProtocolError as error:
            return _strip_traceback(error)
        return None

    def _unary_behavior(self, method: RpcMethod) -> Callable[[Any, Any], Awaitable[bytes]]:
        async def answering(_: object, context: Any) -> bytes:
            outcome = await self._serve_call(method, context, self._handle_unary)
            if isinstance(outcome, ProtocolError):
                await _abort(context, outcome)  # raises
                return b""
            return outcome

        return answering

    async def _handle_unary(self, method: RpcMethod, context: Any, call: Call | None) -> bytes | ProtocolError:
        """Return a call's serialized response, or its error.

        The error is returned and not raised, because gRPC keeps the frames through which `_abort` raises until the next
        garbage collection. None of those frames may hold a request.
        """
        try:
            async with self._read_request(method, context, call) as request:
                work = self._build_response(method, request, context, call)
                data = await (work if call is None else call.run(work, is_stream=method.client_streaming))
        except ProtocolError as error:
            return _strip_traceback(error)
        self._stats.bytes_sent += len(data)
        return data

    async def _build_response(self, method: RpcMethod, request: Any, context: Any, call: Call | None) -> bytes:
        if call is not None and not method.client_streaming and len(request) <= SMALL_MESSAGE_BYTES:
            # The request has given up its permit, and unread responses may have taken all while it was queued.
            (await self._admission.acquire_permit(self._identify_client(context), call.client)).release()
        data: bytes = (await self._methods.handle_unary(method.name, request, context)).SerializeToString()
        if len(data) > SMALL_MESSAGE_BYTES:
            client, name = self._identify_client(context), call and call.client
            _on_call_done(self._admission.track_response(client, len(data), MAX_UNREAD_LARGE_RESPONSES, name).release)
        return data

    def _stream_behavior(self, method: RpcMethod) -> Callable[[Any, Any], Awaitable[None]]:
        async def streaming(_: object, context: Any) -> None:
            failure = await self._serve_call(method, context, self._handle_stream)
            if failure is not None:
                await _abort(context, failure)

        return streaming

    async def _handle_stream(self, method: RpcMethod, context: Any, call: Call | None) -> ProtocolError | None:
        """Send a call's responses. Returns the error that ended the stream, if any."""
        try:
            async with self._read_request(method, context, call) as request:
                work = self._send_responses(method, request, context, call)
                return await (work if call is None else call.run(work, is_stream=True))
        except ProtocolError as error:
            return _strip_traceback(error)

    async def _send_responses(
        self, method: RpcMethod, request: Any, context: Any, call: Call | None
    ) -> ProtocolError | None:
        client, deadlines, response = self._identify_client(context), self._write_deadlines, None
        timeout = asyncio.timeout(None)
        try:
            async with (
                contextlib.aclosing(self._methods.handle_stream(method.name, request, context)) as responses,
                _response_writer(context, method.response, self._cluster) as write,
                timeout,
            ):
                if call is not None:
                    call.start_stream()
                async for response in responses:
                    data = response.SerializeToString()
                    self._stats.bytes_sent += len(data)
                    deadlines.start_write(timeout)
                    if len(data) <= SMALL_MESSAGE_BYTES:
                        await write(data)
                    else:
                        with self._admission.track_response(client, len(data), name=call and call.client):
                            await write(data)
                    deadlines.finish_write(timeout)
        except TimeoutError:
            if not timeout.expired():
                raise
            return slow_consumer_error(response, deadlines.seconds or 0.0)
        finally:
            deadlines.finish_write(timeout)
        return None

    @contextlib.asynccontextmanager
    async def _read_request(self, method: RpcMethod, context: Any, call: Call | None) -> AsyncIterator[Any]:
        """Yield a call's request, or the iterator of its requests."""
        client = self._identify_client(context)
        if method.client_streaming:
            async with self._admission.admit_stream(client, lasts=method.server_streaming):
                yield self._read_requests(context)
            return
        with await self._admission.acquire_permit(client, call and call.client) as turn:
            request = await turn.read_request(context.read()) or b""  # grpc.aio.EOF if the caller sent none
            self._stats.bytes_received += len(request)
            if call is not None:
                call.set_bytes(CALL_BYTES + min(len(request), SMALL_MESSAGE_BYTES))  # the permits bound larger ones
            yield request

    async def _read_requests(self, context: Any) -> AsyncIterator[bytes]:
        """Yield a call's requests. gRPC's own iterator would keep the last one in memory for too long."""
        while (raw := await context.read()) is not grpc.aio.EOF:
            self._stats.bytes_received += len(raw)
            yield raw


class _WriteDeadlines:
    """Cancels the streams whose current write takes too long. One timer serves all of them.

    A timer for each write would cost a tenth of the write.

    Args:
        seconds: how long a write may take; None for no limit.
    """

    def __init__(self, seconds: float | None) -> None:
        self.seconds = seconds
        self._loop = asyncio.get_running_loop()
        self._deadlines: dict[asyncio.Timeout, float] = {}  # in order of the deadlines
        self._has_timer = False

    def start_write(self, timeout: asyncio.Timeout) -> None:
        """Make a stream's timeout expire unless `finish_write` follows in time."""
        if self.seconds is not None:
            deadline = self._deadlines[timeout] = self._loop.time() + self.seconds
            if not self._has_timer:
                self._schedule_timer(deadline)

    def finish_write(self, timeout: asyncio.Timeout) -> None:
        self._deadlines.pop(timeout, None)

    def _schedule_timer(self, deadline: float) -> None:
        self._has_timer = True
        # unsupervised: it only expires timeouts
        self._loop.call_at(deadline, self._expire_writes)

    def _expire_writes(self) -> None:
        self._has_timer = False
        for timeout, deadline in list(self._deadlines.items()):
            if deadline > self._loop.time():
                self._schedule_timer(deadline)
                return
            del self._deadlines[timeout]
            with contextlib.suppress(RuntimeError):  # the stream is already closing
                timeout.reschedule(deadline)


@contextlib.asynccontextmanager
async def _response_writer(context: Any, kind: Any, cluster: str) -> AsyncIterator[Callable[[bytes], Awaitable[None]]]:
    """Yield a function that writes a stream's responses, and send keepalives while the stream is idle.

    gRPC allows only one write at a time. The cluster name is sent with the first response and not earlier, so that a
    call which fails immediately has only trailers.
    """
    keepalive = empty(kind).SerializeToString()
    keepalive_task: asyncio.Task[None] | None = None
    is_writing = False

    async def send(data: bytes) -> None:
        nonlocal cluster
        timer.record_activity()
        if cluster:
            name, cluster = cluster, ""
            await context.send_initial_metadata(((CLUSTER, name),))
        await context.write(data)

    async def write(data: bytes) -> None:
        nonlocal is_writing
        is_writing = True
        if keepalive_task is not None and not keepalive_task.done():
            await asyncio.wait([keepalive_task])
        await send(data)
        is_writing = False

    def end_silence() -> None:
        nonlocal keepalive_task
        if not is_writing and (keepalive_task is None or keepalive_task.done()):
            # unsupervised: it fails only if the caller is gone
            keepalive_task = asyncio.create_task(send(keepalive))
            keepalive_task.add_done_callback(
                lambda task: task.cancelled() or task.exception()
            )  # the caller may be gone

    with KeepaliveTimer(keepalive_interval_of(context), end_silence) as timer:
        yield write


class UnknownMethodHandler(grpc.GenericRpcHandler):
    """Rejects calls to methods that no other handler serves. Register it last."""

    def __init__(self, methods: MethodTable) -> None:
        self._methods = methods

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Any, Any]:
        """Return a handler that rejects the call. It reads no request, because the method could be of any kind."""
        name = handler_call_details.method

        async def unknown(_: object, context: Any) -> None:
            try:
                self._methods.find(name)
            except ProtocolError as error:
                failure = error
                await _abort(context, failure)

        return grpc.stream_stream_rpc_method_handler(unknown)


def _on_call_done(callback: Callable[[], None]) -> None:
    """Run a callback once the response has been sent. gRPC runs each call, including the send, in its own task."""
    call = asyncio.current_task()
    assert call is not None  # noqa: S101
    call.add_done_callback(lambda _: callback())


def _strip_traceback(error: ProtocolError) -> ProtocolError:
    """Remove an error's traceback and causes, which would keep the request in memory until a garbage collection."""
    error.__traceback__ = error.__cause__ = error.__context__ = None
    return error


async def _abort(context: Any, error: ProtocolError) -> None:
    status = status_of(error)
    trailer = (("grpc-status-details-bin", status.SerializeToString()), (REASON, error.reason.value))
    await context.abort(STATUS[error.reason], status.message, trailer)


def keepalive_interval_of(caller: Caller) -> float | None:
    """Return the keepalive interval that a caller has requested, in seconds, or None if it wants no keepalives.

    Raises:
        LocalError: the interval is not a number in the allowed range.
    """
    given = dict(caller.invocation_metadata() or ()).get(MAX_SILENCE)
    if given is None:
        return None
    try:
        seconds = float(given)
    except ValueError:
        seconds = 0.0
    if not MIN_KEEPALIVE_INTERVAL <= seconds <= MAX_KEEPALIVE_INTERVAL:
        raise LocalError(
            f"the metadata {MAX_SILENCE} is {given!r}; give seconds, "
            f"from {MIN_KEEPALIVE_INTERVAL:g} to {MAX_KEEPALIVE_INTERVAL:g}"
        )
    return seconds


class KeepaliveTimer:
    """A context manager that calls `end` whenever a stream has been idle for an interval.

    Args:
        seconds: the interval; None to disable keepalives.
        end: sends a keepalive without blocking.
    """

    def __init__(self, seconds: float | None, end: Callable[[], None]) -> None:
        self._interval = seconds
        self._send_keepalive = end
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._last_activity = 0.0

    def record_activity(self) -> None:
        """Restart the interval, because a response was sent."""
        self._last_activity = self._loop.time()

    def _schedule_timer(self, seconds: float) -> None:
        due = self._last_activity + seconds
        due -= due % (seconds / KEEPALIVE_SLOTS)
        # unsupervised: `_on_timer` schedules the next timer before it calls anything that can fail
        self._timer = self._loop.call_at(due, self._on_timer, seconds, self._last_activity)

    def _on_timer(self, seconds: float, idle_since: float) -> None:
        is_long = self._last_activity == idle_since
        if is_long:
            self.record_activity()
        self._schedule_timer(seconds)
        if is_long:
            self._send_keepalive()

    def __enter__(self) -> Self:
        self.record_activity()
        if self._interval is not None:
            self._schedule_timer(self._interval)
        return self

    def __exit__(self, *_: object) -> None:
        if self._timer is not None:
            self._timer.cancel()
        del self._send_keepalive  # the callback may refer to this object, and the cycle would delay freeing both
