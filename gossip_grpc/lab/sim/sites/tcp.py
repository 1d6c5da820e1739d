"""A model of gRPC over TLS over TCP: handshakes, ordered delivery, retransmission, flow control and keepalive pings.

* Connections take turns on a path, one segment each, so they share its bandwidth equally.
* A lost packet delays its connection until it is retransmitted, but does not lower the rate. BBR behaves like that.
* The kernel acknowledges packets while its process is paused. Only the process answers handshakes and pings.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from math import ceil

from gossip_grpc.core.model.timeouts import PeerTimeouts
from gossip_grpc.lab.sim.events import EventQueue
from gossip_grpc.lab.sim.host import SimulatedHost
from gossip_grpc.lab.sim.sites.limits import TransportLimits, accepting_limits, dialling_limits
from gossip_grpc.lab.sim.sites.network import SiteNetwork

PACKET_BYTES, PACKET_HEADER_BYTES = 1448, 52
"""The payload of a full packet, and the headers of IP and TCP."""

MESSAGE_HEADER_BYTES = 36
"""The headers of TLS, HTTP/2 and gRPC."""

HANDSHAKE_BYTES = (500, 1500, 1200, 100)
"""The messages that open a connection after TCP's own handshake, by turns: two round trips for TLS and HTTP/2."""

SEGMENT_SECONDS = 0.05
"""The time for which one connection may occupy a path before the next one has its turn."""

MIN_RETRANSMIT_TIMEOUT, SYN_RETRANSMIT_TIMEOUT = 0.2, 1.0
"""Linux's first retransmission timeouts. The first is added to the round-trip time. Both double with each attempt."""

KIND_TRANSPORT = "transport"
"""The kind of the bytes of handshakes and pings."""

REFUSED_ERROR, TIMEOUT_ERROR, RESET_ERROR = "connection refused", "connection timed out", "connection reset"


@dataclass(slots=True)
class _Message:
    size: int
    unsent: int
    kind: str
    on_arrival: Callable[[], object]


@dataclass(eq=False, slots=True)
class Socket:
    """One end of a connection. Its callbacks run as inputs of its host, and only while it is open.

    Attributes:
        on_close: called with the error when the connection fails or the other end closes it.
        on_writable: called when the other end has room for more data.
        peer: the other end; None until TCP's handshake is complete.
        is_ready: whether the whole handshake is complete.
        is_forgotten: whether a NAT or firewall has dropped the connection's state.
        has_calls: whether calls are open. gRPC's client sends no pings without them.
        unread: bytes that were written here, and that the other end has not yet reported as read.
        arrival: when the latest segment arrives. Later ones cannot overtake it.
    """

    host: SimulatedHost
    limits: TransportLimits
    on_close: Callable[[str], object] = lambda _: None
    on_writable: Callable[[], object] = lambda: None
    peer: Socket | None = None
    is_open: bool = True
    is_ready: bool = False
    is_forgotten: bool = False
    is_sending: bool = False
    has_calls: bool = True
    unread: int = 0
    arrival: float = 0.0
    received_at: float = 0.0
    pong_at: float = 0.0
    outbox: deque[_Message] = field(default_factory=deque)

    @property
    def other(self) -> Socket:
        """The other end of an established connection."""
        assert self.peer is not None  # noqa: S101  # nothing is sent before TCP's handshake
        return self.peer

    @property
    def is_writable(self) -> bool:
        """Whether flow control admits another message. gRPC sends a whole message, however large."""
        return self.is_open and self.is_ready and self.unread <= self.other.limits.window


