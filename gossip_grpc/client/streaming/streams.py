"""Decides when, where and from which point an interrupted stream resumes. No IO: `dispatch/` carries out the steps.

The first connection is made like a call, within the client's timeout. An authentication failure is retried for a few
seconds, because the node may not have reloaded its access file yet. Once a node has sent a message, the stream resumes
after every failure except a permanent rejection (see retries.py) and, for a watch, the loss of all its permissions.
It prefers the same node, where its token is valid, and otherwise fails over.
A stream that keeps breaking backs off exponentially.
"""

import time
from collections.abc import Iterator
from typing import Any, cast

from google.protobuf.message import Message

from gossip_grpc.client.calls import CancelToken, Stream, StreamHealth
from gossip_grpc.client.results import SyncStatus
from gossip_grpc.client.sessions import SessionState
from gossip_grpc.client.streaming.pacing import ReadPacer
from gossip_grpc.client.streaming.positions import StreamPosition
from gossip_grpc.client.transport.backoff import add_jitter
from gossip_grpc.client.transport.failover import RETRY_BACKOFF, Attempts, NextStep, Target, Targets
from gossip_grpc.client.transport.failures import Failure, move_failure
from gossip_grpc.client.transport.retries import ENDS_STREAMS, FailureClass
from gossip_grpc.client.transport.stream_liveness import StreamLiveness
from gossip_grpc.common.responses import is_empty
from gossip_grpc.errors import GossipError, Reason, UnavailableError

STABLE_CONNECTION_AGE = 5.0
"""Seconds after which a connection counts as stable."""

RESUME_SPACING = 0.005
"""Seconds between the reconnects of one client's streams. Hundreds at the same time would make each other time out."""

TOKEN_PROPAGATION_TIMEOUT = 10.0
"""Seconds within which all nodes know a new token. They check their access file every 5 seconds."""

MAX_LOST_RESTARTS = 10
"""Maximum consecutive restarts because of lost writes. A node reports only some lost writes at a time."""

_COMPACT_ENCODINGS = ("allow_batches", "allow_deltas")
"""Request fields that save the node CPU. An embedded node encodes nothing, so only clients set them."""


