"""The calls of one stream: queues them, packs them into messages, and matches the responses. It performs no IO."""

import itertools
from collections import deque
from collections.abc import Callable, Iterator

from google.protobuf.message import Message
from google.rpc.status_pb2 import Status

from gossip_grpc.gen.gossip.v1 import pipeline_pb2

MAX_CALLS_PER_MESSAGE = 100
"""Maximum number of calls in one message."""

MAX_STREAM_BYTES = 1_000_000
"""Maximum bytes sent on one stream. nginx rejects a request body over 1 MiB, which would fail all calls in it."""

CALL_OVERHEAD_BYTES = 50
"""Upper bound on the bytes that a call adds to its request and method name."""

BUSY_CALL_COUNT = 8
"""Concurrent calls that make a stream busy. As unary RPCs, they would queue ahead of other clients' calls in gRPC."""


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


def _to_timeout_ms(timeout: float) -> int:
    """Convert a timeout for the node. It is at least 1 ms, because 0 means no deadline."""
    return 0 if timeout > 4e6 else max(1, int(timeout * 1000))
