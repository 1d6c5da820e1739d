"""The gRPC handlers of a listener. They read requests, pass them to its method table, and send the responses.

Proxies close idle streams: HAProxy after 50 s, nginx after 60 s. HTTP/2 pings do not help, because they stop at the
proxy. A caller can therefore ask for an empty response at an interval (`responses.py`). `KeepaliveTimer` schedules
those, for gRPC and for HTTP calls.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Hashable
from functools import partial
from typing import Any, Self

import grpc
import grpc.aio

from gossip_grpc.common.responses import CLUSTER, MAX_SILENCE, REASON, empty
from gossip_grpc.core.messages import GossipStats
from gossip_grpc.errors import LocalError, ProtocolError
from gossip_grpc.node.calls.caller import Caller, client_of
from gossip_grpc.node.memory_budget import MemoryBudget
from gossip_grpc.node.response_budget import FREE_RESPONSE_BYTES, Reservation, ResponseBudget
from gossip_grpc.node.server.access.admission import (
    SMALL_MESSAGE_BYTES,
    AdmissionControl,
    read_in_time,
)
from gossip_grpc.node.server.fairness.clients import CALL_BYTES, REQUEST_COPIES, WAIT_BYTES, Call, ClientTable
from gossip_grpc.node.server.fairness.slow_readers import GRPCIO_CALL_BYTES, SlowReaders, UnreadCalls, kept_calls
from gossip_grpc.node.server.methods import MethodTable, RpcMethod, serialize, slow_consumer_error
from gossip_grpc.node.server.transport.statuses import STATUS, status_of
from gossip_grpc.process.runtime.shared_timeout import SharedTimeout

MIN_KEEPALIVE_INTERVAL, MAX_KEEPALIVE_INTERVAL = 1.0, 3600.0
"""Range of the keepalive interval that a caller may request, in seconds."""

KEEPALIVE_SLOTS = 10
"""Keepalives are sent at only this many moments of each interval, because waking up costs more than sending one."""


GRPCIO_COPIES = 2
"""The multiple of its size that a request takes while grpcio reads it."""

type _Respond = Callable[[RpcMethod, Any, Any, Hashable], Coroutine[Any, Any, bytes | None]]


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
        self.methods = methods
        self._stats = stats or GossipStats()
        self.identify_client = client
        self._write_timeout = None if patience is None else SharedTimeout(patience)
        self.clients = clients
        self._cluster = cluster
        self.admission = AdmissionControl()
        self._max_receive_bytes = clients.max_receive_bytes if clients else 0
        memory = clients.budget if clients else MemoryBudget()  # so that clients take no room from peers
        self._budget = clients.responses if clients else ResponseBudget(SlowReaders().drop_reader, memory)
        self._unread = clients.unread if clients else UnreadCalls(memory, GRPCIO_CALL_BYTES)
        self._stalled = UnreadCalls(memory, 4 * GRPCIO_CALL_BYTES)  # each has a response, and has waited long
        self._handlers = {method.name: self._build_handler(method) for method in methods}

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Any, Any] | None:
        """Return the handler of the called method, or None if there is none."""
        return self._handlers.get(handler_call_details.method)

    def _build_handler(self, method: RpcMethod) -> grpc.RpcMethodHandler[Any, Any]:
        respond = self._send_responses if method.server_streaming else self._build_response
        serve = self._serve_peer if self.clients is None else partial(self._serve_client, self.clients)

        async def serve_call(_: object, context: Any) -> bytes | None:
            try:
                return await serve(method, context, respond)
            except ProtocolError as error:
                # After an abort, gRPC keeps this frame until the next garbage collection.
                failure = _strip_traceback(error)
            await _abort(context, failure)  # raises
            return None

        if method.server_streaming:
            return grpc.stream_stream_rpc_method_handler(serve_call)
        return grpc.stream_unary_rpc_method_handler(serve_call)

    async def _serve_peer(self, method: RpcMethod, context: Any, respond: _Respond) -> bytes | None:
        """Run a peer's call at once."""
        self.methods.admit(method, context)
        peer = self.identify_client(context)
        if method.client_streaming:
            async with self.admission.admit_stream(peer, lasts=method.server_streaming):
                return await respond(method, self._read_requests(context), context, peer)
        with await self.admission.acquire_permit(peer) as permit:
            request = self._count_request(method, context, await permit.read_request(context.read()))
            return await respond(method, request, context, peer)

    async def _serve_client(
        self, clients: ClientTable, method: RpcMethod, context: Any, respond: _Respond
    ) -> bytes | None:
        """Admit a client's call, read its request, and run its handler in the client's turns."""
        is_grpcio = not hasattr(context, "reservation")
        own_bytes = sum([len(value) for _, value in context.invocation_metadata() or ()]) * REQUEST_COPIES
        own_bytes += GRPCIO_CALL_BYTES - CALL_BYTES if is_grpcio else 0
        with clients.accept_call(context, method.name, is_essential=method.is_essential) as call:
            try:
                self.methods.admit(method, context, partial(self._reserve_call, method, context, call, own_bytes))
            except ProtocolError:
                if not is_grpcio:
                    context.discard_requests()
                await call.delay_rejection(context)
                raise
            if method.server_streaming:
                call.start_stream()
            if not is_grpcio:
                await asyncio.sleep(0)  # the dispatcher has started this task early, only for the admission
            if method.client_streaming:
                request: Any = self._read_admitted_requests(context, call, is_reserved=method.server_streaming)
            else:
                try:
                    request = await self._read_admitted_request(method, context, call, own_bytes)
                except ProtocolError as error:
                    self.methods.calls[method.name] += 1
                    raise self.methods.record_failure(error, context) from None
            return await call.run(respond(method, request, context, call.client), is_stream=not method.is_unary)

    def _reserve_call(self, method: RpcMethod, context: Any, call: Call, own_bytes: int) -> None:
        """Charge a new call, with the part of its requests that its client may send unasked."""
        if not (method.client_streaming and method.server_streaming):
            is_complete = getattr(context, "is_half_closed", False)
            call.charge.reserve(CALL_BYTES + own_bytes + (len(context.buffer) if is_complete else SMALL_MESSAGE_BYTES))
            return
        call.start_waiting(WAIT_BYTES + own_bytes + SMALL_MESSAGE_BYTES)
        if not hasattr(context, "peek_size"):
            call.reserve_idle_read(GRPCIO_COPIES * self._max_receive_bytes)

    async def _read_admitted_request(self, method: RpcMethod, context: Any, call: Call, own_bytes: int) -> bytes:
        """Read a call's only request. That happens outside the fair queue, so that its room is free again soon."""
        timeout = self.admission.read_timeout
        if not hasattr(context, "peek_size"):
            await call.admit_request(self._max_receive_bytes, copies=GRPCIO_COPIES)
        elif (size := await read_in_time(context.peek_size(), timeout)) > SMALL_MESSAGE_BYTES:
            await call.admit_request(size)
        raw = await read_in_time(context.read(), timeout)
        if raw is grpc.aio.EOF and method.needs_message:
            raise _missing_request_error()
        size = len(request := b"" if raw is grpc.aio.EOF else raw)
        if method.server_streaming or method.has_wait(request):
            call.start_waiting(WAIT_BYTES + own_bytes + REQUEST_COPIES * size)
        else:
            is_small = size <= SMALL_MESSAGE_BYTES
            call.resize_request(0 if is_small else size)
            call.charge.add_bytes(CALL_BYTES + own_bytes + (size if is_small else 0) - call.charge.size)
        return request

    async def _read_admitted_requests(self, context: Any, call: Call, *, is_reserved: bool) -> AsyncIterator[bytes]:
        """Yield a client's requests, each of which has room until the next one is read."""
        is_grpcio = not hasattr(context, "peek_size")
        is_reserved = is_reserved and is_grpcio
        while True:
            if not is_reserved:
                call.resize_request(0)
                if is_grpcio:
                    await call.admit_request(self._max_receive_bytes, copies=GRPCIO_COPIES)
                elif (size := await context.peek_size()) > SMALL_MESSAGE_BYTES:
                    await call.admit_request(size)
            if (raw := await context.read()) is grpc.aio.EOF:
                return
            if not is_reserved:
                call.resize_request(len(raw))
            yield raw
            del raw

    def _count_request(self, method: RpcMethod, caller: Caller, raw: Any) -> bytes:
        """Return a peer's request. An empty one stands for none, unless the call is a write."""
        if raw is not grpc.aio.EOF:
            self._stats.bytes_received += len(raw)
            return raw  # type: ignore[no-any-return]
        if not method.needs_message:
            return b""
        self.methods.calls[method.name] += 1
        raise self.methods.record_failure(_missing_request_error(), caller)

    def _reserve_for_call(self, method: RpcMethod, context: Any, client: Hashable) -> Reservation:
        """Return a reservation that lasts until the call's last response has been sent."""
        reservation = Reservation(self._budget, client, context, method.name)
        if hasattr(context, "reservation"):
            context.reservation = reservation
        else:
            _on_call_done(partial(self._end_call, reservation, context))
        return reservation

    def _end_call(self, reservation: Reservation, context: Any) -> None:
        reservation.close()
        self._unread.discard(context)
        self._stalled.discard(context)
        kept_calls.discard(context)

    async def _build_response(self, method: RpcMethod, request: Any, context: Any, client: Hashable) -> bytes:
        """Return the serialized response of a call that has only one."""
        reservation = self._reserve_for_call(method, context, client)
        data = await self.methods.build_response(method.name, request, reservation)
        if len(data) > FREE_RESPONSE_BYTES:
            reservation.start_write(data)
        elif not hasattr(context, "reservation"):  # the nghttp2 engine counts its calls itself, with those of batches
            self._unread.add(context)
        self._stats.bytes_sent += len(data)
        return data

    async def _send_responses(self, method: RpcMethod, request: Any, context: Any, client: Hashable) -> None:
        """Send the responses of a stream.

        Raises:
            ProtocolError: the handler has failed, or the caller does not read.
        """
        timeout, is_shared = self._write_timeout, hasattr(context, "reservation")
        (reservation := self._reserve_for_call(method, context, client)).bind_task()
        async with (
            contextlib.aclosing(self.methods.handle_stream(method.name, request, context)) as responses,
            _response_writer(context, method.response, self._cluster, None if is_shared else self._stalled) as write,
        ):
            async for response in responses:
                reserved = reservation.reserved  # only then do other streams send the same large message
                data = self._budget.encode_once(response, None, serialize) if reserved else response.SerializeToString()
                self._stats.bytes_sent += len(data)
                if is_counted := reserved or len(data) > FREE_RESPONSE_BYTES:
                    reservation.start_write(data, is_shared=is_shared)
                task = timeout and timeout.start()
                try:
                    await write(data)
                finally:
                    if timeout and task and timeout.finish(task):
                        raise slow_consumer_error(response, timeout.seconds)
                if is_counted:
                    reservation.end_write()
                del response, data  # an idle stream must not keep them

    async def _read_requests(self, context: Any) -> AsyncIterator[bytes]:
        """Yield a call's requests. gRPC's own iterator would keep the last one in memory for too long."""
        while (raw := await context.read()) is not grpc.aio.EOF:
            self._stats.bytes_received += len(raw)
            yield raw