class ResumableStream[T]:
    """The state of one stream across all its connections.

    Args:
        timeout: seconds for the first connection.
        retries: whether to try more than one address.

    Attributes:
        is_reconnecting: whether the stream retries under its `reconnect` limit instead of the call's timeout.
        liveness: tells the monitor when to reopen the stream.
    """

    def __init__(
        self, stream: Stream[T], targets: Targets, session: SessionState, timeout: float, *, retries: bool
    ) -> None:
        self._stream = stream
        self._targets = targets
        self._session = session
        self._retries = retries
        self._position = StreamPosition(stream)
        self._waiting = stream.waiting or StreamHealth(_method_name(stream.request))
        self.is_reconnecting = False
        self.liveness = StreamLiveness(stream.request)
        # `liveness` needs the sync events, even if the caller has not asked for them.
        self._hides_sync = stream.can_move and not getattr(stream.request, "report_sync", True)
        self._attempts = Attempts(targets, stream.request, timeout=timeout, retries=retries, is_stream=True)
        self._has_received = False  # on the current connection
        self._connected_at = 0.0
        self._restarts = 0
        self._lost: list[str] = []  # omitted for this stream only; the next call must report them
        self._was_unreachable = False  # whether `problem` reports a connection error
        self._backoff = 0.0
        self._reset: T | None = None
        self._pacer = ReadPacer()
        self._is_repacing = False  # from the reopening until its CURRENT
        self._known_sync: SyncStatus | None = None
        self._overlaps: list[CancelToken] = []

    def keep_overlap(self, overlap: CancelToken) -> None:
        """Keep the duplicate call of a move open until the stream works again."""
        self._overlaps.append(overlap)

    def end_overlaps(self) -> None:
        """Cancel the duplicate calls."""
        while self._overlaps:
            self._overlaps.pop().cancel()

    def on_move(self, target: Target, cause: str) -> None:
        """Record that the client has cancelled the call, in order to continue over another connection."""
        if self._has_received:
            self.on_failure(target, move_failure(target.address, cause))

    def update_pacing(self, read_seconds: float) -> bool:
        """Record how long a message took to read. Returns whether the call must be reopened at another pace."""
        can_resume = self._stream.reconnect and self._position.token and self._position.is_complete
        if not (can_resume and hasattr(self._stream.request, "allow_batches") and self._pacer.on_message(read_seconds)):
            return False
        self._has_received, self._is_repacing = False, True
        self._start_reconnecting(self._stream.reconnect)
        return True

    def next_step(self) -> NextStep:
        """Return the next attempt or backoff.

        Raises:
            GossipError: no attempt is left.
        """
        if self._backoff:
            step, self._backoff = NextStep(None, self._backoff), 0.0
            return step
        try:
            step = self._attempts.next_step()
        except GossipError as error:
            raise self._position.with_token(error) from None
        if step.target is None and self.is_reconnecting:
            cause = self._attempts.main_failure()
            self._waiting.on_failure(cause.error)
            self._was_unreachable = cause.effect is FailureClass.UNREACHABLE
        elif step.target is None and self._stream.on_unreachable and self._attempts.has_found_no_node():
            self._stream.on_unreachable(self._attempts.main_failure().error)
        return step

    def record_attempt(self, target: Target, step: NextStep) -> None:
        """The stream is about to be opened. If a health check came first, a connection error is out of date."""
        if step.probe and self._was_unreachable:
            self._report_session_wait(target)

    def _report_session_wait(self, target: Target) -> None:
        self._was_unreachable = False
        self._waiting.problem = f"{target.address} is reachable, but may be waiting for writes of this client's session"

    def time_left(self) -> float:
        """Return the seconds until the stream stops trying to connect."""
        return self._attempts.time_left()

    def next_request(self) -> Message:
        """Build the request for the next connection."""
        request: Any = self._position.resume_request()
        self._session.attach(request, without=",".join(self._lost))
        for option in _COMPACT_ENCODINGS:
            if option in request.DESCRIPTOR.fields_by_name:
                setattr(request, option, True)
        if self._stream.read_columns is not None:
            request.allow_columns = True
        if self._hides_sync:
            request.report_sync = True
        if self._pacer.interval:
            request.batch_interval_milliseconds = round(1000 * self._pacer.interval)
        return cast("Message", request)

    def on_response(self, target: Target, response: Message) -> Iterator[T]:
        """Yield the events that the caller should receive for a message."""
        self.liveness.on_response(response, time.monotonic())
        batch, read_columns = getattr(response, "batch", ()), self._stream.read_columns
        if read_columns is not None and response.HasField("columns"):
            yield from self._on_event(target, read_columns(cast("Any", response).columns))
        elif batch or not (is_empty(response) or (self._hides_sync and _is_sync_event(response))):
            for part in batch or [response]:
                yield from self._on_event(target, self._stream.read(part))
        self.liveness.on_wait(time.monotonic())

    def _on_event(self, target: Target, event: T) -> Iterator[T]:
        if not self._has_received:
            self.end_overlaps()
            self._has_received, self._was_unreachable = True, False
            self._lost.clear()
            self._connected_at = self._targets.clock()
            self._attempts.on_success(target)
        if self._reset is not None:
            reset, self._reset = self._reset, None
            yield reset
        is_new = self._position.on_event(event)
        # A mirror or a registration decides for itself when it has recovered.
        if self._stream.waiting is None and self._waiting.problem is not None and self._position.is_complete:
            self._waiting.on_recovery()
        if is_new and not self._is_repeated_marker(event):
            yield event

    def _is_repeated_marker(self, event: Any) -> bool:
        """Whether this is the CURRENT after a change of pace, with nothing that the caller does not know."""
        kind = getattr(event, "kind", "")
        if kind not in ("current", "sync", "reset"):
            return False
        status = None if event.sync is None or not event.token else event.sync.status
        is_repeated = self._is_repacing and kind == "current" and status is not None and status is self._known_sync
        self._is_repacing, self._known_sync = False, status
        return is_repeated

    def on_failure(self, target: Target, failure: Failure) -> None:
        """Record that the connection was lost, or could not be opened.

        Raises:
            GossipError: the stream has failed permanently. Its metadata has the `resume_token`, if one is known.
        """
        self._known_sync = None
        self._report_interruption()
        if failure.error.reason == Reason.SESSION_LOST and len(self._lost) < MAX_LOST_RESTARTS:
            self._lost.append(failure.error.metadata.get("lost", ""))
            if self.is_reconnecting:
                self._report_session_wait(target)
            return
        if not self._has_received:
            if self._position.is_token_rejected(failure.error):
                self._reset = self._position.drop_token(f"{target.address} cannot resume from the token")
                return
            # A mirror can say that it is stale, but a loop over a stream would wait forever with old data.
            if failure.error.reason == Reason.PERMISSION_DENIED and self._stream.waiting is None:
                raise self._position.with_token(failure.error)
            may_wait = self._retries and self._stream.reconnect and not self.is_reconnecting
            if may_wait and failure.error.reason == Reason.UNAUTHENTICATED:
                self._start_reconnecting(min(TOKEN_PROPAGATION_TIMEOUT, self._stream.reconnect))
            try:
                self._attempts.on_failure(target, failure)
            except GossipError as error:
                raise self._position.with_token(error) from None
            return
        self._has_received = False
        slow = self._position.resume_after_slow_read(failure.error)
        if not self._stream.reconnect or (failure.effect in ENDS_STREAMS and not slow):
            raise self._position.with_token(failure.error)
        if failure.effect in (FailureClass.LATER, FailureClass.NOT_YET):
            self._targets.report_failure(target, failure.retry_after or 0.0)
        elif not slow:
            self._targets.require_probe(target)
        self._waiting.problem = str(failure.error)
        self._reset = self._reset or self._position.reset_if_incomplete(
            f"{target.address} was lost ({failure.problem})"
        )
        was_stable = self._targets.clock() - self._connected_at > STABLE_CONNECTION_AGE
        self._restarts = 0 if was_stable else self._restarts + 1
        if self._restarts > 1:
            self._backoff = add_jitter(RETRY_BACKOFF.delay(self._restarts))
        # Another address is tried instead of waiting. So is the only one if its node stops, since it may be a proxy.
        if slow or (len(self._targets) == 1 and failure.error.reason != Reason.STOPPING):
            self._backoff = max(self._backoff, failure.retry_after or 0.0)
        self._backoff += self._targets.reserve_slot(RESUME_SPACING)
        self._start_reconnecting(self._stream.reconnect)

    def on_end(self, target: Target) -> bool:
        """Handle a stream that has ended without an error. Return whether it ends for the caller too.

        An endless stream resumes instead, because its node has stopped or a proxy has closed it.
        """
        if not (self._stream.is_endless and self._stream.reconnect):
            self._report_interruption()
            return True
        problem = "the stream was closed"
        self.on_failure(target, Failure(UnavailableError(f"{target.address}: {problem}"), FailureClass.LATER, problem))
        return False

    def _report_interruption(self) -> None:
        if self._stream.on_interrupted is not None:
            self._stream.on_interrupted()

    def _start_reconnecting(self, seconds: float) -> None:
        """Retry for this many seconds, after every failure except `ENDS_STREAMS`."""
        self.is_reconnecting = True
        self._attempts = Attempts(self._targets, self._stream.request, timeout=seconds, patient=True)


def _is_sync_event(response: Any) -> bool:
    field = response.HasField("sync") and response.DESCRIPTOR.fields_by_name.get("kind")
    kind = field and field.enum_type.values_by_number.get(response.kind)
    return bool(kind and kind.name.endswith("_SYNC"))


def _method_name(request: Message) -> str:
    """Return the method's name for log messages, such as KeyValueService.Watch."""
    return request.DESCRIPTOR.name.removesuffix("Request").replace("Service", "Service.")
