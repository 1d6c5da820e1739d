"""The database schema, its migrations, and the mapping of records and coverage to rows.

Columns use native types, so that the `sqlite3` shell can read them. A record's primary key is its dot, so an overwrite
deletes one row and inserts another. Generations, sequences and sums go up to 2^64 - 1, but SQLite's integers only to
2^63 - 1. Larger values are stored as the negative number with the same 64 bits.
"""

import json
import sqlite3
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from gossip_grpc.core.model.changes import Area, OriginState, StoredRecord
from gossip_grpc.core.model.records import (
    Accusation,
    Addition,
    CounterKey,
    Deletion,
    Kind,
    Lease,
    Lineage,
    Member,
    Origin,
    Receipt,
    UnreachableReason,
    Window,
    WindowSums,
    make_actor,
    make_record,
    split_actor,
)
from gossip_grpc.node.storage.checksums import checksum_of
from gossip_grpc.node.storage.lineages import decode_lineage, has_lineage_column

APPLICATION_ID = 0x676F7370
"""The `application_id` of our databases: "gosp" in ASCII."""

DISK_FORMAT = 4
"""The version of the schema."""

_COLUMNS_OF_4 = (
    "aging_since REAL",
    "timer_end REAL",
    "lifetime INTEGER",
    "epoch INTEGER",
    "window_length INTEGER",
    "window_number INTEGER",
)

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

_COLUMNS = (
    "origin, sequence, kind, area, clock, since, key, value, about, first, second, expires_at, ephemeral, facts, "
    "aging_since, timer_end, lifetime, epoch, window_length, window_number"
)
RECORD_COLUMNS = _COLUMNS.split(", ")
DELETE_RECORD = "DELETE FROM records WHERE origin = ? AND sequence = ?"
SELECT_RECORDS = f"SELECT {_COLUMNS} FROM records"  # noqa: S608  a constant
SELECT_WHOLE_RECORDS = f"SELECT {_COLUMNS}, lineage, checksum FROM records"  # noqa: S608  a constant
SELECT_CHECKED_RECORDS = f"SELECT {_COLUMNS}, checksum FROM records"  # noqa: S608  a constant
ORIGIN_COLUMNS = "id, node_id, generation, sequence, above, floor, context, lost"
_WRITE_ORIGIN = (
    f"INSERT INTO origins ({ORIGIN_COLUMNS}, checksum) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?) ON CONFLICT (id) DO UPDATE "  # noqa: S608  a constant
    "SET (sequence, above, floor, context, lost, checksum) = "
    "(excluded.sequence, excluded.above, excluded.floor, excluded.context, excluded.lost, excluded.checksum)"
)
CHECKSUM_SUFFIX = "_checksum"
_SHARES = (Kind.COUNTER_SHARE, Kind.COUNTER_RESET)
_REGISTER, _RECEIPT, _SLOT = Kind.REGISTER, Kind.COUNTER_RECEIPT, Area.SLOT  # an enum lookup is slow
_KINDS = {int(kind): kind for kind in Kind}  # ten times as fast as `Kind(number)`
_SIGN_BIT = 2**63

Row = tuple[Any, ...]


class ClockOffsets(NamedTuple):
    """The offsets that convert the node's monotonic time to the two clocks of a database.

    Attributes:
        wall: the offset to Unix time.
        running: the offset to *running time*, the total seconds for which nodes have run on this database. Timers and
            retention periods use it, so that neither downtime nor a wrong wall clock can shorten them.
    """

    wall: float = 0.0
    running: float = 0.0


_STANDALONE, _RETIRED = 1, 2
"""The flags of a member, in the column `first`."""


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


def migrate(connection: sqlite3.Connection) -> int:
    """Migrate a database to the current format. Returns its previous format.

    The migration is one transaction, so a crash leaves either the old format or the current one.
    """
    version = version_of(connection)
    if version == DISK_FORMAT:
        return version
    connection.execute("BEGIN IMMEDIATE")
    try:
        for step in range(version, DISK_FORMAT):
            MIGRATIONS[step](connection)
        connection.execute(f"PRAGMA user_version = {DISK_FORMAT}")
        connection.execute("COMMIT")
    except BaseException:
        connection.execute("ROLLBACK")
        raise
    return version


def _migrate_from_1(_: sqlite3.Connection) -> None:
    """Format 2 added receipts and voids, without changing the tables."""


