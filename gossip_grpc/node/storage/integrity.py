"""Verifies the checksums of a database, and adds them to the rows that a release without checksums has written.

Such a release can run on any database after a rollback. It ignores the checksums, and leaves these traces:

| table | its checksums are | afterwards |
| --- | --- | --- |
| `records` | a column | replaced rows have none, and the rest are still valid |
| `origins` | a column | they are outdated, because rows are updated in place |
| `meta` | further rows | they are outdated |

Each of its commits also writes the row `clock_reserve` of `meta`, which this release deletes once all rows have a
checksum. Without that row a database is *sealed*: a missing checksum is then damage, like a wrong one.
"""

import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import closing

from gossip_grpc.node.storage import origin_table, schema
from gossip_grpc.node.storage.checksums import checksum_of, record_checksums
from gossip_grpc.node.storage.lineages import add_lineage_column, verify_lineages
from gossip_grpc.node.storage.received_events import RECEIVED_EVENTS_ROW
from gossip_grpc.node.storage.record_rows import BATCH_SIZE, READ_BATCH_SIZE, take_batch, used_columns, verify_batch
from gossip_grpc.node.storage.schema import CHECKSUM_SUFFIX, Head, Row

_UNSEALED_ROW = "clock_reserve"
_HEAD_CHECKSUM = "checksum"
_LOG_MARKER = "includes_log"  # log_marker.py compares it with a row that has a checksum


def verify_metadata(connection: sqlite3.Connection) -> None:
    """Verify the tables `meta` and `origins`. Raises ValueError if a row is damaged."""
    if not is_sealed(connection):
        return
    meta = dict(connection.execute("SELECT name, value FROM meta"))
    meta.pop(_LOG_MARKER, None)
    for name in [name for name in meta if str(name).endswith(CHECKSUM_SUFFIX)]:
        if meta.pop(name) != checksum_of(meta.pop(name.removesuffix(CHECKSUM_SUFFIX), None)):
            raise ValueError(f"meta.{name} does not match")
    if meta.pop(_HEAD_CHECKSUM, None) != checksum_of(*sorted(meta.items())):
        raise ValueError("the checksum of the table meta does not match")
    for *row, checksum in connection.execute(f"SELECT {origin_table.ORIGIN_COLUMNS}, checksum FROM origins"):  # noqa: S608  a constant
        if checksum != checksum_of(*row):
            raise ValueError("the checksum of an origin does not match")


def verify_records(connection: sqlite3.Connection) -> None:
    """Verify the table `records`. Raises ValueError if a row is damaged."""
    if not (sealed := is_sealed(connection)) and not _has_checksum_column(connection):
        return
    rows = connection.execute(f"{schema.SELECT_CHECKED_RECORDS} {'' if sealed else 'WHERE checksum NOT NULL'}")
    while batch := take_batch(rows, READ_BATCH_SIZE):
        verify_batch(batch)
    verify_lineages(connection)


def seal(connection: sqlite3.Connection) -> None:
    """Give every row of a database in the current format a checksum. After a crash, the next call continues."""
    if not is_sealed(connection):
        _add_checksums(connection)
    add_lineage_column(connection)


def _add_checksums(connection: sqlite3.Connection) -> None:
    with connection:
        connection.execute("BEGIN IMMEDIATE")
        for table in () if _has_checksum_column(connection) else ("records", "origins"):
            connection.execute(f"ALTER TABLE {table} ADD COLUMN checksum INTEGER")
    for batch in iter_batches(connection, "checksum IS NULL"):
        with connection:  # one transaction would need a log as large as the database
            connection.execute("BEGIN IMMEDIATE")
            update_checksums(connection, batch)
    with connection:
        connection.execute("BEGIN IMMEDIATE")
        _seal_metadata(connection)


def iter_batches(connection: sqlite3.Connection, condition: str) -> Iterator[Sequence[Row]]:
    """Yield the records that meet an SQL condition. The caller may change each batch's rows."""
    select = f"{schema.SELECT_RECORDS} WHERE (origin, sequence) > (?, ?) AND {condition} ORDER BY 1, 2"
    last: Row = (-(2**63), 0)
    while True:
        with closing(connection.execute(select, last)) as rows:
            batch = take_batch(rows, BATCH_SIZE)
        if not batch:
            return
        yield batch
        last = batch[-1][:2]


def update_checksums(connection: sqlite3.Connection, batch: Sequence[Row]) -> None:
    """Give some records the checksums of their present columns."""
    checksums = record_checksums({}, used_columns(batch))
    connection.executemany(
        "UPDATE records SET checksum = ? WHERE origin = ? AND sequence = ?",
        [(checksum, *row[:2]) for checksum, row in zip(checksums, batch, strict=True)],
    )


def _seal_metadata(connection: sqlite3.Connection) -> None:
    origins = connection.execute(f"SELECT {origin_table.ORIGIN_COLUMNS} FROM origins").fetchall()  # noqa: S608  a constant
    connection.executemany(
        "UPDATE origins SET checksum = ? WHERE id = ?", [(checksum_of(*row), row[0]) for row in origins]
    )
    outdated = (_UNSEALED_ROW, RECEIVED_EVENTS_ROW)  # that release has received events without recording them
    connection.execute("DELETE FROM meta WHERE name IN (?, ?) OR name LIKE '%checksum'", outdated)
    for name, value in connection.execute("SELECT name, value FROM meta").fetchall():
        if name not in (*Head._fields, _LOG_MARKER):
            schema.write_meta(connection, name, value)
    schema.write_head(connection, schema.read_head(connection))


def is_sealed(connection: sqlite3.Connection) -> bool:
    """Whether every row has a checksum, and no release without them has written since."""
    return connection.execute("SELECT 1 FROM meta WHERE name = ?", (_UNSEALED_ROW,)).fetchone() is None


def _has_checksum_column(connection: sqlite3.Connection) -> bool:
    return any(column[1] == "checksum" for column in connection.execute("PRAGMA table_info(records)").fetchall())
