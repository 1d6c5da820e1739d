"""Checks a backup, and reads it from a file or a pipe, with or without gzip."""

import contextlib
import gzip
import os
import shutil
import sqlite3
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO

from gossip_grpc.common import paths
from gossip_grpc.common.input_files import rewind_stream
from gossip_grpc.errors import ConfigError
from gossip_grpc.node.storage import schema
from gossip_grpc.node.storage.connections import connect_to_read, wal_path
from gossip_grpc.node.storage.data_directory import DATABASE, LOCK
from gossip_grpc.node.storage.database_checks import check_database, check_log_matches, has_lost_commits
from gossip_grpc.node.storage.disk_errors import UnusableDatabaseError, unreadable_error
from gossip_grpc.node.storage.log_frames import verify_log
from gossip_grpc.node.storage.log_marker import MIN_PAGE_BYTES, has_frames, is_complete_copy, is_without_log
from gossip_grpc.node.storage.promises import read_promise
from gossip_grpc.node.storage.schema import Head

_GZIP_MAGIC = b"\x1f\x8b"
_COMPRESSORS = {_GZIP_MAGIC: "gzip", b"\x28\xb5\x2f\xfd": "zstd", b"\xfd7zXZ": "xz", b"BZh": "bzip2"}

_DAMAGED_BACKUP_ADVICE = "copy the backup again, or use another one"

_SQLITE_MAGIC = b"SQLite format 3\x00"
_HEADER_BYTES = 100
_APPLICATION_ID_BYTES = slice(68, 72)

_COPY_BYTES = 1 << 20


def check_backup(backup: Path, name: str) -> Head:
    """Like `check_database`, but errors give advice for a backup instead of a node's own database."""
    check_log_matches(backup, name)
    try:
        head = check_database(backup, name)
        if backup.stat().st_size % MIN_PAGE_BYTES:  # SQLite pads the last page with zeros
            raise unreadable_error(name, backup, "it is truncated")
    except ConfigError as error:
        if program := _detect_compression(backup):
            error.args = (f"{name}: {backup} is compressed; unpack it with `{program} -d` first",)
        elif isinstance(error, UnusableDatabaseError):
            error.args = (f"{error.problem}; {_DAMAGED_BACKUP_ADVICE}",)
        raise
    return head


def check_log(database: Path, label: str, head: Head, *, allow_missing: bool) -> str:
    """Check that a node's own `state.db` has not been separated from its log. Returns a warning if that is unknown.

    Raises:
        ConfigError: it has, and `allow_missing` is false; or the log is damaged.
    """
    has_log = has_frames(log := wal_path(database))
    try:
        verify_log(log)
    except ValueError as error:
        if allow_missing:
            return f"{label} lacks some of the writes that were in its log"
        raise ConfigError(
            f"FILE: {label} is damaged ({error}). Copy the files again, or add --without-log to restore the writes "
            "before the damage"
        ) from error
    if has_log and has_lost_commits(database):  # no error, since a copy can cause this too
        return f"{label} lacks its last writes: its log is damaged, or was copied before they were made"
    if not is_without_log(database, log):
        return ""
    with contextlib.closing(connect_to_read(database)) as connection:
        is_complete = is_complete_copy(connection)
    # A node's first commit reserves sequences, so without any the database has not even that commit.
    if not (is_complete or (head.closed and head.sequence_reserve)):
        if allow_missing:
            return f"{label} lacks the writes that were in its log"
        raise ConfigError(
            f"FILE: {label} is the {DATABASE} of a node that was running or killed, and its latest writes are in "
            f"{DATABASE}-wal, which is missing or empty. Copy both files into one directory, and pass the path "
            f"of {DATABASE}. If the log is lost, add --without-log"
        )
    if paths.exists(wal_path(database).with_name(LOCK)) and label == str(database):
        return ""  # still in its data directory, where SQLite has removed the log
    # Up to 0.8.0, a node recorded its start only in the log, and a restored database looked like a copy.
    return (
        f"{label} is a node's {DATABASE} without a log. If its directory has a {DATABASE}-wal, the latest "
        "writes are missing; start again with both files"
    )