def _migrate_from_2(connection: sqlite3.Connection) -> None:
    """Format 3 tracks each generation separately, and its voids name both additions."""
    origins = {
        number: Origin(node_id, unpack(generation))
        for number, node_id, generation in connection.execute("SELECT id, node_id, generation FROM origins")
    }
    _unfold_generations(connection, origins)
    _convert_voids(connection, origins)


def _unfold_generations(connection: sqlite3.Connection, origins: Mapping[int, Origin]) -> None:
    """Give each ended generation its own coverage entry.

    Format 2 stored one generation per node in the table `folded`. All writes of the generations up to that one were
    covered and settled.
    """
    folded = {node_id: unpack(last) for node_id, last in connection.execute("SELECT node_id, generation FROM folded")}
    ended = [number for number, origin in origins.items() if origin.generation <= folded.get(origin.node_id, -1)]
    everything = pack(2**64 - 1)
    connection.execute("ALTER TABLE origins ADD COLUMN lost TEXT NOT NULL DEFAULT '[]'")
    connection.executemany(
        "UPDATE origins SET sequence = ?, above = '[]', context = ? WHERE id = ?",
        [(everything, everything, number) for number in ended],
    )
    connection.execute("DROP TABLE folded")
    head = read_head(connection)
    if head.generation <= folded.get(head.node_id, -1):
        write_head(connection, head._replace(restored=True))  # this generation has no sequences left


def _convert_voids(connection: sqlite3.Connection, origins: Mapping[int, Origin]) -> None:
    """Convert each void to name its cancelled addition twice (see pn_counter.py). Format 2 used the share columns.

    The receipt of a cancelled addition is deleted if the receipt of the addition that counts exists. With both
    receipts, the node would write another void.
    """
    voids = {}
    for writer_id, sequence, *addition, amount in connection.execute(
        "SELECT origin, sequence, about, first, second, key, facts FROM records WHERE kind = 9 AND about IS NOT NULL"
    ):
        voids[tuple(addition)] = (writer_id, sequence, amount)
    receipts: dict[Row, dict[bool, list[Row]]] = {}
    for sequence, request_id, amount, *addition in connection.execute(
        "SELECT sequence, value, facts, origin, first, second, key FROM records WHERE kind = 8"
    ):
        by_voided = receipts.setdefault((addition[-1], request_id, amount), {True: [], False: []})
        by_voided[tuple(addition) in voids].append((addition[0], sequence))
    connection.executemany(
        DELETE_RECORD, [dot for by_voided in receipts.values() if by_voided[False] for dot in by_voided[True]]
    )
    connection.executemany(
        "UPDATE records SET about = NULL, first = NULL, second = NULL, facts = ? WHERE origin = ? AND sequence = ?",
        [
            (
                json.dumps([int(amount), *2 * [[*origins[about], unpack(added), unpack(subtracted)]]]),
                writer_id,
                sequence,
            )
            for (about, added, subtracted, _), (writer_id, sequence, amount) in voids.items()
        ],
    )


def _migrate_from_3(connection: sqlite3.Connection) -> None:
    """Format 4 has columns for expiry timers, windows and deleted counters."""
    for column in _COLUMNS_OF_4:
        connection.execute(f"ALTER TABLE records ADD COLUMN {column}")


MIGRATIONS: Mapping[int, Callable[[sqlite3.Connection], None]] = {
    1: _migrate_from_1,
    2: _migrate_from_2,
    3: _migrate_from_3,
}
"""Format -> the function that migrates it to the next format, within a transaction."""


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


