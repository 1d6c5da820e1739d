"""Moves the streams of a connection that the client has left, for the monitor's thread.

A stream moves by being cancelled: it then resumes over the current connection, as after any interruption. Two kinds
wait first. A registration waits until the new node has held a duplicate for some seconds, so that its instance never
disappears. A responder waits until its handlers have answered, and stays behind if its node is healthy: a query may
always be on its way.

A planned move must be harmless, so it first tries the streams at the new node, and is abandoned after a rejection.
"""

import logging
import math
import time
from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass, field
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any

from gossip_grpc.client.calls import CancelToken
from gossip_grpc.client.logs import log_visibly
from gossip_grpc.client.transport.connections import add_route, needs_route
from gossip_grpc.client.transport.connector import DialSettings
from gossip_grpc.client.transport.failover import Targets
from gossip_grpc.client.transport.pool import Connection, ConnectionPool, OpenStream
from gossip_grpc.client.transport.probes import fetch_status
from gossip_grpc.process.runtime.green_threads import create_queue

OVERLAP_PERIOD = 5.0
"""Seconds for which another node holds a registration before its old call ends, as in the clients of all languages.

Nothing ends the old call earlier, because its node may only be slow, and would then remove the instance. The
new node must report after that time, because one that is hung or partitioned may not have replicated the instance.
"""

DUPLICATE_RETRY_INTERVAL = 1.0
"""Seconds after which a failed duplicate is opened again."""

URGENT_MOVE_TIMEOUT, PLANNED_MOVE_TIMEOUT = 2.0, 30.0
"""Seconds for which a busy stream may delay its move: from a failing node, and from a healthy one."""

TRIAL_TIMEOUT, MAX_TRIAL_WATCHES = 5.0, 8
"""Seconds within which a node must accept the streams of a planned move, and the most watches that are tried."""

MOVE_POLL_INTERVAL = 0.05
"""Seconds between checks whether a stream is still busy."""

REPORT_POLL_INTERVAL = 0.2
"""Seconds between checks for the report that ends an overlap. A routine heartbeat does not wake the monitor."""

RENEWAL_RETRY_INTERVAL = 2.0
"""Seconds after which new credentials are tried again. A node may reload its files later than the client."""


@dataclass(slots=True)
class Duplicate:
    """A registration's call at its next node.

    Attributes:
        connection: stays open while the call's callbacks refer to this object, even if the pool replaces it.
        overlap_ends: when the old call may end. Never, unless the node has accepted this call and still holds it.
        retry_at: when to open another call, if this one has failed.
    """

    connection: Connection
    ending: CancelToken = field(default_factory=CancelToken)
    overlap_ends: float = math.inf
    retry_at: float = math.inf

    def is_at(self, connection: Connection) -> bool:
        """Whether a connection leads to this call's node."""
        return connection is self.connection or connection.node.is_same_node(self.connection.node)


