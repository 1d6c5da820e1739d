"""The last-writer-wins (LWW) register, the CRDT behind the key-value store.

Every write of a key carries a timestamp: (Lamport clock, node ID, generation). To merge two versions of a key, keep the
one with the higher timestamp. Timestamps are totally ordered, so all nodes pick the same winner, in whatever order the
writes arrive. A delete writes a tombstone, which competes like any other value.

A touch and a conditional write compete with the timestamp of the write that they build on (replica/lineages.py).

"Last" refers to the Lamport clock (lamport.py). A write always replaces the values that its node had seen. Of two
concurrent writes one is discarded: the earlier one, as far as the clock follows wall time and the wall clocks agree.

Sources: Johnson and Thomas, "The Maintenance of Duplicate Databases", RFC 677, 1975; Shapiro, Preguica, Baquero and
Zawirski, "A comprehensive study of Convergent and Commutative Replicated Data Types", INRIA RR-7506, 2011.

The comparison is `wins` in records.py, and the store applies it. This module indexes the winners: it tracks which keys
clients can see, and reports changes to watchers. A register holds a plain value, a lease (a value that has a TTL or is
bound to its node; see leases.py), or a tombstone.
"""

from collections.abc import Callable, Sequence
from math import inf

from gossip_grpc.core.crdt.leases import Leases
from gossip_grpc.core.model.changes import ChangeLog, RegisterUpdate, UpdateCause
from gossip_grpc.core.model.limits import RESERVED_PREFIX
from gossip_grpc.core.model.records import PLAIN_TYPES, Kind, Lease, Origin, Record
from gossip_grpc.core.model.sorted_keys import SortedKeys

_REGISTER = Kind.REGISTER  # avoids a slow enum lookup; see records.py

_AFTER_RESERVED = chr(ord(RESERVED_PREFIX) + 1)
"""The reserved keys sort before this, which is the quickest test for them."""


