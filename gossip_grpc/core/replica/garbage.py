"""Garbage collection: removes expired data and old tombstones from a store, in batches.

model/tombstones.py explains when a tombstone may be purged. This module knows nothing of peers.
"""

from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from typing import Protocol

from gossip_grpc.core.crdt.counter.purge import CounterPurge
from gossip_grpc.core.crdt.leases import EXPIRY_BATCH_SIZE
from gossip_grpc.core.model.limits import RESERVED_PREFIX
from gossip_grpc.core.model.records import (
    COUNTER_KINDS,
    Dot,
    Kind,
    Origin,
    Record,
    to_released,
)
from gossip_grpc.core.model.timers import EXPIRED_RETENTION
from gossip_grpc.core.model.version_vector import Coverage
from gossip_grpc.core.replica.slots import SlotTable

MIN_SETTLE_PERIOD = 60.0
"""The least seconds for which peers are queried to settle an overdue tombstone.

After that, the nodes that could settle it are probably gone.
"""

CLEANUP_BATCH_SIZE = 250
"""The most records purged, expired or dropped in one step, which then takes a few milliseconds."""


class CollectedStore(Protocol):
    """The parts of a `Store` that garbage collection uses, apart from its slots."""

    origin: Origin
    coverage: Coverage
    floor: dict[Origin, int]
    unsettled_origins: set[Origin]
    now: float
    newest_purged_at: float


