"""How many records and bytes a store holds of each data type, for its limits, `status` and the metrics."""

from collections.abc import Sized
from enum import StrEnum
from typing import NamedTuple

from gossip_grpc.core.crdt.counter.share_tables import ShareTables
from gossip_grpc.core.model.limits import LOCK_PREFIX, RESERVED_PREFIX
from gossip_grpc.core.model.records import (
    PLAIN_TYPES,
    RELEASED,
    SYSTEM_KINDS,
    Kind,
    Record,
    Window,
    value_bytes_of,
)

BYTES_PER_RECORD = 512
"""Bytes of values that count as one more record for `max_records`. A record without a value takes about as much."""


class DataType(StrEnum):
    """What a record is used for."""

    KEYS = "keys"
    COUNTERS = "counters"
    WINDOWS = "windows"
    SETS = "sets"
    EVENTS = "events"
    SERVICES = "services"
    LOCKS = "locks"
    RECEIPTS = "receipts"
    MEMBERS = "members"


_KEYS, _COUNTERS = DataType.KEYS, DataType.COUNTERS  # an enum lookup is slow: see records.py
_SERVICES, _RECEIPTS, _EVENTS = DataType.SERVICES, DataType.RECEIPTS, DataType.EVENTS

_TYPE_OF_KIND = {
    Kind.REGISTER: DataType.KEYS,
    Kind.COUNTER_SHARE: DataType.COUNTERS,
    Kind.COUNTER_RESET: DataType.COUNTERS,
    Kind.COUNTER_VOID: DataType.COUNTERS,
    Kind.SET_ELEMENT: DataType.SETS,
    Kind.EVENT: DataType.EVENTS,
    Kind.COUNTER_RECEIPT: DataType.RECEIPTS,
    **dict.fromkeys(SYSTEM_KINDS, DataType.MEMBERS),
}

# Bytes of resident memory, measured with CPython 3.11. Records that came in one batch share some objects, and those
# from a disk do not, so each figure lies between the two.
_RECORD_OVERHEAD = {
    DataType.KEYS: 360,
    DataType.COUNTERS: 860,
    DataType.WINDOWS: 1_400,
    DataType.SETS: 540,
    DataType.EVENTS: 760,
    DataType.SERVICES: 600,
    DataType.LOCKS: 360,
    DataType.RECEIPTS: 790,
    DataType.MEMBERS: 512,
}
"""A record with its indexes, without the characters of its key and its value."""

_SET_BYTES = 270
"""The index of one set, apart from its elements."""
_TTL_BYTES = {Kind.REGISTER: 640, Kind.SET_ELEMENT: 600}
"""A lease with its timer, and its entries in the expiry queues."""
_NODE_BOUND_BYTES = 230
"""A lease without a TTL, and its entry in the index by node."""
_TOMBSTONE_BYTES = 360
"""A tombstone's entries in the queue for garbage collection."""
_EVENT_ID_BYTES = 150
"""The entry of an event in the index of request IDs."""
_LINEAGE_BYTES = 230
"""What a touch or a conditional write knows of the write that it builds on."""
_WINDOW_RECEIPT_BYTES = 1_000
"""What a receipt needs to expire with its window."""


class TypeUsage(NamedTuple):
    """The records of one data type, including tombstones and superseded records, and an estimate of their memory."""

    records: int
    memory_bytes: int


class _TypeTotals:
    __slots__ = ("extra_bytes", "records", "value_bytes")

    def __init__(self) -> None:
        self.records = self.value_bytes = 0
        self.extra_bytes = 0  # indexes, keys, timers and tombstones, which `max_records` does not weigh


