"""A node's data directory: locks it against other processes, and creates or opens its database.

Every problem raises a ConfigError that says how to fix it, and leaves the directory unchanged.
"""

import contextlib
import os
import re
import shutil
import sqlite3
from pathlib import Path
from weakref import WeakSet

from gossip_grpc.common import paths
from gossip_grpc.common.platforms.files import is_mounted_read_only
from gossip_grpc.common.platforms.locks import open_lock_file, try_lock
from gossip_grpc.errors import ConfigError, NotNowError
from gossip_grpc.node.storage import integrity, migrations, schema
from gossip_grpc.node.storage.connections import (
    PAGE_BYTES,
    closed_on_failure,
    connect,
    connect_to_read,
    new_database,
    set_journal_mode,
    wal_path,
)
from gossip_grpc.node.storage.database_checks import check_with_log
from gossip_grpc.node.storage.disk_errors import describe_path_error, unreadable_error
from gossip_grpc.node.storage.files import create_directory, delete_temporaries
from gossip_grpc.node.storage.log_marker import (
    write_log_marker,
)
from gossip_grpc.node.storage.schema import Head
from gossip_grpc.process.runtime.directories import LockDescriptor
from gossip_grpc.process.runtime.logs import get_logger

DATABASE = "state.db"
LOCK = "lock"
RESTORE_MARKER = "restore-unfinished"
"""A file that exists from the start of a restore until its database is in place."""

_LOCK_OWNER = re.compile(rb"pid [0-9]+\n")

_WITHOUT_ROWID = " WITHOUT ROWID"

_MAX_REWRITTEN_BYTES = 256 << 20
"""The largest database that is rewritten at startup. A larger one would delay the start too long."""

_locked: WeakSet[Directory] = WeakSet()


def is_used_by_parent(path: Path) -> bool:
    """Whether a node had this directory locked when this process was forked."""
    return any(directory.path.resolve() == path.resolve() for directory in _locked)


class Directory:
    """A data directory, which this process holds exclusively between `lock` and `unlock`."""

    def __init__(self, path: str | Path) -> None:
        self.path = Path(path)
        self.database = self.path / DATABASE
        self.log = wal_path(self.database)
        self.log_bytes = self.database_modified_at = 0  # as of the last `verify_files`
        self._lock = LockDescriptor()
        self._inodes: dict[Path, tuple[int, int]] = {}

    def lock(self) -> None:
        """Create the directory if it does not exist, and lock it.

        Raises:
            ConfigError: the directory is not writable, or another process is using it.
        """
        try:
            create_directory(self.path)
            descriptor = self._lock.adopt(open_lock_file(self.path / LOCK))
        except OSError as error:
            raise _unusable_error(self.path, error, " (--data-dir), or keep no data on disk (--in-memory)") from error
        try:
            is_locked = try_lock(descriptor)
        except OSError as error:
            self.unlock()
            raise ConfigError(f"data_dir: {self.path} cannot be locked: {error.strerror}") from error
        try:
            content = os.read(descriptor, 32)
            owner = content.decode().strip() if _LOCK_OWNER.fullmatch(content) else ""
            if is_locked and (owner or not content):  # never overwrite a user's file; the lock works anyway
                os.ftruncate(descriptor, 0)
                os.lseek(descriptor, 0, os.SEEK_SET)
                os.write(descriptor, f"pid {os.getpid()}\n".encode())
        except OSError as error:  # for example a full disk
            self.unlock()
            raise _unusable_error(self.path, error) from error
        if not is_locked:
            self.unlock()
            raise NotNowError(
                f"data_dir: {self.path} is in use by another process{owner and f' ({owner})'}; stop it, or give each "
                "node a directory of its own"
            )
        _locked.add(self)

    def unlock(self) -> None:
        _locked.discard(self)
        self._lock.release()

    def has_database(self) -> bool:
        """Whether the database exists. Raises ConfigError if the disk cannot tell."""
        try:
            return paths.exists(self.database)
        except OSError as error:
            raise _unusable_error(self.path, error) from error

    def open(self, cluster: str, node_id: str, generation: int) -> sqlite3.Connection:
        """Open the database, creating it or migrating it to the current format if needed.

        Args:
            generation: the generation for a new database.

        Raises:
            ConfigError: the file is not this node's database, or is damaged, or the disk is failing.
        """
        try:
            check_nothing_is_missing(self.path)
            (self.path / RESTORE_MARKER).unlink(missing_ok=True)
            delete_temporaries(self.path)
            if not paths.exists(self.database):
                with new_database(self.database) as connection:
                    connection.execute("BEGIN")
                    schema.create_tables(connection, Head(cluster, node_id, generation))
                    connection.execute("COMMIT")
            # The node verifies the records while it loads them, which saves reading them twice.
            head = check_with_log(self.database, "data_dir", cluster=cluster, node_id=node_id, records=False)
            _update_layout(self.database)
            connection = connect(self.database)
            with closed_on_failure(connection):
                former = migrations.migrate(connection)
                if not head.closed:  # if this start fails, SQLite merges the log, which may have had no marker
                    with contextlib.suppress(sqlite3.Error):
                        write_log_marker(connection)
                integrity.seal(connection)
                if (head.cluster, head.node_id) != (cluster, node_id):
                    connection.execute("BEGIN IMMEDIATE")
                    schema.forget_members(connection)
                    schema.write_head(connection, head._replace(cluster=cluster, node_id=node_id, restored=True))
                    connection.execute("COMMIT")
        except (OSError, sqlite3.Error) as error:
            raise _unusable_error(self.path, error) from error
        except (ValueError, KeyError, TypeError) as error:
            raise unreadable_error("data_dir", self.database, error) from error
        if former < schema.DISK_FORMAT:
            logger = get_logger(node_id=node_id)
            logger.info(
                "data directory converted", path=str(self.path), former_format=former, format=schema.DISK_FORMAT
            )
        return connection

    def verify_files(self) -> int:
        """Check that the open files are still at their paths, so that the next start finds them. Returns their size.

        Raises:
            OSError: a file was removed or replaced, or the file system is now read-only.
        """
        total = 0
        for path in (self.database, self.log):
            try:
                found = path.stat()
            except FileNotFoundError:
                found = None
            if found is None or self._inodes.setdefault(path, (found.st_dev, found.st_ino)) != (
                found.st_dev,
                found.st_ino,
            ):
                raise FileNotFoundError(
                    f"{path} was {'replaced' if found else 'removed'} while the node runs; put it back, or save the "
                    "node's data with `gossip-grpc backup` before you restart it"
                )
            total += found.st_size
            if path is self.log:
                self.log_bytes = found.st_size
            else:
                self.database_modified_at = found.st_mtime_ns
        if is_mounted_read_only(self.database):
            raise PermissionError(f"{self.path} is mounted read-only; mount it writable")
        return total


