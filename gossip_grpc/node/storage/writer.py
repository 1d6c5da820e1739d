"""The background thread that persists a running node's changes, and tracks which of them are durable.

The event loop calls `submit` and continues without waiting. The thread takes all pending changes, keeping only the last
state of each record, and writes them in one transaction (group commit). So the disk always holds a consistent snapshot
of the node, and under load one commit serves many writers (group_commit.py). `submit` returns a *ticket*, with which
a writer can wait until its change is on disk.

**Disk wear.** A commit writes several kilobytes however little has changed, so it starts immediately only if a caller
waits for it (`flush`). Commits that only replication waits for are rate limited (`flush_paced`), and all other changes
are collected for `COMMIT_DELAY`.

**Crash recovery.** A node must not forget writes that its peers have received, or it would reuse their sequences. So it
sends its own writes to peers only once they are on disk (`wait_own_saved`). After a crash it restarts from an earlier
state, but no peer has seen a newer one. Clients may have: a write that was acknowledged from memory has its sequence in
the session token. So sequences are reserved on disk in advance, and after a crash the node starts a new generation
(core/node/lifecycle.py), or else resumes above the reserved range. The Lamport clock resumes where the disk left it: a
lost write competes with nothing, and skipping ahead would win conflicts unfairly.

The exception is a disk that fails or stalls. *Urgent* writes, about the node's liveness and its service instances, are
then sent unsaved (peers/urgent.py). They also stay within the reserved range.
"""

import asyncio
import contextlib
import math
import random
import sqlite3
import threading
import time
from collections.abc import Callable, Mapping
from itertools import zip_longest
from pathlib import Path
from typing import NamedTuple

from gossip_grpc.core.model.changes import Area, DiskChanges, KeyRun, OriginState, ShareChanges, StoredRecord
from gossip_grpc.core.model.promise import Promise
from gossip_grpc.core.model.records import SYSTEM_KINDS, Origin, Record
from gossip_grpc.core.model.version_vector import Ranges
from gossip_grpc.core.model.voters import Voters
from gossip_grpc.core.node.identity import generation_after
from gossip_grpc.errors import LimitError, LocalError, NotNowError, Reason
from gossip_grpc.node.storage import backups, connections, disk_errors, record_rows, schema
from gossip_grpc.node.storage.checkpoints import Checkpoints
from gossip_grpc.node.storage.confirmations import read_confirmations, write_confirmations
from gossip_grpc.node.storage.data_directory import Directory
from gossip_grpc.node.storage.group_commit import GroupCommit
from gossip_grpc.node.storage.local_rows import read_local_rows, write_local_rows
from gossip_grpc.node.storage.log_marker import mark_in_use, remove_log_marker, write_log_marker
from gossip_grpc.node.storage.origin_table import OriginTable
from gossip_grpc.node.storage.promises import add_promise, read_promise, write_held_records
from gossip_grpc.node.storage.received_events import read_received_events, write_received_events
from gossip_grpc.node.storage.row_codec import ClockOffsets
from gossip_grpc.node.storage.schema import Head
from gossip_grpc.node.storage.share_rows import ShareRows, count_rows
from gossip_grpc.node.storage.voters import read_voters, write_voters
from gossip_grpc.process.runtime.logs import get_logger

SEQUENCE_RESERVE = 100_000
"""The number of sequences reserved at a time. The next range is reserved when half of them are used."""

CLIENT_MARGIN = 20_000
"""Reserved sequences that clients cannot use: enough for the largest call, plus the node's own writes."""

URGENT_MARGIN = 1_000
"""The part of that margin that service instances cannot use either, kept for member records and accusations."""

COMMIT_DELAY = 1.0
"""Seconds for which changes are collected if nothing waits for them."""

MAX_DELAYED_CHANGES = 1_000
"""The number of changes that are committed without further delay, so that the next waiting writer is not held up."""

PACED_COMMIT_INTERVAL, PACED_COMMIT_BURST = 0.2, 10
"""The token bucket of `flush_paced`: seconds per commit, and the commits that may follow each other immediately."""

MAX_PACED_SEQUENCES = 32
"""The number of unsaved local writes that are worth a commit even if the token bucket is empty."""

RETRY_INTERVAL = 1.0
"""Seconds between attempts to write while the disk fails."""

CHECK_INTERVAL = 0.5
"""Seconds between two checks that the files still exist, while there is nothing to write."""

