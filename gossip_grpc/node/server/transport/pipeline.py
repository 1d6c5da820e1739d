"""Serves pipelined calls: many unary calls on one stream.

The calls of a stream are a batch (batches.py), and the responses that are ready share a message. A client that reads
slowly delays only itself, because the node stops reading its calls while too many are open.

The calls have their own lane in the fair queue. The stream is read and written ahead of them, so that deadlines start
on time and cancellations arrive before the work is done.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Iterable, Mapping, Sequence
from math import inf
from typing import Any

from gossip_grpc.errors import LocalError, ProtocolError
from gossip_grpc.gen.gossip.v1 import pipeline_pb2, pipeline_pb2_grpc
from gossip_grpc.node.calls.caller import Caller
from gossip_grpc.node.memory_budget import Charge, Use
from gossip_grpc.node.response_budget import FREE_RESPONSE_BYTES, Reservation
from gossip_grpc.node.server.fairness.clients import BATCHED_CALL_BYTES, ClientTable
from gossip_grpc.node.server.methods import MethodTable
from gossip_grpc.node.server.transport.batches import Batch, BatchedCall, CommitWaits
from gossip_grpc.node.server.transport.deadlines import Deadlines
from gossip_grpc.node.server.transport.stalls import CATCH_UP_PAUSE, StallDetector
from gossip_grpc.node.server.transport.statuses import status_of

MAX_OPEN_CALLS = 1_000
"""The node stops reading a stream while this many of its calls are open or unread, except just after a stall."""

MAX_ANSWER_BYTES = 4 << 20
"""The node stops reading and handling a stream's calls while this many bytes of responses are unread."""

MAX_REQUEST_BYTES = 8 << 20
"""The node stops reading a stream while the requests of its open calls have this many bytes."""

MAX_MESSAGE_BYTES = 1 << 20
"""Maximum size of a response message, unless a single response is larger."""

CALLS_PER_STEP = 100
"""Number of calls that are read before the stream yields to other tasks."""

MAX_CATCH_UP = 1.0
"""The most seconds for which calls wait after a stall while their stream's backlog, which may cancel them, is read."""

MAX_STREAM_AGE = 2.0
"""Seconds after which the node asks the client to close a stream.

A proxy that reloads sends GOAWAY, and aborts the remaining streams some seconds later. Most gRPC libraries do not show
that to a stream. Also, an open stream takes room in the node's memory budget, so unused streams should close soon.
"""

MAX_STREAM_BYTES = 900_000
"""Bytes of calls after which the node asks the client to close a stream. nginx aborts a request body over 1 MiB, and
some calls may still be in flight.

This package's clients enforce such a limit themselves.
"""

CALL_OVERHEAD_BYTES = 50
"""Approximate bytes that a call adds to its request and method name."""


class PipelineServicer(pipeline_pb2_grpc.PipelineServiceServicer):
    """Serves PipelineService.

    Attributes:
        methods: the method table that handles the calls. Set it before the first call.
        clients: the table in whose queue the calls take turns. Set it before the first call.
    """

    def __init__(self) -> None:
        self.methods: MethodTable
        self.clients: ClientTable
        self._streams: set[_ServerPipeline] = set()
        self._commits = CommitWaits()
        self._stalls = StallDetector()
        self._closing = False

    def close(self) -> None:
        """Ask clients to close their current and future streams, because the node is stopping."""
        self._closing = True
        for stream in self._streams:
            stream.request_close()

    async def Call(
        self, requests: AsyncIterator[pipeline_pb2.PipelineServiceCallRequest], context: Any
    ) -> AsyncIterator[pipeline_pb2.PipelineServiceCallResponse]:
        stream = _ServerPipeline(self.methods, context, self.clients, self._commits, self._stalls)
        # unsupervised: awaited below
        reading = asyncio.create_task(stream.read_calls(requests))
        # The stream may end without awaiting it
        reading.add_done_callback(lambda task: task.cancelled() or task.exception())
        # unsupervised: it only sets a flag
        aging = asyncio.get_running_loop().call_later(MAX_STREAM_AGE, stream.request_close)
        self._streams.add(stream)
        self._stalls.start()
        try:
            yield pipeline_pb2.PipelineServiceCallResponse(closing=self._closing)
            while (response := await stream.next_response()) is not None:
                yield response
                del response  # an idle stream must not keep it
            await reading  # raises the error of a malformed request
        finally:
            self._streams.discard(stream)
            if not self._streams:
                self._stalls.stop()
            aging.cancel()
            reading.cancel()
            stream.close()


