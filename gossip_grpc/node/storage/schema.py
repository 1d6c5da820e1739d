"""The database schema, and the table `meta`, which says whose database it is.

Columns use native types, so that the `sqlite3` shell can read them. A record's primary key is its dot, so an overwrite
deletes one row and inserts another. Generations, sequences and sums go up to 2^64 - 1, but SQLite's integers only to
2^63 - 1. Larger values are stored as the negative number with the same 64 bits.
"""

import sqlite3
from collections.abc import Sequence
from typing import Any, NamedTuple

from gossip_grpc.core.model.records import (
    Kind,
)
from gossip_grpc.node.storage.checksums import checksum_of

APPLICATION_ID = 0x676F7370
"""The `application_id` of our databases: "gosp" in ASCII."""

DISK_FORMAT = 4
"""The version of the schema."""

_TABLES = """
CREATE TABLE meta (
    name TEXT PRIMARY KEY,
    value
) WITHOUT ROWID;
CREATE TABLE origins (
    id INTEGER PRIMARY KEY,
    node_id TEXT NOT NULL,
    generation INTEGER NOT NULL,
    sequence INTEGER NOT NULL DEFAULT 0, -- covered up to here
    above TEXT NOT NULL DEFAULT '[]',    -- ranges covered above it, JSON
    floor INTEGER NOT NULL DEFAULT 0,    -- highest sequence of a purged tombstone
    context INTEGER NOT NULL DEFAULT 0,  -- writes up to here are settled
    lost TEXT NOT NULL DEFAULT '[]',     -- ranges covered whose writes were lost, JSON
    checksum INTEGER,
    UNIQUE (node_id, generation)
);
CREATE TABLE records (
    origin INTEGER NOT NULL,             -- who wrote it: origins.id
    sequence INTEGER NOT NULL,
    kind INTEGER NOT NULL,               -- 1 register, 2 share, 3 reset, 4 set element, 5 member, 6 accusation,
                                         -- 8 receipt, 9 void
    area INTEGER NOT NULL,               -- 1 content of its slot, 2 superseded write, 3 superseded deletion
    clock INTEGER NOT NULL,
    since REAL,                          -- Unix time at which it became a tombstone
    key TEXT NOT NULL,                   -- of a member or an accusation: the node_id
    value,                               -- TEXT or BLOB; NULL for a deleted register; of an accusation the accuser,
                                         -- of a receipt the request_id
    about INTEGER,                       -- whose share or addition: origins.id
    first INTEGER,                       -- added; of an element the sequence of its addition, of an accusation how
                                         -- the accused is silent
    second INTEGER,                      -- subtracted; of an element whether it is removed
    expires_at INTEGER,                  -- of a lease: Unix time in milliseconds, 0 for never; else NULL
    ephemeral INTEGER,                   -- of a lease
    facts TEXT,                          -- of a member or an accusation: JSON; of a receipt the amount,
                                         -- of a void the amount and both additions: JSON; of a delete "deletes"
    aging_since REAL,                    -- as `since`, in running time; if it is NULL, `since` counts
    timer_end REAL,                      -- running time at which its expiry timer ends
    lifetime INTEGER,                    -- milliseconds: of a lease the TTL; of a window's share or reset its `keep`
    epoch INTEGER,                       -- of a share, reset or receipt: the first sequence of the share's epoch
    window_length INTEGER,               -- of a window's record: milliseconds
    window_number INTEGER,
    checksum INTEGER,                    -- see checksums.py and integrity.py
    lineage TEXT,                        -- of a touch or a conditional write: see lineages.py
    PRIMARY KEY (origin, sequence)
);
"""
"""`records` has row IDs, because without them SQLite reads the whole of each large value that a search passes."""

IN_SLOT, SUPERSEDED_WRITE, SUPERSEDED_DELETION = 1, 2, 3
"""The values of the column `area`."""

COLUMNS = (
    "origin, sequence, kind, area, clock, since, key, value, about, first, second, expires_at, ephemeral, facts, "
    "aging_since, timer_end, lifetime, epoch, window_length, window_number"
)
RECORD_COLUMNS = COLUMNS.split(", ")
DELETE_RECORD = "DELETE FROM records WHERE origin = ? AND sequence = ?"
SELECT_RECORDS = f"SELECT {COLUMNS} FROM records"  # noqa: S608  a constant
SELECT_WHOLE_RECORDS = f"SELECT {COLUMNS}, lineage, checksum FROM records"  # noqa: S608  a constant
SELECT_CHECKED_RECORDS = f"SELECT {COLUMNS}, checksum FROM records"  # noqa: S608  a constant

CHECKSUM_SUFFIX = "_checksum"

_SIGN_BIT = 2**63

Row = tuple[Any, ...]


