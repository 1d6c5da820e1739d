"""One process's connection to the SQLite database of its host, and the faults of that database.

A damaged database is never repaired. Its successor has the next number in its name, so processes that notice the damage
together agree on one replacement, and no open file has to be deleted first.
"""

import os
import re
import sqlite3
import time
from _thread import RLock, get_ident
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from math import inf
from pathlib import Path
from typing import Any
from weakref import WeakSet

from gossip_grpc.client.limiter.backend import NestedCallError
from gossip_grpc.client.limiter.outage import limiter_log
from gossip_grpc.errors import ConfigError, GossipError, Reason, ResourceExhaustedError, UnavailableError
from gossip_grpc.process.runtime.process import current_process, on_fork

PAGE_BYTES = 2048
"""Each hit writes one page to the log."""

FILE_CHECK_INTERVAL = 1.0
"""Seconds between two checks that the open files are still the host's."""

VERIFICATION_INTERVAL = 10.0
"""Seconds between two reads of the whole database, after errors that may or may not mean corruption."""

FORK_LOCK_TIMEOUT = 10.0

MIN_LOCK_BACKOFF, MAX_LOCK_BACKOFF = 0.0002, 0.01
"""Seconds between attempts. SQLite's own wait is coarser, and would block all greenlets."""

MAX_LOG_BYTES = 32 << 20
"""Writes fail beyond this size of the log, which a stopped reader keeps from being reused."""

_INDEX_REGION_BYTES, _MAX_INDEX_BYTES = 32 << 10, 4 << 20
_SUFFIXES = ("", "-wal", "-shm")
_BUSY_CODES = (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED, sqlite3.SQLITE_PROTOCOL)
_DISK_CODES = (sqlite3.SQLITE_IOERR, sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_PERM, sqlite3.SQLITE_READONLY)


class TableLockedError(UnavailableError):
    """Another thread or process has held the lock for the whole timeout."""


class CorruptTableError(sqlite3.DatabaseError):
    """A query has returned something that no process can have written."""