@dataclass(slots=True)
class StreamMove:
    """The departure from one connection.

    Attributes:
        deadline: when even a busy stream moves.
        keeps_pinned: whether pinned streams stay behind.
    """

    cause: str
    deadline: float
    is_node_silent: bool = False
    keeps_pinned: bool = False
    duplicates: dict[OpenStream, Duplicate] = field(default_factory=dict)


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
        self._unaccepted: DialSettings | None = None  # the last ones about which the client has warned

    def leave_connection(self, connection: Connection, cause: str) -> None:
        """Start to move the streams of a node that has a fault."""
        now = time.monotonic()
        move = StreamMove(cause, now + URGENT_MOVE_TIMEOUT, connection.node.is_silent(now))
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
        move = StreamMove(cause, time.monotonic() + PLANNED_MOVE_TIMEOUT, keeps_pinned=keeps_pinned)
        streams = [one for one in self._pool.movable_streams() if one.connection is old and not one.stream.is_pinned]
        registrations = [one for one in streams if one.stream.on_overlap is not None and not one.has_duplicate]
        watches = [one for one in streams if one.stream.on_overlap is None][
            : (MAX_TRIAL_WATCHES if tries_watches else 0)
        ]
        # Watches come first, because their trial changes nothing.
        if self._try_streams(watches, partial(self._try_watch, new)) and self._try_streams(
            registrations, partial(self._open_duplicate, new, move, node_id=node_id)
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
            move.duplicates = earlier.duplicates | move.duplicates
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
                if self._unaccepted != settings:
                    message = "keeping the previous connection, because %s has not accepted the new credentials"
                    log_visibly(logging.WARNING, message, targets.current.address)
                self._renew_at, self._unaccepted = time.monotonic() + RENEWAL_RETRY_INTERVAL, settings
                return
            self.start_move(old, move)

    def reopen_stranded(self) -> float:
        """Reopen the streams that a proxy has sent to a worse node than the heartbeats. Returns when to look again."""
        now, until = time.monotonic(), math.inf
        for one in self._pool.movable_streams():
            node = one.connection.node
            if one.liveness is None or not node.report.node_id or not node.is_healthy(now):
                continue
            if one.has_duplicate or one.liveness.registered_at == node.report.node_id:
                continue  # that node is only slow, and would remove the instance
            if (deadline := one.liveness.find_deadline(node.in_sync_at)) <= now:
                one.move_away(one.liveness.give_up(now))
            else:
                until = min(until, deadline)
        return until

    def is_moving(self, one: OpenStream) -> bool:
        """Whether a stream is about to leave its connection."""
        move = self.leaving.get(one.connection)
        return move is not None and not (move.keeps_pinned and one.stream.is_pinned)

    def advance_moves(self, destination: Connection, served_at: float) -> float:
        """Cancel the streams that are ready to move, and return when to look again.

        Args:
            destination: where the streams resume.
            served_at: the last time at which that node is known to have been running, and connected to its cluster.
        """
        until = math.inf
        for connection, move in self.leaving.copy().items():
            streams = [
                one for one in self._pool.movable_streams() if one.connection is connection and self.is_moving(one)
            ]
            if not streams:
                del self.leaving[connection]
            for one in streams:
                due = -math.inf if one.stream.on_overlap is None else self._keep_duplicate(destination, move, one)
                if served_at < due <= time.monotonic():
                    due = time.monotonic() + REPORT_POLL_INTERVAL
                if _is_ready(one, move, served_at):
                    one.move_away(move.cause)
                until = min(until, max(due, time.monotonic() + MOVE_POLL_INTERVAL))
            if move.is_node_silent:
                self._retry_calls(connection)
        return until

    def _keep_duplicate(self, destination: Connection, move: StreamMove, one: OpenStream) -> float:
        """Keep a duplicate open where the registration is going to resume. Returns when to look again."""
        duplicate = move.duplicates.get(one)
        if duplicate is None or not duplicate.is_at(destination) or time.monotonic() >= duplicate.retry_at:
            self._open_duplicate(destination, move, one, lambda _: None, destination.node.report.node_id)
        return min(move.duplicates[one].overlap_ends, move.duplicates[one].retry_at)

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
        self, destination: Connection, move: StreamMove, one: OpenStream, report: Callable[[bool], None], node_id: str
    ) -> None:
        if (earlier := move.duplicates.get(one)) is not None:
            earlier.ending.cancel()
        duplicate = move.duplicates[one] = Duplicate(destination)

        def on_response(_: object) -> None:
            duplicate.overlap_ends = min(duplicate.overlap_ends, time.monotonic() + OVERLAP_PERIOD)
            report(True)
            self._wake_up()

        def on_end(_: object) -> None:
            duplicate.overlap_ends, duplicate.retry_at = math.inf, time.monotonic() + DUPLICATE_RETRY_INTERVAL
            report(False)
            self._wake_up()

        if one.stream.on_overlap is not None:
            one.stream.on_overlap(node_id)
        one.has_duplicate = True
        one.overlap.set_callback(duplicate.ending.cancel)
        request = deepcopy(one.request)
        if needs_route(request):
            add_route(request, destination.target.address)
        method = one.stream.method(destination.stubs)
        self._pool.read_in_background(method, request, duplicate.ending, on_response, on_end)

    def _retry_calls(self, connection: Connection) -> None:
        """Interrupt the calls that wait for a silent node, unless one of them could not be retried."""
        streams = [one for one in self._pool.streams.copy() if one.connection is connection and not one.move_cause]
        if not all(attempts.can_retry() for attempts in connection.calls.copy()):
            return
        if not streams:
            self._pool.abort_connection(connection)
        elif connection.calls and all(one.stream.on_overlap is not None for one in streams):
            self._pool.interrupt_calls(connection)


def _put_verdict(verdicts: SimpleQueue[Any], one: OpenStream, is_accepted: bool) -> None:
    verdicts.put((one, is_accepted))


def _is_ready(one: OpenStream, move: StreamMove, served_at: float) -> bool:
    now = time.monotonic()
    is_busy = one.stream.is_busy is not None and one.stream.is_busy()
    is_overlapping = one in move.duplicates and served_at < move.duplicates[one].overlap_ends
    return not is_overlapping and (now >= move.deadline or not is_busy)
