"""Converts a database of an earlier format to the current one (schema.py)."""

import json
import sqlite3
from collections.abc import Callable, Mapping

from gossip_grpc.core.model.records import (
    Origin,
)
from gossip_grpc.node.storage import schema
from gossip_grpc.node.storage.schema import Row, pack, unpack

_COLUMNS_OF_4 = (
    "aging_since REAL",
    "timer_end REAL",
    "lifetime INTEGER",
    "epoch INTEGER",
    "window_length INTEGER",
    "window_number INTEGER",
)


def migrate(connection: sqlite3.Connection) -> int:
    """Migrate a database to the current format. Returns its previous format.

    The migration is one transaction, so a crash leaves either the old format or the current one.
    """
    version = schema.version_of(connection)
    if version == schema.DISK_FORMAT:
        return version
    connection.execute("BEGIN IMMEDIATE")
    try:
        for step in range(version, schema.DISK_FORMAT):
            MIGRATIONS[step](connection)
        connection.execute(f"PRAGMA user_version = {schema.DISK_FORMAT}")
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
    head = schema.read_head(connection)
    if head.generation <= folded.get(head.node_id, -1):
        schema.write_head(connection, head._replace(restored=True))  # this generation has no sequences left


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
        schema.DELETE_RECORD, [dot for by_voided in receipts.values() if by_voided[False] for dot in by_voided[True]]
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
