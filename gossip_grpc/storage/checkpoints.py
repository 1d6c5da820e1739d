"""Merges the write-ahead log into a node's database, in such a way that a copy shows whether it lacks its log.

The node removes a marker before each checkpoint, and writes it again afterwards. So the marker is always in the log,
and never in `state.db` itself. A database that has the marker was therefore read with its log, whichever tool has
copied or merged the two.
"""

from __future__ import annotations

import sqlite3
from contextlib import suppress
from pathlib import Path

CHECKPOINT_BYTES = 4 << 20
"""The size of the write-ahead log that triggers a checkpoint."""


class Checkpoints:
    """Takes over the checkpoints of a connection from SQLite. A failed one is repeated after the next commit."""

    def __init__(self, connection: sqlite3.Connection, log: Path) -> None:
        self._connection = connection
        self._log = log
        self._due_bytes = CHECKPOINT_BYTES
        connection.execute("PRAGMA wal_autocheckpoint = 0")
        # SQLite reuses the file, so only with this limit does a larger file mean a longer log.
        connection.execute(f"PRAGMA journal_size_limit = {CHECKPOINT_BYTES}")

    def merge_log_if_due(self, log_bytes: int) -> None:
        if log_bytes > self._due_bytes:
            self.merge_log()

    def merge_log(self) -> None:
        with suppress(sqlite3.Error):  # on a full disk, the checkpoint may make room
            remove_log_marker(self._connection)
        with suppress(sqlite3.Error, OSError):
            self._connection.execute("PRAGMA wal_checkpoint(PASSIVE)")
            write_log_marker(self._connection)
            size = self._log.stat().st_size  # a reader, such as a backup, keeps the log from starting over
            self._due_bytes = CHECKPOINT_BYTES + (size if size > CHECKPOINT_BYTES else 0)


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
