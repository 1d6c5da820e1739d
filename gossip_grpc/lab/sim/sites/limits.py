"""The timeouts and buffer sizes that a real node gives to gRPC, taken from the node's own constants."""

from typing import NamedTuple

from gossip_grpc.core.model.timeouts import PeerTimeouts
from gossip_grpc.node.peers import channels, streams


class TransportLimits(NamedTuple):
    """The limits of one end of a connection, in seconds and bytes.

    Attributes:
        connect_timeout: for the whole handshake.
        hello_timeout: from dialling a link until its first frame.
        ack_timeout: for the acknowledgement of a packet, and for any data after a ping.
        ping_timeout: for the response to a ping, which waits behind the connection's data.
        window: what the other end may send before this end has read it.
        queue: the capacity of a link's send queue.
        ping_interval: the silence after which this end pings.
    """

    connect_timeout: float
    hello_timeout: float
    ack_timeout: float
    ping_timeout: float
    window: int
    queue: int
    ping_interval: float


def dialling_limits(timeouts: PeerTimeouts) -> TransportLimits:
    """The limits of the end that dials, as in node/peers/channels.py."""
    window = dict(channels.FIXED_WINDOW)["grpc.http2.lookahead_bytes"]
    return TransportLimits(
        timeouts.connect,
        timeouts.hello,
        timeouts.ack,
        timeouts.ping,
        window,
        streams.MAX_QUEUED_BYTES,
        timeouts.ping_interval,
    )


def accepting_limits(timeouts: PeerTimeouts) -> TransportLimits:
    """The limits of the end that accepts, as in node/server/transport/listeners.py."""
    return dialling_limits(timeouts)._replace(
        ack_timeout=timeouts.accepted_ack,
        ping_timeout=timeouts.accepted_ack,
        ping_interval=timeouts.sender_ping_interval,
    )
