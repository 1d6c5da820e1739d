"""Answers many calls on one stream.

One task answers the calls of a message one after the other, so their writes are one commit, one push and one message
of answers. If a call has to wait, the rest get tasks of their own, so it delays no other. A client that reads slowly
delays only itself: the node reads no more of its calls while too many are open.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Iterable, Mapping
from math import inf
from typing import Any

from gossip_grpc.errors import LocalError, ProtocolError
from gossip_grpc.gen.gossip.v1 import pipeline_pb2, pipeline_pb2_grpc
from gossip_grpc.server.methods import Caller, Methods
from gossip_grpc.server.statuses import status_of

MAX_OPEN = 1_000
"""Most calls of a stream that are open, or have an answer that the client has not read. Beyond that no calls are
read."""

MAX_ANSWER_BYTES = 4 << 20
"""Most bytes of answers that the client has not read. Beyond that no calls are read or answered."""

MAX_REQUEST_BYTES = 8 << 20
"""Most bytes of requests of open calls. Beyond that no calls are read."""

MESSAGE_BYTES = 1 << 20
"""Most bytes of a message of answers, unless a single answer is larger."""

BEGUN_AT_ONCE = 100
"""Calls that begin before other tasks may run."""

STREAM_SECONDS = 10.0
"""Seconds after which a node asks for the end of a stream. Traefik breaks off a request after 60 s, and HAProxy one
that is silent for 50 s. All programs behind a proxy have one address, and share the streams that it may have
(`handlers.STREAMS`). So those that are no longer used should end soon."""

STREAM_BYTES = 900_000
"""Bytes of calls after which it does so. nginx breaks off a request of more than 1 MiB, and some calls may be on their
way. Our own clients end the stream by themselves before that."""

CALL_BYTES = 50
"""About what a call takes beside its request and the name of its method."""


class PipelineServicer(pipeline_pb2_grpc.PipelineServiceServicer):
    """Answers pipelined calls.

    Attributes:
        methods: the table of methods that answers the calls. Set it before the first call.
    """

    def __init__(self) -> None:
        self.methods: Methods
        self._streams: set[_Stream] = set()
        self._closing = False

    def close(self) -> None:
        """Ask all clients to end their streams, also new ones, since the node stops."""
        self._closing = True
        for stream in self._streams:
            stream.close()

    async def Call(
        self, requests: AsyncIterator[pipeline_pb2.PipelineServiceCallRequest], context: Any
    ) -> AsyncIterator[pipeline_pb2.PipelineServiceCallResponse]:
        stream = _Stream(self.methods, context)
        # unsupervised: awaited below
        reading = asyncio.create_task(stream.read(requests))
        reading.add_done_callback(lambda task: task.cancelled() or task.exception())  # nobody may be left to read it
        # unsupervised: it only sets a flag
        aging = asyncio.get_running_loop().call_later(STREAM_SECONDS, stream.close)
        self._streams.add(stream)
        try:
            yield pipeline_pb2.PipelineServiceCallResponse(closing=self._closing)
            while (response := await stream.answers()) is not None:
                yield response
            await reading  # raises the error of a malformed request
        finally:
            self._streams.discard(stream)
            aging.cancel()
            reading.cancel()
            stream.end()


class _Call:
    """The caller of one open call: that of the stream, with the call's own deadline."""

    __slots__ = ("_caller", "_loop", "deadline", "method", "name", "request", "task")

    def __init__(self, caller: Caller, loop: asyncio.AbstractEventLoop, message: pipeline_pb2.PipelinedCall) -> None:
        self.name, self.method, self.request = message.id, message.method, message.request
        self._caller = caller
        self._loop = loop
        self.deadline = loop.time() + (message.timeout_ms / 1000 or inf)
        self.task: asyncio.Task[None] | None = None

    def peer(self) -> str:
        return self._caller.peer()

    def time_remaining(self) -> float | None:
        return None if self.deadline == inf else max(self.deadline - self._loop.time(), 0.0)

    def invocation_metadata(self) -> Iterable[tuple[str, str | bytes]] | None:
        return self._caller.invocation_metadata()

    def auth_context(self) -> Mapping[str, Iterable[bytes]]:
        return self._caller.auth_context()