class _PipelinedCall(BatchedCall):
    """One open call. As a `Caller`, it is the stream's caller with the call's own deadline.

    Attributes:
        carrier: the stream's caller, which `SlowReaders` ends in its place.
        charge: counts the call's `size`.
    """

    charge: Charge

    def __init__(
        self,
        caller: Caller,
        identity: Mapping[str, Iterable[bytes]],
        loop: asyncio.AbstractEventLoop,
        message: pipeline_pb2.PipelinedCall,
    ) -> None:
        self.name, self.method, self.request = message.id, message.method, message.request
        self.carrier, self._identity = caller, identity
        self._loop = loop
        self.timeout = message.timeout_ms / 1000 or inf
        self.deadline = loop.time() + self.timeout

    def peer(self) -> str:
        return self.carrier.peer()

    def time_remaining(self) -> float | None:
        return None if self.deadline == inf else max(self.deadline - self._loop.time(), 0.0)

    def invocation_metadata(self) -> Iterable[tuple[str, str | bytes]] | None:
        return self.carrier.invocation_metadata()

    def auth_context(self) -> Mapping[str, Iterable[bytes]]:
        return self._identity


class _ServerPipeline(Batch[_PipelinedCall]):
    """The open calls and unsent responses of one stream."""

    def __init__(
        self, methods: MethodTable, caller: Caller, clients: ClientTable, commits: CommitWaits, stalls: StallDetector
    ) -> None:
        super().__init__(methods, clients.queue, clients.open_call(caller, "pipelined"), commits, stalls)
        self._reading = clients.open_call(caller, "reading")
        self._essential = self.turn.open_charge(Use.ESSENTIAL_CALLS)
        self._caller, self._identity = caller, caller.auth_context()  # grpcio rebuilds it each time
        self._open: dict[int, _PipelinedCall] = {}
        self._deadlines = Deadlines(self._cancel_by_id)
        self._answers: list[tuple[int, bytes, bool]] = []  # call id, response or status, and whether it succeeded
        self._answer_bytes = 0
        self._reservations: dict[int, Reservation] = {}  # of the large answers, by their number
        self._taken_answers = 0
        self._request_bytes = 0  # bytes of the requests of open calls
        self._bytes_left = MAX_STREAM_BYTES  # until the client is asked to close the stream
        self._last_stall = self._loop.time()
        self._held_until = self._hold_limit = -inf  # the calls wait until then after a stall
        self._complete = False  # no more calls will be read
        self._closing = False
        self._changed = asyncio.Event()  # wakes `next_response`
        self._capacity_freed = asyncio.Event()  # wakes `read_calls`

    def request_close(self) -> None:
        """Ask the client to close the stream."""
        self._closing = True
        self._changed.set()

    def close(self) -> None:
        """Cancel all open calls, and leave the fair queue."""
        for name in list(self._open):
            self._cancel_by_id(name)
        while self._reservations:
            self._reservations.popitem()[1].close()
        self._deadlines.close()
        self._reading.close()
        self.turn.close()

    async def read_calls(self, requests: AsyncIterator[pipeline_pb2.PipelineServiceCallRequest]) -> None:
        """Read and start calls until the client closes its side of the stream.

        Raises:
            ProtocolError: a request is malformed. Earlier calls still get their responses.
        """
        await self._reading.run(self._read_calls(requests), is_stream=True)

    async def _read_calls(self, requests: AsyncIterator[pipeline_pb2.PipelineServiceCallRequest]) -> None:
        try:
            async for request in requests:
                self._extend_catch_up()
                for name in request.cancelled_ids:
                    self._cancel_by_id(name)
                for first in range(0, len(request.calls), CALLS_PER_STEP):
                    await self._wait_for_capacity()
                    self._accept_calls(request.calls[first : first + CALLS_PER_STEP])
                    await asyncio.sleep(0)  # lets the workers and other tasks run
        finally:
            self.start_workers()
            self._complete = True
            self._changed.set()

    def _extend_catch_up(self) -> None:
        """After a stall, hold the calls back until the stream has been silent for a moment."""
        now = self._loop.time()
        if (stall := self._stalls.find_last_end(now)) > self._last_stall:
            self._last_stall = stall
            self._held_until = self._hold_limit = now + MAX_CATCH_UP
        if now < self._held_until:
            self._held_until = min(now + CATCH_UP_PAUSE, self._hold_limit)

    async def _wait_for_capacity(self) -> None:
        while (
            (len(self._open) + len(self._answers) >= MAX_OPEN_CALLS and self._loop.time() >= self._held_until)
            or self._answer_bytes >= MAX_ANSWER_BYTES
            or self._request_bytes >= MAX_REQUEST_BYTES
        ):
            self._capacity_freed.clear()
            await self._capacity_freed.wait()

    async def next_response(self) -> pipeline_pb2.PipelineServiceCallResponse | None:
        """Wait for responses, and return them in one message. Returns None once the stream is complete."""
        while not (self._answers or self._closing):
            if self._complete and not self._open:
                return None
            self._changed.clear()
            await self._changed.wait()
        response = pipeline_pb2.PipelineServiceCallResponse(closing=self._closing)
        self._closing = False  # the client is asked only once
        size = taken = 0
        for name, data, succeeded in self._answers:
            size += len(data)
            if taken and size > MAX_MESSAGE_BYTES:
                size -= len(data)
                break
            if succeeded:
                response.answers.add(id=name, response=data)
            else:
                response.answers.add(id=name, status=data)
            taken += 1
        del self._answers[:taken]
        self._taken_answers += taken
        for number in [each for each in self._reservations if each < self._taken_answers]:
            self._reservations.pop(number).close()  # the transport counts the message instead
        self._answer_bytes -= size
        self._capacity_freed.set()
        return response

    def _accept_calls(self, messages: Sequence[pipeline_pb2.PipelinedCall]) -> None:
        self.turn.client.calls += len(messages)
        for message in messages:
            self._enqueue_call(message)
        self.start_workers()

    def _enqueue_call(self, message: pipeline_pb2.PipelinedCall) -> None:
        call = _PipelinedCall(self._caller, self._identity, self._loop, message)
        if call.name in self._open:
            raise LocalError(
                f"id {call.name} belongs to a call that is still open; use a unique id for each call", field="calls.id"
            )
        if self._bytes_left > 0:
            self._bytes_left -= len(call.request) + len(call.method) + CALL_OVERHEAD_BYTES
            if self._bytes_left <= 0:
                self.request_close()
        self._open[call.name] = call
        self._request_bytes += len(call.request)
        if call.method not in self.methods.unary_names:
            self.fail_call(call, self._explain_wrong_method(call.method))
            return
        call.charge = charge = self._essential if call.method in self.methods.essential_names else self.turn.charge
        if not charge.has_share(size := BATCHED_CALL_BYTES + len(call.request)):
            refusal = charge.budget.explain_refusal(charge.use, self.turn.client.held)
            self.fail_call(call, self.methods.record_failure(refusal, call))
            return
        call.size = size
        charge.add_bytes(size)
        self.queued.append(call)
        if call.deadline < inf:
            self._deadlines.add(call.name, call.deadline)

    def _explain_wrong_method(self, name: str) -> ProtocolError:
        try:
            self.methods.find(name)
        except ProtocolError as error:
            return error
        return LocalError(
            f"{name} is a streaming method and cannot be pipelined; call it directly", field="calls.method"
        )

    def _cancel_by_id(self, name: int) -> None:
        if (call := self._open.get(name)) is not None:
            self.cancel_call(call)
            self._close_call(call)
            self._capacity_freed.set()

    def expire_call(self, call: _PipelinedCall) -> None:
        self._cancel_by_id(call.name)

    def find_backpressure(self, call: _PipelinedCall) -> Awaitable[None] | None:
        must_wait = self._answer_bytes >= MAX_ANSWER_BYTES or self._loop.time() < self._held_until
        return self._wait_until_read(call) if must_wait else None

    async def _wait_until_read(self, call: _PipelinedCall) -> None:
        """Wait until the node has read the client's backlog, and the client has read the node's."""
        limit = self._hold_limit  # further stalls must not starve this call
        if (spare := call.timeout - self._stalls.last_length) > 0:  # the wait must not use up what the stall has left
            limit = min(limit, self._last_stall + spare / 2)
        while (pause := min(self._held_until, limit) - self._loop.time()) > 0:  # noqa: ASYNC110  the end moves
            await asyncio.sleep(pause)
        while self._answer_bytes >= MAX_ANSWER_BYTES:
            self._capacity_freed.clear()
            await self._capacity_freed.wait()

    def finish_call(self, call: _PipelinedCall, response: bytes, *, succeeded: bool = True) -> None:
        if len(response) > FREE_RESPONSE_BYTES and (reservation := call.reservation) is not None:
            reservation.start_write(response)
            self._reservations[self._taken_answers + len(self._answers)], call.reservation = reservation, None
        self._answers.append((call.name, response, succeeded))
        self._answer_bytes += len(response)
        self._close_call(call)

    def fail_call(self, call: _PipelinedCall, error: ProtocolError) -> None:
        self.finish_call(call, status_of(error).SerializeToString(), succeeded=False)

    def release_call(self, call: _PipelinedCall) -> None:
        call.charge.add_bytes(-call.size)
        call.size = 0

    def _close_call(self, call: _PipelinedCall) -> None:
        if call.size:
            call.charge.add_bytes(-call.size)
        if call.reservation is not None:
            call.reservation.close()
        del self._open[call.name]
        self._deadlines.discard(call.name)
        self._request_bytes -= len(call.request)
        self._changed.set()
