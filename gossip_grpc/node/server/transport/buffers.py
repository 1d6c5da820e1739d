"""Fits what a gRPC engine holds before the node sees a call into the memory budget.

grpcio takes its limits once, when the port is bound. So they stay as they are when the node's container is resized.
"""

from collections.abc import Sequence

from gossip_grpc.node.memory_budget import Division

CONNECTION_BYTES, CONNECTION_SHARE = 32 << 10, 1 / 2
"""The memory of an idle connection, and the share of the budget that all of them may take."""

PENDING_CALL_BYTES, PENDING_SHARE = 16 << 10, 1 / 2
"""The memory of a call that grpcio has not delivered yet, without its request, and the share for all of them."""

SMALL_WINDOW_BYTES = 16 << 10
"""What a client may send of such a call if the budget is small. A larger request then takes another round trip."""

REQUEST_SHARE, MIN_REQUEST_BYTES = 1 / 16, 3 << 20
"""The share for grpcio's largest request, which each read must be able to hold. The largest value always fits."""

_PENDING_LIMITS = ("grpc.server.max_pending_requests", "grpc.server.max_pending_requests_hard_limit")


def count_connections(division: Division) -> int:
    """Return how many connections of clients the budget has room for."""
    return int(CONNECTION_SHARE * division.calls) // CONNECTION_BYTES


def fit_request_bytes(most: int, division: Division) -> int:
    """Return the largest message that grpcio may accept."""
    return min(most, max(int(REQUEST_SHARE * division.calls), MIN_REQUEST_BYTES))


def fit_grpcio_options(options: Sequence[tuple[str, int]], division: Division, servers: int) -> list[tuple[str, int]]:
    """Return the options of the client port, lowered to what the budget allows for this many servers."""
    fitted, room = dict(options), int(PENDING_SHARE * division.calls) // servers
    window = fitted["grpc.http2.lookahead_bytes"]
    if room < fitted[_PENDING_LIMITS[0]] * (PENDING_CALL_BYTES + window):
        window = min(window, SMALL_WINDOW_BYTES)
    allowed = {
        **dict.fromkeys(_PENDING_LIMITS, room // (PENDING_CALL_BYTES + window)),
        "grpc.http2.lookahead_bytes": window,
        "grpc.max_allowed_incoming_connections": count_connections(division),
        "grpc.max_receive_message_length": fit_request_bytes(fitted["grpc.max_receive_message_length"], division),
    }
    return [(name, min(value, allowed.get(name, value))) for name, value in options]
