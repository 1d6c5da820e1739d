"""Backs up a running node, restores a backup into a data directory, and shows the contents of either."""

import contextlib
import os
import shutil
import sqlite3
import tempfile
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import IO, NamedTuple

from gossip_grpc.common import paths
from gossip_grpc.common.platforms.permissions import give_to_directory_owner
from gossip_grpc.core.crdt.counter.share_tables import ShareTables
from gossip_grpc.core.model.changes import Area, ChangeLog, DiskChanges, OriginState, StoredRecord
from gossip_grpc.core.model.limits import RESERVED_PREFIX
from gossip_grpc.core.model.records import RELEASED, Kind, Origin
from gossip_grpc.core.replica.usage import Usage
from gossip_grpc.errors import ConfigError, LocalError, Reason
from gossip_grpc.node.storage import (
    files,
    migrations,
    row_codec,
    schema,
)
from gossip_grpc.node.storage.backup_files import (
    check_backup,
    check_log,
    copy_with_log,
    describe_held_writes,
    open_backup,
    unpack_stream,
)
from gossip_grpc.node.storage.connections import connect_to_read, set_journal_mode, wal_path
from gossip_grpc.node.storage.data_directory import DATABASE, check_nothing_is_missing
from gossip_grpc.node.storage.database_checks import check_database, check_with_log
from gossip_grpc.node.storage.disk_errors import (
    UnusableDatabaseError,
    describe_error,
    describe_path_error,
    unreadable_error,
)
from gossip_grpc.node.storage.live_rows import copy_rows, without_superseded_value
from gossip_grpc.node.storage.local_rows import drop_local_rows
from gossip_grpc.node.storage.log_marker import COPIED_SCHEMA_VERSION, remove_log_marker
from gossip_grpc.node.storage.origin_table import OriginTable
from gossip_grpc.node.storage.record_rows import insert_records
from gossip_grpc.node.storage.restore_marker import claim_directory
from gossip_grpc.node.storage.row_codec import ClockOffsets
from gossip_grpc.node.storage.schema import Head

_TMPDIR_ADVICE = (
    "; without room in a data directory, the node writes the copy to a temporary file: set the node's TMPDIR to a "
    "writable directory with enough space for all its data"
)

_WRITE_RESERVE_BYTES = 128 << 20
"""The space that a copy should leave in a data directory for the writes during a backup."""


class DatabaseSummary(NamedTuple):
    """A summary of the contents of a database.

    Attributes:
        format: the version of its schema.
        head: the node that it belongs to.
        counts: the number of current records of each kind, without tombstones.
        tombstones: the number of tombstones, including superseded ones.
        guards: the number of superseded writes that are retained until they are settled.
        file_bytes: the size of the database and its write-ahead log.
    """

    path: Path
    format: int
    head: Head
    origins: dict[Origin, OriginState]
    counts: dict[Kind, int]
    tombstones: int
    guards: int
    file_bytes: int


def copy_database(source: Path) -> Path:
    """Take a consistent copy of a database that is in use. Returns the path of the copy.

    Raises:
        LocalError: the copy cannot be written, or is damaged.
    """
    with _temporary_file(_choose_copy_directory(source)) as target:
        with contextlib.closing(sqlite3.connect(target, isolation_level=None, timeout=10)) as copy:
            copy_rows(source, copy)
            remove_log_marker(copy)
        _verify_copy(target)
        return target


def _verify_copy(copy: Path) -> None:
    """Fail if the database has been damaged since the node's start, which is the only time that the node reads it."""
    try:
        check_database(copy, "FILE")
    except ConfigError as error:
        problem = error.problem if isinstance(error, UnusableDatabaseError) else str(error)
        raise LocalError(
            f"{problem.replace(f'FILE: {copy}', 'the copy of the database')}, so there is no backup. Use another node, "
            f"and replace the disk of this one. If it is the only node, move its {DATABASE} away while it runs, "
            "so that it makes the backup from its memory",
            reason=Reason.DISK_FAILED,
        ) from error


def write_snapshot(cluster: str, changes: DiskChanges, wall_offset: float) -> Path:
    """Write the state of a node without a data directory to a temporary database, and return its path.

    Raises:
        LocalError: the file cannot be written.
    """
    node_id, generation = changes.origin
    with (
        _temporary_file(None) as target,
        contextlib.closing(sqlite3.connect(target, isolation_level=None)) as connection,
    ):
        connection.execute("BEGIN")
        head = Head(cluster, node_id, generation, changes.clock, changes.sequence)
        schema.create_tables(connection, head)
        origins = OriginTable(connection)
        for origin, state in changes.origins.items():
            origins.write(origin, state)
        stored = map(without_superseded_value, changes.stored)
        insert_records(connection, origins, stored, ClockOffsets(wall_offset, -changes.now))
        connection.execute("COMMIT")
        return target


