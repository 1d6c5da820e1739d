"""The history journal: earlier versions of keys, in a SQLite file of its own, or in memory.

The journal must never fail or delay a write, so all its IO runs in one thread, including opening the file. The event
loop only appends to a bounded queue. While the file fails or hangs, the queue fills, and what does not fit is dropped
and recorded as a *gap*. Versions, values and authors are protobuf messages, which node/history/ encodes.

Each of them is stored with a checksum as a last, unknown field. A further column would fail the inserts of a release
without checksums after a rollback. The other columns are also in an index, with which SQLite compares them.
"""

import json
import os
import sqlite3
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import closing, suppress
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any, NamedTuple
from zlib import crc32

from gossip_grpc.common import paths
from gossip_grpc.node.storage.connections import check_sqlite_version
from gossip_grpc.process.runtime.logs import get_logger

JOURNAL_FILE = "history.db"

MAX_QUEUED_BYTES = 32 << 20
"""The memory of the rows that wait for a failing file. While the file works, its own limit is added, because a single
small request can delete that much at once.
"""

STALL_TIMEOUT = 10.0
"""Seconds after which a file that saves none of the waiting rows counts as failing."""

_PAGE_BYTES = 4096

ROW_OVERHEAD_BYTES = 300
"""The memory of a queued row, apart from its fields."""

MAX_BATCH_BYTES = 256 << 10
"""The size from which a transaction ends. The file can exceed its limit by that much before it is trimmed."""

ROWS_PER_STATEMENT = 100
"""SQLite releases the GIL for each statement, and getting it back from a busy event loop takes 5 ms."""

COMMIT_INTERVAL = 0.05
"""Seconds for which rows are collected after a commit, unless a reader waits."""

RETRY_INTERVAL = 1.0
"""Seconds between attempts to open a failing file again."""

MAX_EXPIRY_INTERVAL = 60.0
"""The most seconds for which a row stays in the file after its retention. Readers no longer see it."""

MAX_DATE_STEP = 60.0
"""Seconds by which the wall clock may jump before the times of the rows are in doubt."""

DATE_STEP_GRACE = 3600.0
"""Seconds for which no row is erased after such a jump, so that NTP can correct a wrong date first."""

MAX_WAITING_READS = 1_000
"""A hung thread leaves its reads in the queue, even after their timeout."""

MAX_GAPS = 20

GAP_MERGE_PERIOD = 60.0
"""Seconds within which two gaps of the same cause become one."""

_CHECKSUM_TAG = b"\xfd\xff\xff\xff\x0f"
"""Protobuf's tag of a `fixed32` with the highest field number."""

_CHECKSUM_BYTES = len(_CHECKSUM_TAG) + 4

_SCHEMA = """
PRAGMA auto_vacuum = FULL;
PRAGMA journal_mode = WAL;
PRAGMA synchronous = NORMAL;
PRAGMA secure_delete = ON;
PRAGMA temp_store = MEMORY;
PRAGMA wal_autocheckpoint = 256;
PRAGMA journal_size_limit = 1048576;
CREATE TABLE IF NOT EXISTS state (id INTEGER PRIMARY KEY, json TEXT NOT NULL);
CREATE TABLE IF NOT EXISTS versions (
    key TEXT NOT NULL, rank BLOB NOT NULL, recorded_at REAL NOT NULL, is_displaced INTEGER NOT NULL,
    author BLOB, version BLOB, value BLOB, UNIQUE (key, rank)
);
CREATE INDEX IF NOT EXISTS by_age ON versions (recorded_at);
CREATE INDEX IF NOT EXISTS displaced ON versions (key, rank) WHERE is_displaced;
"""

_UPSERT = """
INSERT INTO versions VALUES {} ON CONFLICT (key, rank) DO UPDATE SET
    recorded_at = excluded.recorded_at, is_displaced = max(is_displaced, excluded.is_displaced),
    author = coalesce(excluded.author, author), version = coalesce(excluded.version, version),
    value = coalesce(excluded.value, value)
"""


