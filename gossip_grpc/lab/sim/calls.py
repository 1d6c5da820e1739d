"""Carries calls through the simulated network: from an engine's `Call` to its outcome.

A call takes the same steps as in a node (see protocol.py and driver.py there). Its request takes the link's latency. A
node without a process refuses at once. If a request or an answer is lost or late, the caller sees only its deadline. A
paused node handles what has arrived when it wakes.

A push of several messages sends each one after the answer to the previous one. The answer to a pull is a stream: if one
message is lost, the rest is lost too.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import Any

from google.protobuf.message import DecodeError

from gossip_grpc.core.engine import Engine
from gossip_grpc.errors import ProtocolError, Reason, RemoteError
from gossip_grpc.gen.gossip.v1 import peer_pb2
from gossip_grpc.lab.sim.call_kinds import COMPARE, FETCH, KINDS, PROBE, kind_of
from gossip_grpc.lab.sim.events import EventQueue
from gossip_grpc.lab.sim.flight import Flight
from gossip_grpc.lab.sim.host import NEVER, Host
from gossip_grpc.lab.sim.links import Network
from gossip_grpc.lab.sim.stats import Stats
from gossip_grpc.lab.sim.trace import Trace, described
from gossip_grpc.peers.protocol import FETCH_TIMEOUT, FOREIGN, Exchange, Fetch, Probe

SILENCE = 2.0
"""Seconds without an acknowledgement after which a connection ends, with its calls (`OPTIONS` of peers/channels.py)."""

Responses = Generator[peer_pb2.PullResponse, None, None]


class SimulatedCalls:
    """Carries the calls of all hosts.

    Args:
        events: virtual time.
        network: all links.
        stats: counts messages.
        trace: records messages; None for no trace.
        at_address: the host at each address.
        pump: called after every input of an engine.
    """

    def __init__(
        self,
        events: EventQueue,
        network: Network,
        stats: Stats,
        trace: Trace | None,
        at_address: dict[str, Host],
        pump: Callable[[Host, Engine], None],
    ) -> None:
        self.events = events
        self.network = network
        self.stats = stats
        self.trace = trace
        self._at_address = at_address
        self._pump = pump
        self._silent: dict[tuple[str, str], float] = {}
        """When each connection ends that carries nothing: since a cut, or since a firewall has forgotten it."""

    @property
    def now(self) -> float:
        """Virtual seconds."""
        return self.events.now

    def wait(self, host: Host, callback: Callable[..., object], *args: Any) -> None:
        """Keep an input for a paused or slow host until it can handle it."""
        if host.paused:
            host.waiting.append((callback, args))
            return
        host.busy = max(host.busy, self.now) + host.slow
        self.events.at(host.busy, self._later, host, host.engine, callback, args)

    def _later(self, host: Host, engine: Engine | None, callback: Callable[..., object], args: tuple[Any, ...]) -> None:
        if host.engine is not engine:
            return
        if host.paused:
            host.waiting.append((callback, args))
            return
        callback(*args)
        if not host.slow and host.busy <= self.now:  # not `paused`, which was checked above
            host.hindered = False
            host.adjusted = self.now

    # The request

    def make(self, host: Host, engine: Engine, exchange: Exchange) -> None:
        """Make a call of a node. Its outcome follows by itself."""
        now = self.events.now
        limit = now + (FETCH_TIMEOUT if isinstance(exchange, Fetch) else NEVER)
        self._request(Flight(host, engine, exchange, kind_of(exchange.call), limit))

    def _request(self, flight: Flight) -> bool:
        """Send the next request, if there is one."""
        raw = flight.exchange.request()
        if raw is None:
            return False
        events, host, kind = self.events, flight.host, flight.kind
        now = events.now
        size = len(raw)
        counters = flight.engine.stats
        if flight.push:
            counters.pushes_sent += 1
        elif kind in (COMPARE, FETCH):
            counters.pulls_sent += 1
        counters.bytes_sent += size
        count = self.stats.requests[kind]
        count[0] += 1
        count[1] += size
        if size > self.stats.largest:
            self.stats.largest = size
        flight.deadline = deadline = min(now + (flight.call.timeout or host.spec.timeout), flight.limit)
        target = self._at_address.get(flight.call.peer.address)
        if target is not None and (end := self._silent_until(host.name, target.name)):
            if self.trace is not None:
                self._trace_message(flight, host.name, target.name, raw, None, request=True)
            self.stats.lost += 1
            flight.deadline = min(deadline, end)
            events.at(flight.deadline, self._deadline, flight)
            return True
        self._send(flight, target, raw)
        return True

    def _silent_until(self, name: str, other: str) -> float:
        """When a connection will end that carries nothing; 0 if it works."""
        pair, now = (name, other), self.events.now
        if self._silent.get(pair, now) < now:
            del self._silent[pair]
        if pair not in self._silent and self.network.default.tcp and self.network.is_cut(*pair):
            self._silent[pair] = now + SILENCE
        return self._silent.get(pair, 0.0)

    def forget(self, host: Host) -> None:
        """A firewall forgets the connections of a host."""
        for other in self._at_address.values():
            if other is not host:
                self._silent[host.name, other.name] = self._silent[other.name, host.name] = self.now + SILENCE

    def _send(self, flight: Flight, target: Host | None, raw: bytes) -> None:
        """Send a request on a working connection."""
        events, host, deadline = self.events, flight.host, flight.deadline
        now, size = events.now, len(raw)
        arrival = None
        if target is not None:
            arrival = self.network.send(host.name, target.name, size, now, host.random)
        if self.trace is not None:
            there = target.name if target is not None else flight.call.peer.address
            self._trace_message(flight, host.name, there, raw, arrival, request=True)
        if target is None or arrival is None:
            self._lose(flight)
            return
        events.at(arrival, self._arrive, flight, target, raw)
        if arrival > deadline:
            events.at(deadline, self._deadline, flight)
        if not self.network.plain:
            again = self.network.repeat(host.name, target.name, size, now, host.random)
            if again is not None:
                events.at(max(arrival, again), self._arrive_again, flight, target, raw)

    def _lose(self, flight: Flight) -> None:
        """A message is lost. Its connection ends soon, however long the caller would wait for a slow peer."""
        self.stats.lost += 1
        flight.deadline = min(flight.deadline, self.now + flight.host.spec.timeout)
        self.events.at(flight.deadline, self._deadline, flight)

    def _arrive(self, flight: Flight, target: Host, raw: bytes) -> None:
        engine = target.engine
        if engine is None:
            self._refuse(flight, target)
        elif target.hindered:
            self._hold(flight, target, engine)
            self.wait(target, self._serve, flight, target, engine, raw)
        else:
            self._serve(flight, target, engine, raw)

    def _hold(self, flight: Flight, target: Host, engine: Engine) -> None:
        """A call waits at its target, until its deadline, or until pings find that process halted or gone."""
        if flight.done or flight.host.engine is not flight.engine:
            return
        if target.engine is not engine or target.paused:
            flight.deadline = min(flight.deadline, self.now + flight.host.spec.timeout)
        if flight.deadline > self.now + flight.host.spec.timeout:
            self.events.at(self.now + SILENCE, self._hold, flight, target, engine)
        else:
            self.events.at(flight.deadline, self._deadline, flight)

    def _arrive_again(self, flight: Flight, target: Host, raw: bytes) -> None:
        """Serve a duplicate. Its answer is discarded."""
        engine = target.engine
        if engine is None:
            return
        if self.trace is not None:
            words = f"{KINDS[flight.kind]}: {described(raw, flight.kind, push=flight.push, request=True)}"
            self.trace.message(self.now, "duplicate", flight.host.name, target.name, words, raw)
        ghost = Flight(flight.host, flight.engine, flight.exchange, flight.kind, flight.limit)
        ghost.done = True
        if target.hindered:
            self.wait(target, self._serve, ghost, target, engine, raw)
        else:
            self._serve(ghost, target, engine, raw)

    # Being served

    def _serve(self, flight: Flight, target: Host, engine: Engine, raw: bytes) -> None:
        if target.engine is not engine:
            self._refuse(flight, target)
            return
        counters = engine.stats
        responses: Responses | None = None
        answer = b""
        try:
            if flight.push:
                answer = target.protocol.push(
                    peer_pb2.PushRequest.FromString(raw), target.clock(self.events.now)
                ).SerializeToString()
                counters.bytes_received += len(raw)
                counters.bytes_sent += len(answer)
            else:
                counters.bytes_received += len(raw)
                if flight.kind == PROBE:
                    found = target.protocol.probe(peer_pb2.ProbeRequest.FromString(raw))
                    if isinstance(found, Probe):
                        self._relay(flight, target, engine, found)
                        return
                    answer = found.SerializeToString()
                    counters.bytes_sent += len(answer)
                else:
                    responses = target.protocol.pull(peer_pb2.PullRequest.FromString(raw))
        except ProtocolError as error:
            if isinstance(error, RemoteError):
                counters.refused += 1
            if self.trace is not None:
                self.trace.add(self.now, "refused", target.name, flight.host.name, str(error))
            self._refuse(flight, target, error)
            return
        self._pump(target, engine)
        if responses is not None:
            self._stream(flight, target, engine, responses)
            return
        if not flight.done:
            self._answer(flight, target, answer)

    def _relay(self, asked: Flight, target: Host, engine: Engine, exchange: Probe) -> None:
        """Let a node probe another one for a third, and answer when it knows."""
        flight = Flight(target, engine, exchange, PROBE, NEVER)
        flight.asked = asked
        self._request(flight)

    def _probed(self, flight: Flight) -> None:
        """Return the result of a probe to the node that asked for it."""
        asked = flight.asked
        exchange = flight.exchange
        if asked is not None and not asked.done and isinstance(exchange, Probe):
            answer = flight.host.protocol.relayed(exchange, flight.host.clock(self.now)).SerializeToString()
            flight.engine.stats.bytes_sent += len(answer)
            self._answer(asked, flight.host, answer)

    def _stream(self, flight: Flight, target: Host, engine: Engine, responses: Responses) -> None:
        """Send the next message of a pull's answer, if the caller still waits."""
        if target.engine is not engine or flight.done or flight.host.engine is not flight.engine:
            responses.close()
            if not flight.done:
                self._refuse(flight, target)
            return
        if target.paused:
            target.waiting.append((self._stream, (flight, target, engine, responses)))
            return
        message = next(responses, None)
        if message is None:
            self.events.at(max(flight.arrival, self.now), self._end, flight)
            return
        answer = message.SerializeToString()
        engine.stats.bytes_sent += len(answer)
        if not self._answer(flight, target, answer) or flight.kind == COMPARE:
            responses.close()
            return
        ready = self.network.sent_at(target.name, flight.host.name, self.now)
        self.events.at(ready, self._stream, flight, target, engine, responses)

    def _answer(self, flight: Flight, target: Host, answer: bytes) -> bool:
        """Send one message of an answer. Returns whether it will arrive."""
        size = len(answer)
        count = self.stats.answers[flight.kind]
        count[0] += 1
        count[1] += size
        if size > self.stats.largest:
            self.stats.largest = size
        arrival = self._back(flight, target, size)
        if self.trace is not None:
            self._trace_message(flight, target.name, flight.host.name, answer, arrival, request=False)
        if arrival is None:
            return False
        self.events.at(arrival, self._response, flight, answer)
        return True

    def _refuse(self, flight: Flight, target: Host, error: ProtocolError | None = None) -> None:
        """Send the caller an error, or the refusal of a host without a process."""
        if flight.done:
            return
        arrival = self._back(flight, target, 0)
        if arrival is not None:
            self.events.at(arrival, self._refused, flight, error)

    def _back(self, flight: Flight, target: Host, size: int) -> float | None:
        """When an answer arrives. If it never does, or too late, the caller sees its deadline."""
        arrival = self.network.send(target.name, flight.host.name, size, self.events.now, target.random)
        if arrival is None:
            self._lose(flight)
            return None
        if arrival < flight.arrival:
            arrival = flight.arrival
        flight.arrival = arrival
        if arrival > flight.deadline:
            self.events.at(flight.deadline, self._deadline, flight)
        return arrival

    # The outcome

    def _response(self, flight: Flight, raw: bytes) -> None:
        if flight.done or flight.host.engine is not flight.engine:
            return
        if flight.host.hindered:
            self.wait(flight.host, self._take, flight, raw)
        else:
            self._take(flight, raw)

    def _take(self, flight: Flight, raw: bytes) -> None:
        """One message of an answer has arrived."""
        host, engine, exchange = flight.host, flight.engine, flight.exchange
        if flight.done or host.engine is not engine:
            return
        now = self.events.now
        if now > flight.deadline:  # the caller was paused, and its own timer comes first
            self._deadline(flight)
            return
        engine.stats.bytes_received += len(raw)
        clock = host.clock(now)
        try:
            exchange.response(raw, clock)
            if flight.push:
                if not self._request(flight):
                    flight.done = True
                    exchange.end(clock)
            elif exchange.done:
                flight.done = True
                exchange.end(clock)
                if flight.asked is not None:
                    self._probed(flight)
            else:
                flight.deadline = min(now + (flight.call.timeout or host.spec.timeout), flight.limit)
        except (ProtocolError, DecodeError) as error:
            self._fail(flight, str(error), answered=True)
            return
        self._pump(host, engine)

    def _end(self, flight: Flight) -> None:
        """The answer of a fetch is complete."""
        host, engine = flight.host, flight.engine
        if flight.done or host.engine is not engine:
            return
        if host.hindered:
            self.wait(host, self._ended_at, flight)
        else:
            self._ended_at(flight)

    def _ended_at(self, flight: Flight) -> None:
        host, engine = flight.host, flight.engine
        if flight.done or host.engine is not engine:
            return
        flight.done = True
        try:
            flight.exchange.end(host.clock(self.now))
        except ProtocolError as error:
            self._fail(flight, str(error), answered=True)
            return
        self._pump(host, engine)

    def _refused(self, flight: Flight, error: ProtocolError | None) -> None:
        """The target has refused the call, or there is no process (None)."""
        if flight.done or flight.host.engine is not flight.engine:
            return
        if flight.host.hindered:
            self.wait(flight.host, self._refused_now, flight, error)
        else:
            self._refused_now(flight, error)

    def _refused_now(self, flight: Flight, error: ProtocolError | None) -> None:
        if flight.done or flight.host.engine is not flight.engine:
            return
        if error is None:
            self._fail(flight, "connection refused", answered=False)
        else:
            is_seed = flight.call.peer.address in flight.engine.membership.seeds()
            refusal = str(error) if is_seed and error.reason is not Reason.BROKEN_TRANSFER else ""
            self._fail(flight, str(error), answered=True, foreign=error.reason in FOREIGN, refusal=refusal)

    def _deadline(self, flight: Flight) -> None:
        """The deadline of a call may have passed."""
        host = flight.host
        if flight.done or host.engine is not flight.engine:
            return
        if flight.deadline > self.now:
            self.events.at(flight.deadline, self._deadline, flight)
        elif host.paused:
            host.waiting.append((self._deadline, (flight,)))
        else:
            self._fail(flight, "nobody answered in time", answered=False)

    def _fail(self, flight: Flight, error: str, *, answered: bool, foreign: bool = False, refusal: str = "") -> None:
        flight.done = True
        host, engine = flight.host, flight.engine
        if self.trace is not None:
            who = flight.call.peer.node_id or flight.call.peer.address
            self.trace.add(self.now, "failed", host.name, who, f"{KINDS[flight.kind]}: {error}")
        if flight.asked is not None:
            self._probed(flight)
            return
        clock = host.clock(self.now)
        host.protocol.failed(flight.call, error, clock, answered=answered, foreign=foreign, refusal=refusal)
        self._pump(host, engine)

    def _trace_message(
        self, flight: Flight, source: str, target: str, raw: bytes, arrival: float | None, *, request: bool
    ) -> None:
        assert self.trace is not None  # noqa: S101 - the caller has looked
        kind = "call" if request else "answer"
        words = described(raw, flight.kind, push=flight.push, request=request)
        if arrival is None:
            kind += " lost"
        else:
            words += f" ({1000 * (arrival - self.now):.3f} ms)"
        self.trace.message(self.now, kind, source, target, f"{KINDS[flight.kind]}: {words}", raw)
