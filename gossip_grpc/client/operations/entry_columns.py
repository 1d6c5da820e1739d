"""Decodes entries that a node has sent as columns. Slicing a column is far faster than iterating over it."""

from collections.abc import Iterator, Sequence
from itertools import repeat
from typing import Any, cast

from gossip_grpc.client.operations.fields import read_origin
from gossip_grpc.client.results import Dot, Entry, Origin, Value
from gossip_grpc.gen.gossip.v1 import kv_pb2


class UnfrozenEntry:
    """Has the layout of `Entry`, and becomes one once it is filled in: five times as fast as a frozen constructor."""

    __slots__ = Entry.__slots__


def read_or_default[T](columns: kv_pb2.EntryColumns, column: Sequence[T], default: T) -> Sequence[T]:
    """Read a column that is empty if all of its items are the default."""
    return column[:] or [default] * len(columns.keys)


def read_values(columns: kv_pb2.EntryColumns) -> Sequence[Value]:
    """Read the value of each key."""
    if not columns.is_data:
        return columns.texts[:]
    kinds: tuple[Iterator[Value], ...] = iter(columns.texts[:]), iter(columns.data[:])
    return [next(kinds[is_data]) for is_data in columns.is_data[:]]


def read_writers(columns: kv_pb2.EntryColumns) -> list[Origin]:
    """Read the origin of each key."""
    origins = [read_origin(origin) for origin in columns.origins]
    return [origins[index] for index in read_or_default(columns, columns.origin_indexes, 0)]


def read_expiries(columns: kv_pb2.EntryColumns) -> list[float | None]:
    """Read the expiry time of each key, in Unix seconds."""
    return [at / 1000 or None for at in columns.expire_unix_milliseconds[:]] or [None] * len(columns.keys)


def read_versions(columns: kv_pb2.EntryColumns) -> list[int]:
    """Read the version of each key for a watch. Release 0.13.0 sends only the roots."""
    if columns.versions or not columns.root_clocks:
        return (columns.versions or columns.clocks)[:]
    return [root or clock for root, clock in zip(columns.root_clocks[:], columns.clocks[:], strict=True)]


def read_entry_columns(columns: kv_pb2.EntryColumns) -> list[Entry]:
    """Decode all entries."""
    dots = zip(read_writers(columns), columns.sequences[:], strict=True)
    entries: list[Any] = []
    for key, value, dot, clock, expires_at, node_bound, flags, version in zip(
        columns.keys[:],
        read_values(columns),
        map(tuple.__new__, repeat(Dot), dots, strict=False),  # twice as fast as the constructor
        columns.clocks[:],
        read_expiries(columns),
        read_or_default(columns, columns.node_bound, False),
        read_or_default(columns, columns.flags, 0),
        (columns.versions or columns.clocks)[:],
        strict=True,
    ):
        entry: Any = UnfrozenEntry()
        entry.key, entry.value, entry.dot = key, value, dot
        entry.clock, entry.expires_at = clock, expires_at
        entry.node_bound, entry.flags, entry.version = node_bound, flags, version
        entry.__class__ = Entry
        entries.append(entry)
    return cast("list[Entry]", entries)
