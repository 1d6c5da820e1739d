"""Reads and writes many rows of the table `records` at once. row_codec.py defines what a row contains.

Python spends more time on binding or fetching a value than SQLite on storing it, even if the value is NULL. The writer
thread also waits for the GIL after each statement. So a statement carries many rows, and only the columns in use.
"""

import sqlite3
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache, partial
from itertools import chain, islice, repeat
from typing import Any

from gossip_grpc.core.model.changes import Area, KeyRun, StoredRecord
from gossip_grpc.core.model.records import PLAIN_TYPES, Kind, Lease, Origin, Record
from gossip_grpc.node.storage import row_codec, schema
from gossip_grpc.node.storage.checksums import record_checksums, verify_checksums
from gossip_grpc.node.storage.lineages import decode_lineage, encode_lineage
from gossip_grpc.node.storage.origin_table import OriginTable
from gossip_grpc.node.storage.row_codec import ClockOffsets
from gossip_grpc.node.storage.schema import Row

MAX_PARAMETERS = 4_096
"""The most values in one statement, apart from those that all of its rows share."""

_OLD_MAX_PARAMETERS = 512
"""The same before SQLite 3.32, which allows 999 in all."""

BATCH_SIZE = 4_096
"""The records that are converted at a time, which bounds the memory of a large commit."""

READ_BATCH_SIZE = 256
"""The rows that are verified at a time. More would start the garbage collector, and leave the CPU's cache."""

MAX_BATCH_BYTES = 4 << 20
"""The approximate length of the values after which `take_batch` ends a batch."""

MAX_STATEMENT_BYTES = 256 << 10
"""The approximate bytes of values in one statement. SQLite copies them, and keeps the copies with the statement."""

MIN_SHARING_ROWS = 100
"""The fewest rows whose common values are bound only once. Each combination of such columns needs its own statement."""

_SHAREABLE_COLUMNS = frozenset({"origin", "kind", "area", "key", "about", "second", "since", "aging_since"})

_IS_PLAIN_VALUE = (
    f"kind = {Kind.REGISTER:d} AND area = {schema.IN_SLOT} AND value IS NOT NULL AND expires_at IS NULL "
    "AND lineage IS NULL AND sequence > 0 AND clock > 0"  # numbers that need no `schema.unpack`
)
_PLAIN_COLUMNS = ("key", "sequence", "clock", "value")
_IS_EXPIRING_VALUE = (
    f"kind = {Kind.REGISTER:d} AND area = {schema.IN_SLOT} AND sequence > 0 AND clock > 0 AND ephemeral IS 0 "
    "AND since IS NULL AND aging_since IS NULL AND expires_at IS NOT NULL AND lifetime IS NOT NULL "
    "AND timer_end IS NOT NULL AND window_length IS NULL AND lineage IS NULL"
)
_EXPIRING_COLUMNS = (*_PLAIN_COLUMNS, "expires_at", "lifetime", "timer_end")

_VALUE_COLUMN = schema.RECORD_COLUMNS.index("value")

_new_tuple = tuple.__new__  # twice as fast as the constructor of a named tuple


def read_all(
    connection: sqlite3.Connection, origins: OriginTable, offsets: ClockOffsets
) -> tuple[list[Record], list[StoredRecord]]:
    """Return the current plain values, grouped by origin, and all other records. The database must be sealed.

    Raises:
        ValueError, KeyError, TypeError: a row is damaged, or is not a valid record of this version.
    """
    values: list[Record] = []
    stored: list[StoredRecord] = []
    (origin_id,) = connection.execute("SELECT min(origin) FROM records").fetchone()
    while origin_id is not None:
        origin = origins.origin_of(origin_id)
        shared = {"origin": origin_id, "kind": int(Kind.REGISTER), "area": schema.IN_SLOT}
        for keys, *others in _read_columns(connection, _IS_PLAIN_VALUE, shared, _PLAIN_COLUMNS):
            values += map(Record, repeat(Kind.REGISTER), keys, repeat(origin), *others)
        batches = _read_columns(connection, _IS_EXPIRING_VALUE, {**shared, "ephemeral": 0}, _EXPIRING_COLUMNS)
        stored += _decode_expiring_values(origin, batches, offsets)
        (origin_id,) = connection.execute("SELECT min(origin) FROM records WHERE origin > ?", (origin_id,)).fetchone()
    rows = connection.execute(f"{schema.SELECT_WHOLE_RECORDS} WHERE NOT ({_IS_PLAIN_VALUE} OR {_IS_EXPIRING_VALUE})")
    while batch := rows.fetchmany(READ_BATCH_SIZE):
        verify_batch(batch)
        stored += [
            row_codec.decode_row(
                row[:-2], offsets, origins.origin_of, None if row[-2] is None else decode_lineage(row[-2])
            )
            for row in batch
        ]
    if connection.execute("SELECT count(*) FROM records").fetchone() != (len(values) + len(stored),):
        raise ValueError("the records are out of order")  # a search by origin stops at a row with a damaged key
    return values, stored