class OriginTable:
    """The table `origins`: the row ID and the state of each origin."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection
        self._ids: dict[Origin, int] = {}
        self._by_id: dict[int, Origin] = {}
        self._last = 0
        self._new: list[Origin] = []  # inserted since the last commit
        self._deleted: list[int] = []  # likewise
        # The index has these columns too, but no checksums.
        for row_id, node_id, generation in connection.execute(
            "SELECT id, node_id, generation FROM origins NOT INDEXED"
        ):
            origin = Origin(node_id, unpack(generation))
            self._ids[origin] = row_id
            self._by_id[row_id] = origin
            self._last = max(self._last, row_id)

    def ensure_id(self, origin: Origin) -> int:
        """Return an origin's row ID, inserting a row if the origin is new."""
        row_id = self._ids.get(origin)
        if row_id is None:
            row_id = self._last = self._last + 1
            self._write_row(row_id, origin, OriginState(0))
            self._ids[origin] = row_id
            self._by_id[row_id] = origin
            self._new.append(origin)
        return row_id

    def end_transaction(self, *, committed: bool) -> None:
        """Handle the end of a transaction. After a rollback, forget the row IDs assigned in it."""
        if not committed:
            for origin in self._new:
                del self._by_id[self._ids.pop(origin)]
        for row_id in self._deleted if committed else ():
            del self._ids[self._by_id.pop(row_id)]
        self._new, self._deleted = [], []

    def find_id(self, origin: Origin) -> int | None:
        """Return an origin's row ID, or None if it has no row."""
        return self._ids.get(origin)

    def origin_of(self, row_id: int) -> Origin:
        """Return the origin with this row ID. Raises KeyError if there is none."""
        return self._by_id[row_id]

    def write(self, origin: Origin, state: OriginState) -> None:
        self._write_row(self.ensure_id(origin), origin, state)

    def _write_row(self, row_id: int, origin: Origin, state: OriginState) -> None:
        sequence, above, floor, context, lost = state
        identity = row_id, origin.node_id, pack(origin.generation)
        row = *identity, pack(sequence), _encode_ranges(above), pack(floor), pack(context), _encode_ranges(lost)
        self._connection.execute(_WRITE_ORIGIN, (*row, checksum_of(*row)))

    def read(self) -> dict[Origin, OriginState]:
        found = {}
        for number, sequence, above, floor, context, lost in self._connection.execute(
            "SELECT id, sequence, above, floor, context, lost FROM origins ORDER BY id"
        ):
            state = OriginState(
                unpack(sequence), _decode_ranges(above), unpack(floor), unpack(context), _decode_ranges(lost)
            )
            if state != OriginState(0):
                found[self._by_id[number]] = state
        return found

    def delete_unused(self) -> None:
        """Delete the origins that have no state and that no record refers to. Call this last in a transaction."""
        unused = self._connection.execute(
            "SELECT id FROM origins WHERE sequence = 0 AND above = '[]' AND floor = 0 AND context = 0 AND id NOT IN "
            "(SELECT origin FROM records UNION SELECT about FROM records WHERE about IS NOT NULL)"
        ).fetchall()
        self._connection.executemany("DELETE FROM origins WHERE id = ?", unused)
        self._deleted += [row_id for (row_id,) in unused]


def encode_row(stored: StoredRecord, offsets: ClockOffsets, origin_id: Callable[[Origin], int]) -> Row:
    """Convert a record to a row. `origin_id` returns the row ID of an origin."""
    record, area, since, timer_end = stored
    kind: Kind = record.kind
    slot: Any = record.slot
    content = record.content
    key: CounterKey
    value: object = None
    about = first = second = expires_at = ephemeral = facts = lifetime = None
    epoch = 0
    if (lease := record.lease) is not None:
        value, expires_at, ephemeral, lifetime = lease
    if kind is _REGISTER:
        key, value = slot, content if lease is None else value
    elif kind in _SHARES:
        origin, epoch = split_actor(slot[1])
        key, about = slot[0], origin_id(origin)
        first, second = pack(content[0]), pack(content[1])
        facts = "deletes" if type(content) is Deletion else None
        lifetime = content.keep if type(content) is WindowSums else None
    elif kind is _RECEIPT:
        key, value = slot[0], slot[1]
        first, second = pack(content.mark[0]), pack(content.mark[1])
        facts, epoch = str(content.amount), content.epoch
    elif kind is Kind.SET_ELEMENT:
        key, value, about = slot[0], slot[1], origin_id(slot[2])
        first, second = pack(content[0]), int(content[1])
    elif kind is Kind.COUNTER_VOID:
        key, amount, *additions = slot
        facts = json.dumps([amount, *([*actor[:2], *mark, *actor[2:]] for actor, mark in additions)])
    elif kind is Kind.MEMBER:
        fields = content._asdict()
        bridges = fields.pop("bridges")  # not in `facts`: older versions fail on unknown keys there
        first = _STANDALONE * fields.pop("is_standalone") | _RETIRED * fields.pop("is_retired") or None  # nor these
        prefixes, epoch = fields.pop("conditional_prefixes"), fields.pop("first_incarnation")
        second = json.dumps(prefixes).encode() if prefixes else None
        key, value, facts = slot, json.dumps(bridges) if bridges else None, json.dumps(fields)
    else:
        fields = content._asdict()
        first = int(fields.pop("silence")) or None  # not in `facts`: older versions fail on unknown keys there
        (key, value), facts = slot, json.dumps(fields)
    key, window_length, window_number = (key, None, None) if isinstance(key, str) else key
    return (
        origin_id(record.origin),
        pack(record.sequence),
        int(kind),
        IN_SLOT if area is _SLOT else SUPERSEDED_DELETION if record.deletes else SUPERSEDED_WRITE,
        pack(record.clock),
        None if since is None else since + offsets.wall,
        key,
        value,
        about,
        first,
        second,
        expires_at,
        ephemeral,
        facts,
        None if since is None else since + offsets.running,
        None if timer_end is None else timer_end + offsets.running,
        lifetime,
        pack(epoch) or None,
        window_length,
        window_number,
    )


