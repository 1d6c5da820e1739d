"""The timeouts of connections between nodes, by profile. Drivers apply them to their transport."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class PeerTimeouts:
    """Timeouts in seconds. The defaults suit a data centre.

    Attributes:
        connect: for a handshake, including TLS. On Linux, `ack` ends an attempt to a silent host sooner.
        ack: the dialling end closes a connection whose data is unacknowledged for this long.
        ping_interval: silence after which the dialling end pings, while it has a call open.
        accepted_ack: like `ack`, for the end that has accepted the connection.
        accepted_ping_interval: like `ping_interval`, for that end.
        call: for the response to a small request.
        message: for one message of a transfer, which may hold a large value.
    """

    connect: float = 2.0
    ack: float = 2.0
    ping_interval: float = 10.0
    accepted_ack: float = 5.0
    accepted_ping_interval: float = 10.0
    call: float = 5.0
    message: float = 5.0


LAN_TIMEOUTS = PeerTimeouts()

WAN_TIMEOUTS = PeerTimeouts(
    connect=20.0, ack=6.0, ping_interval=3.0, accepted_ack=60.0, accepted_ping_interval=300.0, call=20.0, message=300.0
)
"""Only silence ends a connection soon. A sender's ping waits behind its data, so the sending end hardly ever pings."""
