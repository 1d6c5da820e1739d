"""Instances that are listed only while a hold of a lock lasts, such as the primary of a database.

Each node applies the rule whenever it reads an instance, by the holds in its own store. A lock has no more holds there
than it admits, so no list has both a holder and its successor, whatever becomes of their registrations.
"""

from collections.abc import Sequence
from typing import cast

from gossip_grpc.core.conditions.locks import is_held, parse_hold_key
from gossip_grpc.core.model.limits import LOCK_PREFIX
from gossip_grpc.core.model.records import Record
from gossip_grpc.core.replica.store import Store
from gossip_grpc.gen.gossip.v1.discovery_pb2 import InstanceHold


class _Dependents:
    """The instances that have been read by each lock, so that a change of the lock reaches watches and caches."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._keys_by_lock: dict[str, set[str]] = {}
        self._locks_by_key: dict[str, set[str]] = {}

    def set_locks(self, key: str, locks: set[str]) -> None:
        if self._locks_by_key.get(key) != locks:
            self._remove(key)
            self._locks_by_key[key] = locks
            for lock in locks:
                self._keys_by_lock.setdefault(lock, set()).add(key)

    def _remove(self, key: str) -> None:
        for lock in self._locks_by_key.pop(key, ()):
            self._keys_by_lock[lock].remove(key)
            if not self._keys_by_lock[lock]:
                del self._keys_by_lock[lock]

    def __call__(self, key: str, new: Record | None) -> None:
        """Follow the change of a reserved key."""
        if key.startswith(LOCK_PREFIX):
            for dependent in self._keys_by_lock.get(parse_hold_key(key)[0], ()):
                self._store.leases.service_stamps.clear()
                self._store.registers.touch(dependent)
        elif new is None or not new.is_lease:
            self._remove(key)


def is_any_lasting(store: Store, key: str, holds: Sequence[InstanceHold]) -> bool:
    """Whether a hold of the instance under a key lasts. That key is touched whenever the answer may change."""
    if store.registers.on_reserved_change is None:
        store.registers.on_reserved_change = _Dependents(store)
    cast("_Dependents", store.registers.on_reserved_change).set_locks(key, {hold.name for hold in holds})
    return any(is_held(store, hold.name, hold.token, store.now) for hold in holds)