def _read_columns(
    connection: sqlite3.Connection, condition: str, shared: Mapping[str, object], names: Sequence[str]
) -> Iterator[list[Row]]:
    """Yield verified batches of one origin's rows, as columns. The condition must imply the `shared` values."""
    select = f"SELECT {', '.join(names)}, checksum FROM records WHERE origin = ? AND {condition}"  # noqa: S608  constants
    rows = connection.execute(select, (shared["origin"],))
    while batch := rows.fetchmany(READ_BATCH_SIZE):
        *columns, checksums = zip(*batch, strict=True)
        verify_checksums(shared, dict(zip(names, columns, strict=True)), checksums)
        yield columns


def take_batch(rows: Iterator[Row], limit: int) -> list[Row]:
    """Return the next whole rows, at most `limit`, and few enough that their values fit into any node's memory."""
    batch, size = [], 0
    for row in islice(rows, limit):
        batch.append(row)
        size += len(row[_VALUE_COLUMN] or "")
        if size >= MAX_BATCH_BYTES:
            break
    return batch


def verify_batch(rows: Sequence[Row]) -> None:
    """Raise ValueError if one of the rows from `schema.SELECT_CHECKED_RECORDS` is damaged."""
    verify_checksums({}, used_columns(rows), [row[-1] for row in rows])


def _decode_expiring_values(
    origin: Origin, batches: Iterable[list[Row]], offsets: ClockOffsets
) -> Iterator[StoredRecord]:
    """Like `row_codec.decode_row`, for batches of `_EXPIRING_COLUMNS`."""
    register, in_slot, running = Kind.REGISTER, Area.SLOT, offsets.running
    lifetimes: dict[int, int] = {}  # most keys share a few, and each integer takes 32 bytes
    for columns in batches:
        for key, sequence, clock, value, expires_at, lifetime, timer_end in zip(*columns, strict=True):
            lease = _new_tuple(Lease, (value, expires_at, False, lifetimes.setdefault(lifetime, lifetime)))
            record = Record(register, key, origin, sequence, clock, lease)
            yield _new_tuple(StoredRecord, (record, in_slot, None, timer_end - running))


def insert_records(
    connection: sqlite3.Connection, origins: OriginTable, stored: Iterable[StoredRecord], offsets: ClockOffsets
) -> None:
    """Insert or replace the rows that `row_codec.encode_row` gives. The records must have distinct dots."""
    remaining, in_slot = iter(stored), Area.SLOT
    while batch := list(islice(remaining, BATCH_SIZE)):
        values: dict[Origin, list[Record]] = defaultdict(list)
        rows: dict[Kind, list[Row]] = defaultdict(list)
        derived: list[Row] = []
        lineages: list[str] = []
        for entry in batch:
            record = entry.record
            if record.lineage is not None:
                derived.append(row_codec.encode_row(entry, offsets, origins.ensure_id))
                lineages.append(encode_lineage(record.lineage))
            elif type(record.content) in PLAIN_TYPES and entry.area is in_slot:
                values[record.origin].append(record)
            else:
                rows[record.kind].append(row_codec.encode_row(entry, offsets, origins.ensure_id))
        for records in values.values():
            insert_run(connection, origins, KeyRun(records), offsets)
        for similar in rows.values():
            columns = used_columns(similar)
            shared = _find_shared_values(columns) if len(similar) >= MIN_SHARING_ROWS else {}
            insert_columns(connection, shared, {name: columns[name] for name in columns if name not in shared})
        if derived:
            insert_columns(connection, {}, used_columns(derived), lineages)


