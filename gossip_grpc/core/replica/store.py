"""The store: all records of a node, its coverage, and the merge that maintains invariant I1 (version_vector.py).

Coverage grows in three ways. A local write adds its dot. A merged record adds its own dot, and no other. The end of a
complete delta adds the sender's whole coverage, as of the sender's snapshot.

Deletions need more than coverage: tombstones.py explains which records must be retained, and when a tombstone may be
purged.

Each data type has a `RecordIndex`, which looks up its records, expires them, and derives the values that clients see.
The store notifies the index of every change to a slot.

disk_export.py and disk_import.py convert the state to and from the rows of a disk.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from itertools import chain, groupby, islice
from typing import Any, Protocol

from gossip_grpc.core.crdt.changes import (
    Area,
    ChangeLog,
    ChangeReader,
    DiskChanges,
    OriginState,
    StoredRecord,
    UpdateCause,
)
from gossip_grpc.core.crdt.counter.idempotency import void_slot
from gossip_grpc.core.crdt.counter.pn_counter import PNCounters
from gossip_grpc.core.crdt.counter.purge import CounterPurge
from gossip_grpc.core.crdt.counter.windows import Windows
from gossip_grpc.core.crdt.events import EventBuffer
from gossip_grpc.core.crdt.lamport import LamportClock
from gossip_grpc.core.crdt.leases import EXPIRY_BATCH_SIZE, Leases
from gossip_grpc.core.crdt.lww_register import LWWRegisters, is_lost_update, is_plain
from gossip_grpc.core.crdt.members import MemberIndex
from gossip_grpc.core.crdt.or_set import ORSets
from gossip_grpc.core.crdt.records import (
    COUNTER_KINDS,
    SYSTEM_KINDS,
    TRANSIENT_KINDS,
    USER_KINDS,
    CounterKey,
    Dot,
    Kind,
    Origin,
    Record,
    Window,
    fingerprint,
    fingerprint_of_registers,
    lifetime_of,
    to_released,
    wins,
)
from gossip_grpc.core.crdt.timers import EXPIRED_RETENTION, Timers
from gossip_grpc.core.replica.compatibility import needs_protocol_6
from gossip_grpc.core.replica.digests import Delta, Digest
from gossip_grpc.core.replica.disk_export import all_entries, export_changes, prepare_snapshot
from gossip_grpc.core.replica.disk_import import DiskImport, restore_coverage
from gossip_grpc.core.replica.origin_log import OriginLogs
from gossip_grpc.core.replica.tombstones import SupersededRecords, copy_record
from gossip_grpc.core.replica.usage import BYTES_PER_RECORD, Usage
from gossip_grpc.core.replica.version_vector import Coverage

MIN_SETTLE_PERIOD = 60.0
"""The least seconds for which peers are queried to settle an overdue tombstone.

After that, the nodes that could settle it are probably gone.
"""

MAX_HELD_RANGES = 20_000
"""The most ranges of held dots in the header of a full delta. Must not exceed `MAX_RANGES` in wire/digests.py.

