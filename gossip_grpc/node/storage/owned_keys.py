"""Reads which keys of a backup a Consul session holds."""

import sqlite3
from contextlib import closing
from pathlib import Path

from gossip_grpc.core.conditions.owners import BINDING
from gossip_grpc.core.model.limits import LOCK_PREFIX
from gossip_grpc.core.model.records import Kind
from gossip_grpc.node.storage import schema
from gossip_grpc.node.storage.connections import connect_to_read
from gossip_grpc.node.storage.disk_errors import unreadable_error

FIRST_FORMAT = 4
"""The oldest disk format that can have sessions."""


def read_owned_keys(database: Path) -> set[str]:
    """Return the keys that have a binding (core/conditions/owners.py), or raise ConfigError."""
    query = "SELECT key, value FROM records WHERE kind = ? AND area = ? AND key > ? AND key < ? AND value NOT NULL"
    try:
        with closing(connect_to_read(database)) as connection:
            if schema.version_of(connection) < FIRST_FORMAT:
                return set()
            rows = connection.execute(query, (int(Kind.REGISTER), schema.IN_SLOT, LOCK_PREFIX, f"{LOCK_PREFIX[:-1]}0"))
            return {key.removeprefix(LOCK_PREFIX) for key, value in rows if str(value).split("\n")[2:3] == [BINDING]}
    except sqlite3.Error as error:
        raise unreadable_error("SOURCE", database, error) from error
