"""Tracks how far a stream has been read, and builds the request that resumes it. No IO.

A node resumes after one of its own tokens if it still has the later events. To any other token it responds with RESET
and a new snapshot. There is no token before the first snapshot is complete, so a stream that is interrupted earlier
restarts, and this module adds the RESET.

A subscriber also sends the highest sequence that it has seen from each origin. The node skips all events up to these,
so a failover repeats none, however many are retained.
"""

from collections import OrderedDict
from collections.abc import Hashable, Iterable
from typing import Any, cast

from google.protobuf.message import Message

from gossip_grpc.client.calls import Stream
from gossip_grpc.client.operations.events import PositionReport
from gossip_grpc.client.operations.instance_lists import SkippedInstanceList
from gossip_grpc.client.results import Dot, Event, Origin, SubscriptionEvent
from gossip_grpc.errors import GossipError, Reason
from gossip_grpc.gen.gossip.v1 import common_pb2, event_pb2

MAX_ORIGINS = 10_000
"""Maximum origins in a subscriber's position. A node rejects more."""

MAX_RECENT_EVENTS = 20_000
"""Recent dots and request IDs kept for deduplication. A retried publish can reach two nodes, and get a dot at each."""


class StreamPosition[T]:
    """The position in one stream.

    Attributes:
        token: the token to resume with; empty if there is none.
    """

    def __init__(self, stream: Stream[T]) -> None:
        self._stream = stream
        self._initial_token: str = getattr(stream.request, "resume_token", "")
        self.token = self._initial_token
        self._without_token = False  # messages without a token have arrived since the last token
        self._has_dropped_token = False
        self._recent: OrderedDict[Hashable, None] = OrderedDict()
        self._sequences: dict[Origin, int] = {}

    @property
    def is_complete(self) -> bool:
        """Whether the caller has received the whole snapshot."""
        return not self._without_token

    def resume_request(self) -> Message:
        """The request for the next connection. It is a new message, since each connection has its own session."""
        request: Any = type(self._stream.request)()
        request.CopyFrom(self._stream.request)
        if self._stream.reset is not None:
            request.resume_token = self.token
        if isinstance(request, event_pb2.EventServiceSubscribeRequest):
            if self._has_dropped_token:  # starting from now would skip the events since the interruption
                request.start = event_pb2.SUBSCRIPTION_START_RETAINED
            self._trim_origins()
            for origin, sequence in self._sequences.items():
                request.before.add(origin=common_pb2.Origin(**origin._asdict()), sequence=sequence)
        return cast("Message", request)

    def on_event(self, event: T) -> bool:
        """Update the position from a message. Return whether the caller should receive the message."""
        if self._stream.reset is None:
            return not isinstance(event, SkippedInstanceList)
        message: Any = event
        if message.token:
            self.token, self._without_token = message.token, False
        elif message.kind != "sync":  # a node that is still syncing has not started a snapshot
            self._without_token = True
            if message.kind == "reset" and self._stream.is_snapshot:
                # The caller discards its data now. The old token would resume at its own node without sending it again.
                self.token = ""
        if not isinstance(message, SubscriptionEvent):
            return True
        self._advance_sequences(message.before)
        if message.event is None:
            return not isinstance(message, PositionReport)
        self._advance_sequences([message.event.dot])
        return self._is_new(message.event)

    def reset_if_incomplete(self, cause: str) -> T | None:
        """The RESET that the caller must receive before the stream starts again; None if it needs none."""
        if self.token or not self._without_token:
            return None
        return self.drop_token(f"{cause} before the snapshot was complete")

    def is_token_rejected(self, error: GossipError) -> bool:
        """Whether a node rejects another node's token: the versions differ, or the caller's rights have changed."""
        return "resume_token" in error.fields and self.token not in ("", self._initial_token)

    def drop_token(self, cause: str) -> T | None:
        """Continue without a token. Returns the RESET that the caller must receive before that."""
        self._has_dropped_token |= bool(self.token)
        self.token, self._without_token = "", False
        return None if self._stream.reset is None else self._stream.reset(f"{cause}: the stream starts over")

    def resume_after_slow_read(self, error: GossipError) -> bool:
        """Take the resume token from a SLOW_WATCHER error. Return whether the stream can resume."""
        if error.reason != Reason.SLOW_WATCHER:
            return False
        token = error.metadata.get("resume_token", "")
        if token:
            self.token, self._without_token = token, False
        return token != ""

    def with_token(self, error: GossipError) -> GossipError:
        """Add the token to the error that ends the stream, so that the caller can resume."""
        if self.token:
            error.metadata.setdefault("resume_token", self.token)
        return error

    def _advance_sequences(self, dots: Iterable[Dot]) -> None:
        for origin, sequence in dots:
            if sequence > self._sequences.get(origin, 0):
                self._sequences[origin] = sequence
        if len(self._sequences) > 2 * MAX_ORIGINS:
            self._trim_origins()

    def _trim_origins(self) -> None:
        """Drop the oldest generations, whose events are the least likely to be retained."""
        if len(self._sequences) > MAX_ORIGINS:
            by_age = sorted(self._sequences.items(), key=lambda item: item[0].generation)
            self._sequences = dict(by_age[-MAX_ORIGINS:])

    def _is_new(self, event: Event) -> bool:
        names: list[Hashable] = [event.dot]
        if event.request_id:
            names.append((event.topic, event.request_id))
        is_known = any(name in self._recent for name in names)
        for name in names:
            self._recent[name] = None
            self._recent.move_to_end(name)
        while len(self._recent) > MAX_RECENT_EVENTS:
            self._recent.popitem(last=False)
        return not is_known
