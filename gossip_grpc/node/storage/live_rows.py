"""Copies a node's state for a backup, without any byte of a deleted or replaced value.

Such bytes are in free pages, and in the superseded records that a store retains for their rank (tombstones.py). SQLite
leaves copies of rows behind when it moves them, so a backup must never hold such a value, even for a moment.
"""

import sqlite3
from pathlib import Path

from gossip_grpc.core.model.changes import Area, StoredRecord
from gossip_grpc.core.model.records import Kind, make_record
from gossip_grpc.node.storage import schema
from gossip_grpc.node.storage.integrity import iter_batches, update_checksums

_IS_SUPERSEDED_VALUE = f"kind = {Kind.REGISTER:d} AND area != {schema.IN_SLOT} AND value IS NOT NULL"


def copy_rows(source: Path, copy: sqlite3.Connection) -> None:
    """Fill an empty database from one snapshot of a database in the current format, which may be in use."""
    copy.execute("ATTACH ? AS source", [str(source)])
    for pragma in ("page_size", "application_id", "user_version"):
        copy.execute(f"PRAGMA main.{pragma} = {copy.execute(f'PRAGMA source.{pragma}').fetchone()[0]}")
    with copy:
        copy.execute("BEGIN")
        for kind, name, sql in copy.execute(
            "SELECT type, name, sql FROM source.sqlite_master WHERE sql NOT NULL"
        ).fetchall():
            copy.execute(sql)
            if kind == "table":
                columns = _select_record_columns(copy) if name == "records" else "*"
                copy.execute(f"INSERT INTO main.{name} SELECT {columns} FROM source.{name}")  # noqa: S608  its own schema
        for batch in iter_batches(copy, _IS_SUPERSEDED_VALUE):
            update_checksums(copy, batch)
    copy.execute("DETACH source")


def _select_record_columns(copy: sqlite3.Connection) -> str:
    names = [column[1] for column in copy.execute("PRAGMA main.table_info(records)")]
    value = f"CASE WHEN {_IS_SUPERSEDED_VALUE} THEN '' ELSE value END"
    return ", ".join(value if name == "value" else name for name in names)


def without_superseded_value(stored: StoredRecord) -> StoredRecord:
    """Apply the same rule to a record from memory."""
    old = stored.record
    if stored.area is Area.SLOT or old.kind is not Kind.REGISTER or old.content is None:
        return stored
    content = "" if old.lease is None else old.lease._replace(value="")
    emptied = make_record(old.kind, old.slot, old.origin, old.sequence, old.clock, content, old.lineage)
    return stored._replace(record=emptied)
