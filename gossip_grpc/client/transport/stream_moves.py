"""Moves the streams of a connection that the client has left, for the monitor's thread.

A stream moves by being cancelled: it then resumes over the current connection, as after any interruption. Two kinds
wait first. A registration waits until a duplicate at the new node has replicated, so that its instance never
disappears. A responder waits until its handlers have answered.
"""

from __future__ import annotations

import math
import time
from copy import deepcopy
from dataclasses import dataclass, field

from gossip_grpc.client.transport.connections import add_route, needs_route
from gossip_grpc.client.transport.pool import Connection, ConnectionPool, OpenStream

OVERLAP_PERIOD = 0.5
"""Seconds for which both nodes hold a moving registration, so that the new record reaches every node first."""


@dataclass(slots=True)
class _Move:
    """The departure from one connection. `overlap_ends` has a monotonic time for each duplicated registration."""

    cause: str
    deadline: float
    is_node_silent: bool
    overlap_ends: dict[OpenStream, float] = field(default_factory=dict)


class StreamMoves:
    """The unfinished moves of one pool.

    Attributes:
        leaving: the connections that still have streams to move.
    """

    def __init__(self, pool: ConnectionPool) -> None:
        self.leaving: dict[Connection, _Move] = {}
        self._pool = pool

    def leave_connection(self, connection: Connection, cause: str, max_wait: float) -> None:
        """Start to move a connection's streams. None of them waits for more than `max_wait` seconds."""
        self._pool.discard_connection(connection)
        self.leaving[connection] = _Move(cause, time.monotonic() + max_wait, connection.node.is_silent)

    def advance_moves(self, destination: Connection) -> None:
        """Cancel the streams that are ready to move."""
        for connection, move in self.leaving.copy().items():
            streams = [one for one in self._pool.movable_streams() if one.connection is connection]
            if not streams:
                del self.leaving[connection]
                if move.is_node_silent:
                    self._retry_calls(connection)
            for one in streams:
                if one.stream.on_overlap is not None and one not in move.overlap_ends:
                    one.stream.on_overlap(destination.node.node_id)
                    self._open_duplicate(one, destination, move.overlap_ends)
                if _is_ready(one, move):
                    one.move_away(move.cause)

    def _open_duplicate(self, one: OpenStream, destination: Connection, ends: dict[OpenStream, float]) -> None:
        def on_response(_: object) -> None:
            ends[one] = min(ends[one], time.monotonic() + OVERLAP_PERIOD)

        ends[one] = math.inf
        request = deepcopy(one.request)
        if needs_route(request):
            add_route(request, destination.target.address)
        method = one.stream.method(destination.stubs)
        # The callback refers to the connection, which keeps it open even if the pool replaces it.
        self._pool.read_in_background(method, request, one.overlap, on_response, on_end=lambda _: destination)

    def _retry_calls(self, connection: Connection) -> None:
        """Interrupt the calls that wait for a silent node, unless one of them could not be retried."""
        has_streams = any(one.connection is connection and not one.move_cause for one in self._pool.streams.copy())
        if not has_streams and all(attempts.can_retry() for attempts in connection.calls.copy()):
            self._pool.abort_connection(connection)


def _is_ready(one: OpenStream, move: _Move) -> bool:
    now = time.monotonic()
    is_busy = one.stream.is_busy is not None and one.stream.is_busy()
    return now >= move.deadline or (now >= move.overlap_ends.get(one, now) and not is_busy)