class Row(NamedTuple):
    """What is known about one write. Its author is added when it is made, and the rest when it is replaced.

    Attributes:
        rank: identifies and orders the writes of a key.
        recorded_at: the Unix time from which the row's retention counts.
    """

    key: str
    rank: bytes
    recorded_at: float
    is_displaced: bool = False
    author: bytes | None = None
    version: bytes | None = None
    value: bytes | None = None

    @property
    def size(self) -> int:
        """The row's memory in bytes."""
        parts = self.key, self.rank, self.author or b"", self.version or b"", self.value or b""
        return ROW_OVERHEAD_BYTES + sum(map(len, parts))


class Selection(NamedTuple):
    """The rows of one page: those of a key, or those of a prefix with `only_displaced` or `last_key`.

    Attributes:
        since: the earliest `recorded_at`.
        after: the key and rank of the previous page's last row.
        live_rank: the rank of the key's current version, whose author is wanted.
        max_bytes: the page ends with the row that reaches this size.
        last_key: selects all rows of the prefix up to this key, or to its end if empty. Some have only an author.
    """

    key: str
    only_displaced: bool
    with_values: bool
    since: float
    after: tuple[str, bytes]
    live_rank: bytes
    limit: int
    max_bytes: int
    last_key: str | None = None


class Gap(NamedTuple):
    """A period, in Unix seconds, in which rows may have been lost."""

    start: float
    end: float
    cause: str


class Page(NamedTuple):
    """The result of a read. The journal has every row that was recorded since `start`, apart from `gaps`.

    Attributes:
        founded_at: as given to a new journal; None once a row may have been removed.
    """

    rows: list[Row]
    has_more: bool
    live_author: bytes | None
    start: float
    gaps: list[Gap]
    founded_at: float | None


class JournalError(Exception):
    """The journal cannot be read."""


class _DamagedError(sqlite3.DatabaseError):
    """Damage that SQLite has not reported as an error."""

    sqlite_errorcode = sqlite3.SQLITE_CORRUPT


