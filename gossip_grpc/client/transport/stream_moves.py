"""Moves the streams of a connection that the client has left, for the monitor's thread.

A stream moves by being cancelled: it then resumes over the current connection, as after any interruption. Two kinds
wait first. A registration waits until a duplicate at the new node has replicated, so that its instance never
disappears. A responder waits until its handlers have answered, and stays behind if its node is healthy: a query may
always be on its way.
"""

from __future__ import annotations

import time
from copy import deepcopy
from dataclasses import dataclass

from gossip_grpc.client.transport.connections import add_route, needs_route
from gossip_grpc.client.transport.pool import Connection, ConnectionPool, OpenStream

OVERLAP_PERIOD, PLANNED_OVERLAP_PERIOD = 0.5, 3.0
"""Seconds for which both nodes hold a moving registration, so that the new record reaches every node first.

A move between healthy nodes has the time to allow for slow replication.
"""

MAX_OVERLAP = 20.0
"""Seconds for which a registration waits for its duplicate, even in an urgent move: the old node may only be slow."""


@dataclass(slots=True)
class _Move:
    """The departure from one connection. `overlap_ends` has a monotonic time for each duplicated registration."""

    cause: str
    deadline: float
    is_node_silent: bool
    is_planned: bool
    overlap_ends: dict[OpenStream, float]


class StreamMoves:
    """The unfinished moves of one pool.

    Attributes:
        leaving: the connections that still have streams to move.
    """

    def __init__(self, pool: ConnectionPool) -> None:
        self.leaving: dict[Connection, _Move] = {}
        self._pool = pool

    def leave_connection(
        self, connection: Connection, cause: str, max_wait: float, *, is_planned: bool = False
    ) -> None:
        """Start to move a connection's streams. A busy one waits for at most `max_wait` seconds."""
        self._pool.discard_connection(connection)
        overlap_ends = self.leaving[connection].overlap_ends if connection in self.leaving else {}
        deadline = time.monotonic() + max_wait
        self.leaving[connection] = _Move(cause, deadline, connection.node.is_silent, is_planned, overlap_ends)

    def is_moving(self, one: OpenStream) -> bool:
        """Whether a stream is about to leave its connection."""
        move = self.leaving.get(one.connection)
        return move is not None and not (move.is_planned and one.stream.is_pinned)

    def advance_moves(self, destination: Connection) -> None:
        """Cancel the streams that are ready to move."""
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
                    one.stream.on_overlap(destination.node.node_id)
                    self._open_duplicate(one, destination, move)
                if _is_ready(one, move):
                    one.move_away(move.cause)

    def _open_duplicate(self, one: OpenStream, destination: Connection, move: _Move) -> None:
        ends, period = move.overlap_ends, PLANNED_OVERLAP_PERIOD if move.is_planned else OVERLAP_PERIOD
        started = time.monotonic()

        def on_response(_: object) -> None:
            now = time.monotonic()  # a node that is slow to respond is also slow to replicate
            ends[one] = min(ends[one], now + period + (now - started))

        def on_end(_: object) -> Connection:
            ends[one] = min(ends[one], move.deadline)
            return destination  # this reference keeps the connection open even if the pool replaces it

        one.has_duplicate = True
        ends[one] = started + MAX_OVERLAP
        request = deepcopy(one.request)
        if needs_route(request):
            add_route(request, destination.target.address)
        method = one.stream.method(destination.stubs)
        self._pool.read_in_background(method, request, one.overlap, on_response, on_end)

    def _retry_calls(self, connection: Connection) -> None:
        """Interrupt the calls that wait for a silent node, unless one of them could not be retried."""
        has_streams = any(one.connection is connection and not one.move_cause for one in self._pool.streams.copy())
        if not has_streams and all(attempts.can_retry() for attempts in connection.calls.copy()):
            self._pool.abort_connection(connection)


def _is_ready(one: OpenStream, move: _Move) -> bool:
    now = time.monotonic()
    is_busy = one.stream.is_busy is not None and one.stream.is_busy()
    return now >= move.overlap_ends.get(one, now) and (now >= move.deadline or not is_busy)
