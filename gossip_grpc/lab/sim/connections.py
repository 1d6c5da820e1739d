"""Simulated TCP connections. Each delivers the frames of one link in order.

The nodes' real `Links` objects open and close links. A connection stalls while its path is partitioned. If the
partition heals in time, the queued frames arrive; otherwise the connection times out. As with
`TCP_USER_TIMEOUT`, each end has its own timer, which runs only while that end has unacknowledged data. So an end that
only receives notices nothing until its next keepalive ping.

A lossy path also drops frames. TCP would retransmit them, but a real node also drops frames when its neighbour is slow.
It never drops heartbeats, hello or bye, so only those are retransmitted here.
"""

from dataclasses import dataclass, field
from math import inf

from gossip_grpc.core.engine import Engine
from gossip_grpc.core.messages import HOST_PROBE_ATTEMPTS, Heartbeat, HostProbe, Message, Records
from gossip_grpc.core.model.records import UnreachableReason
from gossip_grpc.core.model.timeouts import LAN_TIMEOUTS
from gossip_grpc.errors import RemoteError
from gossip_grpc.gen.gossip.v1 import peer_pb2
from gossip_grpc.lab.sim.carrier import SimulatedTransport
from gossip_grpc.lab.sim.host import CONNECTION_COST, SimulatedHost
from gossip_grpc.lab.sim.stats import KIND_HEARTBEAT, KIND_RUMOR, KINDS
from gossip_grpc.lab.sim.trace import describe_frame
from gossip_grpc.node.peers.links import Link, WriteFrames
from gossip_grpc.node.wire import links as wire

CONNECT_TIMEOUT = 0.5
"""Seconds after which a connection attempt times out."""

RETRANSMIT_INTERVAL = 0.2
"""Seconds between retransmissions on a stalled connection."""

MAX_CACHED_MESSAGES = 4096
"""Maximum number of entries in the decode cache."""

MAX_CACHED_BYTES = 4096
"""Size of the largest cached message. Larger ones are rarely sent twice."""

_SYN_BYTES = 60

Frame = tuple[SimulatedHost, bytes, Message | None]
"""The sender, the encoded bytes and the message, which is None for hello and bye."""


class SimulatedConnection:
    """One connection between two hosts.

    Attributes:
        links: each host's end of the link, by host name.
        arrivals: arrival time of the latest frame, by the name of its target. Frames stay in order.
        waiting: frames queued until the peer accepts or a partition heals; None while the connection works.
        is_accepted: whether the dialled host has accepted the connection.
        timeouts: when each end with unacknowledged data gives up, by host name.
        is_forgotten: whether a firewall has dropped the connection's state, which blackholes it.
    """

    __slots__ = ("arrivals", "hosts", "is_accepted", "is_forgotten", "links", "timeouts", "waiting")

    def __init__(self, host: SimulatedHost, link: Link, target: SimulatedHost) -> None:
        self.hosts = (host, target)
        self.links = {target.name: Link(), host.name: link}
        self.arrivals = {host.name: 0.0, target.name: 0.0}
        self.waiting: list[Frame] | None = []
        self.timeouts: dict[str, float] = {}
        self.is_accepted = self.is_forgotten = False

    def other_host(self, host: SimulatedHost) -> SimulatedHost:
        """The host at the other end."""
        return self.hosts[self.hosts[0] is host]


class MessageCache:
    """Caches decoded messages. A write reaches every node as the same bytes, and records are immutable."""

    def __init__(self) -> None:
        self._heard: dict[bytes, list[wire.Frame | RemoteError]] = {}

    def decode_frames(self, raw: bytes) -> list[wire.Frame | RemoteError]:
        """Decode the frames of a message, or return them from the cache."""
        heard = self._heard.get(raw)
        if heard is None:
            heard = list(wire.decode_frames(peer_pb2.LinkRequest.FromString(raw).frames))
            if len(raw) <= MAX_CACHED_BYTES:
                if len(self._heard) >= MAX_CACHED_MESSAGES:
                    self._heard.clear()
                self._heard[raw] = heard
        return heard


