"""Checks that a database and its write-ahead log are intact, and belong together. It changes no file."""

import contextlib
import os
import sqlite3
from pathlib import Path

from gossip_grpc.common.platforms.children import quote_argument
from gossip_grpc.common.platforms.files import sqlite_uri
from gossip_grpc.errors import ConfigError, NotNowError
from gossip_grpc.node.storage import integrity, schema
from gossip_grpc.node.storage.connections import connect_to_read, wal_path
from gossip_grpc.node.storage.disk_errors import UnusableDatabaseError, describe_path_error, unreadable_error
from gossip_grpc.node.storage.log_frames import lacks_commits, verify_log
from gossip_grpc.node.storage.log_marker import (
    has_frames,
    is_complete_copy,
    is_without_log,
    read_log_start,
)
from gossip_grpc.node.storage.schema import Head

_MAGIC = b"SQLite format 3\x00"
_HEADER_BYTES = 100


def check_with_log(
    database: Path, name: str, *, cluster: str | None = None, node_id: str | None = None, records: bool = True
) -> Head:
    """Like `check_database`, with every check of the log. Read-only, and safe while a node is running.

    The start, `config check` and `inspect` all call this. `restore` makes the same checks, but can salvage the writes
    before a damage (backup_files.py).
    """
    check_log_matches(database, name)
    _check_commits(database, name)
    head = check_database(database, name, cluster=cluster, node_id=node_id, records=records)
    _check_log_present(database, name, head)
    return head


def check_log_matches(database: Path, name: str) -> None:
    """Raise ConfigError if a log has remained from another copy of a database. Safe while a node is running.

    SQLite applies any log that lies beside a database. Call this first, because the result can also look damaged.
    """
    log = wal_path(database)
    if os.access(log, os.R_OK) and has_frames(log) and _is_log_of_another_copy(database):
        raise ConfigError(
            f"{name}: {log} is from another copy than {database}, and would damage its data. Copy both files again, "
            "or move the log away if the original has none"
        )


def _is_log_of_another_copy(database: Path) -> bool:
    """Each commit has the running time, which never decreases. So the database's lies between its log's first and last.

    In this order of reads, the commits and checkpoints of a running node cannot cause a mismatch.
    """
    if not (merged := _read_merged_time(database)):
        return False
    try:
        with contextlib.closing(connect_to_read(database)) as whole:
            start, end = read_log_start(whole), schema.read_head(whole).running_milliseconds
    except (sqlite3.Error, ValueError) as error:  # unless SQLite cannot open the log, its pages do not fit the database
        return not isinstance(error, sqlite3.OperationalError)
    return merged > end or 0 < _read_merged_time(database) < start


def _read_merged_time(database: Path) -> int:
    """Return the running time of a database without its log, or 0. During a checkpoint, it may be unreadable."""
    try:
        with contextlib.closing(sqlite3.connect(f"{sqlite_uri(database)}?immutable=1", uri=True)) as bare:
            integrity.verify_metadata(bare)
            return schema.read_head(bare).running_milliseconds
    except sqlite3.Error, ValueError, TypeError:
        return 0


def has_lost_commits(database: Path) -> bool:
    """Whether SQLite would silently leave out commits that were complete. Safe while a node is running."""
    return lacks_commits(wal_path(database), wal_path(database, "-shm"))


def _check_commits(database: Path, name: str) -> None:
    """Raise ConfigError if a log is damaged, `has_lost_commits`, or cannot be read."""
    try:
        verify_log(wal_path(database))
        is_damaged = has_lost_commits(database)
    except ValueError as error:
        problem = f"{error}; `gossip-grpc restore --without-log` can copy the earlier writes"
        raise unreadable_error(name, database, problem) from error
    except OSError as error:
        raise NotNowError(f"{name}: {describe_path_error(wal_path(database), error)}") from error
    if is_damaged:
        problem = "its log has lost acknowledged writes; `gossip-grpc restore` can copy the earlier ones from it"
        raise unreadable_error(name, database, problem)


