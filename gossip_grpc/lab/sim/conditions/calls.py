"""One conditional write on its way through a simulated cluster. It takes the place of server/conditions/.

Like the server, it only waits and forwards, and leaves every decision to core/conditions/decider.py.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import pairwise
from typing import Any, TypeAlias

from gossip_grpc.core.conditions.changes import Change, Conflict
from gossip_grpc.core.conditions.decider import RETRY_BACKOFF, Wait
from gossip_grpc.core.conditions.reservation import DecidedWrite
from gossip_grpc.core.engine import Engine
from gossip_grpc.core.messages import DecisionProgress
from gossip_grpc.core.replica.session import Session
from gossip_grpc.errors import LocalError, NotReadyError, ProtocolError, Reason
from gossip_grpc.lab.sim.history import ACKNOWLEDGED
from gossip_grpc.lab.sim.host import SimulatedHost
from gossip_grpc.lab.sim.world import World

Outcome: TypeAlias = DecidedWrite | Conflict | ProtocolError

MESSAGE_BYTES = 200
"""The assumed size of a forwarded call, and of its response."""

RESPONSE_MARGIN = 0.25
"""Seconds by which the deciding member gives up before its caller."""


def _unknown_outcome_error() -> LocalError:
    return LocalError("the write may have taken effect", reason=Reason.OUTCOME_UNKNOWN)


class Process:
    """One run of a host. Its callbacks wait while the host is paused, and die with the process."""

    def __init__(self, world: World, host: SimulatedHost, engine: Engine) -> None:
        self.world = world
        self.host = host
        self.engine = engine
        self._sleepers: dict[object, list[Callable[[], None]]] = {}

    @property
    def now(self) -> float:
        """The time on the host's monotonic clock."""
        return self.host.monotonic_time(self.world.now)

    def run_after(self, delay: float, callback: Callable[..., object], *args: Any) -> None:
        """Schedule an input of this process."""

        def run() -> None:
            if self.host.engine is self.engine:
                self.host.follow_wall_clock(self.world.now)
                callback(*args)
                self.world.pump(self.host)

        self.world.events.at(self.world.now + delay, self.host.handle_input, self.world.events, run)

    def sleep(self, write: DecidedWrite | None, seconds: float, callback: Callable[[], None]) -> None:
        """Call back once: after some seconds, or earlier on `DecisionProgress`."""
        pending = [callback]

        def wake() -> None:
            if pending:
                pending.pop()()

        self._sleepers.setdefault(write, []).append(wake)
        self.run_after(seconds, wake)

    def on_progress(self, progress: DecisionProgress) -> None:
        """Wake the calls that are waiting for this progress."""
        for wake in self._sleepers.pop(progress.write, ()):
            self.run_after(0.0, wake)


class SimulatedDecision:
    """A call at the deciding member; mirrors `Decisions`. `respond` is called at most once."""

    def __init__(self, process: Process, change: Change, seconds: float, respond: Callable[[Outcome], None]) -> None:
        self._process = process
        self._change = change
        self._deadline = process.now + seconds
        self._give_up_at = process.now + 0.8 * seconds
        self._respond = respond
        self._retries = 0

    def _sleep(self, write: DecidedWrite | None, callback: Callable[[], None]) -> None:
        self._process.sleep(write, RETRY_BACKOFF.delay(self._retries), callback)
        self._retries += 1

    def start(self, session: Session) -> None:
        """Wait for the writes that the forwarding node has seen, and decide."""
        process = self._process
        if session.is_covered_by(process.engine.store.coverage):
            self._decide()
        elif process.now >= self._give_up_at:
            self._respond(LocalError("the session's writes are missing", reason=Reason.SESSION_BEHIND))
        else:
            process.engine.fetch_for_session(session.missing_from(process.engine.store.coverage), process.now)
            self._sleep(None, partial(self.start, session))

    def _decide(self) -> None:
        process, host = self._process, self._process.host
        writer = host.store.origin, host.store.coverage.copy()
        try:
            result = process.engine.decide(
                self._change, process.now, self._give_up_at, self._deadline, is_disk_failing=host.is_disk_failing
            )
        except ProtocolError as error:
            self._respond(error)
            return
        if isinstance(result, Conflict):
            self._respond(result)
        elif isinstance(result, Wait):
            self._sleep(None, self._decide) if process.now < self._give_up_at else self._respond(result.error)
        else:
            history = process.world.history
            for put, record in zip(self._change.puts, result.records, strict=True):
                write = history.begin_write(process.world.now, host.name, "put", put[:2], writer)
                history.finish_write(write, ACKNOWLEDGED, [record])
            host.when_committed(partial(self._on_commit, result))

    def _on_commit(self, write: DecidedWrite, is_committed: bool) -> None:
        if is_committed:
            self._process.run_after(0.0, self._check_outcome, write)
        else:
            self._respond(self.on_failed_commit(write))

    def on_failed_commit(self, write: DecidedWrite) -> Outcome:  # noqa: ARG002  a planted fault returns it
        """Return what the client hears of a write that is only in memory."""
        return _unknown_outcome_error()

    def _check_outcome(self, write: DecidedWrite) -> None:
        is_safe = self._process.engine.check_outcome(write, self._process.now)
        if is_safe is None:
            self._sleep(write, partial(self._check_outcome, write))
        else:
            self._respond(write if is_safe else _unknown_outcome_error())