class Usage:
    """The totals of one store.

    Args:
        set_keys: the keys of the sets that have elements.

    Attributes:
        value_bytes: bytes of all values that the store holds.
    """

    def __init__(self, windows: ShareTables, set_keys: Sized) -> None:
        self.value_bytes = 0
        self._other_bytes = 0  # all that the records take besides their values
        self._windows = windows
        self._set_keys = set_keys
        self._totals = {data_type: _TypeTotals() for data_type in DataType}

    def count(self, record: Record, sign: int) -> None:
        """Count a record that the store has added (`sign` 1) or removed (-1)."""
        size = sign * value_bytes_of(record.kind, record.slot, record.content)
        data_type = data_type_of(record.kind, record.slot, record.content)
        totals = self._totals[data_type]
        is_plain = type(record.content) in PLAIN_TYPES and record.lineage is None
        extra = _text_bytes(record.slot) if is_plain else self._extra_bytes_of(record, data_type)
        extra = sign * (extra + _RECORD_OVERHEAD[data_type])
        totals.extra_bytes += extra
        self._other_bytes += extra
        totals.records += sign
        totals.value_bytes += size
        self.value_bytes += size

    def count_service_state(self, size: int) -> None:
        """Count bytes that the registry takes or frees outside the store: decoded records, and its own checks."""
        self._totals[_SERVICES].extra_bytes += size
        self._other_bytes += size

    def bytes_of(self, record: Record) -> int:
        """The estimated memory of one record."""
        parts = record.kind, record.slot, record.content
        data_type = data_type_of(*parts)
        return value_bytes_of(*parts) + self._extra_bytes_of(record, data_type) + _RECORD_OVERHEAD[data_type]

    def _extra_bytes_of(self, record: Record, data_type: DataType) -> int:
        key = record.slot
        while isinstance(key, tuple):  # a slot and a window both begin with the key
            key = key[0]
        size = _text_bytes(key) if type(key) is str else 0
        if record.lineage is not None:
            size += _LINEAGE_BYTES
        lease = record.lease
        if record.is_tombstone or lease == RELEASED:
            return size + _TOMBSTONE_BYTES
        if lease is not None:
            size += _TTL_BYTES[record.kind] if lease.expires_at else _NODE_BOUND_BYTES
        if data_type is _RECEIPTS:
            size += _text_bytes(record.slot[1]) + (0 if record.window is None else _WINDOW_RECEIPT_BYTES)
        elif data_type is _EVENTS:
            event = record.content
            size += sum(map(_text_bytes, (event.topic, event.ordering_key, event.request_id)))
            size += _EVENT_ID_BYTES if event.request_id else 0
        return size

    def count_keys(self, records: list[Record], size: int, *, has_ttl: bool = False) -> None:
        """Count many new keys whose values take `size` bytes in all, faster than `count`."""
        totals = self._totals[DataType.KEYS]
        totals.records += len(records)
        overhead = _RECORD_OVERHEAD[DataType.KEYS] + (_TTL_BYTES[Kind.REGISTER] if has_ttl else 0)
        keys = [record.slot for record in records]
        joined = "".join(keys)
        extra = len(records) * overhead + (len(joined) if joined.isascii() else sum(map(_text_bytes, keys)))
        totals.extra_bytes += extra
        self._other_bytes += extra
        totals.value_bytes += size
        self.value_bytes += size

    def count_overwrite(self, old: Record, new: Record) -> None:
        """Count a plain value that replaces another one, faster than `count`."""
        if new.lineage is not old.lineage:
            self.count(old, -1)
            self.count(new, 1)
            return
        growth = value_bytes_of(new.kind, new.slot, new.content) - value_bytes_of(old.kind, old.slot, old.content)
        if growth:
            self._totals[DataType.KEYS].value_bytes += growth
            self.value_bytes += growth

    def count_delete(self, old: Record, tombstone: Record) -> None:
        """Count a tombstone that replaces a plain value, faster than `count`. Neither may have a lineage."""
        if old.slot.startswith(RESERVED_PREFIX):  # the tombstone has another data type
            self.count(old, -1)
            self.count(tombstone, 1)
            return
        totals, size = self._totals[_KEYS], value_bytes_of(old.kind, old.slot, old.content)
        totals.extra_bytes += _TOMBSTONE_BYTES
        self._other_bytes += _TOMBSTONE_BYTES
        totals.value_bytes -= size
        self.value_bytes -= size

    def weight(self, data_type: DataType) -> int:
        """How much of `max_records` one data type uses."""
        totals = self._totals[data_type]
        return totals.records + totals.value_bytes // BYTES_PER_RECORD

    def bytes_of_type(self, data_type: DataType) -> int:
        """The estimated memory of one data type's records."""
        totals = self._totals[data_type]
        return totals.extra_bytes + totals.value_bytes

    @property
    def memory_bytes(self) -> int:
        """The estimated memory of all data, to which `max_data_bytes` applies. It is the sum of `by_type`."""
        return self.value_bytes + self._other_bytes + self._windows.memory_bytes + len(self._set_keys) * _SET_BYTES

    def by_type(self) -> dict[DataType, TypeUsage]:
        """The usage of every data type."""
        usage = {
            data_type: TypeUsage(totals.records, totals.extra_bytes + totals.value_bytes)
            for data_type, totals in self._totals.items()
        }
        records, size = usage[DataType.WINDOWS]
        usage[DataType.WINDOWS] = TypeUsage(records + self._windows.share_count, size + self._windows.memory_bytes)
        records, size = usage[DataType.SETS]
        usage[DataType.SETS] = TypeUsage(records, size + len(self._set_keys) * _SET_BYTES)
        return usage


def estimate_key_bytes(key: str, *, has_ttl: bool) -> int:
    """The memory that a key takes besides its value."""
    return _text_bytes(key) + _RECORD_OVERHEAD[DataType.KEYS] + (_TTL_BYTES[Kind.REGISTER] if has_ttl else 0)


def _text_bytes(text: str) -> int:
    """Outside ASCII, Python takes up to four bytes for each character, and caches the UTF-8 form too."""
    return len(text) if text.isascii() else 4 * len(text) + len(text.encode())


def data_type_of(kind: Kind, slot: object, content: object) -> DataType:
    """The data type of a record."""
    data_type = _TYPE_OF_KIND[kind]
    if data_type is _KEYS:
        if type(content) in PLAIN_TYPES or not str(slot).startswith(RESERVED_PREFIX):
            return data_type
        return DataType.LOCKS if str(slot).startswith(LOCK_PREFIX) else DataType.SERVICES
    if data_type is _COUNTERS and isinstance(slot, tuple) and type(slot[0]) is Window:
        return DataType.WINDOWS
    return data_type
