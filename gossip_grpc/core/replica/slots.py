"""The last two steps of a merge (merge.py): index a record that has won its slot, and notify its data type.

Each data type has a `RecordIndex`, which looks up its records, derives the values that clients see, and reports their
changes to watchers. This module does not know where a record came from.
"""

from collections.abc import Callable, Mapping, Sequence
from itertools import groupby
from typing import Any, Protocol

from gossip_grpc.core.crdt.counter.pn_counter import PNCounters
from gossip_grpc.core.crdt.counter.share_tables import ShareTable, ShareTables
from gossip_grpc.core.crdt.counter.windows import WindowRecords
from gossip_grpc.core.crdt.events import EventBuffer
from gossip_grpc.core.crdt.leases import Leases
from gossip_grpc.core.crdt.lww_register import LWWRegisters, is_plain
from gossip_grpc.core.crdt.members import MemberIndex
from gossip_grpc.core.crdt.or_set import ORSets
from gossip_grpc.core.model.changes import (
    Area,
    ChangeLog,
    KeyRun,
    UpdateCause,
)
from gossip_grpc.core.model.origin_log import OriginLogs
from gossip_grpc.core.model.records import (
    SYSTEM_KINDS,
    USER_KINDS,
    CounterKey,
    Dot,
    Kind,
    Origin,
    Record,
    ShareBatch,
    Window,
    bytes_of_values,
    fingerprint,
    fingerprint_of_registers,
    lifetime_of,
)
from gossip_grpc.core.model.timers import Timers
from gossip_grpc.core.model.tombstones import SupersededRecords
from gossip_grpc.core.model.version_vector import Coverage
from gossip_grpc.core.replica.member_marks import MemberMarks
from gossip_grpc.core.replica.usage import Usage

MAX_UNHASHED_SHARES = 500
"""Counter shares whose hashing may be postponed. Hashing them all takes about 2 ms."""

MIN_LOGGED_RUN = 32
"""The fewest new keys that are logged as a `KeyRun`. Each run costs the disk a statement of its own."""

NO_TIMES: Mapping[Dot, float] = frozendict()

_HASH_MODULUS = 2**64

_SHARE, _SLOT = Kind.COUNTER_SHARE, Area.SLOT  # an enum lookup is slow: see records.py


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


