"""The commits of a simulated disk that lags or fails. It replaces node/storage/writer.py and node/peers/urgent.py.

A host gets this model with its first `disk` action. Until then, its disk commits after every input, in no time.

As in a real node, a commit starts at once for a local write or a waiting caller, and otherwise after `COMMIT_DELAY`. A
node learns that its disk is broken only when a commit fails. Its own writes stay hidden from peers until they are
committed, except for urgent records. A crash loses the rest, and the node resumes above the sequences that it has used.
"""

from collections.abc import Callable
from math import inf
from typing import Any, Protocol

from gossip_grpc.core import disclosure
from gossip_grpc.core.engine import Engine
from gossip_grpc.core.messages import Records
from gossip_grpc.core.model.changes import DiskChanges
from gossip_grpc.core.model.records import Origin, Record
from gossip_grpc.core.replica.store import Store
from gossip_grpc.errors import LocalError, Reason
from gossip_grpc.lab.sim.disk import SimulatedDisk
from gossip_grpc.lab.sim.events import EventQueue
from gossip_grpc.node.peers import urgent
from gossip_grpc.node.peers.links import WriteFrames
from gossip_grpc.node.peers.protocol import PeerProtocol
from gossip_grpc.node.storage.writer import COMMIT_DELAY, DISK_WAIT_TIMEOUT, RETRY_INTERVAL, SEQUENCE_RESERVE

OnCommit = Callable[[bool], object]
"""Called with whether the commit has succeeded."""


class DiskOwner(Protocol):
    """The parts of a `SimulatedHost` that its commits use."""

    engine: Engine | None
    store: Store
    protocol: PeerProtocol
    disk: SimulatedDisk | None

    def handle_input(self, events: EventQueue, callback: Callable[..., object], *args: Any) -> None:
        """Handle an input now, or queue it if the host is paused or slow."""