MAX_PENDING_CHANGES = 1_000_000
"""The most changes that may wait for a failing disk. Beyond that, the node also rejects changes from peers."""

BYTES_PER_PENDING_CHANGE, BACKLOG_SHARE = 250, 0.2
"""The memory of a waiting change besides its record, and the share of `max_data_bytes` that all of them may take."""

MAX_RUN_BYTES = 8 << 20
"""The bytes of values beyond which a commit's runs become single rows, which a later change can replace."""

DISK_WAIT_TIMEOUT = 2.0
"""Seconds that a peer's call waits for the disk before it is rejected."""

_LOG_REPEAT_INTERVAL = 30.0
"""Seconds after which a persistent failure is logged again."""


class RecoveredState(NamedTuple):
    """The state read from a data directory at startup.

    Attributes:
        origin: the origin of local writes from now on.
        origins: the state of each origin.
        reserved: clients, but no peers, may have seen sequences up to this one.
        fresh: whether the directory was new.
        plain_values: see `Store.load`. `stored` has all other records.
    """

    origin: Origin
    clock: int
    stored: list[StoredRecord]
    origins: dict[Origin, OriginState]
    reserved: int
    fresh: bool
    plain_values: list[Record]


class DiskOperation(NamedTuple):
    """One commit of the writer thread, or one check of the files. Compare by identity.

    Attributes:
        changes: the size of the commit.
    """

    changes: int


class Commit:
    """Changes that are written in one transaction. Only the last state of each record and origin is kept."""

    def __init__(self) -> None:
        self.stored: dict[tuple[Origin, int], StoredRecord] = {}
        self.removed: set[tuple[Origin, int]] = set()
        self.origins: dict[Origin, OriginState] = {}
        self.shares: list[ShareChanges] = []
        self.runs: list[KeyRun] = []
        self.bulk_rows = 0  # in `shares` and `runs`
        self.run_bytes = 0  # of their values
        self.origin: Origin | None = None
        self.clock = 0
        self.sequence = 0
        self.now = self.wall_offset = 0.0
        self.voters: Voters = ()
        self.promise = Promise()
        self.received_events: Mapping[Origin, Ranges] | None = None
        self.local_rows: dict[str, bytes | None] = {}
        self.ticket = 0
        self.due = math.inf  # the monotonic time at which the transaction starts
        self.first_sequence = 0
        self.is_paced = False

    def __len__(self) -> int:
        return len(self.stored) + len(self.removed) + len(self.origins) + self.bulk_rows + len(self.local_rows)

    def add(self, changes: DiskChanges, wall_offset: float, ticket: int) -> None:
        if not self.ticket:
            self.first_sequence = changes.sequence
        stored, removed = self.stored, self.removed
        for dot in changes.removed:
            stored.pop(dot, None)
            removed.add(dot)
        added = {(entry.record.origin, entry.record.sequence): entry for entry in changes.stored}
        stored.update(added)
        removed.difference_update(added)
        self.origins.update(changes.origins)
        self.local_rows.update(changes.local_rows)
        self.shares += changes.shares
        self.bulk_rows += count_rows(changes.shares)
        for run in changes.runs:
            self.runs.append(run)
            self.bulk_rows += len(run.records)
            self.run_bytes += sum([len(one.content.value if run.timer_ends else one.content) for one in run.records])
        self._limit_runs()
        self.origin, self.clock, self.sequence = changes.origin, changes.clock, changes.sequence
        self.now, self.voters, self.promise = changes.now, changes.voters, changes.promise
        self.wall_offset, self.ticket, self.received_events = wall_offset, ticket, changes.received_events

    def _limit_runs(self) -> None:
        """A run keeps its values after they have ended, so a failing disk would keep all values that pass.

        While none can have ended, as in a join, they are all in the store too. Single rows would slow that by a third.
        """
        if self.run_bytes <= MAX_RUN_BYTES or not (self.removed or any(run.timer_ends for run in self.runs)):
            return
        for records, timer_ends in self.runs:
            self.bulk_rows -= len(records)
            for record, timer_end in zip_longest(records, timer_ends or ()):
                if (dot := (record.origin, record.sequence)) not in self.removed:
                    self.stored.setdefault(dot, StoredRecord(record, Area.SLOT, None, timer_end))
        self.runs, self.run_bytes = [], 0

    def removed_by_origin(self) -> dict[Origin, list[int]]:
        sequences: dict[Origin, list[int]] = {}
        for origin, sequence in self.removed:
            sequences.setdefault(origin, []).append(sequence)
        return sequences

    def merge(self, later: Commit) -> None:
        """Merge a later commit into this one."""
        for key in later.removed:
            self.stored.pop(key, None)
        self.removed |= later.removed
        self.removed.difference_update(later.stored)
        self.stored.update(later.stored)
        self.origins.update(later.origins)
        self.local_rows.update(later.local_rows)
        self.shares += later.shares
        self.runs += later.runs
        self.bulk_rows += later.bulk_rows
        self.run_bytes += later.run_bytes
        self._limit_runs()
        self.origin, self.clock, self.sequence = later.origin, later.clock, later.sequence
        self.now, self.voters, self.promise = later.now, later.voters, later.promise
        self.wall_offset, self.ticket = later.wall_offset, later.ticket
        self.received_events = later.received_events


