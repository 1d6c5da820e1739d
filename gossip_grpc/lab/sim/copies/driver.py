"""Runs the state machines of core/copies/ in a simulated process. It takes the place of node/copies/.

A query travels directly between two hosts, with the latency and loss of their link. Relays are not modelled.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from gossip_grpc.core.copies import waits
from gossip_grpc.core.copies.retirement import Retirements
from gossip_grpc.core.copies.unconfirmed import ProgressQuery, UnconfirmedCounts
from gossip_grpc.core.copies.waits import Copy, CopyAnswer, CopyQuery, Durability, Waiting
from gossip_grpc.core.engine import Engine
from gossip_grpc.core.replica.session import Session
from gossip_grpc.errors import ProtocolError
from gossip_grpc.lab.sim.host import SimulatedHost
from gossip_grpc.lab.sim.sessions import SESSION_POLL_INTERVAL
from gossip_grpc.lab.sim.world import World

QUERY_BYTES = 100

MIN_TIMER_DELAY = 0.001
"""Keeps the rounding of a host's clock from causing a busy loop."""


@dataclass(eq=False)
class RunningWait:
    """A wait or a retirement in progress.

    Attributes:
        on_end: called with the copies, or with the error.
        on_confirm: called with a member at the moment when it confirms, and where it claims to have the writes.
    """

    waiting: Waiting
    on_end: Callable[[list[Copy] | ProtocolError], object]
    on_confirm: Callable[[SimulatedHost, Durability], object]
    sent: set[CopyQuery] = field(default_factory=set)
    timer: float | None = None
    is_over: bool = False


class CopyDriver:
    """The driver of one process.

    Args:
        find_driver: returns the driver of a host; None while it is down.
    """

    def __init__(
        self, world: World, host: SimulatedHost, engine: Engine, find_driver: Callable[[str], CopyDriver | None]
    ) -> None:
        self.host, self.engine, self.has_disk = host, engine, host.disk is not None
        self.retirements = Retirements(engine, has_disk=self.has_disk)
        self.counts = UnconfirmedCounts(engine, host.random, has_disk=self.has_disk)
        self._world = world
        self._find_driver = find_driver

    @property
    def now(self) -> float:
        """The host's monotonic clock."""
        return self.host.monotonic_time(self._world.now)

    def run_after(self, delay: float, callback: Callable[..., object], *args: Any) -> None:
        """Schedule an input of this process."""

        def run() -> None:
            if self.host.engine is self.engine:
                callback(*args)
            if self.host.engine is self.engine:
                self._world.pump(self.host)

        self._world.events.at(self._world.now + delay, self.host.handle_input, self._world.events, run)

    def wait_for_writes(self, writes: Session, seconds: float, callback: Callable[[Session], object]) -> None:
        """Fetch a session's writes for at most some seconds, and call back with those that are still missing."""
        missing = writes.missing_from(self.engine.store.coverage)
        if seconds <= 0 or not (missing.dots or missing.complete) or missing.lost_dots(self.engine.store.coverage):
            callback(missing)
            return
        self.engine.fetch_for_session(missing, self.now)
        self.run_after(SESSION_POLL_INTERVAL, self.wait_for_writes, writes, seconds - SESSION_POLL_INTERVAL, callback)

    def _send(self, name: str, deliver: Callable[[CopyDriver], object]) -> None:
        arrival = self._world.network.send(self.host.name, name, QUERY_BYTES, self._world.now, self.host.random)
        if arrival is not None and (target := self._find_driver(name)) is not None:
            target.run_after(arrival - self._world.now, deliver, target)

    # Asking

    def advance(self, run: RunningWait) -> None:
        """Start or continue a wait."""
        if run.is_over:
            return
        result: list[Copy] | ProtocolError | None
        try:
            result = run.waiting.advance(self.now)
        except ProtocolError as error:
            result = error
        if result is not None:
            run.is_over = True
            run.on_end(result)
            return
        for query in run.waiting.queries.values():
            if query not in run.sent:
                run.sent.add(query)
                self._ask(run, query)
        if run.timer != (wake_at := run.waiting.wake_at):
            run.timer = wake_at
            self.run_after(
                max(self.host.to_virtual_time(wake_at) - self._world.now, 0.0) + MIN_TIMER_DELAY, self.advance, run
            )

    def _ask(self, run: RunningWait, query: CopyQuery) -> None:
        def on_answer(answer: CopyAnswer) -> None:
            run.waiting.on_answer(query, answer, self.now)
            self.advance(run)

        def respond(member: CopyDriver) -> None:
            def reply(answer: CopyAnswer) -> None:
                if answer and isinstance(answer, Durability) and query in run.waiting.queries.values():
                    run.on_confirm(member.host, answer)
                member._send(self.host.name, lambda asker: on_answer(answer) if asker is self else None)

            member.confirm_copy(self.host.name, query, reply)

        if query.member == self.host.name:
            self._commit_store(lambda durability: self.run_after(0.0, on_answer, durability))
        else:
            self._send(query.member, respond)
            self.run_after(waits.QUERY_TIMEOUT, on_answer, Durability.UNSPECIFIED)

    def refresh_counts(self) -> None:
        """Update the counts of unconfirmed writes, and send their query."""
        if (query := self.counts.refresh(self.now)) is not None:
            self._send(query.member, lambda member: member.report_progress(self, query))

    # Responding

    def confirm_copy(self, asked_by: str, query: CopyQuery, reply: Callable[[CopyAnswer], object]) -> None:
        """Answer a query; mirrors `CopyRequests._confirm_copy`."""

        def check_staying(durability: Durability) -> None:
            is_staying = durability and self.retirements.may_confirm(asked_by, self.now, is_handover=query.is_handover)
            reply(durability if is_staying else Durability.UNSPECIFIED)

        def commit(missing: Session) -> None:
            if missing.dots or missing.complete:
                reply(Durability.UNSPECIFIED)
            elif (objection := waits.find_event_objection(self.engine.store.events, query.writes.events)) is not None:
                reply(objection)
            elif query.on_disk:
                self._commit_store(check_staying)
            else:
                check_staying(Durability.MEMORY)

        self.wait_for_writes(query.writes, waits.RESPONSE_WAIT, commit)

    def _commit_store(self, callback: Callable[[Durability], object]) -> None:
        durability = Durability.DISK if self.has_disk else Durability.MEMORY
        self.host.when_committed(lambda is_committed: callback(durability if is_committed else Durability.UNSPECIFIED))

    def report_progress(self, asker: CopyDriver, query: ProgressQuery) -> None:
        """Answer a query about the other sites."""
        if self.retirements.may_confirm(asker.host.name, self.now):
            confirmed = self.counts.report_progress(asker.host.name, Session(complete=query.ends))
            self._send(asker.host.name, lambda target: target.counts.on_progress(confirmed))