class SlotTable:
    """The current record of every slot, and everything that is derived from these records.

    Args:
        floor: the store's GC floor.
        now: returns the time of the store's last input.
    """

    def __init__(self, origin: Origin, coverage: Coverage, floor: dict[Origin, int], now: Callable[[], float]) -> None:
        self.changes = changes = ChangeLog()
        self.windows = ShareTables(changes)
        self.windows.listeners.append(self._on_window_shares)
        self.window_records = WindowRecords(self.windows)
        self._now = now
        self._live = 0  # includes ended leases and deleted counters
        self._fingerprint = 0  # includes deleted counters
        self._unhashed_new: dict[int, Record] = {}  # by identity: shares that are yet to be added to `_fingerprint`
        self._unhashed_old: list[Record] = []  # shares that are yet to be subtracted from it
        self.timers = Timers()
        self.time_left = NO_TIMES  # remaining timer durations from a peer or the disk, during a merge or load
        self.logs = OriginLogs()
        self.superseded = SupersededRecords(origin, self._on_superseded)
        self.by_kind: dict[Kind, dict[Any, Record]] = {kind: {} for kind in Kind}

        tombstones = self.superseded.tombstones
        self.leases = Leases(self.by_kind, self._on_visibility, self.timers, tombstones, floor, changes)
        self.registers = LWWRegisters(self.by_kind[Kind.REGISTER], self.leases, changes)
        self.counters = PNCounters(self.get, coverage.covers, tombstones, changes, origin.node_id, self.windows)
        self.receipts = self.counters.receipts
        self.sets = ORSets(self.by_kind[Kind.SET_ELEMENT], self.leases, changes)
        self.usage = Usage(self.windows, self.sets.keys)
        self.events = EventBuffer(coverage, changes)
        self.marks = MemberMarks()
        self.members = MemberIndex(self.leases, self.marks.on_member_record)
        self._indexes: dict[Kind, RecordIndex] = {
            Kind.REGISTER: self.registers,
            Kind.COUNTER_SHARE: self.counters,
            Kind.COUNTER_RESET: self.counters,
            Kind.COUNTER_VOID: self.counters,
            Kind.COUNTER_RECEIPT: self.receipts,
            Kind.SET_ELEMENT: self.sets,
            Kind.MEMBER: self.members,
            Kind.ACCUSATION: self.members,
            Kind.EVENT: self.events,
        }

    @property
    def live_count(self) -> int:
        """Number of live user records."""
        return self._live + self.windows.share_count - self.leases.ended_count - self.counters.deleted.dead_records

    @property
    def fingerprint(self) -> int:
        """The sum of the fingerprints of all live user records, modulo 2^64."""
        if self._unhashed_old:
            self._hash_deferred_shares()
        return (self._fingerprint - self.counters.deleted.excluded_hashes) % _HASH_MODULUS

    def get(self, kind: Kind, slot: Any) -> Record | None:
        """Return the record in a slot, which may be a tombstone."""
        if kind is _SHARE and type(slot[0]) is Window:
            return self.windows.get_record(*slot)
        return self.by_kind[kind].get(slot)

    def area_of(self, record: Record) -> Area | None:
        """Return the area that holds this record object, or None if the store does not hold it."""
        if self.by_kind[record.kind].get(record.slot) is record:
            return _SLOT
        return Area.SUPERSEDED if record in self.superseded else None

    def is_in_slot(self, record: Record) -> bool:
        """Whether this record object is the current content of its slot."""
        return self.by_kind[record.kind].get(record.slot) is record

    def replace(self, old: Record | None, new: Record | None, cause: Record, now: float) -> None:
        """Replace `old` with `new` in a slot, and notify the index of that data type."""
        if new is not None:
            self._index_record(new)
        else:
            del self.by_kind[cause.kind][cause.slot]
        if old is not None:
            self._unindex_record(old)
        self._indexes[cause.kind].on_slot_change(old, new, cause, now)

    def try_overwrite(self, old: Record, new: Record) -> bool:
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
            self._defer_fingerprint(old, new)
        elif is_plain(new) and is_plain(old) and new.clock > old.clock:
            if self.superseded.records and self.superseded.supersedes(new):
                return False
            self.changes.extend((new, old))
            self.usage.count_overwrite(old, new)
            self.registers.on_overwrite(old, new)
            self._fingerprint += fingerprint(new) - fingerprint(old)
        else:
            return False
        self.by_kind[kind][new.slot] = new
        self.logs.add(new)
        self.logs.discard(old)
        return True

    def try_delete(self, old: Record, tombstone: Record, now: float) -> bool:
        """Like `try_overwrite`, for the delete of a plain value whose slot retains nothing else."""
        superseded, key = self.superseded, old.slot
        is_simple = is_plain(old) and old.lineage is tombstone.lineage is None and tombstone.clock > old.clock
        if not is_simple or (old.kind, key) in superseded.records or tombstone.dot in superseded.tombstones:
            return False
        superseded.tombstones.keep(tombstone, now)
        superseded.keep_if_needed(old, tombstone, now)
        self.by_kind[old.kind][key] = tombstone
        self.changes.extend((tombstone, old))
        self.usage.count_delete(old, tombstone)
        self._live -= 1
        self._fingerprint -= fingerprint(old)
        self.logs.add(tombstone)
        self.logs.discard(old)
        self.registers.on_slot_change(old, tombstone, tombstone, now)
        return True

    def merge_shares(self, carrier: Record, batch: ShareBatch) -> None:
        """Put shares of a window into their table. `carrier` is the record in which they arrived."""
        timer_end = self._new_timer_end(carrier, (batch.length + batch.keep) / 1000)
        self.windows.merge(carrier.origin, carrier.clock, batch, timer_end)

    def _on_window_shares(self, table: ShareTable, keys: Sequence[str]) -> None:
        for window in self.window_records.select_windows(keys, table.length, table.number):
            self.counters.refresh_window(window)

    def insert_bulk(self, origin: Origin, records: list[Record]) -> None:
        """Insert one origin's plain values, in sequence order, into empty slots: 4 times as fast as `replace`."""
        self.registers.insert_bulk(records)
        self.logs.extend(records)
        self._live += len(records)
        self.usage.count_keys(records, bytes_of_values([record.content for record in records]))
        self._fingerprint += fingerprint_of_registers(origin, records)
        self._log_new_keys(KeyRun(records))

    def insert_expiring(self, records: list[Record], timer_ends: list[float]) -> None:
        """Like `insert_bulk`, for values that have a TTL and are not bound to a node. No timer exceeds its TTL."""
        now = self._now()
        self.registers.insert_expiring(records, now)
        self.logs.extend(records)
        self._live += len(records)
        self.usage.count_keys(records, bytes_of_values([record.content.value for record in records]), has_ttl=True)
        limits = [now + record.content.lifetime / 1000 for record in records]
        ends = list(map(min, timer_ends, limits, strict=True))
        self.timers.start_all(records, ends)
        self._log_new_keys(KeyRun(records, ends))

    def _log_new_keys(self, run: KeyRun) -> None:
        self.changes.extend(run.records if len(run.records) < MIN_LOGGED_RUN else [run])

    def insert_ended_lease(self, record: Record) -> None:
        """Insert a stored lease as ended, whatever the wall clock says."""
        self._index_record(record)
        self.leases.add_lease(record, self._now(), ended=True)

    def evict(self, record: Record, winner: Record | None) -> None:
        """Empty a record's slot, because a peer has superseded or purged the record."""
        self.superseded.keep_if_needed(record, winner, self._now())  # first, so that its timer keeps running
        self.replace(record, None, winner or record, self._now())

    def remove_counter_records(self, records: list[Record]) -> None:
        """Empty the slots of shares, resets and voids, and recount each counter once."""
        for key, group in groupby(sorted(records, key=_counter_key), _counter_key):
            removed = list(group)
            for record in removed:
                del self.by_kind[record.kind][record.slot]
                self._unindex_record(record)
            self.counters.recount(key, removed, self._now())

    def _index_record(self, record: Record) -> None:
        """Put a record into its slot, and add it to the totals and the origin log."""
        kind = record.kind
        self.by_kind[kind][record.slot] = record
        self.changes.add(record)
        self._track_record(record, 1)
        if kind in USER_KINDS:
            if not record.is_tombstone:
                self._live += 1
                self._fingerprint += fingerprint(record)
        elif kind in SYSTEM_KINDS:
            return
        self.logs.add(record)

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
        self.logs.discard(record)

    def _track_record(self, record: Record, sign: int) -> None:
        """Update usage and timers for a record that enters (`sign` 1) or leaves (-1) a slot or the superseded area."""
        self.usage.count(record, sign)
        if type(record.content) is str or not (lifetime := lifetime_of(record)):
            return
        if sign > 0:
            end = self._new_timer_end(record, lifetime)
            if record.window is None:
                self.timers.start(record, end)
            else:
                self.window_records.add_record(record, end)
        elif record.kind is Kind.COUNTER_RECEIPT:
            self.window_records.remove_receipt(record)
        elif record.window is None and self.area_of(record) is None:
            self.timers.cancel(record)

    def _new_timer_end(self, record: Record, lifetime: float) -> float:
        """When the expiry timer of an arriving record ends. A peer or the disk may report that part of it has run."""
        return self._now() + (min(lifetime, self.time_left.get(record.dot, lifetime)) if self.time_left else lifetime)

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

    def _on_visibility(self, record: Record, cause: UpdateCause) -> None:
        index = self.registers if record.kind is Kind.REGISTER else self.sets
        index.on_visibility(record, cause)

    def _on_superseded(self, record: Record, sign: int) -> None:
        self.changes.add(record)
        self._track_record(record, sign)


def _counter_key(record: Record) -> CounterKey:
    key: CounterKey = record.slot[0]
    return key
