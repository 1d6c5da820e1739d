"""Registers: keys with values. Which of them clients see, and what watchers are told.

A register may hold a plain value, a lease (leases.py), or a tombstone.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from gossip_grpc.core.state.changes import ChangeLog, RegisterUpdate, UpdateCause
from gossip_grpc.core.state.leases import Leases
from gossip_grpc.core.state.records import Kind, Lease, Record
from gossip_grpc.core.state.sorted_keys import SortedKeys

_REGISTER = Kind.REGISTER  # why: see records.py
_PLAIN = (str, bytes)


class Registers:
    """The registers of one store.

    Args:
        records: their records, by key. The store changes them.
        keys: the keys that clients see.
        leases: what becomes of the leases among them.
    """

    def __init__(self, records: dict[str, Record], keys: SortedKeys, leases: Leases, changes: ChangeLog) -> None:
        self.keys = keys
        self._records = records
        self._leases = leases
        self._changes = changes

    def get(self, key: str) -> Record | None:
        """The live record of a register, if it is to be seen."""
        return self._seen(self._records.get(key))

    def change(self, old: Record | None, new: Record | None, cause: Record, now: float) -> None:
        """See `Shelf.change` in store.py."""
        key, watched = cause.slot, self._changes.watched
        before = self._seen(old) if watched else None
        was_plain = old is not None and type(old.content) in _PLAIN
        is_plain = new is not None and type(new.content) in _PLAIN
        if old is not None and type(old.content) is Lease:
            self._leases.leave(old)
        elif was_plain and not is_plain:
            self.keys.discard(key)
        if new is not None and type(new.content) is Lease:
            self._leases.enter(new, now)
        elif is_plain and not was_plain:
            self.keys.add(key)
        if watched:
            after = self._seen(new)
            if not _is_same(before, after):
                self._changes.add(RegisterUpdate(key, before, after, cause, UpdateCause.WRITTEN))

    def run(
        self, records: Sequence[Record], start: int, covered: int, is_superseded: Callable[[Record], bool] | None
    ) -> dict[str, Record]:
        """The plain values that come next, as far as one origin wrote them one after another for empty slots.

        They can be taken at once (`fill`). Nearly all of a bulk load is such values.

        Args:
            records: all that has come.
            start: where to begin.
            covered: the highest sequence of the origin that is covered.
            is_superseded: whether a record has lost its slot; None if there is no such record.
        """
        origin, held, last = records[start].origin, self._records, covered
        found: dict[str, Record] = {}
        for place in range(start, len(records)):
            record = records[place]
            key, sequence = record.slot, record.sequence
            if (
                record.kind is not _REGISTER
                or record.origin is not origin
                or type(record.content) not in _PLAIN
                or key in held
                or key in found
                or sequence <= last
                or (sequence > last + 1 and found)
                or (is_superseded is not None and is_superseded(record))
            ):
                break
            last = sequence
            found[key] = record
        return found

    def fill(self, values: dict[str, Record]) -> None:
        """Put plain values into slots that are empty."""
        self._records.update(values)
        self.keys.update(values)

    def _seen(self, record: Record | None) -> Record | None:
        """What clients see if a slot holds this."""
        if record is None or record.content is None:
            return None
        if type(record.content) is Lease and not self._leases.is_shown(record):
            return None
        return record


def is_plain(record: Record) -> bool:
    """Whether a record is a register's value that is to stay."""
    return record.kind is _REGISTER and type(record.content) in _PLAIN


def _is_same(before: Record | None, after: Record | None) -> bool:
    """Whether clients see no difference: nothing was written, or the same value again, with its clock."""
    if before is None or after is None:
        return before is after
    return (before.clock, before.origin, before.content) == (after.clock, after.origin, after.content)