class SimulatedTcp:
    """The sockets of all hosts."""

    def __init__(self, events: EventQueue, network: SiteNetwork, hosts: dict[str, SimulatedHost]) -> None:
        self._events = events
        self._network = network
        self._hosts = hosts
        self._sockets: dict[Socket, None] = {}

    def find_host(self, source: SimulatedHost, address: str) -> SimulatedHost | None:
        """The host that answers when `source` dials an address. A private address is one of its own site."""
        hosts = self._hosts.values()
        return next(
            (one for one in hosts if one.address == address and self._network.can_dial(source.name, one.name)), None
        )

    # Opening and closing

    def connect(
        self, host: SimulatedHost, address: str, timeouts: PeerTimeouts, on_ready: Callable[[Socket], object]
    ) -> Socket:
        """Dial an address. Either `on_ready` or the socket's `on_close` reports the outcome."""
        target = self.find_host(host, address)
        socket = Socket(host, dialling_limits(timeouts))
        self._sockets[socket] = None
        now, limits = self._events.now, socket.limits
        self.expect(socket, now + limits.connect_timeout, lambda: socket.is_ready)
        self.expect(socket, now + limits.ack_timeout, lambda: socket.peer)

        def accept(target: SimulatedHost) -> None:
            if not target.up:
                self.fail(socket, REFUSED_ERROR)
                return
            socket.peer = Socket(target, accepting_limits(target.timeouts), peer=socket)
            self._sockets[socket.peer] = None
            self._continue_handshake(socket, 0, partial(on_ready, socket))

        if target is not None:
            self._send_syn(socket, target, SYN_RETRANSMIT_TIMEOUT, partial(accept, target))
        return socket

    def exchange_syn(self, host: SimulatedHost, target: SimulatedHost) -> float | None:
        """The seconds until the response to a SYN that is sent now; None if either packet is lost."""
        network, seconds = self._network, 0.0
        for here, there in ((host.name, target.name), (target.name, host.name)):
            path = network.find_path(here, there)
            quality = path.quality if path else network.get_link(here, there)
            if network.is_cut(here, there) or (quality.loss and host.random.random() < quality.loss):
                return None
            network.count_bytes(here, there, KIND_TRANSPORT, PACKET_HEADER_BYTES)
            seconds += quality.latency.sample(host.random) + (max(path.free_at - self._events.now, 0.0) if path else 0)
        return seconds

    def _send_syn(self, socket: Socket, target: SimulatedHost, timeout: float, accept: Callable[[], None]) -> None:
        if not socket.is_open:
            return
        seconds = self.exchange_syn(socket.host, target)
        if seconds is None:
            self._events.at(self._events.now + timeout, self._send_syn, socket, target, 2 * timeout, accept)
        else:
            self._input_at(self._events.now + seconds, socket, accept)

    def _continue_handshake(self, socket: Socket, step: int, on_ready: Callable[[], object]) -> None:
        if step < len(HANDSHAKE_BYTES):
            following = partial(self._continue_handshake, socket.other, step + 1, on_ready)
            self.send(socket, HANDSHAKE_BYTES[step], KIND_TRANSPORT, following)
            return
        for end in (socket, socket.other):
            end.is_ready = True
            self._input_at(self._events.now + end.limits.ping_interval, end, self._send_ping, end)
        on_ready()

    def close(self, socket: Socket) -> None:
        """Close a socket. The other end learns of it after the data that was already written."""
        if socket.is_open:
            if socket.peer is not None:
                self.send(socket, 0, KIND_TRANSPORT, partial(self.fail, socket.peer, RESET_ERROR))
            socket.is_open = False
            del self._sockets[socket]

    def fail(self, socket: Socket, error: str) -> None:
        """Close a socket without sending its remaining data, and tell its owner."""
        if socket.is_open:
            socket.outbox.clear()
            self.close(socket)
            socket.on_close(error)

    def expect(self, socket: Socket, time: float, condition: Callable[[], object], error: str = TIMEOUT_ERROR) -> None:
        """Fail a socket at `time`, unless the condition holds then."""
        self._input_at(time, socket, lambda: None if condition() else self.fail(socket, error))

    def on_host_stop(self, host: SimulatedHost) -> None:
        """Close the sockets of a process that has exited."""
        for socket in [socket for socket in self._sockets if socket.host is host]:
            self.close(socket)

    def forget_connections(self, is_affected: Callable[[str, str], bool]) -> None:
        """Silently drop all further packets of the connections between the chosen pairs of nodes."""
        for socket in self._sockets:
            if socket.peer is not None and is_affected(socket.host.name, socket.peer.host.name):
                socket.is_forgotten = socket.peer.is_forgotten = True

    # Data

    def send(self, socket: Socket, size: int, kind: str, on_arrival: Callable[[], object]) -> None:
        """Write a message. `on_arrival` runs at the other end when all of it has arrived."""
        if socket.is_open:
            socket.unread += size
            socket.outbox.append(_Message(size, size + MESSAGE_HEADER_BYTES, kind, on_arrival))
            if not socket.is_sending:
                self._send_segment(socket)

    def _send_segment(self, socket: Socket, stalled_for: float = 0.0) -> None:
        socket.is_sending = bool(socket.outbox)
        if not socket.outbox:
            return
        network, now, random = self._network, self._events.now, socket.host.random
        here, there = socket.host.name, socket.other.host.name
        path = network.find_path(here, there)
        quality = path.quality if path else network.get_link(here, there)
        delay = quality.latency.sample(random)
        timeout = 2 * delay + MIN_RETRANSMIT_TIMEOUT
        if socket.is_forgotten or network.is_cut(here, there) or network.is_cut(there, here):
            self._retransmit_later(socket, stalled_for, timeout)
            return
        if not socket.other.is_open and socket.is_open:
            self._input_at(max(now + 2 * delay, socket.other.arrival), socket, self.fail, socket, RESET_ERROR)
        bandwidth = quality.bandwidth if path else None
        size, finished = self._take_segment(
            socket, max(int(bandwidth * SEGMENT_SECONDS), PACKET_BYTES) if bandwidth else 1 << 30
        )
        sent_at = now
        if path and bandwidth:
            sent_at = path.free_at = max(path.free_at, now) + size / bandwidth
        if quality.loss and random.random() > (1 - quality.loss) ** ceil(size / PACKET_BYTES):
            delay += 2 * delay if socket.outbox else timeout  # later packets reveal a loss sooner than the timer
            while random.random() < quality.loss and delay < socket.limits.ack_timeout:
                timeout *= 2
                delay += timeout
        if delay > socket.limits.ack_timeout:
            self._events.at(now + socket.limits.ack_timeout, self._give_up, socket)
            return
        socket.arrival = socket.other.received_at = max(socket.arrival, sent_at + delay)
        for message in finished:
            self._input_at(socket.arrival, socket.other, self._read_message, socket, message, quality.latency.low)
        if sent_at > now:
            self._events.at(sent_at, self._send_segment, socket)
        else:
            socket.is_sending = False

    def _take_segment(self, socket: Socket, capacity: int) -> tuple[int, list[_Message]]:
        """Take up to `capacity` bytes from the outbox. Returns their size with headers, and the finished messages."""
        here, there = socket.host.name, socket.other.host.name
        total, finished = 0, []
        while socket.outbox and total < capacity:
            message = socket.outbox[0]
            size = min(message.unsent, capacity - total)
            message.unsent -= size
            packets = ceil(size / PACKET_BYTES)
            total += size + packets * PACKET_HEADER_BYTES
            self._network.count_bytes(here, there, message.kind, size + packets * PACKET_HEADER_BYTES)
            self._network.count_bytes(there, here, message.kind, ceil(packets / 2) * PACKET_HEADER_BYTES)
            if not message.unsent:
                finished.append(socket.outbox.popleft())
        return total, finished

    def _retransmit_later(self, socket: Socket, stalled_for: float, first_timeout: float) -> None:
        pause, left = stalled_for + first_timeout, socket.limits.ack_timeout - stalled_for
        if pause < left:
            self._events.at(self._events.now + pause, self._send_segment, socket, stalled_for + pause)
        else:
            self._events.at(self._events.now + left, self._give_up, socket)

    def _give_up(self, socket: Socket) -> None:
        """End a connection whose data is unacknowledged. `is_sending` stays set, so the other end is not told."""
        socket.outbox.clear()
        self._input_at(self._events.now, socket, self.fail, socket, TIMEOUT_ERROR)

    def _read_message(self, sender: Socket, message: _Message, delay: float) -> None:
        message.on_arrival()
        if message.size < PACKET_BYTES and sender.is_writable:  # saves an event for each heartbeat
            sender.unread -= message.size
        else:
            self._input_at(self._events.now + delay, sender, self._open_window, sender, message.size)

    @staticmethod
    def _open_window(socket: Socket, size: int) -> None:
        socket.unread -= size
        socket.on_writable()

    # Keepalive

    def _send_ping(self, socket: Socket) -> None:
        """Ping if nothing has arrived for the ping interval."""
        now, limits = self._events.now, socket.limits
        due = socket.received_at + limits.ping_interval
        if due <= now:
            due = now + limits.ping_interval
            if socket.has_calls:
                pong = partial(self.send, socket.other, 0, KIND_TRANSPORT, partial(self._on_pong, socket))
                self.send(socket, 0, KIND_TRANSPORT, pong)
                self.expect(socket, now + limits.ack_timeout, lambda: socket.received_at > now)
                self.expect(socket, now + limits.ping_timeout, lambda: socket.pong_at > now)
        self._input_at(due, socket, self._send_ping, socket)

    def _on_pong(self, socket: Socket) -> None:
        socket.pong_at = self._events.now

    def _input_at(self, time: float, socket: Socket, callback: Callable[..., object], *args: object) -> None:
        self._events.at(time, socket.host.handle_input, self._events, _call_if_open, socket, callback, args)


def _call_if_open(socket: Socket, callback: Callable[..., object], args: tuple[object, ...]) -> None:
    if socket.is_open:
        callback(*args)
