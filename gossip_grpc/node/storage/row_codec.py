"""Converts between a record and its row in the table `records` (schema.py)."""

import json
import sqlite3
from collections.abc import Callable, Iterable, Iterator
from sys import intern
from typing import Any, NamedTuple

from gossip_grpc.core.model.changes import Area, StoredRecord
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
from gossip_grpc.core.model.version_marks import read_marks, write_marks
from gossip_grpc.node.storage.lineages import decode_lineage, has_lineage_column
from gossip_grpc.node.storage.origin_table import OriginTable
from gossip_grpc.node.storage.schema import COLUMNS, IN_SLOT, SUPERSEDED_DELETION, SUPERSEDED_WRITE, Row, pack, unpack

_SHARES = (Kind.COUNTER_SHARE, Kind.COUNTER_RESET)
_REGISTER, _RECEIPT, _SLOT = Kind.REGISTER, Kind.COUNTER_RECEIPT, Area.SLOT  # an enum lookup is slow
_KINDS = {int(kind): kind for kind in Kind}  # ten times as fast as `Kind(number)`


class ClockOffsets(NamedTuple):
    """The offsets that convert the node's monotonic time to the two clocks of a database.

    Attributes:
        wall: the offset to Unix time.
        running: the offset to *running time*, the total seconds for which nodes have run on this database. Timers and
            retention periods use it, so that neither downtime nor a wrong wall clock can shorten them.
    """

    wall: float = 0.0
    running: float = 0.0


_MEMBER_FACTS = "incarnation", "peer_address", "client_address", "zone", "tags", "version", "left", "left_at"
"""The fields of a member in the column `facts`. The last release fails on any other key there."""

_STANDALONE, _RETIRED = 1, 2
"""The flags of a member, in the column `first`."""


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
        if record.lineage is not None:
            epoch, facts = record.lineage.ordinal, record.lineage.writer or None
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
        fields = {name: getattr(content, name) for name in _MEMBER_FACTS}
        fields["version"] = write_marks(content, with_unknown_fields=True)
        first = _STANDALONE * content.is_standalone | _RETIRED * content.is_retired or None
        second = json.dumps(content.conditional_prefixes).encode() if content.conditional_prefixes else None
        key, value, facts = slot, json.dumps(content.bridges) if content.bridges else None, json.dumps(fields)
        epoch = content.first_incarnation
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
        if (epoch or facts) and lineage is not None:
            lineage = lineage._replace(ordinal=unpack(epoch or 0), writer=intern(facts or ""))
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
        content = read_marks(content)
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
    for row in connection.execute(f"SELECT {COLUMNS}, {column} FROM records {where}", tuple(values)):  # noqa: S608  constants
        yield decode_row(row[:-1], offsets, origins.origin_of, None if row[-1] is None else decode_lineage(row[-1]))
