"""The text form of a record's lineage (core/replica/lineages.py), in the column `lineage` of the table `records`.

A row's checksum does not cover this column, so the text has a checksum of its own. Release 0.13.0 would misread a
further word, so `ordinal` and `writer` are stored apart: in the row's columns `epoch` and `facts`, and beside the held
lineages.
"""

import sqlite3
from functools import lru_cache

from xxhash import xxh32_hexdigest

from gossip_grpc.core.model.records import Dot, Lineage, Origin


def encode_lineage(lineage: Lineage) -> str:
    """Return the words of a lineage, followed by their checksum. No node ID contains a space."""
    clock, (node_id, generation), version, renewal, flags, *_ = lineage
    text = f"{clock} {node_id} {generation}"
    if version is not None:
        text = f"{text} {version.origin.node_id} {version.origin.generation} {version.sequence} {renewal}"
    if flags:
        text = f"{text} {flags}"
    return f"{text} {xxh32_hexdigest(text.encode())}"


def decode_lineage(stored: object) -> Lineage:
    """The inverse of `encode_lineage`. Raises ValueError if the text is damaged."""
    text, _, checksum = str(stored).rpartition(" ")
    if checksum != xxh32_hexdigest(text.encode()):
        raise ValueError("the checksum of a record's lineage does not match")
    clock, node_id, generation, *touch = text.split()
    root = int(clock), _read_origin(node_id, generation)
    flags = int(touch.pop()) if len(touch) % 2 else 0
    if not touch:
        return Lineage(*root, flags=flags)
    return Lineage(*root, Dot(_read_origin(*touch[:2]), int(touch[2])), int(touch[3]), flags)


@lru_cache(1024)
def _read_origin(node_id: str, generation: str) -> Origin:
    """Cached, so that the records of one origin share it."""
    return Origin(node_id, int(generation))


def has_lineage_column(connection: sqlite3.Connection) -> bool:
    """Whether a release with lineages has written to a database."""
    return any(column[1] == "lineage" for column in connection.execute("PRAGMA table_info(records)").fetchall())


def add_lineage_column(connection: sqlite3.Connection) -> None:
    """Add the column to a database of an earlier release, whose records are all fresh."""
    if not has_lineage_column(connection):
        connection.execute("ALTER TABLE records ADD COLUMN lineage TEXT")


def verify_lineages(connection: sqlite3.Connection) -> None:
    """Raise ValueError if a stored lineage is damaged."""
    if has_lineage_column(connection):
        for (text,) in connection.execute("SELECT lineage FROM records WHERE lineage NOT NULL"):
            decode_lineage(text)
