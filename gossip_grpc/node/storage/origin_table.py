"""The table `origins`, which has the coverage of each origin, and the row ID by which records refer to it."""

import json
import sqlite3
from collections.abc import Sequence

from gossip_grpc.core.model.changes import OriginState
from gossip_grpc.core.model.records import (
    Origin,
)
from gossip_grpc.node.storage.checksums import checksum_of
from gossip_grpc.node.storage.schema import pack, unpack

ORIGIN_COLUMNS = "id, node_id, generation, sequence, above, floor, context, lost"
_WRITE_ORIGIN = (
    f"INSERT INTO origins ({ORIGIN_COLUMNS}, checksum) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?) ON CONFLICT (id) DO UPDATE "  # noqa: S608  a constant
    "SET (sequence, above, floor, context, lost, checksum) = "
    "(excluded.sequence, excluded.above, excluded.floor, excluded.context, excluded.lost, excluded.checksum)"
)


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


def _encode_ranges(ranges: Sequence[tuple[int, int]]) -> str:
    return json.dumps(ranges, check_circular=False, separators=(",", ":"))  # a joining node may have a million


def _decode_ranges(text: str) -> tuple[tuple[int, int], ...]:
    return tuple((first, last) for first, last in json.loads(text))
