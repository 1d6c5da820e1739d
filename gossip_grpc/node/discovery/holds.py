"""Instances that are listed only while a hold of a lock lasts, such as the primary of a database.

Each node applies the rule whenever it reads an instance, by the holds in its own store. A lock has no more holds there
than it admits, so no list has both a holder and its successor, whatever becomes of their registrations.
"""

from __future__ import annotations

from typing import cast

from gossip_grpc.core.conditions.locks import find_hold
from gossip_grpc.core.model.limits import LOCK_PREFIX
from gossip_grpc.core.model.records import Record
from gossip_grpc.core.replica.store import Store
from gossip_grpc.gen.gossip.v1.discovery_pb2 import InstanceHold


class _Dependents:
    """The instances that have been read by each lock, so that a change of the lock reaches watches and caches."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._keys_by_lock: dict[str, set[str]] = {}
        self._lock_by_key: dict[str, str] = {}

    def add(self, key: str, lock: str) -> None:
        if self._lock_by_key.get(key) != lock:
            self._remove(key)
            self._lock_by_key[key] = lock
            self._keys_by_lock.setdefault(lock, set()).add(key)

    def _remove(self, key: str) -> None:
        if (lock := self._lock_by_key.pop(key, None)) is not None:
            self._keys_by_lock[lock].remove(key)
            if not self._keys_by_lock[lock]:
                del self._keys_by_lock[lock]

    def __call__(self, key: str, new: Record | None) -> None:
        """Follow the change of a reserved key."""
        if key.startswith(LOCK_PREFIX):
            for dependent in self._keys_by_lock.get(key.removeprefix(LOCK_PREFIX), ()):
                self._store.leases.service_stamps.clear()
                self._store.registers.touch(dependent)
        elif new is None or not new.is_lease:
            self._remove(key)


def is_lasting(store: Store, key: str, hold: InstanceHold) -> bool:
    """Whether the hold of the instance under a key lasts. That key is touched whenever the answer may change."""
    if store.registers.on_reserved_change is None:
        store.registers.on_reserved_change = _Dependents(store)
    cast("_Dependents", store.registers.on_reserved_change).add(key, hold.name)
    found = find_hold(store, hold.name, store.now)
    return found is not None and found.token == hold.token