class SharedDatabase:
    """A lazy connection for all threads. A process may have only one for each directory, because of POSIX locks.

    Args:
        prepare_directory: creates and returns the directory.
        set_up: prepares a new connection, and creates the schema if needed.
        schema: the statements that create the tables.

    Attributes:
        cursor: for the statement of a hit, of which a new cursor would be a twentieth.
        opened: how many connections there have been.
        loss: when this process last found the counts lost, on the monotonic clock, and why.
    """

    def __init__(
        self, prepare_directory: Callable[[], Path], set_up: Callable[[sqlite3.Connection], None], schema: Sequence[str]
    ) -> None:
        self.lock = RLock()  # native even under gevent, since no greenlet yields while it holds the lock
        self.cursor: sqlite3.Cursor
        self.opened = 0
        self.loss = (-inf, "")
        self._prepare_directory, self._set_up = prepare_directory, set_up
        self._connection: sqlite3.Connection | None = None
        self.directory, self._generation = Path(), 0
        self._inodes: list[int] = []
        self._index_file = -1
        self._next_check = self._next_verification = -inf
        self._is_in_use = False
        self._schema = set(schema)
        current_process()  # an earlier fork must not reset this object
        _databases.add(self)

    def run[T](self, timeout: float, work: Callable[..., T], *arguments: Any) -> T:
        """Return `work(connection, *arguments)`, which is retried while the database is locked.

        Raises:
            ResourceExhaustedError: the database or the disk is full.
            UnavailableError: any other fault.
        """
        started = now = time.monotonic()
        while self.lock.acquire(True, timeout):
            if self._is_in_use:
                self.lock.release()
                raise NestedCallError("the rate limit table cannot be used by a signal handler during another call")
            try:
                self._is_in_use = True
                index = os.fstat(self._index_file) if now < self._next_check else None
                if index is None or not index.st_nlink or index.st_size < _INDEX_REGION_BYTES:
                    self._check_files(now)
                return work(self._connection, *arguments)
            except (sqlite3.Error, OSError, ConfigError, UnicodeDecodeError, MemoryError) as error:
                if isinstance(error, OSError) and error.errno is None:  # from the application's signal handler
                    raise
                if failure := self._handle_error(error, may_block=timeout > 0):
                    raise failure from error
            finally:
                self._is_in_use = False
                self.lock.release()
            if timeout <= 0:
                break
            time.sleep(min(MIN_LOCK_BACKOFF + 4 * (now - started), MAX_LOCK_BACKOFF, timeout))
            before, now = now, time.monotonic()
            timeout = max(timeout - (now - before), 0)
        raise TableLockedError(
            f"the rate limit table in {self.directory} is locked by a process that is stopped or hangs; resume or "
            "kill that process"
        )

    def is_used_by_this_thread(self) -> bool:
        """Whether the caller has interrupted its own thread's transaction."""
        if not self.lock.acquire(False):
            return False
        try:
            return self._is_in_use
        finally:
            self.lock.release()

    def close(self) -> None:
        """Close the connection until the next call. Hold `lock`."""
        if not self._is_in_use:
            self._disconnect()

    def reset_after_fork(self) -> None:
        """Give up what was inherited, since SQLite would believe that it has the parent's locks."""
        self.lock, self._is_in_use = RLock(), False
        self._disconnect()

    def _path(self, suffix: str = "", *, ahead: int = 0) -> str:
        return f"{self.directory}/hits-{self._generation + ahead}.db{suffix}"

    def _handle_error(self, error: Exception, *, may_block: bool) -> GossipError | None:
        """Return the error to raise, or None to try again."""
        code = getattr(error, "sqlite_errorcode", 0)
        if code & 0xFF in _BUSY_CODES:
            return None
        if code == sqlite3.SQLITE_FULL:
            return ResourceExhaustedError(
                f"the rate limit table in {self.directory} or its disk is full; free disk space, raise the option "
                "max_records, or wait until windows end",
                reason=Reason.RECORD_LIMIT,
            )
        is_disk_fault = code & 0xFF in _DISK_CODES or isinstance(error, OSError | ConfigError)
        if _proves_corruption(error) or (not is_disk_fault and may_block and self._is_corrupt()):
            with suppress(OSError):
                self._replace_files(f"was corrupt ({error})")
                return None
        self._disconnect()
        if not is_disk_fault:
            return UnavailableError(f"the rate limit table in {self.directory} has failed: {error!r}")
        return UnavailableError(
            f"the rate limit table cannot be written: {error}; free disk space, or set the option data_dir to a "
            "writable directory on a local disk"
        )

    def _is_corrupt(self) -> bool:
        """Verify the database. Damage can cause any error, but so can a lack of memory, which must lose no count."""
        if (now := time.monotonic()) < self._next_verification or not self.directory.name:
            return False
        self._next_verification = now + VERIFICATION_INTERVAL
        try:
            with closing(sqlite3.connect(self._path(), timeout=0)) as connection:
                connection.text_factory = bytes.decode
                [(version,)] = connection.execute("PRAGMA user_version")
                schema = {statement for (statement,) in connection.execute("SELECT sql FROM sqlite_master")}
                is_complete = schema >= self._schema if version else not schema
                return not is_complete or connection.execute("PRAGMA quick_check(1)").fetchall() != [("ok",)]
        except (sqlite3.Error, UnicodeDecodeError, MemoryError) as error:
            return _proves_corruption(error)

    def _check_files(self, now: float) -> None:
        self._next_check = -inf
        if self._connection is not None:
            self._restore_index()
            inodes = [_read_inode(self._path(suffix)) for suffix in _SUFFIXES]
            if inodes[0] != self._inodes[0] or _read_inode(self._path(ahead=1)):
                self._record_loss("was deleted or corrupt")
            elif inodes != self._inodes:
                self._replace_files("was partly deleted")
        connection = self._connection or self._connect()
        if os.stat(self._path("-wal")).st_size > MAX_LOG_BYTES:  # noqa: PTH116  pathlib costs more than a hit
            is_blocked, *_ = connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
            if is_blocked:
                busy = sqlite3.OperationalError()
                busy.sqlite_errorcode = sqlite3.SQLITE_BUSY
                raise busy
        self._next_check = now + FILE_CHECK_INTERVAL

    def _restore_index(self) -> None:
        """Extend a truncated index, which SQLite has mapped. It rebuilds one of zeros, but would die of SIGBUS."""
        if self._index_file >= 0 and os.lseek(self._index_file, 0, os.SEEK_END) < _INDEX_REGION_BYTES:
            os.ftruncate(self._index_file, 0)
            os.ftruncate(self._index_file, _MAX_INDEX_BYTES)

    def _connect(self) -> sqlite3.Connection:
        self.directory = self._prepare_directory()
        files = {
            path: int(found[1])
            for path in self.directory.iterdir()
            if (found := re.match(r"hits-(\d+)\.db", path.name))
        }
        self._generation = max(files.values(), default=0)
        if files and not _read_inode(self._path()):  # others may still use its log
            self._generation += 1
        _create_private_file(self._path())
        for path, generation in files.items():
            if generation < self._generation:
                with suppress(OSError):  # Windows keeps a file until its last user has moved on
                    path.unlink()
        connection = sqlite3.connect(self._path(), timeout=0, isolation_level=None, check_same_thread=False)
        connection.text_factory = bytes.decode  # by default, invalid text raises an error without a code
        try:
            # Without fsync, only a crash of the machine can lose hits.
            connection.executescript(
                f"PRAGMA page_size = {PAGE_BYTES}; PRAGMA synchronous = OFF; PRAGMA journal_mode = WAL;"
                f"PRAGMA journal_size_limit = {MAX_LOG_BYTES // 4}; PRAGMA wal_autocheckpoint = 500;"
                "PRAGMA cache_size = 128; PRAGMA temp_store = MEMORY; PRAGMA cell_size_check = ON"
            )
            self._set_up(connection)
            self._index_file = os.open(self._path("-shm"), os.O_RDWR)
        except BaseException:
            connection.close()
            raise
        self._inodes = [_read_inode(self._path(suffix)) for suffix in _SUFFIXES]
        self._connection, self.cursor = connection, connection.cursor()
        self.opened += 1
        return connection

    def _disconnect(self) -> None:
        connection, self._connection, self._next_check = self._connection, None, -inf
        if connection is not None:
            with suppress(OSError):
                self._restore_index()
            self.cursor.close()  # its statement would keep the files open
            connection.close()
            with suppress(OSError):
                os.close(self._index_file)  # last, because this releases all of the process's locks on that file
            self._index_file = -1

    def _replace_files(self, cause: str) -> None:
        _create_private_file(self._path(ahead=1))
        self._record_loss(cause)

    def _record_loss(self, cause: str) -> None:
        self._disconnect()
        self._next_verification = -inf
        remedy = "if this recurs, check the disk, and set the option data_dir to a directory that nothing cleans"
        self.loss = time.monotonic(), f"the rate limit table in {self.directory} {cause}, and was replaced; {remedy}"
        limiter_log.warning("%s", self.loss[1])


