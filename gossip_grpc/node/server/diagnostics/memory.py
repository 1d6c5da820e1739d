"""Attributes the memory of a node's process to its parts, for `status` and the metrics.

Measuring Python objects would take too long, so each part is a count times a typical size, plus its values.
"""

from collections.abc import Callable

from gossip_grpc.common.platforms.process_data import resident_bytes
from gossip_grpc.node.peers.driver import Driver
from gossip_grpc.node.storage.writer import BYTES_PER_PENDING_CHANGE, Storage
from gossip_grpc.node.watch.quota import Watchers

_BYTES_PER_ORIGIN = 300
_BYTES_PER_MEMBER = 1_100
_BYTES_PER_WATCHER = 30_000
_MAX_SQLITE_CACHE_BYTES = 2_000 << 10


class MemoryAccount:
    """Estimates the memory of each part of one node."""

    def __init__(self, driver: Driver, storage: Storage | None, watchers: Watchers) -> None:
        self._driver = driver
        self._storage = storage
        self._watchers = watchers
        self._baseline = 0
        self._added_parts: dict[str, Callable[[], int]] = {}

    def add_part(self, name: str, estimate: Callable[[], int]) -> None:
        """Include the memory of a servicer's own state."""
        self._added_parts[name] = estimate

    def measure_baseline(self) -> None:
        """Attribute what no other part explains to Python, the libraries and a host application. Call it at startup."""
        self._baseline = max(resident_bytes() - sum(self.by_part().values()), 0)

    def by_part(self) -> dict[str, int]:
        """Return the estimated bytes of each part. A value that several parts share counts in each of them."""
        engine, storage, watchers = self._driver.engine, self._storage, self._watchers
        store, disk = engine.store, 0
        if storage is not None:
            disk = storage.pending * BYTES_PER_PENDING_CHANGE + min(storage.file_bytes, _MAX_SQLITE_CACHE_BYTES)
        logs = sum(log.size + log.responses.size for log in watchers.logs)
        return {
            "baseline": self._baseline,
            "data": store.usage.memory_bytes,
            "origins": len(store.coverage.origins()) * _BYTES_PER_ORIGIN,
            "membership": len(store.members()) * _BYTES_PER_MEMBER,
            "watches": logs + watchers.count * _BYTES_PER_WATCHER,
            "broadcast": engine.view.broadcast.memory_bytes,
            "links": self._driver.queued_bytes,
            "disk": disk,
            **{name: estimate() for name, estimate in self._added_parts.items()},
        }