def _check_log_present(database: Path, name: str, head: Head) -> None:
    """Raise ConfigError if a killed node's database has lost its whole log. Safe while a node is running."""
    log = wal_path(database)
    try:
        if head.closed or head.restored or not is_without_log(database, log):
            return
        with contextlib.closing(connect_to_read(database)) as connection:
            if not integrity.is_sealed(connection):  # an older release may have merged its log without a marker
                return
            if is_complete_copy(connection) or schema.read_head(connection).closed:  # it may have stopped meanwhile
                return
    except (OSError, sqlite3.Error) as error:
        raise NotNowError(f"{name}: {describe_path_error(database, error)}") from error
    raise UnusableDatabaseError.create(
        f"{name}: {database} lacks its last writes, because {log.name} is missing or empty",
        "put that log back, move the database away so that the node syncs its state from its peers, or copy the "
        "earlier writes with `gossip-grpc restore --without-log`",
    )


def check_database(
    path: Path, name: str, *, cluster: str | None = None, node_id: str | None = None, records: bool = True
) -> Head:
    """Check that a file is an intact gossip-grpc database, which belongs to the given node or is still unused.

    Args:
        name: the setting or argument to name in errors.
        cluster: the cluster that it must belong to, unless it is unused; None for any.
        node_id: the node that it must belong to, unless it is unused; None for any.
        records: whether to verify the checksums of the records too.

    Raises:
        ConfigError: the check failed.
    """
    header = _read_header(path, name)
    if header == _MAGIC[: len(header)] or (header.startswith(_MAGIC) and len(header) < _HEADER_BYTES):
        raise unreadable_error(name, path, f"it is truncated after {len(header)} bytes")
    if not header.startswith(_MAGIC):
        raise UnusableDatabaseError.create(f"{name}: {path} is not a gossip-grpc database", "move it away")
    try:
        with contextlib.closing(connect_to_read(path)) as connection:
            connection.execute("BEGIN")  # the node may be running
            (application,) = connection.execute("PRAGMA application_id").fetchone()
            found = schema.version_of(connection)
            if application != schema.APPLICATION_ID:
                raise UnusableDatabaseError.create(f"{name}: {path} is another program's database", "move it away")
            if found > schema.DISK_FORMAT:
                raise ConfigError(
                    f"{name}: {path} has format {found}, but this version of gossip-grpc supports only up to "
                    f"{schema.DISK_FORMAT}; install the version that wrote it, or a newer one"
                )
            if found < 1:
                raise unreadable_error(name, path, f"its format is {found}")
            (verdict,) = connection.execute("PRAGMA integrity_check(1)").fetchone()  # indexes have no checksums
            if verdict != "ok":
                raise unreadable_error(name, path, verdict)
            head = schema.read_head(connection)
            integrity.verify_metadata(connection)
            if records:
                integrity.verify_records(connection)
            is_unused = schema.is_unused(connection, head)
    except (sqlite3.Error, ValueError, TypeError) as error:
        raise unreadable_error(name, path, error) from error
    for field, expected in (("cluster", cluster), ("node_id", node_id)):
        found = getattr(head, field)
        if expected is not None and expected != found and not is_unused:
            flag = field.replace("_", "-")
            raise ConfigError(
                f"{name}: {path} belongs to {field} {found!r}, but this node's is {expected!r}; set {field} to "
                f"{found!r}, or give this node a directory of its own: to make one with this data, run "
                f"`gossip-grpc restore {quote_argument(str(path))} --data-dir NEW --{flag} {expected}`"
            )
    return head


def _read_header(path: Path, name: str) -> bytes:
    try:
        with path.open("rb") as file:
            return file.read(_HEADER_BYTES)
    except OSError as error:
        raise ConfigError(f"{name}: {describe_path_error(path, error)}") from error