def _update_layout(path: Path) -> None:
    """Atomically replace a database with larger pages or without row IDs by a copy. On failure it stays in use."""
    if path.is_symlink() or path.stat().st_size > _MAX_REWRITTEN_BYTES:
        return
    with contextlib.closing(connect_to_read(path)) as source:
        is_current = schema.version_of(source) == schema.DISK_FORMAT  # a failed migration must leave the tables alone
        table = source.execute("SELECT sql FROM sqlite_master WHERE name = 'records'").fetchone()[0]
        needs_row_ids = is_current and table.endswith(_WITHOUT_ROWID)
        if _page_size(source) <= PAGE_BYTES and not needs_row_ids:
            return
    with contextlib.suppress(OSError, sqlite3.Error), new_database(path) as copy:
        shutil.copymode(path, copy.execute("PRAGMA database_list").fetchone()[2])
        with contextlib.closing(connect(path)) as source:
            source.backup(copy)
        set_journal_mode(copy, "delete")
        if needs_row_ids:
            copy.executescript(
                f"ALTER TABLE records RENAME TO former; {table.removesuffix(_WITHOUT_ROWID)}; "  # noqa: S608  its own schema
                "INSERT INTO records SELECT * FROM former; DROP TABLE former"
            )
        copy.execute(f"PRAGMA page_size = {PAGE_BYTES}")
        copy.execute("VACUUM")
        if paths.exists(wal_path(path)):  # SQLite would apply it to the copy
            raise FileExistsError("another process has the database open")


def _page_size(connection: sqlite3.Connection) -> int:
    return int(connection.execute("PRAGMA page_size").fetchone()[0])


def check_nothing_is_missing(directory: Path) -> None:
    """Reject a directory that should have a database and has none, because a node would serve it as an empty cluster.

    Raises:
        NotNowError: a restore is running, or was interrupted.
        ConfigError: the database has left a link or a log behind.
    """
    marker, database = directory / RESTORE_MARKER, directory / DATABASE
    if paths.exists(database):
        return
    if database.is_symlink():
        raise ConfigError(
            f"data_dir: {database} is a symbolic link to {database.readlink()}, which does not exist. Mount or restore "
            "the target, or remove the link to start with an empty database"
        )
    if paths.exists(log := wal_path(database)):  # SQLite would read it as the log of a new database
        raise ConfigError(
            f"data_dir: {log} exists, but its {DATABASE} is missing; put the database back, or move the log away too"
        )
    if paths.exists(marker, follow_symlinks=False):
        raise NotNowError(
            f"data_dir: a restore into {directory} has not finished. Wait for it, or run `gossip-grpc restore` again. "
            f"To start without the backup's data, delete {marker}"
        )


def _unusable_error(path: Path, error: OSError | sqlite3.Error, advice: str = "") -> ConfigError:
    """Build the error for an unusable data directory. Only a disk failure may clear up by itself."""
    is_permanent = isinstance(error, FileExistsError | NotADirectoryError | PermissionError)
    return (ConfigError if is_permanent else NotNowError)(f"data_dir: {describe_path_error(path, error)}{advice}")
