"""An in-memory stand-in for the disk: accumulates a store's changes, and checks that loading them restores it."""

import random
from itertools import filterfalse
from typing import Any

import pytest

from gossip_grpc.core.crdt.counter.share_batches import expand_batches, is_window_share
from gossip_grpc.core.model.changes import OriginState, StoredRecord
from gossip_grpc.core.model.records import Dot, Kind, Origin, Value
from gossip_grpc.core.model.version_vector import Coverage
from gossip_grpc.core.replica.digests import Digest
from gossip_grpc.core.replica.disk_export import expand_changes
from gossip_grpc.core.replica.store import Store
from tests.support.samples import count_guards


class Shadow:
    """The contents of a disk that persists every change of a store."""

    def __init__(self, store: Store) -> None:
        self.origin = store.origin
        self.clock = store.clock.time
        self.kept: dict[Dot, StoredRecord] = {}
        self.origins: dict[Origin, OriginState] = {}
        store.track_disk_changes()
        self.follow(store)

    def follow(self, store: Store) -> None:
        """Persist the changes since the last call."""
        changes = store.take_changes()
        if changes is None:
            return
        changes = expand_changes(changes)
        assert not changes.stored or len({one.record.dot for one in changes.stored}) == len(changes.stored)
        assert not {one.record.dot for one in changes.stored} & set(changes.removed)
        assert changes.sequence == store.coverage.sequence(store.origin)
        if changes.sequence > self.sequence(changes.origin):
            assert changes.has_own_writes
        self.origin, self.clock = changes.origin, changes.clock
        for dot in changes.removed:
            self.kept.pop(dot, None)
        for one in changes.stored:
            self.kept[one.record.dot] = one
        self.origins |= changes.origins

    def sequence(self, origin: Origin) -> int:
        known = self.origins.get(origin)
        return 0 if known is None else known.sequence

    def copy(self) -> Shadow:
        """Return a backup of the current contents."""
        copy = Shadow.__new__(Shadow)
        copy.origin, copy.clock = self.origin, self.clock
        copy.kept, copy.origins = dict(self.kept), dict(self.origins)
        return copy

    def load(self, now: float, wall_offset: float = 0.0, rng: random.Random | None = None) -> Store:
        """Load a store as a starting node would, with the rows in any order."""
        kept = list(self.kept.values())
        if rng is not None:
            rng.shuffle(kept)
        return Store.load(self.origin, self.clock, kept, self.origins, now, wall_offset)

    def check(self, store: Store, now: float, rng: random.Random | None = None) -> Store:
        """Assert that a store loaded now equals this store, and return the loaded one.

        Ended leases are ended in both. The members that are down are not persisted: membership reports them at startup.
        """
        store.expire(now)
        self.follow(store)
        loaded = self.load(now, store.wall_offset, rng)
        loaded.reserved_sequence = store.reserved_sequence
        for name in store.leases.down:
            loaded.leases.set_down(name, now, down=True)
        same(store, loaded)
        return loaded


def same(one: Store, other: Store) -> None:
    """Assert that two stores hold the same records in the same areas, and would send any peer the same deltas."""
    assert other.origin == one.origin
    assert other.clock.time == one.clock.time
    assert other.coverage == one.coverage
    assert other.floor == one.floor
    assert other.context == one.context
    assert other.fingerprint == one.fingerprint
    assert other.live_count == one.live_count
    assert (other.tombstone_count, count_guards(other)) == (one.tombstone_count, count_guards(one))
    assert other.digest() == one.digest()
    assert other.digest().hash() == one.digest().hash()
    assert _as_set(other.records()) == _as_set(one.records())
    assert set(filterfalse(is_window_share, other.records())) == set(filterfalse(is_window_share, one.records()))
    assert other._superseded.tombstones == one._superseded.tombstones
    assert other._superseded.records == one._superseded.records
    assert other.leases._states == one.leases._states
    assert other.leases._bound == one.leases._bound
    assert other.leases.deadline() == pytest.approx(one.leases.deadline(), abs=1e-6)
    assert other.usage.by_type() == one.usage.by_type()
    assert list(other.registers.keys.after()) == list(one.registers.keys.after())
    assert list(other.counters.keys.after()) == list(one.counters.keys.after())
    for key in one.counters.keys.after():
        assert other.counters.value(key) == one.counters.value(key)
        assert set(other.counters.actors(key)) == set(one.counters.actors(key))
        assert set(other.counters.session_records(key)) == set(one.counters.session_records(key))
    assert len(other.receipts) == len(one.receipts)
    for record in one.records():
        if record.kind is Kind.COUNTER_RECEIPT:
            slot: Any = record.slot
            assert other.receipts.find_applied(*slot[:2]) == one.receipts.find_applied(*slot[:2])
    assert list(other.sets.keys.after()) == list(one.sets.keys.after())
    for key in one.sets.keys.after():
        assert _holders(other, key) == _holders(one, key)
    assert other.members() == one.members()
    assert set(other.accused_ids()) == set(one.accused_ids())
    for node_id in one.accused_ids():
        assert other.accusations(node_id) == one.accusations(node_id)
    for base in _bases(one):
        here, there = one.delta(base), other.delta(base)
        assert (there.full, there.snapshot, there.clock) == (here.full, here.snapshot, here.clock)
        assert _as_set(there.records) == _as_set(here.records)
        assert _as_set(there.superseded) == _as_set(here.superseded)


def _bases(store: Store) -> list[Digest]:
    """Return the digests of peers that cover nothing, half, and everything."""
    half = {
        origin: sequence // 2 + 1
        for origin in store.coverage.origins()
        if (sequence := store.coverage.sequence(origin))
    }
    return [Digest(), Digest(Coverage(half)), store.digest()]


def _holders(store: Store, key: str) -> dict[Value, set[Origin]]:
    return {element: set(origins) for element, origins in store.sets.elements(key).items()}


def _as_set(records) -> set[tuple[object, ...]]:
    """A table keeps only an upper bound of its shares' clocks, which order nothing. It may fall at a restart."""
    return {
        (one.kind, one.slot, one.dot, None if is_window_share(one) else one.clock, str(one.content))
        for one in expand_batches(records)
    }
