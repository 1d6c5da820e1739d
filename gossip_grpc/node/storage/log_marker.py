"""Tells whether a node's database has been separated from its write-ahead log. checkpoints.py explains the marker."""

import sqlite3
from pathlib import Path

from gossip_grpc.common import paths
from gossip_grpc.node.storage import schema
from gossip_grpc.node.storage.log_frames import has_unusable_header

MIN_PAGE_BYTES = 512
"""SQLite's smallest page size. The size of every intact database is a multiple of it."""

COPIED_SCHEMA_VERSION = 1
"""SQLite's count of schema changes in a new file from `sqlite3 .backup`, which otherwise looks like a bare state.db."""

_JOURNAL_MODE_BYTE = 18
"""A field of SQLite's header, which is 2 in a node's own database, and 1 in a backup."""

_LOG_MAGIC, _LOG_HEADER_BYTES = b"\x37\x7f\x06", 32

_LOG_START_ROW = "log_start"


def is_without_log(database: Path, log: Path) -> bool:
    """Whether a node has used a database, and no log with contents lies beside it."""
    with database.open("rb") as file:
        file.seek(_JOURNAL_MODE_BYTE)
        return file.read(1) == b"\x02" and not has_frames(log)


def has_frames(log: Path) -> bool:
    """Whether a log has any contents. A program that merely looks at a database can leave an empty one."""
    if not paths.is_file(log) or has_unusable_header(log):
        return False
    with log.open("rb") as file:
        start = file.read(_LOG_HEADER_BYTES + MIN_PAGE_BYTES)
    return start.startswith(_LOG_MAGIC) and len(start) == _LOG_HEADER_BYTES + MIN_PAGE_BYTES


def is_complete_copy(connection: sqlite3.Connection) -> bool:
    """Whether a database was copied or merged together with its log."""
    return has_log_marker(connection) or _is_new_copy(connection)


def mark_in_use(connection: sqlite3.Connection) -> None:
    """Keep `is_complete_copy` from taking a node's database for the copy that it once was."""
    if _is_new_copy(connection):
        connection.execute(f"PRAGMA schema_version = {COPIED_SCHEMA_VERSION + 1}")


def _is_new_copy(connection: sqlite3.Connection) -> bool:
    return bool(connection.execute("PRAGMA schema_version").fetchone()[0] == COPIED_SCHEMA_VERSION)


def has_log_marker(connection: sqlite3.Connection) -> bool:
    meta = dict(connection.execute("SELECT name, value FROM meta"))
    return "includes_log" in meta and meta["includes_log"] == meta.get("sequence_reserve")


def write_log_marker(connection: sqlite3.Connection) -> None:
    """Call this again when the sequence reserve changes.

    After a crash and a rollback, an older release merges the marker into `state.db`. Its start also raises the reserve,
    which invalidates the marker.
    """
    connection.execute("REPLACE INTO meta SELECT 'includes_log', value FROM meta WHERE name = 'sequence_reserve'")


def remove_log_marker(connection: sqlite3.Connection) -> None:
    """Also call this on a database that an older release may run on, because that release would keep the marker."""
    connection.execute("DELETE FROM meta WHERE name = 'includes_log'")


def write_log_start(connection: sqlite3.Connection) -> None:
    """Record the running time that `state.db` has reached by a complete checkpoint. The log fits no older database."""
    schema.write_meta(connection, _LOG_START_ROW, str(schema.read_head(connection).running_milliseconds))


def read_log_start(connection: sqlite3.Connection) -> int:
    row = connection.execute("SELECT value FROM meta WHERE name = ?", (_LOG_START_ROW,)).fetchone()
    return int(row[0]) if row else 0