class Storage:
    """Persists one node's state in its data directory. Call the public methods from the event loop's thread.

    Attributes:
        error: the reason why the last write failed; empty if it succeeded.
        operation: the disk access in progress, if any.
        commit_seconds: the total time spent in commits.
        file_bytes: the size of the database and its write-ahead log, as of the last check.
    """

    def __init__(self, path: str | Path, cluster: str, node_id: str, max_data_bytes: int = 4 << 30) -> None:
        self.error = ""
        self.operation: DiskOperation | None = None
        self.commits = 0
        self.commit_seconds = 0.0
        self.file_bytes = 0
        self._directory = Directory(path)
        self._max_backlog = max(int(BACKLOG_SHARE * max_data_bytes) // BYTES_PER_PENDING_CHANGE, CLIENT_MARGIN)
        self._cluster = cluster
        self._node_id = node_id
        self._connection: sqlite3.Connection
        self._origins: OriginTable
        self._share_rows = ShareRows()
        self._head: Head
        self._reserve: tuple[Origin, int]
        self._reserved = 0
        self._running_offset = 0.0
        self._loop: asyncio.AbstractEventLoop
        self.voters: Voters = ()
        """The voters on the disk."""
        self.promise = Promise()
        """The promise that was on the disk when it was opened."""
        self.local_rows: dict[str, bytes] = {}
        """The rows of `Store.local_rows` that were on the disk when it was opened."""
        self._held_records: tuple[Record, ...] | None = None  # as last committed by this run
        self._last_origins: Mapping[Origin, OriginState] = {}  # of the last commit
        self.confirmations = self._saved_confirmations = ""
        """The text of confirmations.py. A new one starts no commit, and is saved with the next."""
        self.event_horizon = ""
        self.received_events: Mapping[Origin, Ranges] | None = None
        """See `Head`: from the last graceful shutdown, and from `close` on for the next start."""
        self._thread: threading.Thread | None = None
        self._wake = threading.Condition()
        self._pending = Commit()  # _wake guards this and the next three attributes
        self._group = GroupCommit()
        self._writing = 0
        self._closing = False
        self._ticket = self._own_ticket = self._saved_ticket = self._saved_sequence = 0
        self._waiters: list[tuple[int, asyncio.Future[None]]] = []
        self._failed_at = 0.0
        self._bucket_full_at = 0.0
        self._log = get_logger(node_id=node_id)

    # Startup and shutdown

    def open(self, generation: int, wall_offset: float, now: float = 0.0) -> RecoveredState:
        """Lock the directory, and read its contents.

        Args:
            generation: the generation to use if the directory is new or was restored from a backup.
            wall_offset: Unix time minus monotonic time.
            now: the monotonic time, from which the stored timers resume.

        Raises:
            ConfigError: the directory or its contents cannot be used. Nothing was changed.
        """
        connections.check_sqlite_version()
        directory = self._directory
        directory.lock()
        try:
            fresh = not directory.has_database()
            self._connection = directory.open(self._cluster, self._node_id, generation)
            try:
                return self._recover_state(generation, wall_offset, now, fresh=fresh)
            except BaseException:
                self._connection.close()
                raise
        except BaseException:
            directory.unlock()
            raise

    def _recover_state(self, generation: int, wall_offset: float, now: float, *, fresh: bool) -> RecoveredState:
        connection, path = self._connection, self._directory.database
        try:
            head = schema.read_head(connection)
            self.voters, self.promise = read_voters(connection, head), read_promise(connection, head)
            self.confirmations = self._saved_confirmations = read_confirmations(connection)
            self.local_rows = read_local_rows(connection)
            # A backup may come from another node.
            self.received_events = {} if head.restored else read_received_events(connection)
            origins = OriginTable(connection)
            states = origins.read()
            self._running_offset = head.running_milliseconds / 1000 - now
            values, stored = record_rows.read_all(connection, origins, ClockOffsets(wall_offset, self._running_offset))
        except (sqlite3.Error, ValueError, KeyError, TypeError) as error:
            raise disk_errors.unreadable_error("data_dir", path, error) from error
        origin = Origin(head.node_id, head.generation)
        self._reserved = head.sequence_reserve
        if head.restored:
            # Peers have the writes that the old generation made after the backup, so its sequences must not be reused.
            origin = Origin(head.node_id, generation_after(head.generation, generation, random.SystemRandom()))
            self._reserved = 0
        self._origins = origins
        self.event_horizon = head.event_horizon if head.closed else ""
        self._head = add_promise(head, self.promise)._replace(
            generation=origin.generation,
            sequence_reserve=self._reserved + SEQUENCE_RESERVE,
            closed=False,
            restored=False,
            event_horizon="",
            voters_milliseconds=head.voters_milliseconds if self.voters else 0,
        )
        self._reserve = (origin, self._reserved + SEQUENCE_RESERVE)
        return RecoveredState(origin, head.clock, stored, states, self._reserved, fresh, values)

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Reserve sequences, and start the thread. This waits for the disk, so call it in a thread.

        Args:
            loop: the event loop that uses all other methods.

        Raises:
            ConfigError: the disk fails.
        """
        connection, head = self._connection, self._head
        try:
            connection.execute("BEGIN IMMEDIATE")
            self._origins.delete_unused()
            if self.received_events is not None:
                write_received_events(connection, self.received_events)
            schema.write_head(connection, head)
            connection.execute("COMMIT")
            with contextlib.suppress(sqlite3.Error):  # so that a copy without the log shows that the node was running
                mark_in_use(connection)
            self._checkpoints = Checkpoints(connection, self._directory)
            self._checkpoints.merge_log()
            self._origins = OriginTable(connection)
            self.file_bytes = self._directory.verify_files()
        except (OSError, sqlite3.Error) as error:
            path = self._directory.database
            raise NotNowError(f"data_dir: {path} cannot be written to: {disk_errors.describe_error(error)}") from error
        self._loop = loop
        # unsupervised: its loop survives every error
        self._thread = threading.Thread(target=self._writer_loop, name="storage", daemon=True)
        self._thread.start()

    async def close(self, event_horizon: str = "") -> None:
        """Flush the pending changes, record the graceful shutdown, and unlock the directory."""
        if self._thread is not None:
            with self._wake:
                self._closing, self.event_horizon = True, event_horizon
                self._wake.notify()
            try:
                await asyncio.to_thread(self._thread.join)
            except RuntimeError:  # Python shuts its thread pools down when the main thread returns
                self._thread.join()
            self._thread = None
        self._fail_waiters("the node is stopping")
        self._connection.close()
        self._directory.unlock()

    # Submitting changes and waiting for durability

    def submit(self, changes: DiskChanges, wall_offset: float) -> int:
        """Queue changes for writing. Returns their ticket for `wait_saved`."""
        self._ticket += 1
        if changes.has_own_writes:
            self._own_ticket = self._ticket
        with self._wake:
            self._pending.add(changes, wall_offset, self._ticket)
            is_due = (
                len(self._pending) >= MAX_DELAYED_CHANGES
                or self.reserve_of(changes.origin) - changes.sequence < SEQUENCE_RESERVE // 2
                # A restarted node finds its cluster through the members on its disk.
                or any(entry.record.kind in SYSTEM_KINDS for entry in changes.stored)
            )
            self._schedule_commit(0.0 if is_due else COMMIT_DELAY)
        return self._ticket

    def flush(self) -> None:
        """Commit the submitted changes as soon as possible."""
        with self._wake:
            self._schedule_commit(0.0)

    def flush_paced(self) -> None:
        """Commit the submitted changes within `PACED_COMMIT_INTERVAL`, and immediately if such calls are rare."""
        with self._wake:
            pending, now = self._pending, time.monotonic()
            if self._group.deadline < math.inf:  # writers are waiting, and an earlier commit would split their group
                return
            if pending.sequence - pending.first_sequence >= MAX_PACED_SEQUENCES:
                self._schedule_commit(0.0)
            elif pending.ticket and self._commit_due > now and not pending.is_paced:
                pending.is_paced = True
                burst = PACED_COMMIT_BURST * PACED_COMMIT_INTERVAL
                debt = min(max(self._bucket_full_at - now, 0.0), burst) + PACED_COMMIT_INTERVAL
                self._bucket_full_at = now + debt
                self._schedule_commit(debt - burst)

    def _schedule_commit(self, delay: float) -> None:
        due = time.monotonic() + delay
        if self._pending.ticket and due < self._pending.due:
            self._pending.due = due
            if delay < CHECK_INTERVAL:  # otherwise the thread wakes in time by itself
                self._wake.notify()

    @property
    def _commit_due(self) -> float:
        return min(self._pending.due, self._group.deadline)

    @property
    def ticket(self) -> int:
        """The ticket of the last submitted changes."""
        return self._ticket

    async def wait_saved(self, ticket: int, *, flush: bool = True, writers: int = 1) -> None:
        """Wait until the changes of a ticket are on disk. Without `flush`, their commit is not brought forward.

        Args:
            writers: the number of calls on whose behalf this waits, for the group commit.

        Raises:
            LocalError: the disk fails. The changes are in memory, and will be written when the disk works again.
        """
        if ticket <= self._saved_ticket:
            return
        if self.error:
            raise _not_on_disk_error(self.error)
        if flush:
            with self._wake:
                due = self._commit_due
                self._group.record_writer(ticket, time.monotonic(), writers)
                if self._group.deadline < due:
                    self._wake.notify()
        waiter: asyncio.Future[None] = self._loop.create_future()
        self._waiters.append((ticket, waiter))
        await waiter

    @property
    def own_ticket(self) -> int:
        """The ticket of this node's last own write."""
        return self._own_ticket

    @property
    def saved_ticket(self) -> int:
        """The highest ticket that is on disk."""
        return self._saved_ticket

    def has_saved(self, own: Record) -> bool:
        """Whether a commit of this run has included one of this node's writes."""
        return own.origin == self._reserve[0] and own.sequence <= self._saved_sequence

    @property
    def is_own_saved(self) -> bool:
        """Whether all of this node's own writes are on disk, so that peers may see them."""
        return self._own_ticket <= self._saved_ticket

    async def wait_own_saved(self, max_wait: float | None = DISK_WAIT_TIMEOUT) -> None:
        """Wait until all of this node's own writes so far are on disk. No peer may see them earlier.

        Raises:
            LocalError: the disk fails, or takes longer than `max_wait` seconds.
        """
        if self.is_own_saved:
            return
        try:
            async with asyncio.timeout(max_wait):
                await self.wait_saved(self._own_ticket)
        except LocalError as error:
            raise LocalError(
                f"this node's writes cannot be sent to peers until they are on disk: {self.error or error}",
                reason=Reason.DISK_FAILED,
            ) from error
        except TimeoutError:
            raise LimitError(
                "this node's writes cannot be sent to peers until they are on disk: the disk is slow; try again",
                reason=Reason.DISK_FAILED,
            ) from None

    def check_writable(self, origin: Origin, sequence: int) -> None:
        """Reject a client's write if the disk may be unable to store it.

        Raises:
            LocalError: the disk fails, or is too far behind.
        """
        if self.error:
            raise LocalError(
                f"the node's disk cannot be written to, and nothing was changed: {self.error}; the node recovers "
                "automatically once that is fixed; use another node meanwhile",
                reason=Reason.DISK_FAILED,
            )
        self.check_reserved(origin, sequence, CLIENT_MARGIN)

    def reserve_of(self, origin: Origin) -> int:
        """Return an origin's highest reserved sequence. Sequences up to it are never reused after a crash."""
        owner, reserve = self._reserve
        # If this generation is not on disk yet, a restart cannot resume it, so none of its sequences can be reused.
        return reserve if owner == origin else SEQUENCE_RESERVE

    def check_reserved(self, origin: Origin, sequence: int, margin: int = URGENT_MARGIN) -> None:
        """Reject a write that would leave fewer than `margin` reserved sequences.

        Raises:
            LocalError: the disk is too far behind.
        """
        if sequence + margin > self.reserve_of(origin):
            raise LocalError(
                f"the node's disk is {self._ticket - self._saved_ticket:,} "
                "changes behind, and nothing was changed; write "
                "more slowly, or with durability DISK",
                reason=Reason.DISK_FAILED,
            )

    def check_backlog(self) -> None:
        """Reject changes from peers while too many are waiting for a failing or slow disk.

        Raises:
            LimitError: the backlog exceeds `MAX_PENDING_CHANGES`, or its share of `max_data_bytes`.
        """
        if self.is_backlog_full:
            raise LimitError(
                f"{self.pending:,} changes are waiting for this node's disk: {self.error or 'it is too slow'}",
                reason=Reason.DISK_FAILED,
            )

    @property
    def is_backlog_full(self) -> bool:
        """Whether `check_backlog` fails."""
        return self.pending > min(MAX_PENDING_CHANGES, self._max_backlog)

    @property
    def pending(self) -> int:
        """The number of changes that are not on disk yet."""
        return len(self._pending) + self._writing

    async def backup(self) -> Path:
        """Write a consistent copy of the database, and return its path. The caller must delete the copy.

        Raises:
            LocalError: the copy cannot be written, or is damaged.
        """
        await self.wait_saved(self._ticket)
        return await asyncio.to_thread(backups.copy_database, self._directory.database)

    # Callbacks from the writer thread, run on the event loop

    def _on_commit(self, ticket: int, sequence: int, reserve: tuple[Origin, int]) -> None:
        self.commits += 1
        self._saved_ticket, self._saved_sequence = ticket, sequence
        self._reserve = reserve
        self._on_recovery()
        with self._wake:
            self._group.end_commit(ticket, time.monotonic())
        waiters, self._waiters = self._waiters, []
        for awaited, waiter in waiters:
            if awaited > ticket:
                self._waiters.append((awaited, waiter))
            elif not waiter.done():
                waiter.set_result(None)

    def _on_recovery(self) -> None:
        if self.error:
            self.error = ""
            self._log.info("writing to disk again")

    def _fail_waiters(self, error: str) -> None:
        with self._wake:
            self._group.end_commit(self._ticket, time.monotonic())
        waiters, self._waiters = self._waiters, []
        for _, waiter in waiters:
            if not waiter.done():
                waiter.set_exception(_not_on_disk_error(error))

    def _on_write_error(self, cause: Exception) -> None:
        now, error = self._loop.time(), disk_errors.describe_error(cause)
        bug = None if isinstance(cause, sqlite3.Error | OSError) else cause
        if not self.error or now - self._failed_at >= _LOG_REPEAT_INTERVAL:
            self._failed_at = now
            self._log.error("cannot write to disk; trying again", error=error, pending=self.pending, exc_info=bug)
        self.error = error
        self._fail_waiters(error)

    def _call_on_loop(self, callback: Callable[..., None], *arguments: object) -> None:
        with contextlib.suppress(RuntimeError):  # the loop is closed
            # unsupervised: it only reports a result
            self._loop.call_soon_threadsafe(callback, *arguments)

    # The writer thread

    def _writer_loop(self) -> None:
        batch = Commit()
        failing = False
        while True:
            closing = False
            try:
                with self._wake:
                    if not batch.ticket:
                        self._wait_until_due()
                    closing = self._closing
                    if self._pending.ticket:
                        batch.merge(self._pending)  # the pending changes survive if this fails
                        self._pending = Commit()
                        self._group.start_commit(batch.ticket)
                    self._writing = len(batch)
                self.operation = DiskOperation(len(batch))
                if batch.ticket or closing:
                    started_at = time.perf_counter()
                    self._commit_batch(batch, closing=closing)
                    self.commit_seconds += time.perf_counter() - started_at
                # SQLite keeps writing to a file that was removed or replaced, and that data would be lost.
                self.file_bytes = self._directory.verify_files()
                if not closing:
                    self._checkpoints.merge_log_if_due()
                self.operation = None
                if batch.ticket:
                    with self._wake:
                        self._writing = 0  # before any waiter is notified
                    head = self._head
                    reserve = (Origin(head.node_id, head.generation), head.sequence_reserve)
                    self._call_on_loop(self._on_commit, batch.ticket, batch.sequence, reserve)
                elif failing:
                    self._call_on_loop(self._on_recovery)
                failing = False
            except Exception as error:  # noqa: BLE001  if this thread died, all writers would wait forever
                failing, self.operation = True, None
                self._call_on_loop(self._on_write_error, error)
                if closing:
                    return
                with self._wake:
                    self._wake.wait_for(lambda: self._closing, RETRY_INTERVAL)
                continue
            if closing:
                return
            batch = Commit()

    def _wait_until_due(self) -> None:
        """Wait until the pending changes are due or, if there are none, until the files need a check."""
        self._wake.wait_for(lambda: self._pending.ticket or self._closing, CHECK_INTERVAL)
        while self._pending.ticket and not self._closing and (delay := self._commit_due - time.monotonic()) > 0:
            self._wake.wait(min(delay, CHECK_INTERVAL))

    def _commit_batch(self, batch: Commit, *, closing: bool) -> None:
        head = self._next_head(batch, closing=closing)
        connection, origins, confirmations = self._connection, self._origins, self.confirmations
        connection.execute("BEGIN IMMEDIATE")
        try:
            for origin, state in batch.origins.items():
                if state != self._last_origins.get(origin):  # a vote names the node's origin, but changes nothing
                    origins.write(origin, state)
            offsets = ClockOffsets(batch.wall_offset, self._running_offset)
            for run in batch.runs:  # first, because the other changes may replace their rows
                record_rows.insert_run(connection, origins, run, offsets)
            record_rows.delete_records(connection, origins, batch.removed_by_origin())
            record_rows.insert_records(connection, origins, batch.stored.values(), offsets)
            self._share_rows.write_changes(connection, origins, batch.shares, offsets, closing=closing)
            if OriginState(0) in batch.origins.values():  # origins were retired
                origins.delete_unused()
            schema.write_head(connection, head)
            if closing:
                remove_log_marker(connection)
            elif head.sequence_reserve != self._head.sequence_reserve:
                write_log_marker(connection)
            held = self._held_records if batch.origin is None else batch.promise.held.records
            if held is not None and held != self._held_records:
                write_held_records(connection, held)
            if batch.voters and batch.voters != self.voters:
                write_voters(connection, batch.voters)
            if batch.local_rows:
                write_local_rows(connection, batch.local_rows)
            if confirmations != self._saved_confirmations:
                write_confirmations(connection, confirmations)
            received = self.received_events if batch.received_events is None else batch.received_events
            if received is not None and received != self.received_events:
                write_received_events(connection, received)
            connection.execute("COMMIT")
        except BaseException:
            with contextlib.suppress(sqlite3.Error):  # SQLite may have rolled back already
                connection.execute("ROLLBACK")
            origins.end_transaction(committed=False)
            raise
        origins.end_transaction(committed=True)
        self._share_rows.on_commit(batch.shares)
        self._saved_confirmations, self._held_records = confirmations, held
        self._last_origins = dict(batch.origins)  # the batch grows further if the check of the files fails
        self._head, self.voters, self.received_events = head, batch.voters or self.voters, received

    def _next_head(self, batch: Commit, *, closing: bool) -> Head:
        head = self._head._replace(closed=closing)
        if batch.origin is not None:
            if batch.origin.generation != head.generation:
                self._reserved = 0
            self._reserved = max(self._reserved, batch.sequence)
            head = head._replace(
                generation=batch.origin.generation,
                clock=batch.clock,
                running_milliseconds=max(head.running_milliseconds, int(1000 * (batch.now + self._running_offset))),
            )
            head = add_promise(head, batch.promise)
        if batch.voters:
            head = head._replace(voters_milliseconds=head.running_milliseconds)
        if closing:  # no further sequences will be used
            return head._replace(sequence_reserve=self._reserved, event_horizon=self.event_horizon)
        reserve = head.sequence_reserve
        if head.generation != self._head.generation or reserve - self._reserved < SEQUENCE_RESERVE // 2:
            reserve = self._reserved + SEQUENCE_RESERVE
        return head._replace(sequence_reserve=reserve)


def _not_on_disk_error(error: str) -> LocalError:
    return LocalError(
        f"the write is in the node's memory, but not yet on its disk: {error}; it will be saved once the disk "
        "recovers, so do not retry it",
        reason=Reason.NOT_ON_DISK,
    )