A more fragmented store lists its dots individually.
"""

CLEANUP_BATCH_SIZE = 1_000
"""The most records purged, expired or dropped in one step, which then takes about 10 ms."""

MAX_UNHASHED_SHARES = 500
"""Counter shares whose hashing may be postponed. Hashing them all takes about 2 ms."""

_NO_TIMES: Mapping[Dot, float] = {}

_HASH_MODULUS = 2**64

_SHARE = Kind.COUNTER_SHARE  # an enum lookup is slow: see records.py


class RecordIndex(Protocol):
    """The state that a store derives from the records of one data type."""

    def on_slot_change(self, old: Record | None, new: Record | None, cause: Record, now: float, /) -> None:
        """Update the index after `new` has replaced `old` in a slot, and notify watchers of any visible change.

        Args:
            old: the previous record, or None if the slot was empty.
            new: the current record, or None if the slot is now empty.
            cause: the write to this slot that caused the change.
            now: the monotonic time.
        """


class Store:
    """All records of one node. Times (`now`) are in seconds on any monotonic clock.

    Attributes:
        origin: the origin of local writes.
        coverage: the dots of all writes that the state reflects.
        clock: the Lamport clock.
        now: the time of the last input.
        changes: the log of all changes to the store.
        usage: the records and bytes held, by data type.
        needs_protocol_6: whether the store may hold or cover records that protocol 5 cannot carry (compatibility.py).
        floor: the GC floor: origin -> highest sequence of a purged tombstone.
        unsettled_origins: the origins of overdue tombstones that may still be settled. Peers are queried about them.
        reserved_sequence: local writes start above this sequence, because writes that were lost in a crash before any
            peer saw them may have used the lower ones. The skipped sequences are marked as lost only by the next write,
            so that until then a peer that covers more of them reveals that this store is a stale copy.
        newest_purged_at: the arrival time of the newest tombstone purged here, or by the sender of a full delta.
        run: a random ID that distinguishes this store from those of the node's other runs; 0 if not needed.
        discarded_writes: the received writes of keys that lost to a concurrent local write.
        registers, leases, counters, receipts, windows, sets, events: the indexes that serve client reads.
    """

    def __init__(self, origin: Origin, coverage: Coverage | None = None) -> None:
        self.origin = origin
        self.coverage = Coverage() if coverage is None else coverage
        self.clock = LamportClock()
        self.now = 0.0
        self.changes = changes = ChangeLog()
        self.usage = Usage()
        self.needs_protocol_6 = False
        self.floor: dict[Origin, int] = {}
        self.unsettled_origins: set[Origin] = set()
        self.reserved_sequence = 0
        self.newest_purged_at = float("-inf")
        self.run = 0
        self.discarded_writes = 0
        self._live = 0  # includes ended leases and deleted counters
        self._fingerprint = 0  # includes deleted counters
        self._unhashed_new: dict[int, Record] = {}  # by identity: shares that are yet to be added to `_fingerprint`
        self._unhashed_old: list[Record] = []  # shares that are yet to be subtracted from it
        self._timers = Timers()
        self._time_left = _NO_TIMES  # remaining timer durations from a peer or the disk, during a merge or load
        self._inherited_at = float("-inf")  # a tombstone with an inherited age may have arrived as late as this
        self._logs = OriginLogs()
        self._superseded = SupersededRecords(origin, self._on_superseded)
        self._slots: dict[Kind, dict[Any, Record]] = {kind: {} for kind in Kind}

        tombstones = self._superseded.tombstones
        self.leases = Leases(self._slots, self._on_visibility, self._timers, tombstones, self.floor, changes)
        self.registers = LWWRegisters(self._slots[Kind.REGISTER], self.leases, changes)
        self.counters = PNCounters(self.get, self.coverage.covers, tombstones, changes, origin.node_id)
        self.receipts = self.counters.receipts
        self._counter_purge = CounterPurge(self.counters.deleted, self._superseded, self.coverage)
        self.windows = Windows()
        self.sets = ORSets(self._slots[Kind.SET_ELEMENT], self.leases, changes)
        self.events = EventBuffer(self.coverage, changes)
        self._members = MemberIndex(self.leases)
        self._indexes: dict[Kind, RecordIndex] = {
            Kind.REGISTER: self.registers,
            Kind.COUNTER_SHARE: self.counters,
            Kind.COUNTER_RESET: self.counters,
            Kind.COUNTER_VOID: self.counters,
            Kind.COUNTER_RECEIPT: self.receipts,
            Kind.SET_ELEMENT: self.sets,
            Kind.MEMBER: self._members,
            Kind.ACCUSATION: self._members,
            Kind.EVENT: self.events,
        }

    # Reading

    @property
    def version(self) -> int:
        """A number that increases with every change, for invalidating caches."""
        return self.changes.end

    @property
    def wall_offset(self) -> float:
        """Unix time minus monotonic time, in seconds. Lease expiry depends on it."""
        return self.leases.wall_offset

    @wall_offset.setter
    def wall_offset(self, seconds: float) -> None:
        self.leases.wall_offset = seconds

    @property
    def unix_time(self) -> float:
        """Unix time as of the last input."""
        return self.now + self.wall_offset

    @property
    def live_count(self) -> int:
        """Number of live user records."""
        return self._live - self.leases.ended_count - self.counters.deleted.dead_records

    @property
    def fingerprint(self) -> int:
        """The sum of the fingerprints of all live user records, modulo 2^64."""
        if self._unhashed_old:
            self._hash_deferred_shares()
        return (self._fingerprint - self.counters.deleted.excluded_hashes) % _HASH_MODULUS

    @property
    def tombstone_count(self) -> int:
        """Number of retained tombstones, including superseded ones and ended leases."""
        return len(self._superseded.tombstones)

    @property
    def size(self) -> dict[str, int]:
        """The usage that counts towards `max_records`, by category."""
        large = self.usage.value_bytes // BYTES_PER_RECORD
        return {"live": self.live_count, "tombstone": self.tombstone_count, "event": len(self.events), "large": large}

    @property
    def weight(self) -> int:
        """The sum of `size`."""
        return self.live_count + self.tombstone_count + len(self.events) + self.usage.value_bytes // BYTES_PER_RECORD

    def get(self, kind: Kind, slot: Hashable) -> Record | None:
        """Return the record in a slot, which may be a tombstone."""
        return self._slots[kind].get(slot)

    def timer_end(self, record: Record) -> float | None:
        """When the expiry timer of a record, or of its window, ends; None if there is none."""
        window = record.window
        return self._timers.end_of(record) if window is None else self.windows.timer_end(window)

    def window_total(self, window: Window, now: float) -> int:
        """The value of a window as clients see it: 0 once its `keep` has run out."""
        is_readable = self.windows.is_readable(window, self.unix_milliseconds(now))
        return self.counters.value(window) if is_readable else 0

    def unix_milliseconds(self, now: float) -> int:
        """Convert a monotonic time to Unix milliseconds by this node's wall clock."""
        return int((now + self.wall_offset) * 1000)

    def members(self) -> dict[str, Record]:
        """Return the member records by node ID. Do not modify the result."""
        return self._slots[Kind.MEMBER]

    def accusations(self, node_id: str) -> dict[str, Record]:
        """Return the accusations against a member by accuser, including obsolete ones. Do not modify the result."""
        return self._members.accusations(node_id)

    def accused_ids(self) -> Iterator[str]:
        """Iterate over the IDs of all accused nodes, including those whose accusations are obsolete."""
        return self._members.accused_ids()

    def records(self) -> Iterator[Record]:
        """Iterate over the current record of every slot."""
        return chain.from_iterable(slots.values() for slots in self._slots.values())

    # Causal state

    @property
    def guard_count(self) -> int:
        """Number of superseded writes that are retained until they are settled."""
        return sum(not record.deletes for record in self._superseded)

    @property
    def context(self) -> dict[Origin, int]:
        """The causal context: origin -> highest sequence that is settled here (see tombstones.py)."""
        own = self.coverage.sequence(self.origin)
        return {**self._superseded.context, self.origin: own} if own else dict(self._superseded.context)

    def is_settled(self, origin: Origin, sequence: int) -> bool:
        """Whether this store covers everything that the origin covered when it made this write (tombstones.py)."""
        return self._superseded.is_settled(origin, sequence)

    def records_for_slot(self, kind: Kind, slot: Hashable) -> list[Record]:
        """Return a slot's current record, followed by its retained superseded records."""
        record = self.get(kind, slot)
        superseded = self._superseded.records.get((kind, slot), {}).values()
        return [*superseded] if record is None else [record, *superseded]

    @property
    def next_sequence(self) -> int:
        """The sequence of the next local write."""
        return max(self.coverage.sequence(self.origin), self.reserved_sequence) + 1

    # Writing

    def write(self, kind: Kind, slot: Hashable, content: Any, now: float, *, clock: int = 0) -> Record:
        """Make a local write. Unless `clock` is given, it has a higher clock than every record merged so far."""
        self.now = now
        written = self.coverage.sequence(self.origin)
        sequence = max(written, self.reserved_sequence) + 1
        # Membership needs no wall time. Without it, a node with a wrong clock does no harm just by starting.
        clock = clock or self.clock.tick(0.0 if kind in SYSTEM_KINDS else now + self.leases.wall_offset)
        record = Record(kind, slot, self.origin, sequence, clock, content)
        if sequence > written + 1:
            self.coverage.mark_lost(self.origin, written + 1, sequence - 1)
        self.coverage.add(self.origin, sequence)
        self.changes.add(self.origin)
        self._apply_record(record, now)
        if kind is Kind.EVENT:
            self._trim_events(now)
        return record

    def require_protocol_6(self) -> None:
        """Support only protocol 6 from now on, even after a restart."""
        if not self.needs_protocol_6:
            self.needs_protocol_6 = True
            self.changes.add(self.origin)

    def rewrite_leases(self, records: Iterable[Record], now: float) -> list[Record]:
        """Write node-bound values and set elements again under the current generation, keeping their clocks.

        A record that lost to another write therefore loses again, and watchers see no change.
        """
        rewritten = []
        for record in records:
            slot, content = record.slot, record.content
            if record.kind is Kind.SET_ELEMENT:  # an addition is tagged with its own origin and sequence
                slot, content = (*slot[:2], self.origin), (self.next_sequence, *content[1:])
            rewritten.append(self.write(record.kind, slot, content, now, clock=record.clock))
        return rewritten

    def merge(
        self, records: Iterable[Record], now: float, *, repair: bool = False, time_left: Mapping[Dot, float] = _NO_TIMES
    ) -> list[Record]:
        """Merge received records and cover their dots. Returns those that were new or, in a repair, changed a slot.

        Args:
            records: the received records, with validated dots and clocks.
            now: the monotonic time. The retention of new tombstones starts then.
            repair: also merge records whose dots are already covered.
            time_left: the seconds left on the sender's expiry timers.
        """
        self._time_left = time_left
        self.now = now
        records = list(map(copy_record, records) if repair else records)
        can_bulk_merge = not repair and not self.changes.is_watched
        clock = self.clock.time
        fresh: list[Record] = []
        origins: dict[Origin, None] = {}
        index = 0
        while index < len(records):
            record = records[index]
            if can_bulk_merge and (values := self._merge_bulk_run(records, index)):
                index += len(values)
                clock = max(clock, *[value.clock for value in values])
                origins[record.origin] = None
                fresh += values
                continue
            index += 1
            is_new = self.coverage.add(record.origin, record.sequence)
            if is_new:
                origins[record.origin] = None
            elif not repair or record.kind in TRANSIENT_KINDS or record.window is not None:
                continue
            clock = max(clock, record.clock)
            if self._apply_record(record, now, guarded=not repair) or is_new:
                fresh.append(record)
        self.clock.witness(clock)
        self.changes.extend(origins)
        self._time_left = _NO_TIMES
        self._trim_events(now)
        return fresh

    def _merge_bulk_run(self, records: list[Record], start: int) -> list[Record]:
        """Merge the run of conflict-free values at `start`, if any (`LWWRegisters.collect_bulk_run`)."""
        origin, superseded = records[start].origin, self._superseded
        is_superseded = superseded.supersedes if superseded.records else None
        values = self.registers.collect_bulk_run(records, start, self.coverage.highest_sequence(origin), is_superseded)
        if not values:
            return []
        run = self._insert_bulk(origin, values)
        self.coverage.add_range(origin, run[0].sequence, run[-1].sequence)
        return run

    def _insert_bulk(self, origin: Origin, values: dict[str, Record]) -> list[Record]:
        """Insert one origin's plain values, in sequence order, into empty slots: 4 times as fast as `_replace_slot`."""
        self.registers.insert_bulk(values)
        records = list(values.values())
        self._logs.extend(records)
        self._live += len(records)
        self.usage.count_plain_values(records)
        self._fingerprint += fingerprint_of_registers(origin, records)
        self.changes.extend(records)
        return records

    def merge_superseded(
        self, records: Iterable[Record], now: float, time_left: Mapping[Dot, float] = _NO_TIMES
    ) -> list[Record]:
        """Merge records that are superseded at the sender, after its current ones. Returns those that were new."""
        self.now, self._time_left = now, time_left
        fresh = []
        for record in records:
            if self.coverage.add(record.origin, record.sequence):
                self.clock.witness(record.clock)
                if needs_protocol_6(record):
                    self.require_protocol_6()
                old = self._slots[record.kind].get(record.slot)
                if old is not None and wins(record, old):
                    self._evict_record(old, record)
                else:
                    self._count_discarded(record, old)
                self._superseded.keep_if_needed(record, old, now)
                self.changes.add(record.origin)
                fresh.append(record)
        self._time_left = _NO_TIMES
        return fresh

    def inherit_ages(self, ages: Mapping[Dot, int]) -> None:
        """Backdate tombstones by the seconds for which a peer has already retained them.

        Otherwise, if all nodes restart without a disk within each retention period, they pass the tombstones on
        forever.
        """
        tombstones = self._superseded.tombstones
        for dot, age in ages.items():
            record, since = tombstones.get(dot, (None, 0.0))
            if record is not None and self.now - age < since:
                tombstones.drop(dot)
                tombstones.keep(record, self.now - age)
                self.changes.add(record)
                self._inherited_at = self.now

    def drop_purged_in_batches(self, header: Delta, received: Coverage) -> Iterator[int]:
        """Drop, in batches, the records that `complete_delta` would drop in one step. Yields the count per batch.

        The last, partial batch is left to `complete_delta`.
        """
        purged = self._purged_by_sender(header, received)
        while len(batch := list(islice(purged, CLEANUP_BATCH_SIZE))) == CLEANUP_BATCH_SIZE:
            self.newest_purged_at = self.now
            yield self._drop_records(batch)

    def _purged_by_sender(self, header: Delta, received: Coverage) -> Iterator[Record]:
        """Yield the local records that the sender of a full delta has purged.

        Shares come first, because a deleted share would count again if its delete were dropped before it.
        """
        sender_coverage, counters = header.snapshot.coverage, header.drops_counters
        deferred = []
        for record in self._logs.purged_by_peer(sender_coverage, received, counters=counters):
            if record.kind in (Kind.COUNTER_RESET, Kind.COUNTER_VOID):
                deferred.append(record)
            else:
                yield record
        yield from deferred

    def _drop_records(self, records: Iterable[Record]) -> int:
        """Drop those of the records that are still in their slots. Returns how many."""
        present = [record for record in records if self._is_in_slot(record)]
        for record in present:
            if record.origin == self.origin:
                self.leases.remember_dropped(record, self.now)
            if record.kind not in COUNTER_KINDS:
                self._evict_record(record, None)
        self._remove_counter_records([record for record in present if record.kind in COUNTER_KINDS])
        return len(present)

    def complete_delta(self, header: Delta, received: Coverage | None = None) -> int:
        """Finish a complete delta by adopting the sender's coverage. Returns the number of records dropped.

        Args:
            header: the delta's header. Its snapshot is the sender's digest at the time the delta was read.
            received: for a full delta, the dots of all records that the sender holds.
        """
        snapshot = header.snapshot
        dropped = 0
        self.learn_context(snapshot.context)
        if received is not None:
            dropped = self._drop_records(self._purged_by_sender(header, received))
            for origin, sequence in snapshot.floor.items():
                self._raise_floor(origin, sequence)
            self.newest_purged_at = self.now
        self.events.gaps.check_delta(snapshot.coverage, header.event_horizon, self.now)
        self.changes.extend(self.coverage.merge(snapshot.coverage))
        # The records' clocks are not enough: superseded and purged writes have clocks too, and are now covered.
        self.clock.witness(header.clock)
        return dropped

    def learn_context(self, context: dict[Origin, int]) -> None:
        """Adopt the causal context of a peer. This store must cover everything that the peer covers."""
        self.changes.extend(self._superseded.merge_context(context))

    def forget(self, kind: Kind, slot: Hashable) -> None:
        """Drop a record locally, without a tombstone. Its dot stays covered, so no sync brings it back."""
        record = self._slots[kind].get(slot)
        if record is not None:
            self._replace_slot(record, None, record, self.now)
            self._superseded.tombstones.drop(record.dot)

    def start_generation(self, generation: int) -> None:
        """Switch local writes to a new generation. The covered writes of the old generation become settled."""
        old, written = self.origin, self.coverage.sequence(self.origin)
        self.origin = self._superseded.own = Origin(old.node_id, generation)
        self.reserved_sequence = 0
        if written:
            self.learn_context({old: written})
        self.changes.add(old)

    # Expiry and garbage collection

    def expire(self, now: float) -> int:
        """Hide the leases that have expired by the wall clock, and release those whose timers have ended.

        Returns the total number of leases hidden or released, at most `EXPIRY_BATCH_SIZE` of each.
        """
        self.now = now
        count = self.leases.expire(now)
        for end, record in islice(self._timers.pop_expired(now), EXPIRY_BATCH_SIZE):
            self._release_lease(record, end)
            count += 1
        return count

    def _release_lease(self, record: Record, timer_end: float) -> None:
        """Replace a lease whose timer has ended by a tombstone without its value."""
        superseded, released = self._superseded, to_released(record)
        superseded.tombstones.drop(record.dot)
        superseded.tombstones.keep(released, timer_end)
        if self._is_in_slot(record):
            self.leases.hide_expired(record)
            self._replace_slot(record, released, released, self.now)
        else:
            superseded.remove(record)
            superseded.put(released)

    def forget_windows(self, now: float, retention: float) -> int:
        """Drop one batch of expired windows. Returns the record count; a full batch means that more may be due."""
        self.now = now
        count = 0
        for item in self.windows.pop_expired(now - min(retention, EXPIRED_RETENTION)):
            if isinstance(item, Record):
                self._replace_slot(item, None, item, now)
                count += 1
            else:
                records = self.counters.all_records(item)
                self._remove_counter_records(records)
                count += len(records)
            if count >= CLEANUP_BATCH_SIZE:
                break
        return count

    def forget_events(self, now: float, retention: float) -> int:
        """Drop one batch of the events that were delivered at least `retention` seconds ago. Returns how many."""
        return self._forget_batch(self.events.pop_expired(now, retention), now)

    def _trim_events(self, now: float) -> None:
        """Enforce the byte budget of events at once, because large events can fill memory between two rounds."""
        while self.events.is_over_budget:
            self.forget_events(now, float("inf"))

    def forget_receipts(self, now: float, retention: float, limit: int) -> int:
        """Drop one batch of receipts: those older than `retention`, and the oldest beyond `limit`. Returns how many."""
        receipts = self._slots[Kind.COUNTER_RECEIPT]
        return self._forget_batch((receipts[slot] for slot in self.receipts.expired_slots(now, retention, limit)), now)

    def _forget_batch(self, records: Iterator[Record], now: float) -> int:
        batch = list(islice(records, CLEANUP_BATCH_SIZE))
        for record in batch:
            self._replace_slot(record, None, record, now)
        return len(batch)

    def void_duplicates(self, now: float, *, own: bool = False) -> list[Record]:
        """Cancel duplicate counter additions by writing voids (idempotency.py). With `own`, only this node's."""
        pairs = self.receipts.take_duplicates(own=own)
        slots = (slot for one, other in pairs if not self.counters.is_void_redundant(slot := void_slot(one, other)))
        return [self.write(Kind.COUNTER_VOID, slot, None, now) for slot in slots]

    def purge(self, now: float, retention: float, most: int = CLEANUP_BATCH_SIZE) -> int:
        """Purge the tombstones that are settled and at least `retention` seconds old. Returns how many.

        One call examines no more than `most` due tombstones. The rest are left for the next call.
        """
        self.now = now
        superseded = self._superseded
        tombstones = superseded.tombstones
        self._counter_purge.retry_covered()
        due = tombstones.take_due(now, retention, most)
        purged = self._purge_counters([record for record, _ in due.values() if record.kind in COUNTER_KINDS], retention)
        for dot, (record, since) in due.items():
            if record.kind in COUNTER_KINDS:
                continue
            if not superseded.is_settled(record.origin, record.sequence):
                tombstones.block(dot)
                continue
            if self._is_in_slot(record):
                self._replace_slot(record, None, record, now)
            else:
                superseded.remove(record)
            tombstones.drop(dot)
            self.newest_purged_at = max(self.newest_purged_at, since, self._inherited_at)
            self._raise_floor(record.origin, record.sequence)
            purged += 1
        settle_timeout = retention + max(retention, MIN_SETTLE_PERIOD)
        self.unsettled_origins = {
            origin
            for origin, dots in tombstones.blocked.items()
            if now - tombstones[next(reversed(dots))][1] < settle_timeout
        }
        return purged

    def _purge_counters(self, due: list[Record], retention: float) -> int:
        """Purge the deleted counters that these records belong to, where safe. Returns the number of records purged."""
        purged = self._counter_purge.select_records(due, self.now - retention)
        for record in purged:
            self.newest_purged_at = max(
                self.newest_purged_at, self._superseded.tombstones[record.dot][1], self._inherited_at
            )
        self._remove_counter_records(purged)
        for record in purged:
            self._raise_floor(record.origin, record.sequence)
        return len(purged)

    @property
    def purge_blocked(self) -> int:
        """Tombstones that are old enough to purge but not settled."""
        return sum(map(len, self._superseded.tombstones.blocked.values()))

    # Anti-entropy

    def digest(self) -> Digest:
        """Return a snapshot of this store's coverage, GC floor, causal context and fingerprint."""
        self.coverage.hash()  # cache the hash here, so that each copy need not compute it
        parts = self.coverage.copy(), dict(self.floor), self.context
        return Digest(*parts, self.fingerprint, self.run, self.now, accepts_held_dots=True)

    def delta(self, base: Digest, *, repair: bool = False) -> Delta:
        """Return a consistent snapshot of the records that a peer lacks: members first, then by origin and sequence.

        If the peer's digest `base` is below the GC floor, the peer may have missed a purged tombstone. The delta is
        then *full*: it also lists the dots held here, so that the peer can drop the rest.
        """
        full = not repair and any(base.coverage.sequence(origin) < floor for origin, floor in self.floor.items())
        held = self._logs.droppable_dots(MAX_HELD_RANGES, counters=self.needs_protocol_6) if full else None
        is_fragmented = full and held is None
        lists_dots = is_fragmented and base.accepts_held_dots
        coverage = Coverage() if repair or (is_fragmented and not lists_dots) else base.coverage
        records = [
            record
            for kind in SYSTEM_KINDS
            for record in self._slots[kind].values()
            if not coverage.covers(record.origin, record.sequence)
        ]
        records += self._logs.missing_from(coverage)
        if repair and self.needs_protocol_6:
            records = [record for record in records if not self._is_deleted_share(record)]
        return Delta(
            base,
            self.digest(),
            full=full,
            repair=repair,
            records=records,
            superseded=self._superseded.logs.missing_from(coverage),
            clock=self.clock.time,
            held=held,
            tombstones=self._superseded.tombstones,
            timer_end=self.timer_end,
            drops_counters=full and self.needs_protocol_6,
            held_records=self._logs.covered_by(coverage) if lists_dots else [],
            event_horizon=self.events.gaps.horizon_for(base.coverage),
        )

    def _is_deleted_share(self, record: Record) -> bool:
        """Whether a repair must omit a record (deletion.py)."""
        return record.kind is Kind.COUNTER_SHARE and self.counters.deleted.is_actor_deleted(*record.slot)

    # Persistence

    @classmethod
    def load(
        cls,
        origin: Origin,
        clock: int,
        stored: Iterable[StoredRecord],
        origins: Mapping[Origin, OriginState],
        now: float,
        wall_offset: float,
    ) -> Store:
        """Rebuild a store from the accumulated results of `take_changes`. The new store keeps tracking its changes.

        Args:
            origin: the origin of local writes.
            clock: the Lamport clock.
            stored: all stored records, with `since` and `timer_end` converted to the current monotonic clock.
            origins: the stored state of each origin.
            now: the monotonic time.
            wall_offset: Unix time minus monotonic time. Leases may have expired while the node was down.
        """
        store = cls(origin, restore_coverage(origins))
        store.now = now
        store.wall_offset = wall_offset
        store.clock.witness(clock)
        store._superseded.context = {
            writer: state.context for writer, state in origins.items() if state.context and writer != origin
        }
        disk = DiskImport(stored, now)
        store._time_left = disk.time_left
        newly_ended = disk.insert_records(
            store._superseded,
            insert=lambda record: store._replace_slot(None, record, record, now),
            insert_bulk=store._insert_bulk,
            insert_ended_lease=store._insert_ended_lease,
        )
        store._time_left = _NO_TIMES
        # Set the floor last, or `Leases` would mistake each loaded member for one that returns after being reaped.
        store.floor.update({writer: state.floor for writer, state in origins.items() if state.floor})
        store.changes.register_reader(ChangeReader.DISK)
        store.changes.extend(newly_ended)  # persist their age, or each start would restart their retention
        return store

    def _insert_ended_lease(self, record: Record) -> None:
        self._index_record(record)
        self.leases.add_lease(record, self.now, ended=True)

    def track_disk_changes(self) -> None:
        """Start tracking changes for `take_changes`. All existing state counts as changed."""
        self.changes.register_reader(ChangeReader.DISK)
        self.changes.extend(all_entries(self, self._superseded))

    def take_changes(self) -> DiskChanges | None:
        """Return the changes to persist since the last call, or None if there are none.

        Unless the store came from `load`, call `track_disk_changes` first.
        """
        changes = self.changes.read(ChangeReader.DISK)
        return export_changes(self, self._superseded, changes) if changes else None

    def snapshot(self) -> Callable[[], DiskChanges]:
        """Capture the whole state for a backup. The returned function takes seconds, and may run in a thread."""
        return prepare_snapshot(self, self._superseded)

    def area_of(self, record: Record) -> Area | None:
        """Return the area that holds this record object, or None if the store does not hold it."""
        if self._is_in_slot(record):
            return Area.SLOT
        return Area.SUPERSEDED if record in self._superseded else None

    # Slot and index maintenance

    def _apply_record(self, record: Record, now: float, *, guarded: bool = True) -> bool:
        """Put a record into its slot if it wins there. Returns whether it did.

        A repair (not `guarded`) skips the check against superseded records: the peer has equal coverage, so its record
        cannot be a deleted value coming back.
        """
        superseded, old = self._superseded, self._slots[record.kind].get(record.slot)
        if old is not None and guarded and self._try_overwrite(old, record):
            return True
        if not self.needs_protocol_6 and record.kind is not Kind.REGISTER and needs_protocol_6(record):
            self.require_protocol_6()
        if not guarded:
            record = superseded.restore_for_repair(record)
        if record.deletes and not self._register_deletion(record, old, now):
            return False
        if guarded and superseded.records and superseded.supersedes(record):
            self._count_discarded(record, old)
            superseded.keep_if_needed(record, None, now)
            return False
        if old is not None:
            if not wins(record, old):
                if guarded:
                    self._count_discarded(record, old)
                superseded.keep_if_needed(record, old, now)
                return False
            superseded.keep_if_needed(old, record, now)
        self._replace_slot(old, record, record, now)
        return True

    def _count_discarded(self, loser: Record, winner: Record | None) -> None:
        if winner is not None and is_lost_update(loser, winner, self.origin):
            self.discarded_writes += 1

    def _try_overwrite(self, old: Record, new: Record) -> bool:
        """Apply the most common write, in which an origin replaces its own plain value or advances its own share.

        Such a write needs no tombstone, superseded record or key listing, which halves its cost. Returns False, with
        nothing changed, for any other write.
        """
        kind, content = new.kind, new.content
        if new.origin != old.origin or new.sequence <= old.sequence:
            return False
        if kind is _SHARE:
            key = new.slot[0]
            if content <= old.content or self.counters.deleted.has_deleted_actors(key):
                return False
            self.changes.extend((new, old))
            self.counters.advance_share(new)
            if type(key) is Window:
                self.windows.add_record(new, self._new_timer_end(new, (key.length + content.keep) / 1000))
            else:
                self._defer_fingerprint(old, new)
        elif is_plain(new) and is_plain(old) and new.clock > old.clock:
            if self._superseded.records and self._superseded.supersedes(new):
                return False
            self.changes.extend((new, old))
            self.usage.count_overwrite(old, new)
            self.registers.on_overwrite(old, new)
            self._fingerprint += fingerprint(new) - fingerprint(old)
        else:
            return False
        self._slots[kind][new.slot] = new
        self._logs.add(new)
        self._logs.discard(old)
        return True

    def _defer_fingerprint(self, old: Record, new: Record) -> None:
        """Postpone the hashing of a share. A busy counter replaces it before the fingerprint is next read."""
        if self._unhashed_new.pop(id(old), None) is None:
            self._unhashed_old.append(old)
        self._unhashed_new[id(new)] = new
        if len(self._unhashed_old) >= MAX_UNHASHED_SHARES:
            self._hash_deferred_shares()

    def _hash_deferred_shares(self) -> None:
        self._fingerprint += sum(map(fingerprint, self._unhashed_new.values()))
        self._fingerprint -= sum(map(fingerprint, self._unhashed_old))
        self._unhashed_new.clear()
        self._unhashed_old.clear()

    def _new_timer_end(self, record: Record, lifetime: float) -> float:
        """When the expiry timer of an arriving record ends. A peer or the disk may report that part of it has run."""
        return self.now + (min(lifetime, self._time_left.get(record.dot, lifetime)) if self._time_left else lifetime)

    def _register_deletion(self, record: Record, old: Record | None, now: float) -> bool:
        """Start the retention of a deletion. Returns False if the store already has it, as happens in a repair."""
        if old is not None and old.is_lease and old.dot == record.dot:
            return False
        tombstones = self._superseded.tombstones
        if record.is_lease and record.dot not in tombstones:
            return True  # `Leases` decides when it becomes a tombstone
        return tombstones.keep(record, now) is record  # False if it is already in its slot, or two writes share a dot

    def _evict_record(self, record: Record, winner: Record | None) -> None:
        """Empty a record's slot, because a peer has superseded or purged the record."""
        self._superseded.keep_if_needed(record, winner, self.now)  # first, so that its timer keeps running
        self._replace_slot(record, None, winner or record, self.now)

    def _remove_counter_records(self, records: list[Record]) -> None:
        """Empty the slots of shares, resets and voids, and recount each counter once."""
        for key, group in groupby(sorted(records, key=_counter_key), _counter_key):
            removed = list(group)
            for record in removed:
                del self._slots[record.kind][record.slot]
                self._unindex_record(record)
            self.counters.recount(key, removed, self.now)

    def _replace_slot(self, old: Record | None, new: Record | None, cause: Record, now: float) -> None:
        """Replace `old` with `new` in a slot, and notify the index of that data type."""
        if new is not None:
            self._index_record(new)
        else:
            del self._slots[cause.kind][cause.slot]
        if old is not None:
            self._unindex_record(old)
        self._indexes[cause.kind].on_slot_change(old, new, cause, now)

    def _on_visibility(self, record: Record, cause: UpdateCause) -> None:
        index = self.registers if record.kind is Kind.REGISTER else self.sets
        index.on_visibility(record, cause)

    def _on_superseded(self, record: Record, sign: int) -> None:
        self.changes.add(record)
        self._track_record(record, sign)

    def _track_record(self, record: Record, sign: int) -> None:
        """Update usage and timers for a record that enters (`sign` 1) or leaves (-1) a slot or the superseded area."""
        self.usage.count(record, sign)
        if type(record.content) is str or not (lifetime := lifetime_of(record)):
            return
        if sign > 0:
            end = self._new_timer_end(record, lifetime)
            if record.window is None:
                self._timers.start(record, end)
            else:
                self.windows.add_record(record, end)
        elif record.kind is Kind.COUNTER_RECEIPT:
            self.windows.remove_receipt(record)
        elif record.window is None and self.area_of(record) is None:
            self._timers.cancel(record)

    def _index_record(self, record: Record) -> None:
        """Put a record into its slot, and add it to the totals and the origin log."""
        kind = record.kind
        self._slots[kind][record.slot] = record
        self.changes.add(record)
        self._track_record(record, 1)
        if kind in USER_KINDS:
            if not record.is_tombstone:
                self._live += 1
                self._fingerprint += fingerprint(record)
        elif kind in SYSTEM_KINDS:
            return
        self._logs.add(record)

    def _unindex_record(self, record: Record) -> None:
        """Remove a record that has left its slot from the totals and the origin log."""
        kind = record.kind
        self.changes.add(record)
        self._track_record(record, -1)
        if kind in USER_KINDS:
            if not record.is_tombstone:
                self._live -= 1
                self._fingerprint -= fingerprint(record)
        elif kind in SYSTEM_KINDS:
            return
        self._logs.discard(record)

    def _is_in_slot(self, record: Record) -> bool:
        return self._slots[record.kind].get(record.slot) is record

    def _raise_floor(self, origin: Origin, sequence: int) -> None:
        if sequence > self.floor.get(origin, 0):
            self.floor[origin] = sequence
            self.changes.add(origin)


def _counter_key(record: Record) -> CounterKey:
    key: CounterKey = record.slot[0]
    return key
