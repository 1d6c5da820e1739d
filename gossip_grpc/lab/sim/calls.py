"""Simulates RPCs between peers, from a protocol's `Exchange` to its response or error.

A request takes the link's latency. A host whose process is down refuses the connection immediately. If a request or a
response is lost or late, the caller only sees its deadline expire. A paused node handles queued requests when it
resumes.

A push of several messages sends each message after the response to the previous one. The response to a pull is a
stream: if one message is lost, so are all later ones.
"""

from collections.abc import Callable, Generator
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from google.protobuf.message import DecodeError, Message

from gossip_grpc.core.disclosure import may_reveal_request
from gossip_grpc.core.engine import Engine
from gossip_grpc.core.messages import PushRequest, Rejecter
from gossip_grpc.core.model.timeouts import LAN_TIMEOUTS
from gossip_grpc.errors import ProtocolError, Reason, RemoteError
from gossip_grpc.gen.gossip.v1 import peer_pb2
from gossip_grpc.lab.sim.carrier import SimulatedTransport
from gossip_grpc.lab.sim.host import CONNECTION_COST, INPUT_COST, NO_DEADLINE, SimulatedHost
from gossip_grpc.lab.sim.stats import KIND_COMPARE, KIND_FETCH, KIND_PROBE, KINDS, kind_of
from gossip_grpc.lab.sim.trace import describe_message
from gossip_grpc.node.peers.protocol import FETCH_TIMEOUT, FOREIGN_REASONS, Exchange, ProbeExchange, needs_commit

BLACKHOLE_TIMEOUT = LAN_TIMEOUTS.ack
"""Seconds for which calls keep using a blackholed connection."""

CHANNEL_TTL = 30.0
"""Seconds for which a node reuses its connection to a peer for further calls."""

_TIMEOUT_ERROR = "nobody answered in time"

_DISK_ERROR = "the node's writes cannot be sent to peers until they are on disk"

Responses = Generator[peer_pb2.PullResponse]


def _has_digest(response: Message) -> bool:
    return isinstance(response, peer_pb2.PushResponse) and response.HasField("digest")


@dataclass(slots=True)
class Flight:
    """One call in flight.

    Attributes:
        host: the caller.
        engine: the caller's engine, which identifies its process.
        kind: the call's purpose, as an index into `KINDS`.
        limit: the overall deadline, which applies even while messages keep arriving.
        asked: the indirect probe request that this call serves.
        deadline: when the caller times out unless another message arrives.
        arrival: arrival time of the latest response message. Messages of a stream stay in order.
        done: whether the call has succeeded or failed.
        route: in a cluster with sites, the channel and the socket on which the response returns.
        timeout: the seconds for the current request; 0 for the scenario's `timeout`.
    """

    host: SimulatedHost
    engine: Engine
    exchange: Exchange
    kind: int
    limit: float
    asked: Flight | None = None
    deadline: float = NO_DEADLINE
    arrival: float = 0.0
    done: bool = False
    route: Any = None
    timeout: float = 0.0

    @property
    def is_push(self) -> bool:
        """Whether the call is a push."""
        return isinstance(self.exchange.call.request, PushRequest)

    @property
    def is_over(self) -> bool:
        """Whether the call has finished or its caller's process has exited."""
        return self.done or self.host.engine is not self.engine

    def reset_deadline(self, now: float) -> None:
        """Restart the timeout for the next message."""
        self.deadline = min(now + (self.timeout or self.exchange.call.timeout or self.host.spec.timeout), self.limit)