def describe_held_writes(database: Path, label: str, prefix: str = "") -> str:
    """Return a warning if a voter held conditional writes under a prefix without having stored them; otherwise empty.

    One database cannot tell whether a quorum chose them. If none did, restoring them could contradict a later write.
    """
    try:
        with contextlib.closing(connect_to_read(database)) as connection:
            connection.execute("BEGIN")  # the node may be running
            records = read_promise(connection, schema.read_head(connection)).held.records
    except (sqlite3.Error, ValueError) as error:  # the data is still worth restoring
        return f"{label} may lack the last conditional writes: {error}"
    if not (keys := sorted(record.slot for record in records if record.slot.startswith(prefix))):
        return ""
    return (
        f"{label} has a vote, but no outcome, for writes to {', '.join(map(repr, keys))}. These writes are left "
        "out, although they may have been acknowledged. Prefer the database of the deciding member, or check these keys"
    )


def _detect_compression(path: Path) -> str | None:
    """Return the name of the program that has compressed a file, if any."""
    if not (paths.is_file(path) and os.access(path, os.R_OK)):
        return None
    with path.open("rb") as file:
        start = file.read(max(map(len, _COMPRESSORS)))
    return next((program for magic, program in _COMPRESSORS.items() if start.startswith(magic)), None)


@contextlib.contextmanager
def open_backup(backup: Path | IO[bytes], inspect: Callable[[Path, Head], None]) -> Iterator[Path | IO[bytes]]:
    """Yield the checked path of a database that SQLite can read in place, or else a stream.

    Args:
        inspect: receives such a database, for further checks.
    """
    if not isinstance(backup, Path):
        yield backup
        return
    try:
        file = backup.open("rb")
    except OSError as error:
        raise ConfigError(f"FILE: {backup} cannot be opened: {(error.strerror or str(error)).lower()}") from error
    with file:
        if not paths.is_file(backup) or file.peek(len(_GZIP_MAGIC)).startswith(_GZIP_MAGIC):
            yield file
            return
    inspect(backup, check_backup(backup, "FILE"))
    yield backup


def copy_with_log(source: Path, target: Path) -> None:
    """Copy a database with its write-ahead log, because a backup may be a copy of a killed node's files."""
    with (
        contextlib.closing(connect_to_read(source)) as original,
        contextlib.closing(sqlite3.connect(target, isolation_level=None)) as copy,
    ):
        original.backup(copy)


def unpack_stream(stream: IO[bytes], target: Path, label: str) -> Head:
    """Write a stream directly to the new database, so that a restore needs no space elsewhere, and check it."""
    start = stream.read(len(_GZIP_MAGIC))
    whole = rewind_stream(start, stream)
    unpacked = gzip.GzipFile(fileobj=whole) if start == _GZIP_MAGIC else whole
    try:
        with target.open("wb") as file:
            file.write(header := unpacked.read(_HEADER_BYTES))
            if header.startswith(_SQLITE_MAGIC) and len(header) == _HEADER_BYTES:  # a wrong file must not fill the disk
                if int.from_bytes(header[_APPLICATION_ID_BYTES]) != schema.APPLICATION_ID:
                    raise ConfigError(f"FILE: {label} is another program's database; {_DAMAGED_BACKUP_ADVICE}")
                shutil.copyfileobj(unpacked, file, _COPY_BYTES)
    except (gzip.BadGzipFile, EOFError, zlib.error) as error:
        raise ConfigError(f"FILE: {label} is damaged (gzip: {error}); {_DAMAGED_BACKUP_ADVICE}") from error
    try:
        return check_backup(target, "FILE")
    except ConfigError as error:
        error.args = (str(error).replace(str(target), label),)
        raise
