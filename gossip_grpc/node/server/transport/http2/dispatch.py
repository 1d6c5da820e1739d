"""Passes each call to a batch, or to the handler that grpc.aio would run.

A client's small unary calls of one method form a batch (batches.py), even across its connections, and all batches share
their waits for the disk. A call takes the ordinary handler if its request must be read under admission control: if it
is a stream, is incomplete or compressed, or if its client has no room in the queue.

A read needs neither a commit nor an order, so a lone one is served at once, if the fair queue has time.
"""

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from math import inf
from typing import Any

import grpc
import grpc.aio

from gossip_grpc.errors import ProtocolError
from gossip_grpc.node.memory_budget import MemoryBudget
from gossip_grpc.node.response_budget import FREE_RESPONSE_BYTES, Reservation
from gossip_grpc.node.server.fairness.clients import BATCHED_CALL_BYTES, Call, ClientTable
from gossip_grpc.node.server.fairness.fair_queue import Flow
from gossip_grpc.node.server.fairness.slow_readers import UnreadCalls
from gossip_grpc.node.server.transport.batches import Batch, CommitWaits
from gossip_grpc.node.server.transport.deadlines import Deadlines
from gossip_grpc.node.server.transport.handlers import Handlers, describe_failure
from gossip_grpc.node.server.transport.http2.headers import RequestHead
from gossip_grpc.node.server.transport.http2.routes import BatchKey, Route
from gossip_grpc.node.server.transport.http2.stream import PREFIX_BYTES, Stream
from gossip_grpc.node.server.transport.stalls import StallDetector
from gossip_grpc.process.runtime.logs import get_logger

ADMISSION_TTL = 1.0
"""Seconds for which a connection's calls with the same headers count as the same client, unless one of them fails.

Each request is still authenticated and authorized.
"""

MAX_CALLS_TO_SHARE = 8
"""A connection with more open calls shares no batch, so that it cannot delay its client's other connections."""

REQUEST_WAIT = 0.01
"""Seconds for which a unary call waits for its request before it takes the ordinary handler.

Some clients write the headers and the request separately.
"""

CROWDED_GAP, CROWDED_PERIOD = 0.0005, 0.01
"""If two connections call within this many seconds, no read counts as lone for this many.

Among many, a read costs half as much in a batch, and an immediate response would wake its client for each one.
"""

type _Serve = Callable[[None, Stream], Awaitable[bytes | None]]


class Dispatcher:
    """Starts the calls of one listener.

    Attributes:
        tables: the handlers, of which the last must accept any method. They get requests and return responses as bytes,
            and are registered as client-streaming.
        tasks: the running handlers.
        inflater: decompresses large requests.
        catch_ups: ends the wait of each connection that does not respond to its ping after a stall.
    """

    def __init__(self, budget: MemoryBudget) -> None:
        self.tables: list[Any] = []
        self.tasks: set[asyncio.Task[None]] = set()
        self.awaiting_request = Deadlines(self._start_handler)
        self.deadlines: Deadlines[Stream] = Deadlines(lambda stream: stream.session.expire_call(stream))
        self.inflater = ThreadPoolExecutor(1, "decompression")
        self.stalls = StallDetector()
        self.unread = UnreadCalls(budget, BATCHED_CALL_BYTES)
        self.catch_ups: Deadlines[Callable[[], None]] = Deadlines(lambda end_catch_up: end_catch_up())
        self._batches: dict[BatchKey, _ClientBatch] = {}
        self._commits = CommitWaits()
        self._last_peer = ""
        self._last_call_at = self._crowded_until = -inf

    def find_route(self, head: RequestHead) -> Route:
        route = Route(head)
        table, handler = next((table, found) for table in self.tables if (found := table.service(head)))
        route.serve = handler.stream_unary or handler.stream_stream
        if isinstance(table, Handlers):
            method = table.methods.find(head.method)
            route.has_one_request, route.is_read = not method.client_streaming, method.is_read and not method.can_wait
            route.is_charged = table.clients is not None
            route.unary_handlers = table if method.is_unary else None
        return route

    def start_call(self, stream: Stream, now: float) -> None:
        """Start a call whose headers have arrived. Call this again after its first data, unless it has started."""
        route, buffer = stream.route, stream.buffer
        if (handlers := route.unary_handlers) is None or (clients := handlers.clients) is None:
            self._start_handler(stream)
        elif not (buffer or stream.is_half_closed):
            self.awaiting_request.add(stream, now + REQUEST_WAIT)
        elif int.from_bytes(buffer[:PREFIX_BYTES]) != len(buffer) - PREFIX_BYTES:  # the flag is the highest byte
            self._start_handler(stream)
        elif now < route.admitted_until or self._admit_route(stream, handlers, clients, now):
            own, shared = route.keys
            if own.peer != self._last_peer and now < self._last_call_at + CROWDED_GAP:
                self._crowded_until = now + CROWDED_PERIOD
            self._last_peer, self._last_call_at = own.peer, now
            if (
                now >= self._crowded_until
                and route.is_read
                and clients.can_start_now(own.client, (own.peer, own.method))
            ):
                self._start_handler(stream, _serve_lone_read, is_eager=True)
                return
            if (batch := self._batches.get(own)) is None:
                batch, streams = self._batches.get(shared), stream.session.streams
                if batch is None or max(len(streams), len(batch.owner_streams)) > MAX_CALLS_TO_SHARE:
                    batch = _ClientBatch(stream, self._batches, self._commits, self.stalls)
            if not batch.try_add(stream):
                self._start_handler(stream)

    def _admit_route(self, stream: Stream, handlers: Handlers, clients: ClientTable, now: float) -> bool:
        """Find the keys of a call's route, or reject the call."""
        try:
            handlers.methods.admit(handlers.methods.find(stream.method), stream)
        except ProtocolError as error:
            stream.discard_requests()
            self._start_handler(stream, partial(_reject_call, clients, describe_failure(error)))
            return False
        client = clients.find_client(stream)
        common = handlers, clients, client, handlers.identify_client(stream), stream.method
        stream.route.keys = BatchKey(*common, stream.peer()), BatchKey(*common, "")
        stream.route.closed_lane = Flow(client.flow, is_closed=True)
        stream.route.admitted_until = now + ADMISSION_TTL
        return True

    def _start_handler(self, stream: Stream, serve: _Serve | None = None, *, is_eager: bool = False) -> None:
        """A charged handler starts at once, so that a call without room is refused before more of it is buffered."""
        if not (stream.is_started or stream.is_over):
            stream.is_started, is_eager = True, is_eager or (serve is None and stream.route.is_charged)
            work = _run_handler(serve or stream.route.serve, stream)
            # unsupervised: it turns every failure into a status
            if not (task := stream.session.loop.create_task(work, eager_start=is_eager)).done():
                stream.task = task
                self.tasks.add(task)
                task.add_done_callback(self.tasks.discard)