class _Stream:
    """The calls of one stream, and their answers."""

    def __init__(self, methods: Methods, caller: Caller) -> None:
        self._methods = methods
        self._caller = caller
        self._loop = asyncio.get_running_loop()
        self._open: dict[int, _Call] = {}
        self._queued: deque[_Call] = deque()  # open calls that have not begun
        self._do_wait = True  # the last calls waited, as for a disk: the next begin together, to share a commit
        self._answers: list[tuple[int, bytes, bool]] = []  # id, outcome, whether it is a response
        self._bytes = 0  # bytes of the answers
        self._request_bytes = 0  # bytes of the requests of open calls
        self._left = STREAM_BYTES  # bytes of requests until the stream should end
        self._complete = False  # no more calls will be read
        self._closing = False
        self._changed = asyncio.Event()  # wakes the sender of the answers
        self._room = asyncio.Event()  # wakes the reader of the calls
        self._timer: asyncio.TimerHandle | None = None
        self._due = inf

    def close(self) -> None:
        """Ask the client to end the stream."""
        self._closing = True
        self._changed.set()

    def end(self) -> None:
        """Cancel all open calls."""
        if self._timer is not None:
            self._timer.cancel()
        for name in list(self._open):
            self._cancel(name)

    async def read(self, requests: AsyncIterator[pipeline_pb2.PipelineServiceCallRequest]) -> None:
        """Begin the calls of a stream, until it ends.

        Raises:
            ProtocolError: a request is malformed. Earlier calls are still answered.
        """
        try:
            async for request in requests:
                for name in request.cancelled_ids:
                    self._cancel(name)
                for first in range(0, len(request.calls), BEGUN_AT_ONCE):
                    await self._until_room()
                    for call in request.calls[first : first + BEGUN_AT_ONCE]:
                        self._queue(call)
                    self._begin(len(self._queued) if self._do_wait else 1)
                    await asyncio.sleep(0)  # they run now, and other tasks too
                    self._do_wait |= bool(self._queued)
                    self._begin(len(self._queued))
        finally:
            self._begin(len(self._queued))
            self._complete = True
            self._changed.set()

    async def _until_room(self) -> None:
        while (
            len(self._open) + len(self._answers) >= MAX_OPEN
            or self._bytes >= MAX_ANSWER_BYTES
            or self._request_bytes >= MAX_REQUEST_BYTES
        ):
            self._room.clear()
            await self._room.wait()

    async def answers(self) -> pipeline_pb2.PipelineServiceCallResponse | None:
        """Wait for answers. None once all calls have theirs, and no more can come."""
        while not (self._answers or self._closing):
            if self._complete and not self._open:
                return None
            self._changed.clear()
            await self._changed.wait()
        response = pipeline_pb2.PipelineServiceCallResponse(closing=self._closing)
        self._closing = False  # only once
        size = taken = 0
        for name, data, succeeded in self._answers:
            size += len(data)
            if taken and size > MESSAGE_BYTES:
                size -= len(data)
                break
            if succeeded:
                response.answers.add(id=name, response=data)
            else:
                response.answers.add(id=name, status=data)
            taken += 1
        del self._answers[:taken]
        self._bytes -= size
        self._room.set()
        return response

    def _queue(self, message: pipeline_pb2.PipelinedCall) -> None:
        call = _Call(self._caller, self._loop, message)
        if call.name in self._open:
            raise LocalError(
                f"id {call.name} names a call that is still open; give each call its own", field="calls.id"
            )
        if self._left > 0:
            self._left -= len(call.request) + len(call.method) + CALL_BYTES
            if self._left <= 0:
                self.close()
        self._open[call.name] = call
        self._queued.append(call)
        self._request_bytes += len(call.request)
        if call.deadline < self._due:
            self._watch(call.deadline)

    def _begin(self, tasks: int) -> None:
        for _ in range(tasks):
            # unsupervised: each call ends with an answer, whatever happens
            self._loop.create_task(self._work())

    def _cancel(self, name: int) -> None:
        if (call := self._open.pop(name, None)) is not None:
            self._request_bytes -= len(call.request)
            if call.task is None:
                self._queued.remove(call)
            else:
                call.task.cancel()
            self._changed.set()
            self._room.set()

    async def _work(self) -> None:
        if not self._queued:
            self._do_wait = False  # an earlier task has done this one's call too
        task = asyncio.current_task()
        while self._queued:
            call = self._queued.popleft()
            call.task = task
            await self._answer(call)

    async def _answer(self, call: _Call) -> None:
        while self._bytes >= MAX_ANSWER_BYTES:
            self._room.clear()
            await self._room.wait()
        try:
            if not self._methods.find(call.method).is_unary:
                raise LocalError(f"{call.method} has a stream; make it as a call of its own", field="calls.method")
            response = await self._methods.answer(call.method, call.request, call)
            data, succeeded = response.SerializeToString(), True
        except ProtocolError as error:
            data, succeeded = status_of(error).SerializeToString(), False
        del self._open[call.name]
        self._request_bytes -= len(call.request)
        self._answers.append((call.name, data, succeeded))
        self._bytes += len(data)
        self._changed.set()

    # Deadlines: one timer for all calls, since nearly all are answered long before theirs

    def _watch(self, due: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._due = due
        # unsupervised: clients keep their deadlines themselves
        self._timer = self._loop.call_at(due, self._give_up) if due < inf else None

    def _give_up(self) -> None:
        now = self._loop.time()
        due = inf
        for name, call in list(self._open.items()):
            if call.deadline <= now:
                self._cancel(name)
            else:
                due = min(due, call.deadline)
        self._watch(due)