class SimulatedCall:
    """A call at the node that the client has called; mirrors `ConditionalWrites`.

    Args:
        find_process: returns the process of a node, or None while it is down.
        respond: is called at most once. A process that dies responds nothing.
    """

    def __init__(
        self,
        process: Process,
        find_process: Callable[[str], Process | None],
        change: Change,
        seconds: float,
        respond: Callable[[Outcome], None],
    ) -> None:
        self._process = process
        self._find_process = find_process
        self._change = change
        self._deadline = process.now + seconds
        self._last_attempt_at = process.now + 0.8 * seconds
        self._respond = respond
        self._retries = 0

    def attempt(self) -> None:
        """Route the call, and decide or forward it."""
        process = self._process
        try:
            name = process.engine.conditions.route_call()
        except ProtocolError as error:
            self._respond(error)
            return
        seconds = self._deadline - process.now
        if name == process.host.name:
            SimulatedDecision(process, self._change, seconds, self._on_outcome).start(Session())
        elif (target := self._find_process(name)) is None or not (path := self.find_path(process.host.name, name)):
            self._on_outcome(NotReadyError(f"there is no connection to {name}"))
        else:
            self._forward(target, path, seconds)

    def _on_outcome(self, outcome: Outcome) -> None:
        process, delay = self._process, RETRY_BACKOFF.delay(self._retries)
        may_retry = isinstance(outcome, ProtocolError) and process.engine.conditions.may_retry(outcome)
        if may_retry and process.now + delay < self._last_attempt_at:
            self._retries += 1
            process.run_after(delay, self.attempt)
        else:
            self._respond(outcome)

    def find_path(self, source: str, target: str) -> list[str]:
        """Return the nodes that a call passes: none if it is not sent, and a relay if the direct link is down."""
        world = self._process.world

        def is_open(one: str, other: str) -> bool:
            return not (world.network.is_cut(one, other) or world.network.is_cut(other, one))

        relays = (host.name for host in world.live_hosts() if host.name not in (source, target) and not host.paused)
        paths = ([source, name, target] for name in relays if is_open(source, name) and is_open(name, target))
        return [source, target] if is_open(source, target) else next(paths, [])

    def _forward(self, target: Process, path: list[str], seconds: float) -> None:
        process, pending = self._process, [True]
        session = process.engine.conditions.add_seen_writes(Session(), self._change)
        expires_at = process.world.now + seconds

        def on_response(outcome: Outcome) -> None:
            if pending and pending.pop():
                self._on_outcome(outcome)

        def on_request() -> None:
            if (left := expires_at - process.world.now - RESPONSE_MARGIN) > 0:
                respond = partial(self._send, path[::-1], process, on_response)
                SimulatedDecision(target, self._change, left, respond).start(session)

        self._send(path, target, on_request)
        process.run_after(seconds, on_response, _unknown_outcome_error())

    def _send(self, path: list[str], receiver: Process, callback: Callable[..., None], *args: Any) -> None:
        world = self._process.world
        time: float | None = world.now
        for source, target in pairwise(path):
            if time is not None:
                time = world.network.send(source, target, MESSAGE_BYTES, time, world.hosts[source].random)
        if time is not None:
            receiver.run_after(time - world.now, callback, *args)
