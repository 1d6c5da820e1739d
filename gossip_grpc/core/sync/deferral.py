"""Lets a node receive a delta that replaces its data, with room for only one copy.

A delta brings new data before, or instead of, the deletes that made room for it. The receiver cannot drop its outdated
records first, because it cannot tell a deleted key from one whose new value is still to come, and that key would vanish
meanwhile, or permanently if the sender were lost.

So once a delta has filled the store, the receiver *defers* each write that needs more room, and merges the others. At
the end it knows which outdated records have no successor, drops those, and abandons the delta. The next round brings
the deferred writes. Only records that the sender has deleted are ever dropped, so a crash at any point loses nothing.
"""

from collections.abc import Hashable, Sequence

from gossip_grpc.core.model.atomic_batches import group_by_batch
from gossip_grpc.core.model.records import SYSTEM_KINDS, Kind, Record
from gossip_grpc.core.replica.store import Store

MARGIN = 0.05
"""The share by which a delta may grow a full store. A store with less than this share of its limit frees too little."""

_DROPPED_KINDS = (Kind.REGISTER, Kind.SET_ELEMENT, Kind.COUNTER_SHARE)


class Deferral:
    """The deferred writes of one delta.

    Attributes:
        count: how many there are.
    """

    def __init__(self, store: Store, data_limit: int) -> None:
        self.count = 0
        self._store = store
        self._max_bytes = (1 + MARGIN) * max(data_limit, store.usage.memory_bytes)
        self._awaited: set[int] = set()  # hashes, which are smaller than keys. A collision only delays a drop

    def select_records(self, records: list[Record]) -> list[Record]:
        """Return the records of a chunk that may be merged now."""
        if self._store.usage.memory_bytes <= self._max_bytes:
            return records
        selected: list[Record] = []
        for earlier, last in group_by_batch(records):
            batch = [*earlier, last]
            if last.kind in SYSTEM_KINDS or self._estimate_growth(batch) <= 0:
                selected += batch
            else:
                self.count += len(batch)
                self._awaited.update(hash(_subject_of(record)) for record in batch)
        return selected

    def _estimate_growth(self, batch: Sequence[Record]) -> int:
        """A delete counts as none, because its tombstone yields to live data."""
        store, usage = self._store, self._store.usage
        olds = [old for record in batch if (old := store.get(record.kind, record.slot)) is not None]
        added = sum(usage.bytes_of(record) for record in batch if not record.is_tombstone)
        return added - sum(map(usage.bytes_of, olds))

    def can_drop(self, record: Record) -> bool:
        """Whether a record that the sender no longer holds may go before the delta is complete.

        What marks a delete stays, because only a complete delta raises the GC floor that takes its place. So does a
        counter with a fold or a reset, whose value is right only before and after all of its changes.
        """
        if record.kind not in _DROPPED_KINDS or record.is_tombstone or hash(_subject_of(record)) in self._awaited:
            return False
        if record.kind is not Kind.COUNTER_SHARE:
            return True
        counters, key = self._store.counters, record.slot[0]
        return key not in counters.folds and all(one.kind is record.kind for one in counters.all_records(key))


def _subject_of(record: Record) -> Hashable:
    """Return what a reader sees as one thing: a key, an element of a set, or a counter."""
    slot = record.slot
    if record.kind is Kind.SET_ELEMENT:
        return tuple(slot[:2])
    return slot[0] if isinstance(slot, tuple) else slot  # type: ignore[no-any-return]  # a slot is untyped
