"""A node's data directory: locks it against other processes, and creates or validates its database.

Every problem raises a ConfigError that says how to fix it, and leaves the directory unchanged.
"""

import contextlib
import errno
import os
import re
import secrets
import shutil
import sqlite3
from collections.abc import Iterator
from pathlib import Path
from weakref import WeakSet

from gossip_grpc.common import paths
from gossip_grpc.common.platforms.children import quote_argument
from gossip_grpc.common.platforms.files import SQLITE_VFS_WITHOUT_LOCKS, is_mounted_read_only, sqlite_uri, sync_path
from gossip_grpc.common.platforms.locks import open_lock_file, try_lock
from gossip_grpc.errors import ConfigError, NotNowError
from gossip_grpc.node.storage import integrity, schema
from gossip_grpc.node.storage.log_frames import has_unusable_header, lacks_commits, verify_log
from gossip_grpc.node.storage.log_marker import (
    has_frames,
    is_complete_copy,
    is_without_log,
    read_log_start,
    write_log_marker,
)
from gossip_grpc.node.storage.schema import Head
from gossip_grpc.process.runtime.directories import LockDescriptor
from gossip_grpc.process.runtime.logs import get_logger

DATABASE = "state.db"
LOCK = "lock"
RESTORE_MARKER = "restore-unfinished"
"""A file that exists from the start of a restore until its database is in place."""

_TEMPORARY = re.compile(r"\.gossip-grpc-[0-9a-f]{16}\.tmp(-journal|-wal|-shm)?")
"""The names from `create_temporary`, and SQLite's files next to them. A node deletes no other file."""

_LOCK_OWNER = re.compile(rb"pid [0-9]+\n")

_MAGIC = b"SQLite format 3\x00"
_HEADER_BYTES = 100

PAGE_BYTES = 1024
"""SQLite's page size. A commit writes at least one page of each table, so the default of 4096 wears the disk more."""

_WITHOUT_ROWID = " WITHOUT ROWID"

_MAX_REWRITTEN_BYTES = 256 << 20
"""The largest database that is rewritten at startup. A larger one would delay the start too long."""


_locked: WeakSet[Directory] = WeakSet()


class UnusableDatabaseError(ConfigError):
    """A file is damaged, or is not a database of gossip-grpc.

    Attributes:
        problem: the message without its advice, which suits only a node's own database.
    """

    problem = ""

    @classmethod
    def create(cls, problem: str, advice: str) -> UnusableDatabaseError:
        """Build the error from the two parts of its message."""
        error = cls(f"{problem}; it was left unchanged: {advice}")
        error.problem = problem
        return error


def check_sqlite_version() -> None:
    """Raise ConfigError if Python's SQLite lacks upserts or window functions."""
    if sqlite3.sqlite_version_info < (3, 25):
        raise ConfigError(
            f"the node needs SQLite 3.25 or newer, but this Python has {sqlite3.sqlite_version}; upgrade SQLite, or "
            "use the Debian package or the image"
        )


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
            with _closed_on_failure(connection):
                former = schema.migrate(connection)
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


@contextlib.contextmanager
def new_file(path: Path) -> Iterator[Path]:
    """Yield a temporary file, which replaces `path` atomically and durably at the end of the block."""
    new = create_temporary(path.parent)
    try:
        yield new
        sync_path(new)
        new.replace(path)
        sync_path(path.parent)
    finally:
        new.unlink(missing_ok=True)


@contextlib.contextmanager
def new_database(path: Path) -> Iterator[sqlite3.Connection]:
    """Create a database atomically: it appears at `path` only when it is complete."""
    with new_file(path) as new, contextlib.closing(sqlite3.connect(new, isolation_level=None)) as connection:
        connection.execute(f"PRAGMA page_size = {PAGE_BYTES}")
        yield connection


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


def create_temporary(directory: Path) -> Path:
    """Create an empty file that only this user can read. In a data directory, the next start deletes it."""
    path = directory / f".gossip-grpc-{secrets.token_hex(8)}.tmp"
    path.touch(mode=0o600, exist_ok=False)
    return path


def delete_temporaries(directory: Path) -> None:
    """Delete the files from `create_temporary`, which an interrupted backup or restore has left."""
    for path in directory.iterdir():
        if _TEMPORARY.fullmatch(path.name):
            path.unlink()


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


