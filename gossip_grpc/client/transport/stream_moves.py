"""Moves the streams of a connection that the client has left, for the monitor's thread.

A stream moves by being cancelled: it then resumes over the current connection, as after any interruption. Two kinds
wait first. A registration waits until a duplicate at the new node has replicated, so that its instance never
disappears. A responder waits until its handlers have answered, and stays behind if its node is healthy: a query may
always be on its way.

A planned move must be harmless, so it first tries the streams at the new node, and is abandoned after a rejection.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass, field
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any

from gossip_grpc.client.calls import CancelToken
from gossip_grpc.client.transport.connections import add_route, needs_route
from gossip_grpc.client.transport.failover import Targets
from gossip_grpc.client.transport.pool import Connection, ConnectionPool, OpenStream
from gossip_grpc.client.transport.probes import fetch_status
from gossip_grpc.runtime.green_threads import create_queue

OVERLAP_PERIOD, PLANNED_OVERLAP_PERIOD = 0.5, 3.0
"""Seconds for which both nodes hold a moving registration, so that the new record reaches every node first.

A move between healthy nodes has the time to allow for slow replication.
"""

MAX_OVERLAP = 20.0
"""Seconds for which a registration waits for its duplicate, even in an urgent move: the old node may only be slow."""

URGENT_MOVE_TIMEOUT, PLANNED_MOVE_TIMEOUT = 2.0, 30.0
"""Seconds for which a busy stream may delay its move: from a failing node, and from a healthy one."""

TRIAL_TIMEOUT, MAX_TRIAL_WATCHES = 5.0, 8
"""Seconds within which a node must accept the streams of a planned move, and the most watches that are tried."""

MOVE_POLL_INTERVAL = 0.05
"""Seconds between checks whether a stream is still busy."""

RENEWAL_RETRY_INTERVAL = 2.0
"""Seconds after which new credentials are tried again. A node may reload its files later than the client."""


@dataclass(slots=True)
class StreamMove:
    """The departure from one connection.

    Attributes:
        deadline: when even a busy stream moves.
        keeps_pinned: whether pinned streams stay behind.
        overlap_ends: when each duplicated registration may end its old call.
    """

    cause: str
    deadline: float
    overlap_period: float
    is_node_silent: bool = False
    keeps_pinned: bool = False
    overlap_ends: dict[OpenStream, float] = field(default_factory=dict)


class StreamMoves:
    """The unfinished moves of one pool.

    Args:
        wake_up: makes the monitor call `advance_moves` again.

    Attributes:
        leaving: the connections that still have streams to move.
    """

    def __init__(self, pool: ConnectionPool, wake_up: Callable[[], object]) -> None:
        self.leaving: dict[Connection, StreamMove] = {}
        self._pool = pool
        self._wake_up = wake_up
        self._renew_at = 0.0

    def leave_connection(self, connection: Connection, cause: str) -> None:
        """Start to move the streams of a node that has a fault."""
        now = time.monotonic()
        move = StreamMove(cause, now + URGENT_MOVE_TIMEOUT, OVERLAP_PERIOD, connection.node.is_silent(now))
        self.start_move(connection, move)

    def plan_move(
        self,
        old: Connection,
        new: Connection,
        node_id: str,
        cause: str,
        *,
        keeps_pinned: bool,
        tries_watches: bool,
    ) -> StreamMove | None:
        """Open a connection's streams at another node too. Return the move if that node accepts all, and else None."""
        move = StreamMove(cause, time.monotonic() + PLANNED_MOVE_TIMEOUT, PLANNED_OVERLAP_PERIOD, False, keeps_pinned)
        streams = [one for one in self._pool.movable_streams() if one.connection is old and not one.stream.is_pinned]
        registrations = [one for one in streams if one.stream.on_overlap is not None and not one.has_duplicate]
        watches = [one for one in streams if one.stream.on_overlap is None][: MAX_TRIAL_WATCHES * tries_watches]
        # Watches come first, because their trial changes nothing.
        if self._try_streams(watches, partial(self._try_watch, new)) and self._try_streams(
            registrations, partial(self._open_duplicate, new, node_id, move)
        ):
            return move
        for one in registrations:
            if one.has_duplicate and one.stream.on_overlap is not None:
                one.stream.on_overlap("")
                one.overlap.cancel()
                one.overlap, one.has_duplicate = CancelToken(), False
        return None

    def start_move(self, connection: Connection, move: StreamMove) -> None:
        """Start to move a connection's streams."""
        self._pool.discard_connection(connection)
        if (earlier := self.leaving.get(connection)) is not None:
            earlier.overlap_ends |= move.overlap_ends
            move.overlap_ends = earlier.overlap_ends
        self.leaving[connection] = move

    def renew_credentials(self, targets: Targets) -> None:
        """Move the streams that were opened with an earlier key or token, because its revocation ends them."""
        pool = self._pool
        if not pool.connector.can_reload or time.monotonic() < self._renew_at:
            return
        settings = pool.connector.settings_for(targets.current)
        in_use = {one.connection for one in pool.movable_streams() if not self.is_moving(one)}
        for old in (one for one in in_use if not one.settings.has_identity(settings)):
            new = pool.invoke(partial(pool.get_connection, targets.current))
            move, cause = None, "the credentials have changed"
            if (status := fetch_status(pool, new)) is not None:
                # A trial watch could fail for lack of the slot that the old watch is about to free.
                move = self.plan_move(old, new, status.node_id, cause, keeps_pinned=False, tries_watches=False)
            if move is None:
                self._renew_at = time.monotonic() + RENEWAL_RETRY_INTERVAL
                return
            self.start_move(old, move)

    def is_moving(self, one: OpenStream) -> bool:
        """Whether a stream is about to leave its connection."""
        move = self.leaving.get(one.connection)
        return move is not None and not (move.keeps_pinned and one.stream.is_pinned)

    def advance_moves(self, destination: Connection) -> float:
        """Cancel the streams that are ready to move, and return when to look again."""
        until = math.inf
        for connection, move in self.leaving.copy().items():
            streams = [
                one for one in self._pool.movable_streams() if one.connection is connection and self.is_moving(one)
            ]
            if not streams:
                del self.leaving[connection]
                if move.is_node_silent:
                    self._retry_calls(connection)
            for one in streams:
                if one.stream.on_overlap is not None and one not in move.overlap_ends:
                    self._open_duplicate(destination, destination.node.report.node_id, move, one, lambda _: None)
                if _is_ready(one, move):
                    one.move_away(move.cause)
                until = min(until, max(move.overlap_ends.get(one, -math.inf), time.monotonic() + MOVE_POLL_INTERVAL))
        return until

    def _try_streams(
        self, streams: list[OpenStream], open_trial: Callable[[OpenStream, Callable[[bool], None]], CancelToken | None]
    ) -> bool:
        """Open a trial call for each stream, and return whether all get a response in time."""
        verdicts: SimpleQueue[tuple[OpenStream, bool]] = create_queue()
        trials = [open_trial(one, partial(_put_verdict, verdicts, one)) for one in streams]
        waiting, deadline = set(streams), time.monotonic() + TRIAL_TIMEOUT
        try:
            while waiting:
                one, is_accepted = verdicts.get(timeout=max(deadline - time.monotonic(), 0))
                if not is_accepted:
                    return False
                waiting.discard(one)
        except Empty:
            return False
        finally:
            for trial in filter(None, trials):
                trial.cancel()
        return True

    def _try_watch(self, destination: Connection, one: OpenStream, report: Callable[[bool], None]) -> CancelToken:
        request, ending = deepcopy(one.request), CancelToken()
        if "resume_token" in request.DESCRIPTOR.fields_by_name:
            request.ClearField("resume_token")
        # Not `Stream.method`, whose caller would take the trial for a reconnection.
        service, name = request.DESCRIPTOR.full_name.removesuffix("Request").split("Service", 1)
        method = destination.plain_channel.unary_stream(f"/{service}Service/{name}", type(request).SerializeToString)
        self._pool.read_in_background(method, request, ending, lambda _: report(True), lambda _: report(False))
        return ending

    def _open_duplicate(
        self, destination: Connection, node_id: str, move: StreamMove, one: OpenStream, report: Callable[[bool], None]
    ) -> None:
        started = time.monotonic()

        def on_response(_: object) -> None:
            now = time.monotonic()  # a node that is slow to respond is also slow to replicate
            move.overlap_ends[one] = min(move.overlap_ends[one], now + move.overlap_period + (now - started))
            report(True)
            self._wake_up()

        def on_end(_: object) -> Connection:
            move.overlap_ends[one] = min(move.overlap_ends[one], move.deadline)
            report(False)
            self._wake_up()
            return destination  # this reference keeps the connection open even if the pool replaces it

        if one.stream.on_overlap is not None:
            one.stream.on_overlap(node_id)
        one.has_duplicate = True
        move.overlap_ends[one] = started + MAX_OVERLAP
        request = deepcopy(one.request)
        if needs_route(request):
            add_route(request, destination.target.address)
        self._pool.read_in_background(one.stream.method(destination.stubs), request, one.overlap, on_response, on_end)

    def _retry_calls(self, connection: Connection) -> None:
        """Interrupt the calls that wait for a silent node, unless one of them could not be retried."""
        has_streams = any(one.connection is connection and not one.move_cause for one in self._pool.streams.copy())
        if not has_streams and all(attempts.can_retry() for attempts in connection.calls.copy()):
            self._pool.abort_connection(connection)


def _put_verdict(verdicts: SimpleQueue[Any], one: OpenStream, is_accepted: bool) -> None:
    verdicts.put((one, is_accepted))


def _is_ready(one: OpenStream, move: StreamMove) -> bool:
    now = time.monotonic()
    is_busy = one.stream.is_busy is not None and one.stream.is_busy()
    return now >= move.overlap_ends.get(one, now) and (now >= move.deadline or not is_busy)
