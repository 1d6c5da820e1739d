"""The schema of a host's table, and its queries. Each takes a connection, and runs inside `SharedDatabase.run`."""

import sqlite3
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from sqlite3 import Connection
from typing import Any, NamedTuple

from gossip_grpc.client.limiter.host.database import PAGE_BYTES, CorruptTableError, SharedDatabase, write_transaction
from gossip_grpc.common.rate_limit import RateLimit, RateLimitDecision, check_rate_limit, is_near_limit
from gossip_grpc.errors import ConfigError

type RowId = tuple[int, int, str]
"""A window's length in milliseconds, its number, and a key."""

MAX_TOTAL = 2**63 - 1

BYTES_PER_RECORD, MIN_TABLE_BYTES = 64, 256 << 10
"""New keys may fill this many bytes for each of `max_records`. Known keys have a reserve of a quarter more."""

ROWS_PER_BATCH = 500
"""Bounds the time for which bulk work holds the lock."""

NODE_SILENCE_TIMEOUT = 10.0
"""Seconds without a report after which the host's node counts as stopped."""

HANDOVER_PERIOD = 3.0
"""Seconds for which the totals of a node that has stopped are recent. The next holder needs about that long."""

HAS_UPSERT = sqlite3.sqlite_version_info >= (3, 24)

_SCHEMA = (
    (
        "CREATE TABLE hits (length, number, key, total, unsent, share, quota, sliding,"
        " PRIMARY KEY (length, number, key)) WITHOUT ROWID"
    ),
    "CREATE TABLE urgent (length, number, key, PRIMARY KEY (length, number, key)) WITHOUT ROWID",
    "CREATE TABLE clears (first, last, unix, PRIMARY KEY (first, last)) WITHOUT ROWID",
    "CREATE TABLE node (port, has_peers, problem, reported_at, node_ids, is_importing)",
)

# `observe` stands in for RETURNING, which is slower, and missing from the SQLite of RHEL 9.
_ADD = """INSERT INTO hits VALUES (?, ?, ?, ?, ?, 0, ?, 0) ON CONFLICT (length, number, key) DO UPDATE
SET total = min(total + excluded.total, 0x7fffffffffffffff), unsent = min(unsent + excluded.unsent, 0x7fffffffffffffff),
quota = excluded.quota WHERE observe(total, unsent) IS NULL"""

_REAL_TIME = "(julianday('now') - 2440587.5) * 86400"


class HitRow(NamedTuple):
    """One key in one window.

    Attributes:
        total: the hits of all hosts, as far as they are known.
        unsent: the part of `total` that has not been handed to the node.
        share: what this host's shares of the counter add up to once the node has stored all that it was handed.
        quota: the total at which the limit of the latest hit is exhausted.
        sliding: 1 if the row is needed during the next window.
    """

    total: int = 0
    unsent: int = 0
    share: int = 0
    quota: int = 0
    sliding: int = 0

    def add_hits(self, amount: int, quota: int, sliding: int) -> HitRow:
        return HitRow(self.total + amount, self.unsent + amount, self.share, quota, self.sliding | sliding)


NO_ROW = HitRow()


class NodeReport(NamedTuple):
    """What the host's node last said of itself.

    Attributes:
        port: the UDP port on loopback at which any datagram wakes it; 0 unless it has filled the table.
        node_ids: the IDs under which this table's hits were replicated, separated by spaces.
        reported_at: Unix time. `read_report` converts it to this process's clock, which a test may have frozen.
        is_importing: whether stored windows that are older than the table have yet to be copied into it.
    """

    port: int = 0
    has_peers: int = 0
    problem: str = ""
    reported_at: float = 0.0
    node_ids: str = ""
    is_importing: int = 0

    def read_age(self) -> float:
        """Return the seconds since the report. A clock that was set back must not keep it fresh."""
        return abs(time.time() - self.reported_at)

    def is_current(self) -> bool:
        """Whether the node has filled the table and still runs, or has said why it cannot."""
        return bool(self.port or self.problem) and self.read_age() < NODE_SILENCE_TIMEOUT

    def has_recent_totals(self) -> bool:
        """Whether the node was exchanging totals a moment ago."""
        return bool(self.has_peers) and self.read_age() < (NODE_SILENCE_TIMEOUT if self.port else HANDOVER_PERIOD)


