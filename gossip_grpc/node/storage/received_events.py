"""Keeps which events the node has received (core/crdt/received_events.py), in an optional row of the table `meta`."""

import json
import sqlite3
from collections.abc import Mapping

from gossip_grpc.core.model.records import Origin
from gossip_grpc.core.model.version_vector import Ranges
from gossip_grpc.node.storage.schema import write_meta

RECEIVED_EVENTS_ROW = "received_events"


def write_received_events(connection: sqlite3.Connection, received: Mapping[Origin, Ranges]) -> None:
    write_meta(connection, RECEIVED_EVENTS_ROW, json.dumps(list(received.items()), separators=(",", ":")))


def read_received_events(connection: sqlite3.Connection) -> Mapping[Origin, Ranges] | None:
    """Return None without the row. Raises ValueError or TypeError if it is damaged."""
    row = connection.execute("SELECT value FROM meta WHERE name = ?", (RECEIVED_EVENTS_ROW,)).fetchone()
    if row is None:
        return None
    return {Origin(*origin): [(first, last) for first, last in ranges] for origin, ranges in json.loads(row[0])}
