"""Carries calls over the TCP model. As in node/peers/channels.py, all calls to an address share one connection."""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from gossip_grpc.core.engine import Engine
from gossip_grpc.core.members.membership import MemberState
from gossip_grpc.core.messages import PathProbe
from gossip_grpc.core.model.timeouts import PeerTimeouts
from gossip_grpc.errors import ProtocolError
from gossip_grpc.lab.sim.calls import Flight, Responses, SimulatedCalls
from gossip_grpc.lab.sim.host import SimulatedHost
from gossip_grpc.lab.sim.sites.tcp import SimulatedTcp, Socket
from gossip_grpc.lab.sim.stats import KIND_COMPARE, KINDS
from gossip_grpc.node.peers.channels import DISCONNECTED_IDLE_TIMEOUT, IDLE_TIMEOUT, OPTIONS

CALL_HEADER_BYTES = 60
"""The compressed headers of a request, or the headers and trailers of a response."""

REDIAL_BACKOFF = dict(OPTIONS)["grpc.max_reconnect_backoff_ms"] / 1000
"""The least seconds between two attempts of a channel to connect."""


@dataclass(eq=False, slots=True)
class _Channel:
    """A process's channel to an address.

    Attributes:
        error: why the last attempt to connect failed. Calls fail at once with it, until an attempt has succeeded.
        unsent: the requests that wait for the handshake.
        streams: the responses that wait for flow control.
    """

    host: SimulatedHost
    engine: Engine
    address: str
    timeouts: PeerTimeouts
    is_discarded: bool = False
    socket: Socket | None = None
    error: str = ""
    dialled_at: float = 0.0
    used_at: float = 0.0
    flights: list[Flight] = field(default_factory=list)
    unsent: list[tuple[Flight, bytes]] = field(default_factory=list)
    streams: list[Callable[[], None]] = field(default_factory=list)


