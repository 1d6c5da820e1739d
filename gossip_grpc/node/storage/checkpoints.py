"""Merges the write-ahead log into a node's database, in such a way that a copy shows whether it lacks its log.

The node removes a marker before each checkpoint, and writes it again afterwards. So the marker is always in the log,
and never in `state.db` itself. A database that has the marker was therefore read with its log, whichever tool has
copied or merged the two.

Another program's checkpoint moves the marker into `state.db`. The node notices that by the file's modification time,
and runs a checkpoint of its own before it acknowledges the next write.
"""

import os
import sqlite3
from contextlib import suppress

from gossip_grpc.node.storage.data_directory import Directory
from gossip_grpc.node.storage.log_marker import remove_log_marker, write_log_marker, write_log_start

CHECKPOINT_BYTES = 4 << 20
"""The size of the write-ahead log that triggers a checkpoint."""


class Checkpoints:
    """Takes over the checkpoints of a connection from SQLite. A failed one is repeated after the next commit."""

    def __init__(self, connection: sqlite3.Connection, directory: Directory) -> None:
        self._connection = connection
        self._directory = directory
        self._merged_at: int | None = None  # the modification time of a database that is known to lack the marker
        self._due_bytes = CHECKPOINT_BYTES
        connection.execute("PRAGMA wal_autocheckpoint = 0")
        # SQLite reuses the file, so only with this limit does a larger file mean a longer log.
        connection.execute(f"PRAGMA journal_size_limit = {CHECKPOINT_BYTES}")

    def merge_log_if_due(self) -> None:
        """Call this after `Directory.verify_files`."""
        if self._directory.log_bytes > self._due_bytes or self._directory.database_modified_at != self._merged_at:
            self.merge_log()

    def merge_log(self) -> None:
        database = self._directory.database
        with suppress(sqlite3.Error):  # on a full disk, the checkpoint may make room
            remove_log_marker(self._connection)
        with suppress(sqlite3.Error, OSError):
            may_have_marker = database.stat().st_mtime_ns != self._merged_at
            is_busy, frames, merged = self._connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchone()
            if may_have_marker and (is_busy or merged < frames):
                return  # a reader keeps the marker in the database
            found = database.stat()
            with suppress(OSError):  # file times are coarse, and a write in the same tick must change this one too
                os.utime(database, ns=(found.st_atime_ns, found.st_mtime_ns - 1))
            self._merged_at = database.stat().st_mtime_ns
            with self._connection:
                self._connection.execute("BEGIN IMMEDIATE")
                write_log_marker(self._connection)
                if not is_busy and merged == frames:
                    write_log_start(self._connection)
            size = self._directory.log.stat().st_size  # a reader, such as a backup, keeps the log from starting over
            self._due_bytes = CHECKPOINT_BYTES + (size if size > CHECKPOINT_BYTES else 0)
