"""Stamps: the time and trace context of a write, sent along with its record from node to node.

They let each node measure propagation latency, and let a trace show the nodes that received a write. Records that
arrive by anti-entropy have no stamps.
"""

import time
from collections.abc import Callable, Collection, Iterable
from itertools import takewhile
from typing import Protocol

from gossip_grpc.core.model.records import Dot, Origin, Record
from gossip_grpc.node.wire.links import Stamp

SAMPLE_INTERVAL = 1.0
"""Seconds between stamps of this node's writes. Traced writes are always stamped."""

MAX_STAMPS = 1_000
"""The most stamps retained for neighbours that receive the record later."""

MAX_TRACE_CHARACTERS = 512
"""Longest `traceparent` or `tracestate` that is kept: what W3C Trace Context asks systems to propagate."""


class Spans(Protocol):
    """The tracing operations that stamps need."""

    def current_span(self) -> tuple[str, str]:
        """Return the current call's span as (`traceparent`, `tracestate`); empty strings if it is not recorded."""

    def record_arrival(self, stamp: Stamp, sender: str) -> tuple[str, str]:
        """Record a span for a write received from a neighbour, and return its (`traceparent`, `tracestate`)."""


class Stamps:
    """Recent write times and trace contexts, for latency metrics and tracing.

    Args:
        covers: whether this node already has a write.
        spans: records traces; None if tracing is off.

    Attributes:
        on_latency: if set, called with the writer's node ID and the propagation latency in seconds.
    """

    def __init__(self, covers: Callable[[Origin, int], bool], spans: Spans | None) -> None:
        self.on_latency: Callable[[str, float], None] | None = None
        self._covers = covers
        self._spans = spans
        self._stamps: dict[Dot, Stamp] = {}
        self._next_sample_at = 0.0

    def on_local_write(self, origin: Origin, sequence: int) -> None:
        """Stamp the last write of a call, if the call is traced or a sample is due."""
        span, state = self._spans.current_span() if self._spans else ("", "")
        now = time.monotonic()
        if span or now >= self._next_sample_at:
            self._next_sample_at = now + SAMPLE_INTERVAL
            self._store_stamp(Stamp(Dot(origin, sequence), time.time(), span, state))

    def for_records(self, records: Collection[Record]) -> list[Stamp]:
        """Return the stamps to send with these records."""
        stamps = self._stamps
        return [stamps[record.dot] for record in records if record.dot in stamps] if stamps else []

    def on_receive(self, stamps: Iterable[Stamp], sender: str) -> None:
        """Handle a neighbour's stamps, before their records are merged. Only the first copy of a write counts."""
        for stamp in stamps:
            if stamp.dot in self._stamps or self._covers(*stamp.dot):
                continue
            if self.on_latency is not None:
                self.on_latency(stamp.dot.origin.node_id, max(time.time() - stamp.at, 0.0))
            if self._spans and stamp.span:
                span, state = self._spans.record_arrival(stamp, sender)
                self._store_stamp(stamp._replace(span=span, state=state))
            else:
                self._store_stamp(stamp)

    def expire(self, seconds: float) -> None:
        """Drop the stamps of writes that are older than this, whose records are no longer broadcast."""
        oldest = time.time() - seconds
        for stamp in list(takewhile(lambda stamp: stamp.at < oldest, self._stamps.values())):
            del self._stamps[stamp.dot]

    def _store_stamp(self, stamp: Stamp) -> None:
        if len(stamp.span) > MAX_TRACE_CHARACTERS:
            stamp = stamp._replace(span="", state="")
        elif len(stamp.state) > MAX_TRACE_CHARACTERS:
            stamp = stamp._replace(state="")
        self._stamps[stamp.dot] = stamp
        if len(self._stamps) > MAX_STAMPS:
            del self._stamps[next(iter(self._stamps))]