class HitTable:
    """The windows of one host."""

    def __init__(self, prepare_parent: Callable[[], Path], max_records: int) -> None:
        self.database = SharedDatabase(self.prepare_directory, self._set_up, _SCHEMA)
        self._prepare_parent = prepare_parent
        self._max_pages = max(max_records * BYTES_PER_RECORD, MIN_TABLE_BYTES) // PAGE_BYTES
        self._observed: dict[Any, Any] = {}
        self._swept: set[tuple[int, int]] = set()
        self._own_hits = 0

    def prepare_directory(self) -> Path:
        directory = self._prepare_parent() / "table"
        directory.mkdir(mode=0o700, exist_ok=True)
        return directory

    def _set_up(self, db: Connection) -> None:
        db.create_function("observe", 2, self._observed.__setitem__)
        db.execute(f"PRAGMA max_page_count = {self._max_pages}")
        if not _read_pragma(db, "user_version"):
            report = NodeReport(is_importing=any(self._prepare_parent().glob("*/data/state.db")))
            with write_transaction(db):
                if not _read_pragma(db, "user_version"):
                    for statement in _SCHEMA:
                        db.execute(statement)
                    db.execute("PRAGMA user_version = 1")
                    db.execute("INSERT INTO node VALUES (?, ?, ?, ?, ?, ?)", report)

    @contextmanager
    def use_reserve(self, db: Connection) -> Iterator[None]:
        """Let the table grow beyond the size at which it rejects new keys."""
        if _read_pragma(db, "page_count") < self._max_pages - 4 * ROWS_PER_BATCH:
            yield
            return
        db.execute(f"PRAGMA max_page_count = {self._max_pages * 5 // 4}")
        try:
            yield
        finally:
            db.execute(f"PRAGMA max_page_count = {self._max_pages}")

    def has_room(self, db: Connection) -> bool:
        return _read_pragma(db, "page_count") - _read_pragma(db, "freelist_count") < self._max_pages

    def read_version(self, db: Connection) -> object:
        """Return a value that changes with each hit of any process."""
        return self.database.opened, self._own_hits, _read_pragma(db, "data_version")

    def add_hits(self, _: Connection, values: tuple[int, int, str, int, int]) -> tuple[int, int]:
        """Count in one statement, given a `RowId`, an amount and a quota. Returns the former `total` and `unsent`."""
        observed = self._observed
        observed.clear()
        self._own_hits += 1
        length, number, key, amount, quota = values
        self.database.cursor.execute(_ADD, (length, number, key, amount, amount, quota))
        total, unsent = found = observed.popitem() if observed else (0, 0)
        if type(total) is not int or type(unsent) is not int:
            raise CorruptTableError("a count is not a number")
        return found

    def decide(
        self, db: Connection, key: str, rule: RateLimit, amount: int, backlog: dict[RowId, HitRow]
    ) -> tuple[RateLimitDecision, int | None]:
        """Decide on a request, and count it with the key's hits in `backlog`. Returns also a port to wake."""
        self._own_hits += 1
        with db:
            db.execute("BEGIN IMMEDIATE")
            number, elapsed = divmod(time.time_ns() // 1_000_000, rule.length)
            name, before = (rule.length, number, key), (rule.length, number - 1, key)
            row = stored = read_row(db, name)
            if late := backlog.get(name):
                row = row.add_hits(late.unsent, late.quota, late.sliding)
            previous = read_row(db, before).total + backlog.get(before, NO_ROW).unsent if rule.sliding else 0
            decision = check_rate_limit(
                rule, amount, current=row.total, previous=previous, time_left=rule.length - elapsed
            )
            if amount and (decision.allowed or rule.counts_rejected):
                row = row.add_hits(amount, row.total + amount + decision.remaining, rule.sliding)
            port = None
            if row is not stored:
                write_rows(db, [(name, row)])
                if row.unsent and is_near_limit(rule.limit, decision.remaining, amount, row.unsent):
                    port = self.mark_urgent(db, name)
        if late:
            backlog.pop(name, None)
        return decision, port

    def decide_in_reserve(self, db: Connection, *arguments: Any) -> tuple[RateLimitDecision, int | None]:
        with self.use_reserve(db):
            return self.decide(db, *arguments)

    def add_backlog(self, db: Connection, backlog: dict[RowId, HitRow]) -> None:
        """Move one batch of hits that were admitted during an outage into the table."""
        self._own_hits += 1
        batch = [(name, backlog.get(name, NO_ROW)) for name in list(backlog)[:ROWS_PER_BATCH]]
        with write_transaction(db):
            write_rows(db, [(name, read_row(db, name).add_hits(late.unsent, *late[3:])) for name, late in batch])
        for name, _ in batch:
            backlog.pop(name, None)

    def clear_keys(self, db: Connection, first: str, last: str) -> int:
        """Delete a range of keys, and ask the node to reset them. Returns how many had hits."""
        unix, cleared = time.time_ns() // 1_000_000, set[tuple[int, str]]()
        with self.use_reserve(db), write_transaction(db):
            for length, number in list_windows(db):
                bounds = length, number, first, last
                cleared.update(
                    db.execute(
                        "SELECT length, key FROM hits WHERE length = ? AND number = ? AND key BETWEEN ? AND ?"
                        " AND total AND number + sliding >= ?",
                        (*bounds, unix // length),
                    )
                )
                db.execute("DELETE FROM hits WHERE length = ? AND number = ? AND key BETWEEN ? AND ?", bounds)
            db.execute("REPLACE INTO clears VALUES (?, ?, ?)", (first, last, time.time_ns()))
        return len(cleared)

    def drop_expired(self, db: Connection) -> bool:
        """Delete one batch of rows whose windows have ended. Returns whether there were any."""
        unix, windows = time.time_ns() // 1_000_000, list_windows(db)
        self._swept.intersection_update(windows)
        for length, number in windows:
            age = unix // length - number
            if age > ((length, number) in self._swept):
                with self.use_reserve(db):  # rebalancing can take a page
                    if db.execute(
                        "DELETE FROM hits WHERE length = ? AND number = ? AND key IN"
                        " (SELECT key FROM hits WHERE length = ? AND number = ? AND sliding < ? LIMIT ?)",
                        (length, number, length, number, age, ROWS_PER_BATCH),
                    ).rowcount:
                        return True
                self._swept.add((length, number))
        return False

    def update_report(self, db: Connection, changes: dict[str, Any]) -> None:
        with self.use_reserve(db), write_transaction(db):
            [(now,)] = db.execute(f"SELECT {_REAL_TIME}")
            report = read_report(db)._replace(**changes, reported_at=now)
            db.execute(
                "UPDATE node SET (port, has_peers, problem, reported_at, node_ids, is_importing) = (?, ?, ?, ?, ?, ?)",
                report,
            )

    def save_node_ids(self, db: Connection, node_ids: str) -> None:
        """Unlike `update_report`, this does not make an earlier node's report look current."""
        with self.use_reserve(db):
            db.execute("UPDATE node SET node_ids = ?", (node_ids,))

    def mark_urgent(self, db: Connection, name: RowId) -> int | None:
        """Ask the node to send a row now. Returns the port to wake it at, 0 if it knows, or None if it has no peers."""
        for (port,) in _select(db, (int,), "SELECT port FROM node WHERE has_peers AND port BETWEEN 1 AND 65535"):
            with self.use_reserve(db):
                return port if db.execute("INSERT OR IGNORE INTO urgent VALUES (?, ?, ?)", name).rowcount else 0
        return None


def check_sqlite_version() -> None:
    if sqlite3.sqlite_version_info < (3, 15):  # for row values
        raise ConfigError(
            f"the host table needs SQLite 3.15 or newer, but this Python has {sqlite3.sqlite_version}; upgrade SQLite, "
            "or use a daemon"
        )


def read_totals(db: Connection, key: str, rule: RateLimit, unix: int) -> tuple[int, int]:
    """Return the totals of the current window and, for a sliding rule, of the previous one."""
    number = unix // rule.length
    previous = read_row(db, (rule.length, number - 1, key)) if rule.sliding else NO_ROW
    return read_row(db, (rule.length, number, key)).total, previous.total


def read_row(db: Connection, name: RowId) -> HitRow:
    query = "SELECT total, unsent, share, quota, sliding FROM hits WHERE length = ? AND number = ? AND key = ?"
    rows = _select(db, (int, int, int, int, int), query, name)
    return HitRow(*rows[0]) if rows else NO_ROW


def write_rows(db: Connection, rows: Iterable[tuple[RowId, HitRow]]) -> None:
    query = "REPLACE INTO hits VALUES (?, ?, ?, ?, ?, ?, ?, ?)"
    for name, row in rows:
        is_in_range = min(row) >= -MAX_TOTAL and max(row) <= MAX_TOTAL
        db.execute(query, name + (row if is_in_range else tuple(max(min(one, MAX_TOTAL), -MAX_TOTAL) for one in row)))


def read_report(db: Connection) -> NodeReport:
    query = f"SELECT *, {_REAL_TIME} FROM node"  # noqa: S608  a constant
    rows = _select(db, (int, int, str, float, str, int, float), query)
    if not rows:
        raise CorruptTableError("the node's row is missing")
    report, now = NodeReport(*rows[0][:-1]), rows[0][-1]
    return report._replace(reported_at=report.reported_at - now + time.time())


def list_windows(db: Connection) -> list[tuple[int, int]]:
    """Return the length and number of each window, without a scan of its keys."""
    windows = [(1, -1)]
    query = "SELECT length, number FROM hits WHERE (length, number) >= (?, ? + 1) ORDER BY 1, 2 LIMIT 1"
    while rows := _select(db, (int, int), query, windows[-1]):
        _check_order(windows[-1], rows[0])
        windows += rows
    return windows[1:]


def scan_own_rows(db: Connection, start: RowId, includes_sent: bool) -> tuple[list[RowId], RowId | None]:
    """Return the rows of one batch that have this host's hits, and where the next batch starts."""
    following = _select(
        db,
        (int, int, str),
        "SELECT length, number, key FROM hits WHERE (length, number, key) >= (?, ?, ?) ORDER BY 1, 2, 3"
        " LIMIT 1 OFFSET ?",
        (*start, 10 * ROWS_PER_BATCH),
    )
    end = following[0] if following else (MAX_TOTAL, 0, "")
    _check_order(start, end)
    names = _select(
        db,
        (int, int, str),
        "SELECT length, number, key FROM hits WHERE (length, number, key) >= (?, ?, ?)"
        " AND (length, number, key) < (?, ?, ?) AND (unsent OR share AND ?)",
        (*start, *end, includes_sent),
    )
    return names, end if following else None


def has_unsent_changes(db: Connection) -> bool:
    return bool(db.execute("SELECT 1 FROM clears UNION ALL SELECT 1 FROM hits WHERE unsent LIMIT 1").fetchall())


def take_urgent(db: Connection) -> list[RowId]:
    with write_transaction(db):
        names = _select(db, (int, int, str), "SELECT * FROM urgent")
        if names:
            db.execute("DELETE FROM urgent")
    return names


def list_clears(db: Connection) -> list[tuple[str, str, int]]:
    """Return the ranges of keys that the node has yet to reset, each with its time in Unix nanoseconds."""
    return _select(db, (str, str, int), "SELECT * FROM clears LIMIT ?", (ROWS_PER_BATCH,))


def remove_clears(db: Connection, clears: list[tuple[str, str, int]]) -> None:
    db.executemany("DELETE FROM clears WHERE first = ? AND last = ? AND unix = ?", clears)


def discard_unsent(db: Connection, first: str, last: str) -> None:
    db.executemany(
        "UPDATE hits SET total = total - unsent, unsent = 0"
        " WHERE length = ? AND number = ? AND key BETWEEN ? AND ? AND unsent",
        [(*window, first, last) for window in list_windows(db)],
    )


def span_prefix(prefix: str) -> tuple[str, str]:
    """Return the range of the keys with a prefix."""
    return prefix, prefix + "\U0010ffff"


def _read_pragma(db: Connection, name: str) -> int:
    return int(db.execute(f"PRAGMA {name}").fetchall()[0][0])


def _select(db: Connection, types: tuple[type, ...], query: str, values: tuple[object, ...] = ()) -> list[Any]:
    """SQLite has no checksums, so a damaged page can yield values of any type."""
    rows = db.execute(query, values).fetchall()
    for row in rows:
        if tuple(map(type, row)) != types:
            raise CorruptTableError("a value has the wrong type")
    return rows


def _check_order(earlier: tuple[Any, ...], later: tuple[Any, ...]) -> None:
    if later <= earlier:
        raise CorruptTableError("rows are out of order")