class GarbageCollector:
    """Expires, purges and drops the records of one store.

    Attributes:
        newest_evicted_at: the arrival time of the newest delete of a key that was purged before its retention was over.
    """

    def __init__(self, store: CollectedStore, slots: SlotTable) -> None:
        self._store = store
        self._slots = slots
        self.newest_evicted_at = float("-inf")
        self._inherited_at = float("-inf")  # a tombstone with an inherited age may have arrived as late as this
        self.counter_purge = CounterPurge(slots.counters.deleted, slots.superseded, store.coverage)

    def expire(self, now: float) -> int:
        """Hide the leases that have expired by the wall clock, and release those whose timers have ended.

        Returns the total number of leases hidden or released, at most `EXPIRY_BATCH_SIZE` of each.
        """
        self._store.now = now
        count = self._slots.leases.expire(now)
        for end, record in islice(self._slots.timers.pop_expired(now), EXPIRY_BATCH_SIZE):
            self._release_lease(record, end)
            count += 1
        return count

    def _release_lease(self, record: Record, timer_end: float) -> None:
        """Replace a lease whose timer has ended by a tombstone without its value."""
        superseded, released = self._slots.superseded, to_released(record)
        superseded.tombstones.drop(record.dot)
        superseded.tombstones.keep(released, timer_end)
        if self._slots.is_in_slot(record):
            self._slots.leases.hide_expired(record)
            self._slots.replace(record, released, released, self._store.now)
        else:
            superseded.remove(record)
            superseded.put(released)

    def forget_windows(self, now: float, retention: float) -> int:
        """Drop one batch of expired windows. Returns the record count; a full batch means that more may be due."""
        self._store.now = now
        ended_by = now - min(retention, EXPIRED_RETENTION)
        count = self._slots.windows.drop_expired(ended_by, CLEANUP_BATCH_SIZE)
        for item in self._slots.window_records.pop_expired(ended_by) if count < CLEANUP_BATCH_SIZE else ():
            if isinstance(item, Record):
                self._slots.replace(item, None, item, now)
                count += 1
            else:
                records = self._slots.counters.all_records(item)
                self._slots.remove_counter_records(records)
                count += len(records)
            if count >= CLEANUP_BATCH_SIZE:
                break
        return count

    def forget_events(self, now: float, retention: float) -> int:
        """Drop one batch of the events that were delivered at least `retention` seconds ago. Returns how many."""
        return self._forget_batch(self._slots.events.pop_expired(now, retention), now)

    def trim_events(self, now: float) -> None:
        """Enforce the byte budget of events at once, because large events can fill memory between two rounds."""
        while self._slots.events.is_over_budget:
            self.forget_events(now, float("inf"))

    def forget_receipts(self, now: float, retention: float, spare: int) -> int:
        """Drop one batch of receipts; see `ReceiptIndex.expired_slots`. Returns how many."""
        receipts = self._slots.by_kind[Kind.COUNTER_RECEIPT]
        slots = self._slots.receipts.expired_slots(now, retention, spare, CLEANUP_BATCH_SIZE)
        return self._forget_batch((receipts[slot] for slot in slots), now)

    def _forget_batch(self, records: Iterator[Record], now: float) -> int:
        batch = list(islice(records, CLEANUP_BATCH_SIZE))
        for record in batch:
            self._slots.replace(record, None, record, now)
        return len(batch)

    def purge(self, now: float, retention: float, most: int = CLEANUP_BATCH_SIZE) -> int:
        """Purge the tombstones that are due and settled. Returns how many.

        One call examines no more than `most` due tombstones. The rest are left for the next call.
        """
        self._store.now = now
        superseded = self._slots.superseded
        tombstones = superseded.tombstones
        self.counter_purge.retry_covered()
        self.counter_purge.retry_returned(now, retention)
        due = tombstones.take_due(now, retention, most)
        purged = self._purge_counters([record for record, _ in due.values() if record.kind in COUNTER_KINDS], retention)
        for dot, (record, since) in due.items():
            if record.kind in COUNTER_KINDS:
                continue
            if not superseded.is_settled(record.origin, record.sequence):
                tombstones.block(dot)
                continue
            if self._keep_longer(record, since, is_early=since > now - retention):
                continue
            if self._slots.is_in_slot(record):
                self._slots.replace(record, None, record, now)
            else:
                superseded.remove(record)
            tombstones.drop(dot)
            self._store.newest_purged_at = max(self._store.newest_purged_at, since, self._inherited_at)
            self.raise_floor(record.origin, record.sequence)
            purged += 1
        settle_timeout = retention + max(retention, MIN_SETTLE_PERIOD)
        self._store.unsettled_origins = {
            origin
            for origin, dots in tombstones.blocked.items()
            if now - tombstones[next(reversed(dots))][1] < settle_timeout
        }
        return purged

    def _keep_longer(self, record: Record, since: float, *, is_early: bool) -> bool:
        """Requeue a due tombstone if it is still needed. Otherwise note the eviction of a delete."""
        tombstones, lease = self._slots.superseded.tombstones, record.lease
        is_key = record.kind is Kind.REGISTER and not record.slot.startswith(RESERVED_PREFIX)
        if lease is None or not self._slots.is_in_slot(record):
            if is_early and is_key and lease is None:
                self.newest_evicted_at = max(self.newest_evicted_at, since)
            return False
        if record.is_released:
            return is_key and tombstones.keep_for_touches(record)
        # The node of an abandoned value may be running, and restores it only after a long absence (reaping.py).
        member = self._slots.by_kind[Kind.MEMBER].get(record.origin.node_id)
        if is_early and lease.node_bound and (member is None or member.origin <= record.origin):
            tombstones.exempt(record.dot)
            return True
        return False

    def _purge_counters(self, due: list[Record], retention: float) -> int:
        """Purge the deleted counters that these records belong to, where safe. Returns the number of records purged."""
        purged = self.counter_purge.select_records(due, self._store.now, retention)
        for record in purged:
            self._store.newest_purged_at = max(
                self._store.newest_purged_at, self._slots.superseded.tombstones[record.dot][1], self._inherited_at
            )
        self._slots.remove_counter_records(purged)
        for record in purged:
            self.raise_floor(record.origin, record.sequence)
        return len(purged)

    def inherit_ages(self, ages: Mapping[Dot, int]) -> None:
        """Backdate tombstones by the seconds for which a peer has already retained them.

        Otherwise, if all nodes restart without a disk within each retention period, they pass the tombstones on
        forever.
        """
        tombstones = self._slots.superseded.tombstones
        for dot, age in ages.items():
            record, since = tombstones.get(dot, (None, 0.0))
            if record is not None and self._store.now - age < since:
                tombstones.drop(dot)
                tombstones.keep(record, self._store.now - age)
                self._slots.changes.add(record)
                self._inherited_at = self._store.now

    def drop_records(self, records: Iterable[Record]) -> int:
        """Drop those of the records that are still in their slots. Returns how many."""
        present = [record for record in records if self._slots.is_in_slot(record)]
        for record in present:
            if record.origin == self._store.origin:
                self._slots.leases.remember_dropped(record, self._store.now)
            if record.kind not in COUNTER_KINDS:
                self._slots.evict(record, None)
        self._slots.remove_counter_records([record for record in present if record.kind in COUNTER_KINDS])
        return len(present)

    def raise_floor(self, origin: Origin, sequence: int) -> None:
        """Record a purged write, so that a peer which has not seen it gets a full delta."""
        if sequence > self._store.floor.get(origin, 0) and not self._store.coverage.is_retired(origin, sequence):
            self._store.floor.pop(origin, None)  # see `Store.list_purged_writes`
            self._store.floor[origin] = sequence
            self._slots.changes.add(origin)
