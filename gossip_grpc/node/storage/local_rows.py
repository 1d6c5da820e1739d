"""Keeps `Store.local_rows` in a table of their own, which is created with its first row.

Release 0.13.0 leaves a table that it does not know as it is, so this needs no new disk format.
"""

import sqlite3
from collections.abc import Mapping

from gossip_grpc.node.storage.checksums import checksum_of

_CREATE = (
    "CREATE TABLE IF NOT EXISTS local_rows (name TEXT PRIMARY KEY, value BLOB NOT NULL, checksum INTEGER NOT NULL)"
)


def write_local_rows(connection: sqlite3.Connection, rows: Mapping[str, bytes | None]) -> None:
    """Replace rows, and delete those whose value is None. Call this within a transaction."""
    connection.execute(_CREATE)
    connection.executemany(
        "DELETE FROM local_rows WHERE name = ?", [(name,) for name, value in rows.items() if value is None]
    )
    connection.executemany(
        "REPLACE INTO local_rows VALUES (?, ?, ?)",
        [(name, value, checksum_of(name, value)) for name, value in rows.items() if value is not None],
    )


def read_local_rows(connection: sqlite3.Connection) -> dict[str, bytes]:
    """Return all rows. Raises ValueError if one is damaged."""
    if connection.execute("SELECT 1 FROM sqlite_schema WHERE name = 'local_rows'").fetchone() is None:
        return {}
    rows = connection.execute("SELECT name, value, checksum FROM local_rows").fetchall()
    if any(checksum != checksum_of(name, value) for name, value, checksum in rows):
        raise ValueError("the checksum of a row of the table local_rows does not match")
    return {name: value for name, value, _ in rows}


def drop_local_rows(connection: sqlite3.Connection) -> None:
    """Delete all rows, because the database now belongs to another node."""
    connection.execute("DROP TABLE IF EXISTS local_rows")