@contextmanager
def write_transaction(connection: sqlite3.Connection) -> Iterator[None]:
    """Hold the write lock, and commit unless the block raises."""
    with connection:
        connection.execute("BEGIN IMMEDIATE")
        yield


def _proves_corruption(error: Exception) -> bool:
    code = getattr(error, "sqlite_errorcode", 0)
    return (
        code & 0xFF in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)
        or code == sqlite3.SQLITE_IOERR_SHORT_READ
        or isinstance(error, CorruptTableError | UnicodeDecodeError)
        or str(error) == "unsupported file format"  # a damaged header, for which SQLite has no code
    )


def _create_private_file(path: str) -> None:
    with suppress(FileExistsError):
        os.close(os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600))


def _read_inode(path: str) -> int:
    try:
        return os.stat(path).st_ino or -1  # noqa: PTH116  pathlib costs more than a hit
    except FileNotFoundError:
        return 0


# No SQLite connection may cross a fork.

_databases: WeakSet[SharedDatabase] = WeakSet()
_locked_for_fork: dict[int, list[RLock]] = {}  # by forking thread


def _close_before_fork() -> None:
    for database in list(_databases):
        if database.lock.acquire(timeout=FORK_LOCK_TIMEOUT):
            _locked_for_fork.setdefault(get_ident(), []).append(database.lock)
            database.close()


def _unlock_in_parent() -> None:
    for lock in _locked_for_fork.pop(get_ident(), []):
        lock.release()


def _reset_in_child() -> None:
    _locked_for_fork.clear()
    for database in list(_databases):
        database.reset_after_fork()


on_fork(before=_close_before_fork, after_in_parent=_unlock_in_parent, after_in_child=_reset_in_child)