def create_directory(path: Path) -> None:
    """Create a data directory and its parents if they are missing, so that they survive a power failure."""
    missing = [each for each in (path, *path.parents) if not paths.exists(each)]
    path.mkdir(mode=0o700, parents=True, exist_ok=True)
    for created in missing:
        sync_parent(created)


def wal_path(database: Path, suffix: str = "-wal") -> Path:
    """The path of a database's write-ahead log. SQLite keeps it next to the target of a symbolic link."""
    return Path(os.path.realpath(database) + suffix)


def sync_parent(path: Path) -> None:
    """Fsync the parent directory of a path that the user chose, unless that directory does not support it."""
    try:
        sync_path(path.absolute().parent)
    except OSError as error:  # write-only directories, and some network file systems
        if error.errno not in (errno.EACCES, errno.EINVAL, errno.ENOTSUP):
            raise


def connect(path: Path) -> sqlite3.Connection:
    """Open a connection for writing, whose commits are durable when they return."""
    connection = sqlite3.connect(path, isolation_level=None, check_same_thread=False, timeout=10)
    with _closed_on_failure(connection):
        set_journal_mode(connection, "wal")
        connection.execute("PRAGMA synchronous = FULL")
        connection.execute("PRAGMA fullfsync = ON")  # flushes the drive's cache on macOS, and has no effect elsewhere
        connection.execute("PRAGMA secure_delete = ON")  # or free pages would keep deleted values
        # A statement with many rows has a journal of its own, and a container may have no directory for that file.
        connection.execute("PRAGMA temp_store = MEMORY")
    return connection


@contextlib.contextmanager
def _closed_on_failure(connection: sqlite3.Connection) -> Iterator[None]:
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


def unreadable_error(name: str, path: Path, error: object) -> ConfigError:
    """Build the error for an unreadable database. It counts as damaged unless SQLite blames the disk or a lock."""
    cause = getattr(error, "sqlite_errorname", "SQLITE_ERROR")  # Python's text decoding errors have no name
    if isinstance(error, sqlite3.OperationalError) and cause != "SQLITE_ERROR":
        return NotNowError(f"{name}: {describe_path_error(path, error)}")
    detail = " ".join(str(error).split())
    return UnusableDatabaseError.create(
        f"{name}: {path} is damaged ({detail})",
        "restore a backup, or move it away so that the node syncs its state from its peers",
    )


def _read_header(path: Path, name: str) -> bytes:
    try:
        with path.open("rb") as file:
            return file.read(_HEADER_BYTES)
    except OSError as error:
        raise ConfigError(f"{name}: {describe_path_error(path, error)}") from error


def _unusable_error(path: Path, error: OSError | sqlite3.Error, advice: str = "") -> ConfigError:
    """Build the error for an unusable data directory. Only a disk failure may clear up by itself."""
    is_permanent = isinstance(error, FileExistsError | NotADirectoryError | PermissionError)
    return (ConfigError if is_permanent else NotNowError)(f"data_dir: {describe_path_error(path, error)}{advice}")


def describe_path_error(path: Path, error: OSError | sqlite3.Error) -> str:
    """Describe why a path cannot be read or written."""
    if isinstance(error, sqlite3.Error):
        return f"{path} cannot be used: {describe_error(error)}"
    if isinstance(error, FileExistsError | NotADirectoryError):
        return f"{path} is a file, or is below one; choose a directory"
    detail = (error.strerror or str(error)).lower()
    if isinstance(error, FileNotFoundError):
        return f"{path} cannot be opened: {detail}; check the path"
    return f"{path} cannot be written to: {detail}; choose a directory with free space that this user can write to"


def describe_error(error: Exception) -> str:
    """Describe an SQLite or OS error for the user. An unexpected exception is shown as its repr."""
    if not isinstance(error, sqlite3.Error | OSError):
        return repr(error)
    name = getattr(error, "sqlite_errorname", "")
    if name == "SQLITE_FULL":
        return "the disk is full; free up space"
    if name.startswith("SQLITE_READONLY") or name == "SQLITE_CANTOPEN":
        return f"it cannot be written to ({error}); mount it writable, or fix its permissions"
    if name.startswith("SQLITE_IOERR"):
        return f"the disk is failing ({name}: {error}); free up space, or check the system log"
    return f"{error}" + (f" ({name})" if name else "")