@dataclass
class SimulatedCalls(SimulatedTransport):
    """Simulates the RPCs of all hosts."""

    _silent: dict[tuple[str, str], float] = field(default_factory=dict)
    """When each blackholed connection is closed. A partition or a firewall that drops its state causes a blackhole."""

    _channel_expiries: dict[tuple[str, str], float] = field(default_factory=dict)

    def start_call(self, host: SimulatedHost, engine: Engine, exchange: Exchange, asked: Flight | None = None) -> None:
        """Start a call, or an indirect probe on behalf of the request `asked`. The result is delivered by events."""
        kind = kind_of(exchange.call)
        limit = self.events.now + FETCH_TIMEOUT if kind == KIND_FETCH else NO_DEADLINE
        flight, request = Flight(host, engine, exchange, kind, limit, asked), exchange.call.request
        if host.commits is not None and not may_reveal_request(request):
            host.commits.when_revealable(partial(self._send_if_committed, flight))
        else:
            self._send_request(flight)

    def _send_if_committed(self, flight: Flight, is_committed: bool) -> None:
        if is_committed:
            self._send_request(flight)
        else:
            fail = partial(self._fail_call, answered=True)
            self.events.at(self.events.now, self._deliver_to_caller, flight, fail, _DISK_ERROR)

    def discard_channels(self, host: SimulatedHost, address: str) -> None:
        """Do nothing: only the model of sites has channels."""

    def blackhole_host(self, host: SimulatedHost) -> None:
        """Blackhole all connections of a host, as a firewall does when it loses their state."""
        end = self.events.now + BLACKHOLE_TIMEOUT
        for other in self.at_address.values():
            if other is not host:
                self._silent[host.name, other.name] = self._silent[other.name, host.name] = end

    def on_host_start(self, host: SimulatedHost) -> None:
        """Clear a host's blackholed connections, because its new process opens new ones."""
        for pair in [pair for pair in self._silent if pair[0] == host.name]:
            del self._silent[pair]

    # Sending requests

    def _take_request(self, flight: Flight) -> bytes | None:
        """Count the next request and start its timeout, if there is one."""
        raw = flight.exchange.next_request()
        if raw is None:
            return None
        if flight.is_push:
            flight.engine.stats.pushes_sent += 1
        elif flight.kind != KIND_PROBE:
            flight.engine.stats.pulls_sent += 1
        self.stats.count_message(flight.host, flight.kind, len(raw))
        flight.reset_deadline(self.events.now)
        return raw

    def _send_request(self, flight: Flight) -> bool:
        """Send the next request, if there is one."""
        raw = self._take_request(flight)
        if raw is None:
            return False
        host, now, address = flight.host, self.events.now, flight.exchange.call.peer.address
        target = self.at_address.get(address)
        end = self._silent_until(host.name, target.name) if target is not None else None
        arrival = self.arrival_time(host, target, len(raw)) if target is not None and end is None else None
        self._trace_message(flight, "call", host.name, target.name if target is not None else address, raw, arrival)
        if target is None or arrival is None:
            self._on_loss(flight, end)
            return True
        if host.cpu_share:
            self._charge_call(host, target)
        self.events.at(arrival, self._on_request, flight, target, raw)
        if arrival > flight.deadline:
            self.events.at(flight.deadline, self._check_deadline, flight)
        again = self.network.send_duplicate(host.name, target.name, len(raw), now, host.random)
        if again is not None:
            self.events.at(max(arrival, again), self._on_duplicate, flight, target, raw)
        return True

    def _charge_call(self, host: SimulatedHost, target: SimulatedHost) -> None:
        pair, now = (host.name, target.name), self.events.now
        cost = INPUT_COST if now < self._channel_expiries.get(pair, 0.0) else CONNECTION_COST
        self._channel_expiries[pair] = now + CHANNEL_TTL
        host.charge_cpu(cost, now)
        target.charge_cpu(cost, now)

    def _silent_until(self, name: str, other: str) -> float | None:
        """When the blackholed connection between two hosts will be closed; None if it works."""
        pair, now = (name, other), self.events.now
        if self._silent.get(pair, now) < now:
            del self._silent[pair]
        if pair not in self._silent and self.network.default.tcp and self.network.is_cut(*pair):
            self._silent[pair] = now + BLACKHOLE_TIMEOUT
        return self._silent.get(pair)

    def _on_loss(self, flight: Flight, end: float | None = None) -> None:
        """Handle a lost message. Its connection breaks soon, however long the caller would wait for a slow peer."""
        self.stats.lost += 1
        flight.deadline = min(flight.deadline, end or self.events.now + flight.host.spec.timeout)
        self.events.at(flight.deadline, self._check_deadline, flight)

    def _on_request(self, flight: Flight, target: SimulatedHost, raw: bytes) -> None:
        engine = target.engine
        if engine is None:
            self._send_error(flight, target)
            return
        if target.hindered:
            self._wait_at_target(flight, target, engine)
        target.handle_input(self.events, self._serve_request, flight, target, engine, raw)

    def _on_duplicate(self, flight: Flight, target: SimulatedHost, raw: bytes) -> None:
        """Serve a duplicated request, and discard the response."""
        if target.up:
            self._trace_message(flight, "duplicate", flight.host.name, target.name, raw, self.events.now)
            self._on_request(replace(flight, done=True), target, raw)

    def _wait_at_target(self, flight: Flight, target: SimulatedHost, engine: Engine) -> None:
        """Let a call wait at a slow target until its deadline, or until keepalives find the process paused or dead."""
        if flight.is_over:
            return
        soon = self.events.now + flight.host.spec.timeout
        if target.engine is not engine or target.paused:
            flight.deadline = min(flight.deadline, soon)
        if flight.deadline > soon:
            self.events.at(self.events.now + BLACKHOLE_TIMEOUT, self._wait_at_target, flight, target, engine)
        else:
            self.events.at(flight.deadline, self._check_deadline, flight)

    # Serving requests

    def _serve_request(self, flight: Flight, target: SimulatedHost, engine: Engine, raw: bytes) -> None:
        engine.stats.bytes_received += len(raw)
        found: peer_pb2.PushResponse | peer_pb2.ProbeResponse | ProbeExchange | Responses
        try:
            if flight.is_push:
                found = target.protocol.handle_push(
                    peer_pb2.PushRequest.FromString(raw), target.monotonic_time(self.events.now)
                )
            elif flight.kind == KIND_PROBE:
                found = target.protocol.handle_probe(
                    peer_pb2.ProbeRequest.FromString(raw), target.monotonic_time(self.events.now)
                )
            else:
                found = target.protocol.handle_pull(
                    peer_pb2.PullRequest.FromString(raw), target.monotonic_time(self.events.now)
                )
        except ProtocolError as error:
            engine.stats.refused += isinstance(error, RemoteError)
            if self.trace is not None:
                self.trace.add_event(self.events.now, "refused", target.name, flight.host.name, str(error))
            self._send_error(flight, target, error)
            return
        self.pump(target)
        if isinstance(found, ProbeExchange):
            self.events.at(flight.deadline, self._check_deadline, flight)
            self.start_call(target, engine, found, flight)
        elif target.commits is not None and needs_commit(found):
            self._wait_at_target(flight, target, engine)
            target.commits.when_committed(partial(self._respond, flight, target, engine, found))
        elif target.commits is not None and (isinstance(found, Generator) or _has_digest(found)):
            self._wait_at_target(flight, target, engine)
            target.commits.when_revealable(partial(self._respond, flight, target, engine, found), has_timeout=True)
        else:
            self._respond(flight, target, engine, found, is_committed=True)

    def _respond(
        self, flight: Flight, target: SimulatedHost, engine: Engine, found: Message | Responses, is_committed: bool
    ) -> None:
        if not is_committed:
            if not flight.done:
                self._send_to_caller(flight, target, 0, partial(self._fail_call, answered=True), _DISK_ERROR)
        elif isinstance(found, Generator):
            self._stream_response(flight, target, engine, found)
        else:
            self._send_response(flight, target, found.SerializeToString())

    def _stream_response(self, flight: Flight, target: SimulatedHost, engine: Engine, responses: Responses) -> None:
        """Send the next message of a pull response, if the caller is still waiting."""
        if target.engine is not engine or flight.is_over:
            responses.close()
            self._send_error(flight, target)
        elif target.paused:
            target.handle_input(self.events, self._stream_response, flight, target, engine, responses)
        elif (message := next(responses, None)) is None:
            self.events.at(max(flight.arrival, self.events.now), self._deliver_to_caller, flight, self._finish_call)
        elif not self._send_response(flight, target, message.SerializeToString()) or flight.kind == KIND_COMPARE:
            responses.close()
        else:
            ready = self.network.sent_at(target.name, flight.host.name, self.events.now)
            self.events.at(ready, self._stream_response, flight, target, engine, responses)

    def _send_response(self, flight: Flight, target: SimulatedHost, raw: bytes) -> bool:
        """Send one response message. Returns whether it will arrive."""
        if flight.done:
            return False
        self.stats.count_message(target, flight.kind, len(raw), is_answer=True)
        arrival = self._send_to_caller(flight, target, len(raw), self._on_response, raw)
        self._trace_message(flight, "answer", target.name, flight.host.name, raw, arrival)
        return arrival is not None

    def _send_error(self, flight: Flight, target: SimulatedHost, error: ProtocolError | None = None) -> None:
        """Send the caller a protocol error, or "connection refused" if there is none."""
        if not flight.done:
            self._send_to_caller(flight, target, 0, self._fail_call, error or "connection refused")

    def _send_to_caller(
        self, flight: Flight, target: SimulatedHost, size: int, work: Callable[..., None], what: object
    ) -> float | None:
        """Send a message to the caller and return its arrival time. The call times out if it is lost or late."""
        arrival = self.arrival_time(target, flight.host, size)
        if arrival is None:
            self._on_loss(flight)
            return None
        arrival = flight.arrival = max(arrival, flight.arrival)
        if arrival > flight.deadline:
            self.events.at(flight.deadline, self._check_deadline, flight)
        self.events.at(arrival, self._deliver_to_caller, flight, work, what)
        return arrival

    # Receiving responses

    def _deliver_to_caller(self, flight: Flight, work: Callable[..., None], *args: Any) -> None:
        """Queue an arrived message as an input of the caller's host."""
        if not flight.is_over:
            flight.host.handle_input(self.events, self._run_at_caller, flight, work, *args)

    def _run_at_caller(self, flight: Flight, work: Callable[..., None], *args: Any) -> None:
        """Handle one input at the caller, unless the call is over."""
        if flight.is_over:
            return
        try:
            work(flight, *args)
        except (ProtocolError, DecodeError) as error:
            self._fail_call(flight, str(error), answered=True)
        self.pump(flight.host)

    def _check_deadline(self, flight: Flight) -> None:
        """Fail the call if its deadline has passed; otherwise check again at the deadline."""
        if flight.is_over:
            return
        if flight.deadline > self.events.now:
            self.events.at(flight.deadline, self._check_deadline, flight)
        elif flight.host.paused:
            flight.host.handle_input(self.events, self._check_deadline, flight)
        else:
            self._run_at_caller(flight, self._fail_call, _TIMEOUT_ERROR)

    def _on_response(self, flight: Flight, raw: bytes) -> None:
        """Handle one response message."""
        now = self.events.now
        if now > flight.deadline:  # the caller was paused, and its timeout fires before it reads the response
            self._fail_call(flight, _TIMEOUT_ERROR)
            return
        flight.engine.stats.bytes_received += len(raw)
        flight.exchange.on_response(raw, flight.host.monotonic_time(now))
        if flight.kind == KIND_FETCH and not flight.exchange.done:
            flight.reset_deadline(now)
        elif not self._send_request(flight):
            self._finish_call(flight)

    def _finish_call(self, flight: Flight) -> None:
        """Finish a call whose response is complete."""
        flight.done = True
        flight.exchange.finish(flight.host.monotonic_time(self.events.now))
        self._relay_probe_result(flight)

    def _fail_call(self, flight: Flight, error: ProtocolError | str, *, answered: bool = False) -> None:
        """Fail a call, with the peer's protocol error or with the text of an error that the caller detected."""
        flight.done = True
        host, call, now = flight.host, flight.exchange.call, flight.host.monotonic_time(self.events.now)
        if self.trace is not None:
            who = call.peer.node_id or call.peer.address
            self.trace.add_event(self.events.now, "failed", host.name, who, f"{KINDS[flight.kind]}: {error}")
        if flight.asked is not None:
            self._relay_probe_result(flight)
        elif isinstance(error, ProtocolError):
            is_seed = call.peer.address in flight.engine.membership.directory.seeds()
            refusal = str(error) if is_seed and error.reason is not Reason.BROKEN_TRANSFER else ""
            rejecter = Rejecter.STRANGER if error.reason is Reason.FOREIGN_CLUSTER else Rejecter.OWN_CLUSTER
            foreign = error.reason in FOREIGN_REASONS
            host.protocol.on_call_failure(
                call, str(error), now, answered=True, foreign=foreign, refusal=refusal, rejecter=rejecter
            )
        else:
            host.protocol.on_call_failure(call, error, now, answered=answered)

    def _relay_probe_result(self, flight: Flight) -> None:
        """Return the result of an indirect probe to the node that requested it, if any."""
        if flight.asked is not None and isinstance(flight.exchange, ProbeExchange):
            answer = flight.host.protocol.relayed_probe_response(
                flight.exchange, flight.host.monotonic_time(self.events.now)
            )
            self._send_response(flight.asked, flight.host, answer.SerializeToString())

    def _trace_message(
        self, flight: Flight, event: str, source: str, target: str, raw: bytes, arrival: float | None
    ) -> None:
        if self.trace is not None:
            words = (
                f"{KINDS[flight.kind]}: "
                f"{describe_message(raw, flight.kind, push=flight.is_push, request=event != 'answer')}"
            )
            self.trace.add_message(self.events.now, event, source, target, words, raw, arrival)
