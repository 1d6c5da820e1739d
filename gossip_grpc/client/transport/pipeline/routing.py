"""Decides whether a call shares a stream or is sent as a unary RPC, for both kinds of client."""

import time
from collections.abc import Callable, Sized
from functools import partial
from typing import Any

import grpc
import grpc.aio
from google.protobuf.message import Message

from gossip_grpc.client.schema import is_waiter
from gossip_grpc.client.transport.pipeline.call_queue import Prepare
from gossip_grpc.client.transport.pipeline.rpc_errors import CHANNEL_CLOSED_MESSAGE, PipelineRpcError
from gossip_grpc.client.transport.pipeline.stream_pool import PipelineStream, StreamPool

MAX_PIPELINED_REQUEST_BYTES = 64 << 10
"""A larger request is sent as a unary RPC, because it would delay the other calls."""

MIN_CONCURRENT_CALLS = 2
"""The calls in flight from which they share a stream."""

MAX_LASTING_CALLS = 500
"""Further waiters are pipelined once a client has this many waiters and streams.

A connection carries 1,000 calls. If waiters took all of them, the release that they wait for could not be sent.
"""


class BasePipeline[S: PipelineStream]:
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