def _find_shared_values(columns: Mapping[str, Sequence[Any]]) -> dict[str, object]:
    """Return the values that all rows have in common, as the elements that one call adds to a set do."""
    return {
        name: column[0]
        for name, column in columns.items()
        if name in _SHAREABLE_COLUMNS and column[0] == column[-1] and column.count(column[0]) == len(column)
    }


def used_columns(rows: Sequence[Row]) -> dict[str, Sequence[Any]]:
    """Return the columns of whole rows by name, without those that are NULL in all of them."""
    columns = zip(schema.RECORD_COLUMNS, zip(*rows, strict=True), strict=False)  # a checksum may follow
    return {name: column for name, column in columns if column[0] is not None or column.count(None) < len(column)}


def insert_run(connection: sqlite3.Connection, origins: OriginTable, run: KeyRun, offsets: ClockOffsets) -> None:
    """Insert or replace the rows of one origin's keys, column by column."""
    records, timer_ends = run
    shared = {"origin": origins.ensure_id(records[0].origin), "kind": int(Kind.REGISTER), "area": schema.IN_SLOT}
    columns: dict[str, Sequence[object]] = {
        "sequence": schema.pack_all([record.sequence for record in records]),
        "clock": schema.pack_all([record.clock for record in records]),
        "key": [record.slot for record in records],
        "value": [record.content for record in records],
    }
    if timer_ends:
        columns["value"], columns["expires_at"], _, columns["lifetime"] = zip(*columns["value"], strict=True)
        columns["timer_end"] = [end + offsets.running for end in timer_ends]
        shared["ephemeral"] = 0
    insert_columns(connection, shared, columns)


def insert_columns(
    connection: sqlite3.Connection,
    shared: Mapping[str, object],
    columns: Mapping[str, Sequence[Any]],
    lineages: Sequence[str] = (),
) -> None:
    """Insert or replace rows, given the values that they share and their other columns, which include `sequence`."""
    columns = {**columns, "checksum": record_checksums(shared, columns)}
    if lineages:
        columns["lineage"] = lineages
    statement = partial(_insert_statement, tuple(shared), tuple(columns))
    longest = max(map(len, filter(None, columns.get("value", ()))), default=1)
    _execute_in_parts(connection, statement, [*shared.values()], [*columns.values()], MAX_STATEMENT_BYTES // longest)


def delete_records(connection: sqlite3.Connection, origins: OriginTable, sequences: Mapping[Origin, list[int]]) -> None:
    """Delete the rows with these sequences, where they exist."""
    for origin, removed in sequences.items():
        _execute_in_parts(connection, _delete_statement, [origins.find_id(origin)], [schema.pack_all(sorted(removed))])


def _execute_in_parts(
    connection: sqlite3.Connection,
    statement: Callable[[int], str],
    shared: Sequence[object],
    columns: Sequence[Sequence[object]],
    max_rows: int = MAX_PARAMETERS,
) -> None:
    """Rows are padded to a power of two with the unused sequence 0, so that SQLite compiles few statements."""
    is_old = connection.getlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER) < 2 * MAX_PARAMETERS
    width = len(columns)
    max_rows = min(max(max_rows, 1), (_OLD_MAX_PARAMETERS if is_old else MAX_PARAMETERS) // width)
    part_size = width << (max_rows.bit_length() - 1)
    values = chain.from_iterable(zip(*columns, strict=True))
    while part := list(islice(values, part_size)):
        rows = 1 << (len(part) // width - 1).bit_length()
        connection.execute(statement(rows), [*shared, *part, *[0] * (rows * width - len(part))])


@lru_cache
def _delete_statement(rows: int) -> str:
    return f"DELETE FROM records WHERE origin = ? AND sequence IN ({', '.join('?' * rows)})"  # noqa: S608  constants


@lru_cache
def _insert_statement(shared: tuple[str, ...], columns: tuple[str, ...], rows: int) -> str:
    row = f"({', '.join('?' * len(columns))})"
    return (
        f"INSERT OR REPLACE INTO records ({', '.join(shared + columns)}) SELECT {'?, ' * len(shared)}* "  # noqa: S608  constants
        f"FROM (VALUES {', '.join([row] * rows)}) WHERE column{columns.index('sequence') + 1}"
    )
