"""Keeps a node's `Promise` in optional rows of the table `meta`.

| row | content |
| --- | --- |
| `promise` | the holder, the range and the voters |
| `held` | the position of the held group, and the node's standing |
| `held_records` | the records of that group. They may be large, so only a change rewrites them |
| `held_lineages` | their lineages by write ID, and the ordinals and writers of those |

The first two also have the running time of their commit. A row with another time than the head's is outdated.
"""

import json
import sqlite3
from base64 import b64decode, b64encode
from typing import Any

from gossip_grpc.core.model.promise import Group, Promise, SiteVoters, Standing
from gossip_grpc.core.model.records import Dot, Kind, Lease, Origin, Record, make_record, value_of, version_of
from gossip_grpc.node.storage.lineages import decode_lineage, encode_lineage
from gossip_grpc.node.storage.schema import Head, write_meta

_NO_PROMISE = Promise()
_encode = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False).encode


def add_promise(head: Head, promise: Promise) -> Head:
    """Return the head for a commit, given one that has its running time."""
    time, granted, held = head.running_milliseconds, promise[:4], (promise.held.position, promise.standing)
    return head._replace(
        promise="" if granted == _NO_PROMISE[:4] else _encode([time, *granted]),
        held=_encode([time, *held]) if any(held) else "",
    )


def write_held_records(connection: sqlite3.Connection, records: tuple[Record, ...]) -> None:
    """Replace the held records. Call this within the transaction that writes their position."""
    write_meta(connection, "held_records", _encode(list(map(_to_row, records))))
    lineages = {str(record.dot): encode_lineage(record.lineage) for record in records if record.lineage is not None}
    lineages |= {f"{one.dot} ordinal": str(version_of(one)) for one in records if one.lineage and one.lineage.ordinal}
    lineages |= {f"{one.dot} writer": one.lineage.writer for one in records if one.lineage and one.lineage.writer}
    if lineages:
        write_meta(connection, "held_lineages", _encode(lineages))


def read_promise(connection: sqlite3.Connection, head: Head) -> Promise:
    """Return the stored promise, without its outdated rows. A backup has none.

    Raises:
        ValueError: a row is damaged.
    """
    promise = _NO_PROMISE
    if head.restored and connection.execute("SELECT 1 FROM records WHERE kind = ?", (int(Kind.MEMBER),)).fetchone():
        return Promise(standing=Standing.RESTORED)  # a copy for another cluster has no members
    try:
        if fields := _decode_if_current(head.promise, head):
            holder, floor, ceiling, (clock, *sets) = fields[1:]
            current, former = (tuple(Origin(*origin) for origin in origins) for origins in sets)
            promise = Promise(holder and Origin(*holder), floor, ceiling, SiteVoters(clock, current, former))
        if fields := _decode_if_current(head.held, head):
            position, standing = fields[1:]
            meta = dict(connection.execute("SELECT name, value FROM meta WHERE name LIKE 'held%'"))
            rows, lineages = json.loads(meta.get("held_records", "[]")), json.loads(meta.get("held_lineages", "{}"))
            held = Group(position, tuple(_from_row(row, lineages) for row in rows))
            promise = promise._replace(held=held, standing=Standing(standing))
    except ValueError, TypeError, LookupError:
        raise ValueError(f"meta.promise or meta.held is damaged: {head.promise[:100]!r}, {head.held[:100]!r}") from None
    return promise


def _decode_if_current(text: str, head: Head) -> list[Any]:
    fields = json.loads(text) if text and not head.restored else []
    return fields if fields and fields[0] == head.running_milliseconds else []


def _to_row(record: Record) -> list[object]:
    value, lease = value_of(record), record.lease
    encoded = [b64encode(value).decode()] if isinstance(value, bytes) else value
    return [record.slot, *record.origin, record.sequence, record.clock, encoded, *(lease[1:] if lease else ())]


def _from_row(row: list[Any], lineages: dict[str, str]) -> Record:
    key, node_id, generation, sequence, clock, encoded, *lease = row
    value = b64decode(encoded[0]) if isinstance(encoded, list) else encoded
    content = Lease(value, *lease) if lease else value
    origin = Origin(node_id, generation)
    text = lineages.get(str(dot := Dot(origin, sequence)))
    ordinal, writer = int(lineages.get(f"{dot} ordinal", 0)), lineages.get(f"{dot} writer", "")
    lineage = None if text is None else decode_lineage(text)._replace(ordinal=ordinal, writer=writer)
    return make_record(Kind.REGISTER, key, origin, sequence, clock, content, lineage)
