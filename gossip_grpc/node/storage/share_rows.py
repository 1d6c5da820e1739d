"""Writes the shares of windows as rows of the table `records`, many in one statement.

A busy rate limiter replaces thousands of shares a second. Their new rows are appended, but the old ones are scattered,
so deleting them would rewrite most of the table in every commit. Replaced rows are therefore collected and deleted
together. Those that a crash leaves behind are dropped at the next start (core/replica/disk_import.py).
"""

import sqlite3
import time
from collections.abc import Iterable, Sequence

from gossip_grpc.core.crdt.counter.share_batches import expand_batches, has_plain_sums
from gossip_grpc.core.model.changes import Area, ShareChanges, StoredRecord
from gossip_grpc.core.model.records import Kind, Origin, Record
from gossip_grpc.node.storage import schema
from gossip_grpc.node.storage.origin_table import OriginTable
from gossip_grpc.node.storage.record_rows import delete_records, insert_columns, insert_records
from gossip_grpc.node.storage.row_codec import ClockOffsets

MAX_PROMPT_DELETES = 16
"""This many replaced rows are deleted without delay."""

MAX_DEFERRED_DELETES, MAX_DELETE_DELAY = 100_000, 30.0
"""The replaced rows, and the seconds, after which a commit deletes all replaced rows."""


class ShareRows:
    """The share rows of one database. Only the writer thread uses it."""

    def __init__(self) -> None:
        self._deferred: dict[Origin, list[int]] = {}
        self._delete_by = time.monotonic() + MAX_DELETE_DELAY
        self._is_deleting = False

    def write_changes(
        self,
        connection: sqlite3.Connection,
        origins: OriginTable,
        changes: Sequence[ShareChanges],
        offsets: ClockOffsets,
        *,
        closing: bool,
    ) -> None:
        """Write changes within a transaction. Call `on_commit` if it succeeds."""
        for change in changes:
            if change.stored is not None:
                _insert_batch(connection, origins, change.stored, change.timer_end, offsets)
        removed = [*self._deferred.items(), *(change[:2] for change in changes if change.removed)]
        count = sum(len(sequences) for _, sequences in removed)
        is_due = closing or time.monotonic() >= self._delete_by
        self._is_deleting = is_due or not MAX_PROMPT_DELETES < count < MAX_DEFERRED_DELETES
        by_origin: dict[Origin, list[int]] = {}
        for origin, sequences in removed if self._is_deleting else ():
            by_origin.setdefault(origin, []).extend(sequences)
        delete_records(connection, origins, by_origin)

    def on_commit(self, changes: Iterable[ShareChanges]) -> None:
        if self._is_deleting:
            self._deferred, self._delete_by = {}, time.monotonic() + MAX_DELETE_DELAY
            return
        for change in changes:
            if change.removed:
                self._deferred.setdefault(change.origin, []).extend(change.removed)


def count_rows(changes: Iterable[ShareChanges]) -> int:
    """The number of rows that the changes insert or delete."""
    return sum(len(change.removed) + (len(change.stored.content.keys) if change.stored else 0) for change in changes)


def _insert_batch(
    connection: sqlite3.Connection, origins: OriginTable, record: Record, timer_end: float, offsets: ClockOffsets
) -> None:
    batch = record.content
    if not has_plain_sums(batch) or max(record.sequence, *batch.epochs) >= 1 << 63:
        shares = [StoredRecord(share, Area.SLOT, None, timer_end) for share in expand_batches([record])]
        insert_records(connection, origins, shares, offsets)
        return
    origin_id = origins.ensure_id(record.origin)
    shared = {
        "origin": origin_id,
        "about": origin_id,
        "kind": int(Kind.COUNTER_SHARE),
        "area": schema.IN_SLOT,
        "clock": schema.pack(record.clock),
        "second": 0,
        "timer_end": timer_end + offsets.running,
        "lifetime": batch.keep,
        "window_length": batch.length,
        "window_number": batch.number,
    }
    columns = {"key": batch.keys, "sequence": batch.sequences, "epoch": batch.epochs, "first": batch.sums}
    insert_columns(connection, shared, columns)