@dataclass
class SiteCalls(SimulatedCalls):
    """The calls of all hosts."""

    tcp: SimulatedTcp = field(kw_only=True)
    _channels: dict[tuple[Engine, str, PeerTimeouts], _Channel] = field(default_factory=dict)

    def blackhole_host(self, host: SimulatedHost) -> None:
        """Do nothing: `SiteLinks` blackholes all sockets of the host."""

    def _fail_call(self, flight: Flight, error: ProtocolError | str, *, answered: bool = False) -> None:
        super()._fail_call(flight, error, answered=answered)
        peer, request = flight.exchange.call.peer, flight.exchange.call.request
        if flight.engine.membership.status(peer.node_id or "") is MemberState.DEAD or isinstance(request, PathProbe):
            self.discard_channels(flight.host, peer.address)

    def _send_request(self, flight: Flight) -> bool:
        raw = self._take_request(flight)
        if raw is None:
            return False
        call, timeouts = flight.exchange.call, flight.host.timeouts
        flight.timeout = flight.exchange.timeout_of(raw)
        flight.reset_deadline(self.events.now)
        self.events.at(flight.deadline, self._check_deadline, flight)
        if isinstance(call.request, PathProbe):
            self.discard_channels(flight.host, call.peer.address)
        key = flight.engine, call.peer.address, timeouts.for_pushes if flight.is_push else timeouts
        channel = self._channels.get(key)
        if channel is None:
            channel = self._channels[key] = _Channel(flight.host, *key)
            self.events.at(self.events.now + DISCONNECTED_IDLE_TIMEOUT, self._close_if_idle, channel)
        channel.used_at = self.events.now
        if channel.error:
            self.events.at(self.events.now, self._deliver_to_caller, flight, self._fail_call, channel.error)
            return True
        channel.flights = [*(one for one in channel.flights if not one.is_over and one is not flight), flight]
        channel.unsent.append((flight, raw))
        if channel.socket is None:
            self._dial_channel(channel)
        elif channel.socket.is_ready:
            self._write_requests(channel, channel.socket)
        return True

    # Channels

    def discard_channels(self, host: SimulatedHost, address: str) -> None:
        """Let the next calls to an address open new channels. The old ones close when their calls have ended."""
        for timeouts in (host.timeouts, host.timeouts.for_pushes):
            if channel := self._channels.pop((host.protocol.engine, address, timeouts), None):
                channel.is_discarded = True

    def _dial_channel(self, channel: _Channel) -> None:
        if channel.host.engine is channel.engine and not channel.is_discarded:
            channel.dialled_at = self.events.now
            on_ready = partial(self._write_requests, channel)
            channel.socket = self.tcp.connect(channel.host, channel.address, channel.timeouts, on_ready)
            channel.socket.on_close = partial(self._on_closed, channel, channel.socket)

    def _write_requests(self, channel: _Channel, socket: Socket) -> None:
        channel.error, socket.has_calls = "", True
        socket.other.on_writable = partial(self._resume_streams, channel)
        socket.other.on_close = lambda _: self._resume_streams(channel)
        unsent, channel.unsent = channel.unsent, []
        for flight, raw in unsent:
            if not flight.is_over:
                target = socket.other.host
                self._trace_message(flight, "call", flight.host.name, target.name, raw, self.events.now)
                serve = partial(self._on_arrival, flight, channel, socket.other, raw)
                self.tcp.send(socket, len(raw) + CALL_HEADER_BYTES, KINDS[flight.kind], serve)

    def _on_closed(self, channel: _Channel, socket: Socket, error: str) -> None:
        channel.socket = None
        if not socket.is_ready:
            channel.error = error
            self.deliver_at(channel.dialled_at + REDIAL_BACKOFF, channel.host, self._dial_channel, channel)
        flights, channel.flights, channel.unsent = channel.flights, [], []
        for flight in flights:
            self._run_at_caller(flight, self._fail_call, error)

    def _close_if_idle(self, channel: _Channel) -> None:
        socket, has_calls = channel.socket, any(not flight.is_over for flight in channel.flights)
        timeout = DISCONNECTED_IDLE_TIMEOUT if channel.error else IDLE_TIMEOUT
        if has_calls or (self.events.now - channel.used_at <= timeout and not channel.is_discarded):
            self.events.at(self.events.now + DISCONNECTED_IDLE_TIMEOUT, self._close_if_idle, channel)
            if socket is not None:
                socket.has_calls = has_calls
            return
        if not channel.is_discarded:
            channel.is_discarded = True
            del self._channels[channel.engine, channel.address, channel.timeouts]
        if socket is not None:
            self.tcp.close(socket)

    # Responses

    def _on_arrival(self, flight: Flight, channel: _Channel, socket: Socket, raw: bytes) -> None:
        flight.route = channel, socket
        self._serve_request(flight, socket.host, socket.host.protocol.engine, raw)

    def _stream_response(self, flight: Flight, target: SimulatedHost, engine: Engine, responses: Responses) -> None:
        channel, socket = flight.route
        while socket.is_open and not flight.is_over:
            if not socket.is_writable:
                channel.streams.append(partial(self._stream_response, flight, target, engine, responses))
                return
            message = next(responses, None)
            if message is None:
                self._send_to_caller(flight, target, 0, lambda flight, _: self._finish_call(flight), None)
                break
            self._send_response(flight, target, message.SerializeToString())
            if flight.kind == KIND_COMPARE:
                break
        responses.close()

    @staticmethod
    def _resume_streams(channel: _Channel) -> None:
        streams, channel.streams = channel.streams, []
        for resume in streams:
            resume()

    def _send_to_caller(
        self,
        flight: Flight,
        target: SimulatedHost,  # noqa: ARG002  the route implies it
        size: int,
        work: Callable[..., None],
        what: object,
    ) -> float | None:
        deliver = partial(self._run_at_caller, flight, work, what)
        self.tcp.send(flight.route[1], size + CALL_HEADER_BYTES, KINDS[flight.kind], deliver)
        return self.events.now