def decode_row(
    columns: Row, offsets: ClockOffsets, origin: Callable[[int], Origin], lineage: Lineage | None = None
) -> StoredRecord:
    """Convert a row to a record; the inverse of `encode_row`.

    Raises:
        ValueError, KeyError, TypeError: the row is not a valid record of this version.
    """
    writer_id, sequence, kind_number, area, clock, since, key, value, about, first, second, expires_at, ephemeral = (
        columns[:13]
    )
    facts, aging_since, timer_end, lifetime, epoch, window_length, window_number = columns[13:]
    kind = _KINDS.get(kind_number) or Kind(kind_number)
    if window_length is not None:
        key = Window(key, window_length, window_number)
    slot: Any = key
    content: Any
    if kind is Kind.REGISTER:
        content = value if expires_at is None else Lease(value, expires_at, bool(ephemeral), lifetime or 0)
    elif kind in _SHARES:
        slot = (key, make_actor(origin(about), unpack(epoch or 0)))
        sums = (unpack(first), unpack(second))
        content = Deletion(*sums) if facts else sums if window_length is None else WindowSums(*sums, lifetime)
    elif kind is Kind.SET_ELEMENT:
        slot = (key, value, origin(about))
        lease = () if expires_at is None else (Lease("", expires_at, bool(ephemeral), lifetime),)
        content = (unpack(first), bool(second), *lease)
    elif kind is Kind.COUNTER_RECEIPT:
        slot = (key, value, origin(writer_id))
        content = Receipt(int(facts), (unpack(first), unpack(second)), unpack(epoch or 0))
    elif kind is Kind.COUNTER_VOID:
        amount, *additions = json.loads(facts)
        slot = (key, amount, *(_addition_of(*one) for one in additions))
        content = None
    elif kind is Kind.MEMBER:
        content = Member(
            **json.loads(facts),
            bridges=tuple(json.loads(value or "[]")),
            is_standalone=bool((first or 0) & _STANDALONE),
            is_retired=bool((first or 0) & _RETIRED),
            conditional_prefixes=tuple(json.loads(second or "[]")),
            first_incarnation=unpack(epoch or 0),
        )
    else:
        slot = (key, value)
        content = Accusation(**json.loads(facts), silence=UnreachableReason(first or 0))
    if aging_since is not None:
        since = aging_since - offsets.running
    elif since is not None:  # written in format 3
        since -= offsets.wall
    record = make_record(kind, slot, origin(writer_id), unpack(sequence), unpack(clock), content, lineage)
    stored_area = Area.SLOT if area == IN_SLOT else Area.SUPERSEDED
    return StoredRecord(record, stored_area, since, None if timer_end is None else timer_end - offsets.running)


def _addition_of(node_id: str, generation: int, added: int, subtracted: int, epoch: int = 0) -> Addition:
    return Addition(make_actor(Origin(node_id, generation), epoch), (added, subtracted))


def read_records(
    connection: sqlite3.Connection,
    origins: OriginTable,
    offsets: ClockOffsets,
    where: str = "",
    values: Iterable[Any] = (),
) -> Iterator[StoredRecord]:
    """Yield the stored records, by default in order of origin and sequence."""
    column = "lineage" if has_lineage_column(connection) else "NULL"
    for row in connection.execute(f"SELECT {_COLUMNS}, {column} FROM records {where}", tuple(values)):  # noqa: S608  constants
        yield decode_row(row[:-1], offsets, origins.origin_of, None if row[-1] is None else decode_lineage(row[-1]))


def _encode_ranges(ranges: Sequence[tuple[int, int]]) -> str:
    return json.dumps(ranges, check_circular=False, separators=(",", ":"))  # a joining node may have a million


def _decode_ranges(text: str) -> tuple[tuple[int, int], ...]:
    return tuple((first, last) for first, last in json.loads(text))