def _choose_copy_directory(database: Path) -> Path | None:
    """Return the database's own directory, or None for the temporary one if the copy would crowd out the node's writes.

    The temporary directory comes second because it may be in memory, or missing in a container.
    """
    try:
        size = sum(path.stat().st_size for path in (database, wal_path(database)) if paths.exists(path))
        free = shutil.disk_usage(database.parent).free
    except OSError:  # the copy fails too, and reports the cause
        return database.parent
    if free >= size + _WRITE_RESERVE_BYTES:
        return database.parent
    with contextlib.suppress(OSError):
        if shutil.disk_usage(tempfile.gettempdir()).free > max(free, size):
            return None
    return database.parent if free >= size else None


@contextlib.contextmanager
def _temporary_file(directory: Path | None) -> Iterator[Path]:
    """Create a temporary file for a copy, and delete it if the copy fails."""
    try:
        path = files.create_temporary(directory or Path(tempfile.gettempdir()))
        try:
            yield path
        except BaseException:
            path.unlink()
            raise
    except (OSError, sqlite3.Error) as error:
        problem = f"the copy cannot be made: {describe_error(error)}{'' if directory else _TMPDIR_ADVICE}"
        raise LocalError(problem, reason=Reason.DISK_FAILED) from error


def check_directory(directory: Path, cluster: str, node_id: str, warn: Callable[[str], None] = lambda _: None) -> None:
    """Check that a node could use the database of a data directory. Read-only, and safe while a node is running.

    A directory that this user cannot read gets only a warning, because the node may run as another user.

    Raises:
        ConfigError: the node would reject the database.
    """
    if os.access(directory, os.X_OK):
        check_nothing_is_missing(directory)
    database = directory / DATABASE
    if os.access(database, os.R_OK):
        check_with_log(database, "data_dir", cluster=cluster, node_id=node_id)
    elif os.access(database, os.F_OK) or (os.access(directory, os.F_OK) and not os.access(directory, os.X_OK)):
        warn(f"data_dir: {directory} was not checked, because this user cannot read it; run this as the node's user")


def restore(
    backup: Path | IO[bytes],
    directory: Path,
    node_id: str | None = None,
    cluster: str | None = None,
    on_termination: Callable[[Callable[[], None]], contextlib.AbstractContextManager[object]] = contextlib.nullcontext,
    *,
    allow_missing_log: bool = False,
    warn: Callable[[str], None] = lambda _: None,
) -> Head:
    """Restore a backup into a directory without a database. A node that starts there begins a new generation.

    Args:
        backup: a file or a pipe, which may be compressed with gzip.
        node_id: the ID of the node that will use the directory; None keeps the backup's.
        cluster: the name of its cluster; None keeps the backup's. For another cluster, the members are removed.
        on_termination: returns a context in which a fatal signal calls the given function, which deletes partial files.
        allow_missing_log: whether to accept a node's database whose write-ahead log is lost.
        warn: receives the reason why the result may lack writes.

    Raises:
        ConfigError: the backup is damaged, or the directory has a database or is not writable. Nothing was changed.
    """
    label = str(backup) if isinstance(backup, Path) else "standard input"

    def require_log(database: Path, head: Head) -> None:
        if doubt := check_log(database, label, head, allow_missing=allow_missing_log):
            warn(doubt)

    try:
        with (
            open_backup(backup, require_log) as source,
            claim_directory(directory),
            on_termination(partial(files.delete_temporaries, directory)),
            files.new_file(directory / DATABASE) as new,
        ):
            if isinstance(source, Path):
                copy_with_log(source, new)
            else:
                require_log(new, unpack_stream(source, new, label))
            if doubt := describe_held_writes(new, label):
                warn(doubt)
            head = _assign_owner(new, node_id, cluster)
            give_to_directory_owner(new)  # systemd corrects the owner of a file only if that of its directory is wrong
            return head
    except (OSError, sqlite3.Error) as error:
        raise ConfigError(f"data_dir: {describe_path_error(directory, error)}") from error


