"""The timeouts of connections between nodes, by profile. Drivers apply them to their transport.

Across sites, only silence ends a connection. A ping waits behind the data of its sender, so there the end that sends
bulk data hardly ever pings, and relies on the acknowledgements of TCP instead.
"""

from dataclasses import dataclass, replace
from math import inf


@dataclass(frozen=True, slots=True)
class PeerTimeouts:
    """Timeouts in seconds. The defaults suit a data centre.

    Attributes:
        connect: for a handshake, including TLS. On Linux, `ack` ends an attempt to a silent host sooner.
        ack: the dialling end closes a connection if its data is unacknowledged for this long.
        ping: for the response to a ping.
        ping_interval: the silence after which the dialling end pings, while it has a call open.
        accepted_ack: like `ack` and `ping`, for the end that has accepted the connection.
        sender_ping_interval: like `ping_interval`, for that end and for pushes.
        call: for the response to a small request.
        message: for one message of a fetch, which may hold a large value.
        min_push_rate: the bytes a second for which a push gets further time. Its response may have been lost.
    """

    connect: float = 2.0
    ack: float = 2.0
    ping: float = 2.0
    ping_interval: float = 10.0
    accepted_ack: float = 5.0
    sender_ping_interval: float = 10.0
    call: float = 5.0
    message: float = 5.0
    min_push_rate: float = inf

    @property
    def hello(self) -> float:
        """For the first frame of a link, from when it is dialled."""
        return self.connect + 3.0

    @property
    def for_pushes(self) -> PeerTimeouts:
        """The timeouts of the connection that carries pushes."""
        return replace(self, ping_interval=self.sender_ping_interval)

    def for_link(self, *, is_bridge: bool) -> PeerTimeouts:
        """The timeouts of a link. Only a bridge is redialled when it falls silent; others must break soon instead."""
        if is_bridge:
            return replace(WAN_TIMEOUTS, ping_interval=LAN_TIMEOUTS.ping_interval)
        return replace(LAN_TIMEOUTS, connect=self.connect)


LAN_TIMEOUTS = PeerTimeouts()

WAN_TIMEOUTS = PeerTimeouts(
    connect=20.0,
    ack=6.0,
    ping=60.0,
    ping_interval=3.0,
    accepted_ack=60.0,
    sender_ping_interval=300.0,
    call=20.0,
    message=300.0,
    min_push_rate=4_000.0,
)
