"""The timeouts and buffer sizes that a real node gives to gRPC, taken from the node's own constants."""

from __future__ import annotations

from typing import NamedTuple

from gossip_grpc.lab.sim.host import SimulatedHost
from gossip_grpc.peers import channels, streams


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
    ping_interval: float = 10.0


def find_limits(host: SimulatedHost, *, is_link: bool, is_dialler: bool, is_far: bool) -> TransportLimits:
    """The limits of a running host's end of a connection, which carries a link or calls, within a zone or not."""
    timeouts = host.timeouts.for_link(is_bridge=is_far and host.knows_sites) if is_link else host.timeouts
    return TransportLimits(
        connect_timeout=timeouts.connect,
        hello_timeout=timeouts.hello,
        ack_timeout=timeouts.ack if is_dialler else host.timeouts.accepted_ack,
        ping_timeout=timeouts.ping if is_dialler else host.timeouts.accepted_ack,
        ping_interval=timeouts.ping_interval if is_dialler else host.timeouts.sender_ping_interval,
        window=dict(channels.FIXED_WINDOW)["grpc.http2.lookahead_bytes"],
        queue=streams.MAX_QUEUED_BYTES,
    )