@contextlib.asynccontextmanager
async def _response_writer(
    context: Any, kind: Any, cluster: str, stalled: UnreadCalls | None
) -> AsyncIterator[Callable[[bytes], Awaitable[None]]]:
    """Yield a function that writes a stream's responses, and send keepalives while the stream is idle.

    gRPC allows only one write at a time. The cluster name is sent with the first response and not earlier, so that a
    call which fails immediately has only trailers. The status queues behind a blocked write, and so keeps the call in
    memory until its client reads. `stalled` counts such a call, unless the engine does.
    """
    keepalive = empty(kind).SerializeToString()
    keepalive_task: asyncio.Task[None] | None = None
    interval = keepalive_interval_of(context)
    is_writing, needs_headers = False, bool(cluster or interval)
    headers_lock = asyncio.Lock()

    async def send(data: bytes) -> None:
        nonlocal needs_headers
        timer.record_activity()
        if needs_headers:
            needs_headers = False
            async with headers_lock:
                await context.send_initial_metadata(((CLUSTER, cluster),) if cluster else ())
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

    try:
        with KeepaliveTimer(interval, end_silence) as timer:
            yield write
    finally:
        if needs_headers and keepalive_task is not None:  # the task has not started, and would wait for the lock
            keepalive_task.cancel()
        is_blocked = is_writing or not (keepalive_task is None or keepalive_task.done())
        if stalled and is_blocked and (task := asyncio.current_task()) and not task.cancelling():
            stalled.add(context)
        # While a keepalive's headers are in flight, grpcio would add headers to the status, fail, and never end the
        # call. The keepalive itself is not awaited, because a caller that does not read can block it.
        await headers_lock.acquire()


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
                await _abort(context, _strip_traceback(error))

        return grpc.stream_stream_rpc_method_handler(unknown)


def _missing_request_error() -> LocalError:
    """grpc.aio also reports a cancellation as no request."""
    return LocalError("the call has no complete request; send one message")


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
    await context.abort(*describe_failure(error))


def describe_failure(error: ProtocolError) -> tuple[grpc.StatusCode, str, Any]:
    """Return the code, the message and the trailing metadata of a failed call."""
    status = status_of(error)
    trailer = (("grpc-status-details-bin", status.SerializeToString()), (REASON, error.reason.value))
    return STATUS[error.reason], status.message, trailer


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
