"""Opens SQLite connections: durable ones for writing, and read-only ones that are safe while a node is running."""

import contextlib
import os
import sqlite3
from collections.abc import Iterator
from pathlib import Path

from gossip_grpc.common import paths
from gossip_grpc.common.platforms.files import SQLITE_VFS_WITHOUT_LOCKS, sqlite_uri
from gossip_grpc.errors import ConfigError
from gossip_grpc.node.storage.files import new_file
from gossip_grpc.node.storage.log_frames import has_unusable_header

PAGE_BYTES = 1024
"""SQLite's page size. A commit writes at least one page of each table, so the default of 4096 wears the disk more."""


def check_sqlite_version() -> None:
    """Raise ConfigError if Python's SQLite lacks upserts or window functions."""
    if sqlite3.sqlite_version_info < (3, 25):
        raise ConfigError(
            f"the node needs SQLite 3.25 or newer, but this Python has {sqlite3.sqlite_version}; upgrade SQLite, or "
            "use the Debian package or the image"
        )


@contextlib.contextmanager
def new_database(path: Path) -> Iterator[sqlite3.Connection]:
    """Create a database atomically: it appears at `path` only when it is complete."""
    with new_file(path) as new, contextlib.closing(sqlite3.connect(new, isolation_level=None)) as connection:
        connection.execute(f"PRAGMA page_size = {PAGE_BYTES}")
        yield connection


def wal_path(database: Path, suffix: str = "-wal") -> Path:
    """The path of a database's write-ahead log. SQLite keeps it next to the target of a symbolic link."""
    return Path(os.path.realpath(database) + suffix)


def connect(path: Path) -> sqlite3.Connection:
    """Open a connection for writing, whose commits are durable when they return."""
    connection = sqlite3.connect(path, isolation_level=None, check_same_thread=False, timeout=10)
    with closed_on_failure(connection):
        set_journal_mode(connection, "wal")
        connection.execute("PRAGMA synchronous = FULL")
        connection.execute("PRAGMA fullfsync = ON")  # flushes the drive's cache on macOS, and has no effect elsewhere
        connection.execute("PRAGMA secure_delete = ON")  # or free pages would keep deleted values
        # A statement with many rows has a journal of its own, and a container may have no directory for that file.
        connection.execute("PRAGMA temp_store = MEMORY")
    return connection


@contextlib.contextmanager
def closed_on_failure(connection: sqlite3.Connection) -> Iterator[None]:
    """Close the connection on an error. Otherwise it would hold its locks while the exception is referenced."""
    try:
        yield
    except BaseException:
        connection.close()
        raise


def set_journal_mode(connection: sqlite3.Connection, mode: str) -> None:
    """Set the journal mode to `wal` or `delete`. SQLite reports a refusal only in its result, so check that."""
    (found,) = connection.execute(f"PRAGMA journal_mode = {mode}").fetchone()
    if found != mode:
        raise sqlite3.NotSupportedError(f"SQLite uses journal mode {found} instead of {mode}; use a local disk")


def connect_to_read(path: Path) -> sqlite3.Connection:
    """Open a read-only connection that changes no files, and is safe while a node is running."""
    log, index = wal_path(path), wal_path(path, "-shm")
    # Without a write-ahead log, no node is running. SQLite would then leave a new log behind, unless it is told that
    # the file is immutable.
    has_log = paths.exists(log) and not has_unusable_header(log)
    mode = "mode=ro" if has_log else "immutable=1"
    if has_log and paths.exists(index):  # SQLite would rebuild a killed node's index, which `lacks_commits` needs
        mode += "&readonly_shm=1"
    # SQLite shares the log's index with other processes through a file. A snapshot of a killed node's volume may lack
    # that file and be read-only. No other process uses it then, so SQLite can keep the index in memory.
    is_exclusive = has_log and not paths.exists(index) and not os.access(log.parent, os.W_OK)
    uri = f"{sqlite_uri(path)}?{mode}{f'&vfs={SQLITE_VFS_WITHOUT_LOCKS}' if is_exclusive else ''}"
    connection = sqlite3.connect(uri, uri=True, isolation_level=None, timeout=10)
    if is_exclusive:
        connection.execute("PRAGMA locking_mode = EXCLUSIVE")
    return connection