@dataclass
class SimulatedConnections(SimulatedTransport):
    """The connections of all hosts."""

    _of: dict[Link, SimulatedConnection] = field(default_factory=dict)
    """The connection of each link, for as long as the link's process runs."""

    _memo: MessageCache = field(default_factory=MessageCache)

    # Effects of the protocol

    def dial(self, host: SimulatedHost, link: Link) -> None:
        """Connect a host to `link.peer`."""
        assert link.peer is not None  # noqa: S101  # an outbound link always has a peer
        now, target = self.events.now, self.at_address.get(link.peer.address)
        connection = self._of[link] = SimulatedConnection(host, link, target or host)
        host.charge_cpu(CONNECTION_COST, now)
        arrival = None
        if target is not None and not self.network.is_cut(target.name, host.name):
            arrival = self.arrival_time(host, target, _SYN_BYTES)
        if target is None or arrival is None:
            self.deliver_at(now + CONNECT_TIMEOUT, host, self._on_closed, host, link, "no answer")
        else:
            self.deliver_at(arrival, target, self._accept_connection, connection, target)

    def write(self, host: SimulatedHost, write: WriteFrames) -> None:
        """Send frames on a link."""
        connection, message = self._of.get(write.link), write.message
        if connection is None:
            return
        if isinstance(message, Records):
            self.stats.copies += len(message.records)
        for raw in write.frames:
            frame = (host, raw, message)
            if connection.is_accepted:
                self._count_frame(frame)
            self._send_frame(connection, frame)

    def probe_host(self, host: SimulatedHost, engine: Engine, probe: HostProbe, attempt: int = 0) -> None:
        """Make one attempt of a host probe. The target's kernel responds even if its process is paused or slow."""
        now, target = self.events.now, self.at_address.get(probe.peer.address)
        if attempt == HOST_PROBE_ATTEMPTS:
            self.deliver_at(now, host, self._on_host_result, host, engine, probe, UnreachableReason.NO_ANSWER)
        elif target and (there := self.arrival_time(host, target, 0)) and (back := self.arrival_time(target, host, 0)):
            failure = None if target.up else UnreachableReason.REFUSED
            self.deliver_at(there + back - now, host, self._on_host_result, host, engine, probe, failure)
        else:
            self.events.at(now + probe.timeout / HOST_PROBE_ATTEMPTS, self.probe_host, host, engine, probe, attempt + 1)

    def on_host_stop(self, host: SimulatedHost) -> None:
        """Close the connections of a host whose process has exited, as its kernel would."""
        for link, connection in self._connections_of(host):
            del self._of[link]
            self._close_connection(connection, host)

    def blackhole_host(self, host: SimulatedHost) -> None:
        """Blackhole all connections of a host, without notifying either side."""
        for _, connection in self._connections_of(host):
            connection.is_forgotten = True

    def _connections_of(self, host: SimulatedHost) -> list[tuple[Link, SimulatedConnection]]:
        return [(link, connection) for link, connection in self._of.items() if connection.links.get(host.name) is link]

    # Opening and closing

    def _accept_connection(self, connection: SimulatedConnection, target: SimulatedHost) -> None:
        """Accept an inbound connection, and deliver the frames that were queued for it."""
        host = connection.other_host(target)
        if connection.links[host.name] not in self._of:
            return
        if target.engine is None:
            self._close_connection(connection, target, "connection refused")
            return
        link = connection.links[target.name]
        self._of[link] = connection
        connection.is_accepted = True
        target.charge_cpu(CONNECTION_COST, self.events.now)
        waiting, connection.waiting = connection.waiting or [], None
        target.protocol.links.on_accept(link)
        self.pump(target)
        for frame in waiting:
            self._count_frame(frame)
            self._on_frame(connection, target, frame[1])
        self.events.at(self.events.now + LAN_TIMEOUTS.ping_interval, self._send_keepalive, connection)

    def _close_connection(self, connection: SimulatedConnection, host: SimulatedHost, error: str = "") -> None:
        """Close a host's end of a connection. The other end notices only if the path works."""
        other = connection.other_host(host)
        if self._is_path_open(connection):
            arrival = self.arrival_time(host, other, 0)
            arrival = max(arrival or self.events.now + RETRANSMIT_INTERVAL, connection.arrivals[other.name])
            self.deliver_at(arrival, other, self._on_closed, other, connection.links[other.name], error)
        elif connection.is_accepted:
            self._stall_connection(connection, host)
        else:
            self.deliver_at(
                self.events.now + CONNECT_TIMEOUT,
                other,
                self._on_closed,
                other,
                connection.links[other.name],
                "no answer",
            )

    def _on_closed(self, host: SimulatedHost, link: Link, error: str = "") -> None:
        """Notify a host that a connection has closed."""
        if self._of.pop(link, None) is not None and host.engine is not None:
            host.protocol.links.on_close(link, host.monotonic_time(self.events.now), error)
            self.pump(host)

    # Frames

    def _count_frame(self, frame: Frame) -> None:
        source, raw, message = frame
        self.stats.count_message(source, message_kind(message), len(raw))

    def _send_frame(self, connection: SimulatedConnection, frame: Frame) -> None:
        if connection.waiting is None and self._is_path_open(connection):
            self._transmit_frame(connection, frame)
        else:
            self._stall_connection(connection, frame[0]).append(frame)

    def _transmit_frame(self, connection: SimulatedConnection, frame: Frame) -> None:
        source, raw, message = frame
        target = connection.other_host(source)
        arrival = self.arrival_time(source, target, len(raw))
        if arrival is None:
            self.stats.lost += 1
            if message is None or isinstance(message, Heartbeat):
                self._stall_connection(connection, source).append(frame)
        else:
            connection.timeouts.pop(source.name, None)
            arrival = connection.arrivals[target.name] = max(arrival, connection.arrivals[target.name])
            self.deliver_at(arrival, target, self._on_frame, connection, target, raw)
        if self.trace is not None:
            words = f"{KINDS[message_kind(message)]}: {describe_frame(raw)}"
            self.trace.add_message(self.events.now, "frame", source.name, target.name, words, raw, arrival)

    def _on_frame(self, connection: SimulatedConnection, target: SimulatedHost, raw: bytes) -> None:
        link, engine = connection.links[target.name], target.engine
        if engine is None or link not in self._of:
            return
        engine.stats.bytes_received += len(raw)
        error = ""
        try:
            target.protocol.links.on_frames(link, self._memo.decode_frames(raw), target.monotonic_time(self.events.now))
        except RemoteError as refusal:
            error = str(refusal)
        self.pump(target)
        if link.is_closed or error:
            self._on_closed(target, link)
            self._close_connection(connection, target, error)

    # Stalled connections

    def _is_path_open(self, connection: SimulatedConnection) -> bool:
        one, other = (host.name for host in connection.hosts)
        network = self.network
        return not connection.is_forgotten and not (
            network.cuts and (network.is_cut(one, other) or network.is_cut(other, one))
        )

    def _stall_connection(self, connection: SimulatedConnection, sender: SimulatedHost) -> list[Frame]:
        """Start the sender's timer, and queue frames until the path works again. Returns the queue."""
        if connection.is_accepted:
            timeout = LAN_TIMEOUTS.ack if sender is connection.hosts[0] else LAN_TIMEOUTS.accepted_ack
            connection.timeouts.setdefault(sender.name, self.events.now + timeout)
        if connection.waiting is None:
            connection.waiting = []
            self.events.at(self.events.now + RETRANSMIT_INTERVAL, self._retransmit_frames, connection)
        return connection.waiting

    def _retransmit_frames(self, connection: SimulatedConnection) -> None:
        now, timeouts = self.events.now, connection.timeouts
        ended = [
            host
            for host in connection.hosts
            if timeouts.get(host.name, inf) <= now or connection.links[host.name] not in self._of
        ]
        if self._is_path_open(connection):
            if not ended:
                waiting, connection.waiting = connection.waiting or [], None
                senders = {source.name for source, _, _ in waiting}
                connection.timeouts = {name: due for name, due in timeouts.items() if name in senders}
                for frame in waiting:
                    self._send_frame(connection, frame)
                return
            ended = list(connection.hosts)  # the closed end resets the other
        for host in ended:
            if connection.links[host.name] in self._of:
                host.handle_input(self.events, self._on_closed, host, connection.links[host.name])
        if len(ended) == len(connection.hosts):
            self.stats.lost += len(connection.waiting or ())
        else:
            self.events.at(now + RETRANSMIT_INTERVAL, self._retransmit_frames, connection)

    def _send_keepalive(self, connection: SimulatedConnection) -> None:
        """Ping from both ends. gRPC restarts this timer whenever it receives data."""
        if any(link in self._of for link in connection.links.values()):
            due = max(connection.arrivals.values()) + LAN_TIMEOUTS.ping_interval
            if due <= self.events.now:
                due = self.events.now + LAN_TIMEOUTS.ping_interval
                if not self._is_path_open(connection):
                    for host in connection.hosts:
                        self._stall_connection(connection, host)
            self.events.at(due, self._send_keepalive, connection)


def message_kind(message: Message | None) -> int:
    """The purpose of a frame, as an index of `KINDS`."""
    return KIND_HEARTBEAT if isinstance(message, Heartbeat) else KIND_RUMOR