async def _serve_lone_read(_: None, stream: Stream) -> bytes | None:
    route = stream.route
    handlers, clients, client, _owner, method, peer = route.keys[0]
    request, stream.buffer = bytes(stream.buffer[PREFIX_BYTES:]), b""
    client.calls += 1
    stream.reservation = reservation = Reservation(clients.responses, client, stream, method)
    work = handlers.methods.build_response(method, request, reservation)
    try:
        response = await clients.queue.start_now(
            route.closed_lane, work, partial(clients.open_lane, client, (peer, method), len(request))
        )
    except ProtocolError as error:
        _fail_call(stream, error)
        error.__traceback__ = error.__cause__ = None  # only a garbage collection would free the request
        return None
    if len(response) > FREE_RESPONSE_BYTES:
        reservation.start_write(response)
    return response


def _fail_call(stream: Stream, error: ProtocolError) -> None:
    stream.route.admitted_until = -inf  # its token may have been revoked
    stream.fail(*describe_failure(error))


async def _reject_call(
    clients: ClientTable, failure: tuple[grpc.StatusCode, str, Any], _: None, stream: Stream
) -> None:
    with clients.accept_call(stream, stream.method) as call:
        await call.delay_rejection(stream)
    stream.fail(*failure)


async def _run_handler(serve: _Serve, stream: Stream) -> None:
    try:
        stream.finish(await serve(None, stream))
    except grpc.aio.AbortError, asyncio.CancelledError:
        pass  # a cancelled task keeps its traceback, whose frames refer to the task and to the connection
    except Exception as error:  # noqa: BLE001  the caller must get a status
        get_logger().error("handler failed", error=repr(error), exc_info=error)
        stream.fail(grpc.StatusCode.INTERNAL, "internal error; see the node's log")
    finally:
        stream.task = None
        if not stream.is_over:
            stream.fail(grpc.StatusCode.UNAVAILABLE, "the node has cancelled the call")


class _ClientBatch(Batch[Stream]):
    """The open calls in one connection's lane. The client's newest batch also takes those of its other connections.

    It is in `batches` for as long as it has calls.
    """

    def __init__(
        self, first: Stream, batches: dict[BatchKey, _ClientBatch], commits: CommitWaits, stalls: StallDetector
    ) -> None:
        key, self._shared_key = first.route.keys
        self.owner_streams = first.session.streams
        is_essential = key.method in key.handlers.methods.essential_names
        turn = Call(key.clients, key.client, (key.peer, key.method), is_essential=is_essential)
        super().__init__(key.handlers.methods, key.clients.queue, turn, commits, stalls)
        self._key, self._batches = key, batches
        self._open_calls = 0
        batches[key] = batches[self._shared_key] = self

    def try_add(self, stream: Stream) -> bool:
        """Queue a call whose buffer has exactly its request, unless the client has no room for it."""
        charge, size = self.turn.charge, BATCHED_CALL_BYTES + len(stream.buffer) + stream.route.head_bytes
        if not charge.has_share(size):
            if not self._open_calls:
                self._close()
            return False
        stream.request, stream.buffer = bytes(stream.buffer[PREFIX_BYTES:]), b""
        stream.batch, stream.is_started, stream.size = self, True, size
        charge.add_bytes(size)
        self._key.client.calls += 1
        self._open_calls += 1
        self.queued.append(stream)
        if len(self.queued) == 1:
            self.start_workers()
        return True

    def finish_call(self, call: Stream, response: bytes) -> None:
        if len(response) > FREE_RESPONSE_BYTES and call.reservation is not None:
            call.reservation.start_write(response)
        self._remove_call(call)
        call.finish(response)

    def fail_call(self, call: Stream, error: ProtocolError) -> None:
        self._remove_call(call)
        _fail_call(call, error)

    def expire_call(self, call: Stream) -> None:
        call.session.expire_call(call)

    def cancel_call(self, call: Stream) -> None:
        super().cancel_call(call)
        self._remove_call(call)

    def release_call(self, call: Stream) -> None:
        self.turn.charge.add_bytes(-call.size)
        call.size = 0

    def _remove_call(self, call: Stream) -> None:
        self.turn.charge.add_bytes(-call.size)
        call.batch, call.request = None, b""
        self._open_calls -= 1
        if not self._open_calls:
            self._close()

    def _close(self) -> None:
        del self._batches[self._key]
        if self._batches.get(self._shared_key) is self:
            del self._batches[self._shared_key]
        self.turn.close()