class SimulatedCommits:
    """The uncommitted changes of one host.

    Args:
        pump: must be called after every input to the host's protocol.

    Attributes:
        is_failing: whether the last commit has failed, so that the node rejects writes.
    """

    def __init__(self, host: DiskOwner, events: EventQueue, pump: Callable[[], None]) -> None:
        self._host = host
        self._events = events
        self._pump = pump
        self._duration = 0.0
        self._is_broken = False
        self._attempt = 0  # invalidates the scheduled end of a commit
        self.on_start()

    def on_start(self) -> None:
        """Begin with a new process, whose store is on the disk or has not been submitted yet."""
        self.is_failing = False
        self._pending: list[tuple[DiskChanges, int]] = []  # each with the Lamport clock
        self._ticket = self._own_ticket = self._saved_ticket = 0
        self._writing = 0  # the last ticket of the commit in progress
        self._due = inf
        self._waiters: list[tuple[int, OnCommit]] = []
        self._urgent: dict[object, tuple[Record, int]] = {}
        store = self._host.store
        self._saved_end = store.origin, store.coverage.sequence(store.origin)
        if self._host.engine is not None:
            self._host.engine.set_write_guard(self._check_writable)

    def set_state(self, duration: float | None) -> None:
        """Let each commit take this many seconds from now on, or fail if the duration is None."""
        self._is_broken = duration is None
        self._duration = duration or 0.0
        if self._writing:
            self._schedule_end()

    def _check_writable(self, _origin: Origin, _sequence: int) -> None:
        if self.is_failing:
            raise LocalError("the node's disk cannot be written to", reason=Reason.DISK_FAILED)

    # Commits

    def submit(self) -> None:
        """Queue the store's latest changes."""
        store = self._host.store
        changes = store.take_changes()
        if changes is None:
            return
        self._ticket += 1
        self._pending.append((changes, store.clock.time))
        if changes.has_own_writes:
            self._own_ticket = self._ticket
            self._track_urgent(changes)
        self._schedule_start(0.0 if changes.has_own_writes else COMMIT_DELAY)

    def when_committed(self, callback: OnCommit) -> None:
        """Call back when all that the store holds now is committed, or the commit has failed."""
        self.submit()
        self._wait(self._ticket, callback)

    def when_revealable(self, callback: OnCommit, *, has_timeout: bool = False) -> None:
        """Call back when the node's own writes are committed, so that peers may see them, or the commit has failed."""
        self.submit()
        waiter = self._own_ticket, callback
        self._wait(*waiter)
        if has_timeout and waiter in self._waiters:
            self._run_after(DISK_WAIT_TIMEOUT, self._expire_waiter, waiter)

    def _wait(self, ticket: int, callback: OnCommit) -> None:
        if ticket <= self._saved_ticket or self.is_failing:
            callback(ticket <= self._saved_ticket)
        else:
            self._waiters.append((ticket, callback))
            self._schedule_start(0.0)

    def _expire_waiter(self, waiter: tuple[int, OnCommit]) -> None:
        if waiter in self._waiters:
            self._waiters.remove(waiter)
            waiter[1](False)

    def _schedule_start(self, delay: float) -> None:
        due = self._events.now + (RETRY_INTERVAL if self.is_failing else delay)
        if due < self._due:
            self._due = due
            self._run_after(due - self._events.now, self._start_commit)

    def _start_commit(self) -> None:
        if not self._writing and self._due <= self._events.now + 1e-9:
            self._due = inf
            if self._pending:
                self._writing = self._ticket
                self._schedule_end()

    def _schedule_end(self) -> None:
        self._attempt += 1
        self._run_after(self._duration, self._end_commit, self._attempt)

    def _end_commit(self, attempt: int) -> None:
        if attempt != self._attempt:
            return
        ticket, self._writing, self.is_failing = self._writing, 0, self._is_broken
        if self.is_failing:
            self._due = inf
            self._schedule_start(RETRY_INTERVAL)
        else:
            self._write_until(ticket)
            self._start_commit()
        waiters = self._waiters
        self._waiters = [waiter for waiter in waiters if waiter[0] > ticket and not self.is_failing]
        for awaited, callback in waiters:
            if awaited <= ticket or self.is_failing:
                callback(not self.is_failing)

    def _write_until(self, ticket: int) -> None:
        disk, count = self._host.disk, ticket - self._saved_ticket
        assert disk is not None  # noqa: S101  # a `disk` action gives the host one
        for changes, clock in self._pending[:count]:
            disk.write(changes, clock)
            self._saved_end = changes.origin, changes.sequence
        del self._pending[:count]
        self._saved_ticket = ticket

    def close(self, *, is_graceful: bool) -> tuple[Origin, int]:
        """End the process, and lose the uncommitted changes. Returns the last of its own writes that is on the disk."""
        store, disk = self._host.store, self._host.disk
        self.submit()
        if is_graceful and not self._is_broken:
            self._write_until(self._ticket)
        elif disk is not None and disk.origin is not None:
            disk.reserve(store.coverage.highest_sequence(disk.origin), SEQUENCE_RESERVE)
        return self._saved_end

    def _run_after(self, delay: float, callback: Callable[..., object], *args: Any) -> None:
        """Schedule an input of this process. A paused process has a paused writer thread."""
        host, events, engine = self._host, self._events, self._host.engine

        def run() -> None:
            if host.engine is engine is not None:
                callback(*args)
                self._pump()

        events.at(events.now + delay, host.handle_input, events, run)

    # Links

    def send_on_link(self, effect: WriteFrames, write: Callable[[WriteFrames], None]) -> None:
        """Send a message once it reveals no uncommitted local write."""
        message, peer, own = effect.message, effect.link.origin, self._host.store.origin
        if disclosure.may_reveal_message(message, own, self.has_saved):
            write(effect)
            return

        def send(is_committed: bool) -> None:
            if is_committed:
                write(effect)
            elif peer and (saved := disclosure.find_saved_part(message, own, self.has_saved)):
                self._run_after(0.0, self._host.protocol.links.send, peer.node_id, Records(saved))

        self.when_revealable(send)

    def has_saved(self, own: Record) -> bool:
        """Whether one of the node's own writes is committed."""
        origin, sequence = self._saved_end
        return own.origin == origin and own.sequence <= sequence

    # Urgent records

    def _track_urgent(self, changes: DiskChanges) -> None:
        for record in disclosure.find_urgent_records(changes):
            self._urgent[record.kind, record.slot] = record, self._ticket
            self._run_after(0.0 if self.is_failing else urgent.DISK_WAIT_TIMEOUT, self._push_urgent, self._ticket)

    def _push_urgent(self, ticket: int) -> None:
        """Push the urgent records of a ticket until they are committed or replaced."""
        records = [record for record, queued in self._urgent.values() if queued == ticket > self._saved_ticket]
        if records:
            self._host.protocol.engine.push_urgent(records)
            self._run_after(urgent.RESEND_INTERVAL, self._push_urgent, ticket)
