"""Reads a listener's limits from its gRPC options, so that both engines have the same ones."""

from collections.abc import Sequence
from math import inf
from typing import NamedTuple


class Limits(NamedTuple):
    """The limits of one listener, in bytes and seconds. listeners.py explains each."""

    max_connections: int
    max_streams: int
    max_receive_bytes: int
    max_send_bytes: int
    window_bytes: int
    handshake_timeout: float
    min_ping_interval: float
    keepalive_time: float
    keepalive_timeout: float
    max_age: float


def read_limits(options: Sequence[tuple[str, int]]) -> Limits:
    option = dict(options)
    return Limits(
        max_connections=option["grpc.max_allowed_incoming_connections"],
        max_streams=option["grpc.max_concurrent_streams"],
        max_receive_bytes=option["grpc.max_receive_message_length"],
        max_send_bytes=option["grpc.max_send_message_length"],
        window_bytes=option["grpc.http2.lookahead_bytes"],
        handshake_timeout=option["grpc.server_handshake_timeout_ms"] / 1000,
        min_ping_interval=option["grpc.http2.min_ping_interval_without_data_ms"] / 1000,
        keepalive_time=option["grpc.keepalive_time_ms"] / 1000,
        keepalive_timeout=option["grpc.keepalive_timeout_ms"] / 1000,
        max_age=option.get("grpc.max_connection_age_ms", inf) / 1000,
    )