class Journal:
    """One node's journal. Only `close` and `read` return something to wait for.

    Args:
        path: the file; None to keep the journal in memory.
        max_bytes: the size beyond which the oldest rows are removed.
        retention: the seconds after which a row is removed.
        position: describes the node's data at startup. If the journal was closed at another one, it has a gap.
        founded_at: the Unix time at which the node began without data; None if it has loaded some.
        prefixes: those of the recorded keys. The history of a prefix that the last run lacked begins now.

    Attributes:
        displaced_rows: the number of displaced writes that were appended.
        dropped_rows: the number of rows for which there was no room.
        used_bytes: the size that `max_bytes` limits, as of the last commit.
    """

    def __init__(
        self,
        path: Path | None,
        *,
        max_bytes: int,
        retention: float,
        position: str,
        node_id: str,
        founded_at: float | None = None,
        prefixes: Sequence[str] = ("",),
    ) -> None:
        check_sqlite_version()
        self.displaced_rows = self.dropped_rows = self.used_bytes = 0
        self._path = path
        self._founded_at = founded_at
        self._prefixes = dict.fromkeys(prefixes, 0.0)  # the Unix time at which each was added; 0 if with the journal
        self._progress_at = time.monotonic()
        self._max_bytes = max_bytes
        self._retention = retention
        self._log = get_logger(node_id=node_id)
        self._start_position: str | None = position  # None once the stored state has been read
        self._start = self._started_at = time.time()
        self._clock_offset = self._start - time.monotonic()
        self._queue: deque[Row] = deque()
        self._added_bytes = self._saved_bytes = 0  # each is changed by one thread only
        self._dropped: Gap | None = None  # the latest drops. Only the event loop assigns it
        self._gaps: list[Gap] = []
        self._problem = ""
        self._requests: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._is_idle = False
        self._is_closed = False
        self._database: sqlite3.Connection | None = None
        self._next_attempt = self._next_expiry = 0.0
        self._saved_gaps: list[Gap] = []
        # unsupervised: it catches and reports the failures of the file. A daemon, so that a hung disk delays no exit
        threading.Thread(target=self._run, name="gossip-history", daemon=True).start()

    @property
    def is_failing(self) -> bool:
        """Whether the last access to the file has failed, or hangs."""
        return bool(self._problem or (self._queue and time.monotonic() - self._progress_at > STALL_TIMEOUT))

    @property
    def start(self) -> float:
        """The Unix time at which the journal's rows begin; 0 while the file of an earlier run is still unread."""
        return 0.0 if self._start_position is not None and self._founded_at is None else self._start

    @property
    def queued_bytes(self) -> int:
        """The memory of the rows that wait for a commit."""
        return self._added_bytes - self._saved_bytes

    def append(self, row: Row) -> None:
        """Queue a row, or record a gap if there is no room for it."""
        size = row.size
        self.displaced_rows += row.is_displaced
        if size > self._max_bytes // 2:
            self._record_drop(row, "a value was larger than half of history_max_bytes")
        elif (excess := self.queued_bytes + size - MAX_QUEUED_BYTES) > 0 and (
            excess > self._max_bytes or self.is_failing
        ):
            self._record_drop(row, "the journal was failing, or too slow")
        else:
            if not self._queue:
                self._progress_at = time.monotonic()
            self._added_bytes += size
            self._queue.append(row)
        if self._is_idle:
            self._is_idle = False
            self._requests.put(None)

    def _record_drop(self, row: Row, cause: str) -> None:
        self.dropped_rows += 1
        gap, last = Gap(row.recorded_at, row.recorded_at, cause), self._dropped
        if last is not None and (gap.start - last.end < GAP_MERGE_PERIOD or not self._has_gap(last)):
            self._dropped = gap._replace(start=last.start)
        else:
            self._dropped = gap
            self._log.warning("the history journal has a gap", cause=cause)

    def _has_gap(self, gap: Gap) -> bool:
        return any(known.start <= gap.start and gap.end <= known.end for known in self._gaps)

    def read(self, selection: Selection) -> Future[Page]:
        """Read a page, which reflects all rows that were appended before. The future may raise JournalError."""
        future: Future[Page] = Future()
        if self._requests.qsize() >= MAX_WAITING_READS:
            future.set_exception(JournalError("too many reads are waiting for it"))
            return future

        def read_page() -> None:
            if not future.set_running_or_notify_cancel():
                return
            try:
                future.set_result(self._select_rows(selection))
            except (JournalError, sqlite3.Error) as error:
                if isinstance(error, sqlite3.Error):
                    self._on_failure(error)
                future.set_exception(JournalError(str(error)))

        self._requests.put(read_page)
        return future

    def close(self, position: str) -> Future[None]:
        """Save the queued rows, and end the thread. `position` describes the node's data at this point."""
        future: Future[None] = Future()
        future.set_running_or_notify_cancel()

        def close_file() -> None:
            self._is_closed = True
            with suppress(sqlite3.Error):  # the next start then reports a gap
                if self._database is not None:
                    with closing(self._database), self._database:
                        self._save_state(self._database, "" if self._queue else position)
            future.set_result(None)

        self._requests.put(close_file)
        return future

    # The thread

    def _run(self) -> None:
        request: Callable[[], None] | None = None
        while True:
            has_saved = self._maintain_file()
            if request is not None:
                request()
            if self._is_closed:
                return
            self._is_idle = not (has_saved or self._problem)  # before the check of the queue, or a row could be missed
            timeout = RETRY_INTERVAL if self._problem else COMMIT_INTERVAL
            if self._is_idle and not self._queue:
                timeout = max(self._next_expiry - time.monotonic(), 0)
            try:
                request = self._requests.get(timeout=timeout)
            except Empty:
                request = None
            self._is_idle = False

    def _maintain_file(self) -> bool:
        """Save the rows that are queued now, and enforce the bounds. Returns whether there were any."""
        if (dropped := self._dropped) is not None and not self._has_gap(dropped):
            self._add_gap(dropped)
        if time.monotonic() < self._next_attempt:
            return False
        count = len(self._queue)
        try:
            database = self._database or self._open_file()
            self._check_date()
            left = count
            while left or self._gaps != self._saved_gaps:
                left -= self._save_batch(database, left)
            if time.monotonic() >= self._next_expiry:
                self._remove_expired(database)
        except (sqlite3.Error, OSError, UnicodeDecodeError) as error:  # SQLite's message may quote a damaged schema
            self._on_failure(error)
            return False
        if self._problem:
            self._problem = ""
            self._log.info("the history journal works again")
        return count > 0

    def _check_date(self) -> None:
        offset = time.time() - time.monotonic()
        if abs(offset - self._clock_offset) > MAX_DATE_STEP:
            self._on_date_step("the node's date jumped, or the node was suspended")
        self._clock_offset = offset

    def _on_date_step(self, cause: str) -> None:
        """Nobody knows which date is right. Rows may have expired early, or have times at which no reader looks."""
        now = time.time()
        self._start = min(self._start, now)
        self._prefixes = {prefix: min(added_at, now) for prefix, added_at in self._prefixes.items()}
        self._gaps = [Gap(min(gap.start, now), min(gap.end, now), gap.cause) for gap in self._gaps]
        self._add_gap(Gap(self._start, now, cause))
        self._next_expiry = time.monotonic() + min(self._retention, DATE_STEP_GRACE)
        self._log.warning("the history journal has a gap", cause=cause)

    def _on_failure(self, error: Exception) -> None:
        if not self._problem:
            self._log.error("the history journal is failing; writes continue without it", error=str(error))
        self._problem = str(error)
        self._next_attempt = time.monotonic() + RETRY_INTERVAL
        if self._path is None:
            return
        with suppress(sqlite3.Error, OSError):
            if self._database is not None:
                database, self._database = self._database, None
                database.close()
            if getattr(error, "sqlite_errorcode", 0) & 0xFF in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB):
                for suffix in ("-wal", "-shm", ""):
                    Path(f"{self._path}{suffix}").unlink(missing_ok=True)
                self._add_gap(Gap(self._start, time.time(), "the journal's file was damaged, and has been replaced"))

    def _open_file(self) -> sqlite3.Connection:
        if self._path is not None and not paths.exists(self._path):
            os.close(os.open(self._path, os.O_CREAT | os.O_WRONLY, 0o600))
        database = self._database = sqlite3.connect(self._path or ":memory:", timeout=0.5)
        database.executescript(_SCHEMA)
        if self._start_position is not None and (state := _read_verified_state(database)):
            self._start, self._founded_at = state["start"], state.get("founded_at")
            # 0.9.0 names its prefixes only in its position, which is empty after a crash.
            named = {prefix: 0.0 for prefix in self._prefixes if repr(prefix) in state["position"]}
            self._date_prefixes(state.get("prefixes", named))
            gaps, self._gaps = self._gaps, [Gap(*gap) for gap in state["gaps"]]
            if state["position"] != self._start_position:
                cause = "the node did not stop gracefully, or its data or history_prefixes changed"
                gaps = [Gap(min(state["saved_at"], self._started_at), self._started_at, cause), *gaps]
            for gap in gaps:
                self._add_gap(gap)
            if not -MAX_DATE_STEP <= self._started_at - state["saved_at"] <= max(self._retention, MAX_DATE_STEP):
                self._on_date_step("the node's date was wrong, or the node was off for longer than history_retention")
        self._start_position = None
        self._save_batch(database, 0)
        return database

    def _date_prefixes(self, stored: dict[str, float]) -> None:
        """Keep the times of the last run's prefixes, also for those that are now part of a shorter one."""
        current = tuple(self._prefixes)
        self._prefixes = {
            prefix: _find_added_time(stored, prefix, default=self._started_at)
            for prefix in (*current, *stored)
            if prefix.startswith(current)
        }

    def _add_gap(self, gap: Gap) -> None:
        gaps = self._gaps.copy()  # the event loop reads the old list
        if gaps and gaps[-1].start == gap.start:
            gap = gap._replace(end=max(gap.end, gaps.pop().end))
        gaps.append(gap)
        if len(gaps) > MAX_GAPS:
            gaps[:2] = [Gap(min(gaps[0].start, gaps[1].start), max(gaps[0].end, gaps[1].end), "several causes")]
        self._gaps = gaps

    def _save_batch(self, database: sqlite3.Connection, max_rows: int) -> int:
        """Commit some of the queued rows, and return how many. They stay queued if that fails."""
        rows: list[Row] = []
        size = 0
        while len(rows) < max_rows and size < MAX_BATCH_BYTES:
            rows.append(self._queue[len(rows)])
            size += rows[-1].size
        with database:
            for first in range(0, len(rows), ROWS_PER_STATEMENT):
                _insert_rows(database, rows[first : first + ROWS_PER_STATEMENT])
            self._trim_to_size(database)
            self._save_state(database, "")
        self._saved_gaps = self._gaps
        for _ in rows:
            self._queue.popleft()
        self._saved_bytes += size
        self._progress_at = time.monotonic()
        return len(rows)

    def _save_state(self, database: sqlite3.Connection, position: str) -> None:
        saved_at = self._queue[0].recorded_at if self._queue else time.time()
        state = {
            "start": self._start,
            "saved_at": saved_at,
            "gaps": self._gaps,
            "position": position,
            "founded_at": self._founded_at,
            "prefixes": self._prefixes,
        }
        state["checksum"] = crc32(json.dumps(state).encode())
        database.execute("INSERT OR REPLACE INTO state VALUES (0, ?)", (json.dumps(state),))

    def _trim_to_size(self, database: sqlite3.Connection) -> None:
        used = "SELECT (page_count - freelist_count) * page_size FROM pragma_page_count, pragma_freelist_count, "
        while True:
            (self.used_bytes,) = database.execute(used + "pragma_page_size").fetchone()
            if (excess := self.used_bytes - self._max_bytes) <= 0:
                return
            # The oldest rows whose fields add up to half of the excess, because a row can take twice that in pages.
            # The margin spares most commits from trimming.
            count, newest = database.execute(
                """SELECT count(*), max(recorded_at) FROM (
                       SELECT recorded_at, sum(size) OVER (ROWS UNBOUNDED PRECEDING) - size AS before
                       FROM (SELECT recorded_at, 200 + 3 * length(key) + ifnull(length(value), 0) AS size
                             FROM versions ORDER BY recorded_at LIMIT 1000)
                   ) WHERE before < ?""",
                (excess // 2 + self._max_bytes // 64,),
            ).fetchone()
            if not count:
                return
            oldest = "SELECT rowid FROM versions ORDER BY recorded_at LIMIT ?"
            database.execute(f"DELETE FROM versions WHERE rowid IN ({oldest})", (count,))  # noqa: S608  a constant
            self._start, self._founded_at = max(self._start, newest), None

    def _remove_expired(self, database: sqlite3.Connection) -> None:
        with database:
            cutoff = time.time() - self._retention
            if database.execute("DELETE FROM versions WHERE recorded_at < ?", (cutoff,)).rowcount:
                self._start, self._founded_at = max(self._start, cutoff), None  # the retention may be raised later
                self._save_state(database, "")
            self._trim_to_size(database)  # measures the new size
        database.execute("PRAGMA wal_checkpoint(TRUNCATE)")  # the log has copies of the removed values
        self._next_expiry = time.monotonic() + min(self._retention, MAX_EXPIRY_INTERVAL)

    def _select_rows(self, selection: Selection) -> Page:
        if self._database is None or self._problem:
            raise JournalError(self._problem)
        key, cutoff = selection.key, time.time() - self._retention
        value = "value" if selection.with_values else "NULL"
        after_key, after_rank = max(selection.after, (key, b""))
        # No UTF-8 text has the byte 0xff.
        scope = "(key, rank) > (:after_key, :after_rank) AND key < :key || x'ff'"
        if selection.only_displaced:
            scope += " AND is_displaced"
        elif selection.last_key is None:  # with the row value, SQLite would scan the key's rows from the first one
            scope = "key = :key AND rank > :after_rank AND version NOT NULL"
        elif selection.last_key:
            scope = "(key, rank) > (:after_key, :after_rank) AND key <= :last_key"
        cursor = self._database.execute(
            f"SELECT key, rank, recorded_at, is_displaced, author, version, {value} FROM versions "  # noqa: S608  constants
            f"WHERE {scope} AND +recorded_at >= :since ORDER BY key, rank",  # the + rules out the index by_age
            {
                "key": key,
                "after_key": after_key,
                "after_rank": after_rank,
                "last_key": selection.last_key,
                "since": max(selection.since, cutoff),
            },
        )
        rows: list[Row] = []
        size = 0
        with closing(cursor):
            while len(rows) < selection.limit and size < selection.max_bytes and (fields := cursor.fetchone()):
                rows.append(Row(*fields[:4], *map(_strip_checksum, fields[4:])))
                size += rows[-1].size - ROW_OVERHEAD_BYTES
            has_more = cursor.fetchone() is not None
        (author,) = self._database.execute(
            "SELECT max(author) FROM versions WHERE key = ? AND rank = ? AND recorded_at >= ?",
            (key, selection.live_rank, cutoff),
        ).fetchone()
        cutoff = max(cutoff, _find_added_time(self._prefixes, key, default=0))
        start = max(self._start, cutoff)
        gaps = [gap for gap in self._gaps if gap.end >= start]
        return Page(
            rows, has_more, _strip_checksum(author), start, gaps, self._founded_at if cutoff < self._start else None
        )


def estimate_delete_bytes(key_bytes: int, value_bytes: int) -> int:
    """Return about how much of a journal the delete of a key takes: a row for the value, and one for the author."""

    def count_table_bytes(row_bytes: int) -> int:
        pages, rest = divmod(row_bytes + 30, _PAGE_BYTES - 4)  # SQLite spills whole pages, and never splits the rest
        both_rows = max(rest, _PAGE_BYTES // 8 if pages else 0) + key_bytes + 120
        per_page = _PAGE_BYTES // both_rows
        return pages * _PAGE_BYTES + (_PAGE_BYTES // per_page if per_page else 2 * _PAGE_BYTES)

    # The other fields depend on the names of the node and the client, and a smaller row can waste more of a page.
    table_bytes = max(count_table_bytes(2 * key_bytes + value_bytes + other) for other in (97, 187))
    return table_bytes + 3 * key_bytes + 150


def _find_added_time(prefixes: dict[str, float], key: str, *, default: float) -> float:
    """Return the Unix time since which a key, or all of a prefix, has been recorded."""
    return min((added_at for prefix, added_at in prefixes.items() if key.startswith(prefix)), default=default)


def _insert_rows(database: sqlite3.Connection, rows: Sequence[Row]) -> None:
    placeholders = ", ".join(["(?, ?, ?, ?, ?, ?, ?)"] * len(rows))
    fields = [field for row in rows for field in (*row[:4], *map(_add_checksum, row[4:]))]
    database.execute(_UPSERT.format(placeholders), fields)


def _add_checksum(message: bytes | None) -> bytes | None:
    return None if message is None else message + _CHECKSUM_TAG + _checksum_of(message)


def _checksum_of(message: bytes) -> bytes:
    return crc32(_CHECKSUM_TAG + message).to_bytes(4)  # that of the message alone is 0 if it is empty


def _strip_checksum(stored: bytes | None) -> bytes | None:
    """Return a verified message. One that a release without checksums has written is returned as it is."""
    if stored is None:
        return None
    if not isinstance(stored, bytes):
        raise _DamagedError("a row is damaged")
    message, tag, checksum = stored[:-_CHECKSUM_BYTES], stored[-_CHECKSUM_BYTES:-4], stored[-4:]
    has_tag, is_match = tag == _CHECKSUM_TAG, checksum == _checksum_of(message)
    if has_tag != is_match:
        raise _DamagedError("the checksum of a row does not match")
    return message if has_tag else stored


def _read_verified_state(database: sqlite3.Connection) -> dict[str, Any]:
    """Check the file of an earlier run, and return its state. That is empty if the file is new."""
    try:
        (verdict,) = database.execute("PRAGMA integrity_check(1)").fetchone()
        (text,) = database.execute("SELECT CAST(json AS BLOB) FROM state").fetchone() or ["{}"]
        state = dict(json.loads(text))
    except (ValueError, TypeError) as error:
        raise _DamagedError(f"its state is damaged: {error}") from error
    if verdict != "ok":
        raise _DamagedError(verdict)
    # That check finds a row that a partial index lacks, but not an entry whose row has lost its mark.
    count = "(SELECT count(*) FROM versions {} WHERE is_displaced)".format
    if database.execute(f"SELECT {count('INDEXED BY displaced')} != {count('NOT INDEXED')}").fetchone()[0]:
        raise _DamagedError("its displaced rows differ from their index")
    if state.pop("checksum", None) not in (None, crc32(json.dumps(state).encode())):
        raise _DamagedError("the checksum of its state does not match")
    return state
