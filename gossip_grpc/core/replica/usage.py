"""How many records and bytes a store holds of each data type, for `max_records`, `status` and the metrics."""

from __future__ import annotations

from enum import StrEnum
from typing import NamedTuple

from gossip_grpc.core.crdt.counter.share_tables import ShareTables
from gossip_grpc.core.model.limits import RESERVED_PREFIX
from gossip_grpc.core.model.records import (
    PLAIN_TYPES,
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
    RECEIPTS = "receipts"
    MEMBERS = "members"


_KEYS, _COUNTERS = DataType.KEYS, DataType.COUNTERS  # an enum lookup is slow: see records.py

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

_RECORD_OVERHEAD = dict.fromkeys(DataType, BYTES_PER_RECORD) | {
    DataType.COUNTERS: 900,
    DataType.WINDOWS: 1_400,
    DataType.RECEIPTS: 700,
}
"""Approximate bytes of memory that a record takes with a short key and its indexes, without its value."""


class TypeUsage(NamedTuple):
    """The records of one data type, including tombstones and superseded records, and an estimate of their memory."""

    records: int
    memory_bytes: int


class _TypeTotals:
    __slots__ = ("records", "value_bytes")

    def __init__(self) -> None:
        self.records = self.value_bytes = 0


class Usage:
    """The totals of one store.

    Attributes:
        value_bytes: bytes of all values that the store holds.
    """

    def __init__(self, windows: ShareTables) -> None:
        self.value_bytes = 0
        self._windows = windows
        self._totals = {data_type: _TypeTotals() for data_type in DataType}

    def count(self, record: Record, sign: int) -> None:
        """Count a record that the store has added (`sign` 1) or removed (-1)."""
        size = sign * value_bytes_of(record.kind, record.slot, record.content)
        totals = self._totals[data_type_of(record.kind, record.slot, record.content)]
        totals.records += sign
        totals.value_bytes += size
        self.value_bytes += size

    def count_keys(self, count: int, size: int) -> None:
        """Count many new keys whose values take `size` bytes in all, faster than `count`."""
        totals = self._totals[DataType.KEYS]
        totals.records += count
        totals.value_bytes += size
        self.value_bytes += size

    def count_overwrite(self, old: Record, new: Record) -> None:
        """Count a plain value that replaces another one, faster than `count`."""
        growth = value_bytes_of(new.kind, new.slot, new.content) - value_bytes_of(old.kind, old.slot, old.content)
        if growth:
            self._totals[DataType.KEYS].value_bytes += growth
            self.value_bytes += growth

    def weight(self, data_type: DataType) -> int:
        """How much of `max_records` one data type uses."""
        totals = self._totals[data_type]
        return totals.records + totals.value_bytes // BYTES_PER_RECORD

    def by_type(self) -> dict[DataType, TypeUsage]:
        """The usage of every data type."""
        usage = {
            data_type: TypeUsage(totals.records, totals.records * _RECORD_OVERHEAD[data_type] + totals.value_bytes)
            for data_type, totals in self._totals.items()
        }
        records, size = usage[DataType.WINDOWS]
        usage[DataType.WINDOWS] = TypeUsage(records + self._windows.share_count, size + self._windows.memory_bytes)
        return usage


def data_type_of(kind: Kind, slot: object, content: object) -> DataType:
    """The data type of a record."""
    data_type = _TYPE_OF_KIND[kind]
    if data_type is _KEYS:
        is_service = type(content) not in PLAIN_TYPES and str(slot).startswith(RESERVED_PREFIX)
        return DataType.SERVICES if is_service else data_type
    if data_type is _COUNTERS and isinstance(slot, tuple) and type(slot[0]) is Window:
        return DataType.WINDOWS
    return data_type