class Head(NamedTuple):
    """The table `meta`: the node that owns the database, and the point from which it may resume.

    Attributes:
        generation: the generation that wrote last.
        clock: the Lamport clock at the last commit.
        sequence_reserve: no peer or client has received a sequence above this.
        closed: whether the node shut down gracefully. `sequence_reserve` is then the last sequence used.
        restored: whether it comes from a backup, so that the next node must begin a new generation.
        running_milliseconds: the running time at the last commit (see `ClockOffsets`).
        event_horizon: after a graceful shutdown, which writes may have been events (core/crdt/event_gaps.py).
        voters_milliseconds: the running time at which the stored voters were last current (voters.py); 0 for never.
        promise: the node's promise as a voter (promises.py).
        held: the position of its held group, and the node's standing.
        holding_milliseconds: always written as 0. A disk where it is the running time has stored the next generation.
    """

    cluster: str
    node_id: str
    generation: int
    clock: int = 0
    sequence_reserve: int = 0
    closed: bool = True
    restored: bool = False
    running_milliseconds: int = 0
    event_horizon: str = ""
    voters_milliseconds: int = 0
    promise: str = ""
    held: str = ""
    holding_milliseconds: int = 0


# One statement, because the writer thread waits for the GIL after each.
_WRITE_HEAD = "REPLACE INTO meta VALUES " + ", ".join(f"('{name}', ?)" for name in (*Head._fields, "checksum"))  # noqa: S608  constants


def create_tables(connection: sqlite3.Connection, head: Head) -> None:
    """Create the tables in an empty database. Call this within a transaction."""
    for statement in _TABLES.split(";\n"):
        connection.execute(statement)
    connection.execute(f"PRAGMA application_id = {APPLICATION_ID}")
    connection.execute(f"PRAGMA user_version = {DISK_FORMAT}")
    write_head(connection, head)


def version_of(connection: sqlite3.Connection) -> int:
    """The format of a database."""
    (version,) = connection.execute("PRAGMA user_version").fetchone()
    if version == 3:  # some databases of format 4 were stored under this number
        columns = {column[1] for column in connection.execute("PRAGMA table_info(records)")}
        return 4 if "timer_end" in columns else 3
    return int(version)


def write_head(connection: sqlite3.Connection, head: Head) -> None:
    values = [value if isinstance(value, str) else pack(int(value)) for value in head]
    connection.execute(_WRITE_HEAD, [*values, checksum_of(*sorted(zip(Head._fields, values, strict=True)))])


def write_meta(connection: sqlite3.Connection, name: str, text: str) -> None:
    """Write a row of the table `meta` that is no part of the head, with its checksum."""
    connection.execute(
        "INSERT OR REPLACE INTO meta VALUES (?, ?), (?, ?)", (name, text, name + CHECKSUM_SUFFIX, checksum_of(text))
    )


def forget_members(connection: sqlite3.Connection) -> None:
    """Delete all member records and accusations. Call this within a transaction."""
    connection.execute("DELETE FROM records WHERE kind IN (?, ?)", (int(Kind.MEMBER), int(Kind.ACCUSATION)))


def is_unused(connection: sqlite3.Connection, head: Head) -> bool:
    """Whether the owner of a database has stored no data, and has never seen another node."""
    (used,) = connection.execute(
        "SELECT EXISTS (SELECT 1 FROM records WHERE kind != ?) OR EXISTS (SELECT 1 FROM origins WHERE node_id != ?)",
        (int(Kind.MEMBER), head.node_id),
    ).fetchone()
    return not used


def read_head(connection: sqlite3.Connection) -> Head:
    """Read the table `meta`.

    Raises:
        ValueError: a value is missing or wrong.
    """
    found = dict(connection.execute("SELECT name, value FROM meta"))
    facts: dict[str, Any] = {}
    for name in Head._fields:
        if name not in found and name in Head._field_defaults:
            continue  # older formats do not have it
        value = found.get(name)
        if not isinstance(value, str if name in ("cluster", "node_id", "event_horizon", "promise", "held") else int):
            raise ValueError(f"meta.{name} is {value!r}")
        facts[name] = value if isinstance(value, str) else unpack(value)
    head = Head(**facts)
    return head._replace(
        generation=head.generation - (0 < head.holding_milliseconds == head.running_milliseconds),
        holding_milliseconds=0,
        closed=bool(head.closed),
        restored=bool(head.restored),
    )


def pack(number: int) -> int | bytes:
    """Convert an unsigned integer for SQLite. Counter sums have up to 128 bits, and become bytes beyond 64."""
    if number < _SIGN_BIT:
        return number
    return number - 2 * _SIGN_BIT if number < 2 * _SIGN_BIT else number.to_bytes(16)


def pack_all(numbers: list[int]) -> Sequence[int | bytes]:
    """Apply `pack` to each number, without the cost of a call for each."""
    return numbers if max(numbers) < _SIGN_BIT else [pack(number) for number in numbers]


def unpack(number: int | bytes) -> int:
    """The inverse of `pack`."""
    if isinstance(number, bytes):
        return int.from_bytes(number)
    return number if number >= 0 else number + 2 * _SIGN_BIT