def _assign_owner(database: Path, node_id: str | None, cluster: str | None) -> Head:
    with contextlib.closing(sqlite3.connect(database, isolation_level=None)) as connection:
        set_journal_mode(connection, "delete")
        connection.execute("BEGIN IMMEDIATE")
        original = schema.read_head(connection)
        head = original._replace(
            node_id=node_id or original.node_id, cluster=cluster or original.cluster, restored=True
        )
        if (head.node_id, head.cluster) != (original.node_id, original.cluster):
            drop_local_rows(connection)
        if head.cluster != original.cluster:
            schema.forget_members(connection)
            # Instances, their maintenance and locks belong to the old cluster's machines.
            reserved = Kind.REGISTER, RESERVED_PREFIX, chr(ord(RESERVED_PREFIX) + 1)
            connection.execute("DELETE FROM records WHERE kind = ? AND key >= ? AND key < ?", reserved)
        schema.write_head(connection, head)
        remove_log_marker(connection)
        connection.execute("COMMIT")
        connection.execute(f"PRAGMA schema_version = {COPIED_SCHEMA_VERSION + 1}")  # see `check_log`
    return head


@contextlib.contextmanager
def _open_snapshot(path: Path) -> Iterator[sqlite3.Connection]:
    """Open a consistent read-only view of a validated database, migrated in memory if its format is older."""
    try:
        with contextlib.closing(connect_to_read(path)) as connection:
            if schema.version_of(connection) == schema.DISK_FORMAT:
                connection.execute("BEGIN")
                yield connection
                return
            with contextlib.closing(sqlite3.connect(":memory:", isolation_level=None)) as copy:
                connection.backup(copy)
                migrations.migrate(copy)
                yield copy
    except (sqlite3.Error, ValueError, KeyError, TypeError) as error:
        raise unreadable_error("DATA-DIR", path, error) from error


def database_of(path: Path) -> Path:
    """Return the database file for a path, which is a data directory or a file such as a backup.

    Raises:
        ConfigError: the database does not exist.
    """
    database = path / DATABASE if paths.is_dir(path) else path
    if not paths.exists(database):
        raise ConfigError(f"DATA-DIR: there is no gossip-grpc database at {database}")
    return database


def inspect(path: Path) -> DatabaseSummary:
    """Summarize a data directory or a backup. Read-only, and safe while a node is running.

    Raises:
        ConfigError: there is no database, or it cannot be read.
    """
    database = database_of(path)
    if database.name == DATABASE or paths.exists(wal_path(database)):
        check_with_log(database, "DATA-DIR")
    else:
        check_backup(database, "DATA-DIR")
    with contextlib.closing(connect_to_read(database)) as connection:
        version = schema.version_of(connection)
    with _open_snapshot(database) as connection:
        counts = dict.fromkeys(Kind, 0)
        tombstones = guards = 0
        for kind, area, deleted, number in connection.execute(
            "SELECT kind, area, since IS NOT NULL OR (kind = 1 AND value IS NULL) OR (kind = 4 AND second), count(*) "
            "FROM records GROUP BY 1, 2, 3"
        ):
            if area == schema.SUPERSEDED_WRITE:
                guards += number
            elif deleted or area != schema.IN_SLOT:
                tombstones += number
            else:
                counts[Kind(kind)] += number
        log = wal_path(database)
        return DatabaseSummary(
            path=database,
            format=version,
            head=schema.read_head(connection),
            origins=OriginTable(connection).read(),
            counts=counts,
            tombstones=tombstones,
            guards=guards,
            file_bytes=database.stat().st_size + (log.stat().st_size if paths.exists(log) else 0),
        )


def estimate_live_bytes(directory: Path) -> int:
    """Estimate the memory of a directory's data as a node does, without loading it. Safe while a node is running.

    Deleted data and the windows of rate limits do not count, because they give way to other data. The result is 0 if
    there is no database that this user can read.

    Raises:
        ConfigError: the database is damaged.
    """
    if not os.access(database := directory / DATABASE, os.R_OK):
        return 0
    set_keys: set[str] = set()
    with _open_snapshot(database) as connection:
        usage = Usage(ShareTables(ChangeLog()), set_keys)
        rows = row_codec.read_records(
            connection, OriginTable(connection), ClockOffsets(), "WHERE window_length IS NULL"
        )
        for record, area, _, _ in rows:
            if area is Area.SLOT and not record.is_tombstone and record.lease != RELEASED:
                usage.count(record, 1)
                if record.kind is Kind.SET_ELEMENT:
                    set_keys.add(record.slot[0])
    return usage.memory_bytes


def read_stored_records(path: Path, prefix: str = "", *, members: bool = False) -> Iterator[StoredRecord]:
    """The records whose keys begin with a prefix, in order of kind and key.

    Args:
        members: whether to return only member records, whatever their names.

    Raises:
        ConfigError: the database cannot be read.
    """
    with _open_snapshot(database_of(path)) as connection:
        where = "WHERE kind = 5" if members else "WHERE substr(key, 1, length(?)) = ?"
        values = () if members else (prefix, prefix)
        yield from row_codec.read_records(
            connection, OriginTable(connection), ClockOffsets(), f"{where} ORDER BY kind, key, origin, sequence", values
        )