class LWWRegisters:
    """The index of one store's registers.

    Args:
        records: the register records by key, shared with the store.
        leases: decides which leases are visible.

    Attributes:
        keys: the keys that are visible to clients, sorted.
        on_replaced: if set, is called with the old and the new write whenever a key's record changes, except for new
            keys that are merged in bulk. The new one is None if no known write has caused the change. A write that
            arrives after its successor counts as replaced by the key's current one.
        on_reserved_change: if set, is called with a reserved key whose record changes. Must not read the store.
    """

    def __init__(self, records: dict[str, Record], leases: Leases, changes: ChangeLog) -> None:
        self.keys = SortedKeys()
        self.on_replaced: Callable[[Record | None, Record | None], None] | None = None
        self.on_reserved_change: Callable[[str], None] | None = None
        self._records = records
        self._leases = leases
        self._changes = changes
        self._watched_node_id = ""
        self._on_watched_write: Callable[[Record, Record | None], None]

    def watch_writer(self, node_id: str, on_replaced: Callable[[Record, Record | None], None]) -> None:
        """Like `on_replaced`, but only for the writes of one node, and without any cost in `on_overwrite`."""
        self._watched_node_id, self._on_watched_write = node_id, on_replaced

    def get(self, key: str) -> Record | None:
        """Return the record of a key, or None if it is absent, deleted, expired or bound to a node that is down."""
        return self._if_visible(self._records.get(key))

    def list_stored(self, prefix: str) -> list[str]:
        """Return the keys with a prefix that are visible, or are node-bound and hidden."""
        return [*self.keys.after(prefix), *self._leases.hidden_keys.after(prefix)]

    def read(self, key: str, now: float) -> Record | None:
        """Like `get`, but also check the TTL against `now`, because `get` sees an expiry only once it is processed."""
        record = self.get(key)
        return None if record is None or self._leases.has_expired(record, now) else record

    def read_range(self, prefix: str, last: str, limit: int, max_bytes: int, now: float = -inf) -> list[Record]:
        """Return the visible records that have a prefix and follow the key `last`, in key order.

        Args:
            prefix: the prefix of the keys.
            last: the key after which to start.
            limit: the most records.
            max_bytes: the result ends with the record whose value exceeds this total length.
            now: if given, TTLs are also checked as in `read`.
        """
        found: list[Record] = []
        records = self._records
        for key in self.keys.after(prefix, last):
            record = records[key]
            value = record.content
            if type(value) is Lease:
                if self._leases.has_expired(record, now):
                    continue
                value = value.value
            found.append(record)
            max_bytes -= len(value)
            if max_bytes < 0 or len(found) == limit:
                break
        return found

    def on_slot_change(self, old: Record | None, new: Record | None, cause: Record, now: float) -> None:
        """Update the visible keys and notify watchers; see `RecordIndex.on_slot_change` in slots.py."""
        key = cause.slot
        was_visible = old is not None and (
            self._leases.remove_lease(old) if type(old.content) is Lease else old.content is not None
        )
        is_visible = new is not None and (
            self._leases.add_lease(new, now) if type(new.content) is Lease else new.content is not None
        )
        if is_visible and not was_visible:
            self.keys.add(key)
        elif was_visible and not is_visible:
            self.keys.discard(key)
        if self.on_replaced is not None:
            self.on_replaced(old, None if cause is old else cause)
        if self.on_reserved_change is not None and key.startswith(RESERVED_PREFIX):
            self.on_reserved_change(key)
        if old is not None and old.origin.node_id == self._watched_node_id:
            self._on_watched_write(old, None if cause is old else cause)
        if self._changes.is_watched:
            before, after = old if was_visible else None, new if is_visible else None
            if not _is_same(before, after):
                self._changes.add(RegisterUpdate(key, before, after, cause, UpdateCause.WRITTEN))

    def on_overwrite(self, old: Record, new: Record) -> None:
        """Notify watchers that a plain value has replaced an older plain value."""
        if self.on_replaced is not None:
            self.on_replaced(old, new)
        if new.slot < _AFTER_RESERVED and self.on_reserved_change is not None:
            self.on_reserved_change(new.slot)
        if self._changes.is_watched:
            self._changes.add(RegisterUpdate(new.slot, old, new, new, UpdateCause.WRITTEN))

    def on_late_write(self, late: Record, current: Record | None) -> None:
        """Report a write that was superseded before it arrived, and so never enters its slot."""
        if self.on_replaced is not None and not late.is_touch:
            self.on_replaced(late, current)

    def on_visibility(self, record: Record, cause: UpdateCause) -> None:
        """Update the visible keys and notify watchers when a lease is hidden or shown again without a new write."""
        is_visible = cause is UpdateCause.SHOWN
        if is_visible:
            self.keys.add(record.slot)
        else:
            self.keys.discard(record.slot)
        if self._changes.is_watched:
            before, after = (None, record) if is_visible else (record, None)
            self._changes.add(RegisterUpdate(record.slot, before, after, record, cause))

    def collect_bulk_run(
        self, records: Sequence[Record], start: int, is_superseded: Callable[[Record], bool] | None
    ) -> list[Record]:
        """Collect the records from `start` on that `insert_bulk` can add without resolving any conflict.

        These are new keys with increasing sequences of one origin: plain values or, for `insert_expiring`, values with
        a TTL if the first one has a TTL. Nearly all of a bulk load consists of such runs.

        Args:
            records: the received records.
            start: the index of the first record to examine.
            is_superseded: whether a record loses against an overwritten one that the store still retains
                (tombstones.py). None if the store retains none.
        """
        origin, existing, last_sequence = records[start].origin, self._records, 0
        has_ttl = type(records[start].content) is Lease
        run: dict[str, Record] = {}
        for index in range(start, len(records)):
            record = records[index]
            key, sequence = record.slot, record.sequence
            if (
                record.origin is not origin
                or not (is_expiring_value(record) if has_ttl else type(record.content) in PLAIN_TYPES)
                or record.lineage is not None
                or key in existing
                or key in run
                or sequence <= last_sequence
                or (is_superseded is not None and is_superseded(record))
            ):
                break
            last_sequence = sequence
            run[key] = record
        return list(run.values())

    def insert_bulk(self, records: list[Record]) -> None:
        """Insert plain values for keys that have no record yet."""
        values = {record.slot: record for record in records}
        self._records.update(values)
        self.keys.update(values)
        if self.on_reserved_change is not None and min(values) < _AFTER_RESERVED:
            for key in [key for key in values if key < _AFTER_RESERVED]:
                self.on_reserved_change(key)

    def insert_expiring(self, records: list[Record], now: float) -> None:
        """Insert values with a TTL for keys that have no record yet; see `Leases.add_expiring`."""
        self._records.update({record.slot: record for record in records})
        self.keys.update(self._leases.add_expiring(records, now))

    def _if_visible(self, record: Record | None) -> Record | None:
        """Return the record if clients can see it, else None."""
        if record is None or record.content is None:
            return None
        if type(record.content) is Lease and not self._leases.is_shown(record):
            return None
        return record


def is_plain(record: Record) -> bool:
    """Whether a record is a register value that has no TTL and is not bound to a node."""
    return type(record.content) in PLAIN_TYPES


def is_expiring_value(record: Record) -> bool:
    """Whether a record is an application's key whose state depends only on its TTL, and not on any member."""
    lease = record.content
    return (
        type(lease) is Lease
        and lease.lifetime > 0
        and lease.expires_at > 0
        and not lease.node_bound
        and not record.slot.startswith(RESERVED_PREFIX)
    )


def is_lost_update(received: Record, held: Record, own: Origin) -> bool:
    """Whether a newly received write of a key, which loses to the held one, is known to be concurrent with it.

    Only the winner's node can tell, because it made its write without having received the loser. Elsewhere, the loser
    may just be an overwritten value that arrives late. So one node counts each conflict.
    """
    return (
        held.origin.node_id == own.node_id
        and held.origin >= own  # conditional writes have a later generation
        and held.kind is _REGISTER
        and received.origin.node_id != own.node_id
        and received.content != held.content
        and not (received.is_touch or held.is_touch)
        and not held.slot.startswith(RESERVED_PREFIX)
    )


def _is_same(before: Record | None, after: Record | None) -> bool:
    """Whether clients see no difference: no value on either side, or the same value with the same timestamp."""
    if before is None or after is None:
        return before is after
    return (before.clock, before.origin, before.content) == (after.clock, after.origin, after.content)
