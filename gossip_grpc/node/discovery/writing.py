"""What the registry's state machines need from the program that runs them, and the writes that they share."""

from collections.abc import Callable, Iterable
from functools import partial
from typing import Protocol

from gossip_grpc.core.engine import Engine
from gossip_grpc.core.model.fence_keys import key_of_fence
from gossip_grpc.core.model.lamport import TICKS_PER_SECOND
from gossip_grpc.core.model.limits import MAX_TTL
from gossip_grpc.core.model.records import Kind, Record, value_of
from gossip_grpc.gen.gossip.v1.discovery_pb2 import Instance, StoredFence
from gossip_grpc.node.discovery.catalog import Catalog
from gossip_grpc.node.discovery.entries import Entry
from gossip_grpc.node.discovery.fences import FENCE_TTL

UNSAVED_TICKS = 2**20
"""Clock ticks (about a second of a hybrid clock) that a node with instances skips if it cannot sync after a crash.

Peers may hold versions of the instances that a failing disk never stored, and the next writes must win over those.
"""

WRITE_RETRY_INTERVAL = 1.0
"""Seconds before a failed write is retried."""


class RegistryDriver(Protocol):
    """`registry.py` in a node, and `lab/sim/services.py` in the simulator."""

    def apply_write[T](self, work: Callable[[float], T]) -> T:
        """Call `work` with the time, to write to the engine."""

    def has_address(self, address: str) -> bool:
        """Whether an IP address belongs to the node's machine."""

    def request_tick(self) -> None:
        """Note that a deadline has changed because of an input of the engine. Must not call a state machine."""

    def report_removal(self, instance: Instance, cause: str) -> None:
        """Report the end of a permanent registration."""

    def report_failure(self, error: Exception, key: str) -> None:
        """Report an unexpected error in the handling of one instance."""


class RecordWriter:
    """Writes the records of one node's registrations, and its fences. Each write may raise ProtocolError.

    Attributes:
        may_reuse_clocks: set from a crash until the first write of an instance.
    """

    def __init__(self, engine: Engine, catalog: Catalog, driver: RegistryDriver) -> None:
        self.may_reuse_clocks = False
        self._engine = engine
        self._store = engine.store
        self._stored_clock = engine.store.clock.time  # a skip from wall time would make later writes elsewhere lose
        self._catalog = catalog
        self._driver = driver

    def read_clock(self, now: float) -> int:
        """Return the clock that the node's next write would have."""
        clock = self._store.clock
        unix_time = now + self._store.wall_offset + clock.wall_correction
        return max(clock.time + 1, int(unix_time * TICKS_PER_SECOND) if clock.uses_wall_time else 0)

    def write_record(
        self,
        key: str,
        value: bytes | None,
        stamps: Iterable[int] = (),
        *,
        is_new: bool = False,
        needs_room: bool = False,
    ) -> bool:
        """Write or delete a node-bound record, unless the store already matches. Returns whether it has put a value.

        Every write but that of a new instance is urgent, so a failing disk rejects only new instances. Only a client's
        call `needs_room`: the rest of a record is small, and a full node must not keep a failed instance in lookups.
        """
        store, writes = self._store, self._engine.writes
        if self.may_reuse_clocks and not self._engine.sync_state.has_synced:
            store.clock.witness(self._stored_clock + UNSAVED_TICKS)
        self.may_reuse_clocks = False
        record = store.get(Kind.REGISTER, key)
        stored = None if record is None or record.is_released else value_of(record)
        if value is None:
            if stored is not None or key in store.leases.dropped:
                self._driver.apply_write(partial(writes.delete, key, is_urgent=True))
            return False
        # A record of an earlier generation disappears with that generation, so it must be rewritten.
        if value == stored and record is not None and record.origin == store.origin:
            return False
        self._witness_stamps(stamps)
        put = partial(writes.put, key, value, node_bound=True, is_urgent=not is_new, needs_room=needs_room)
        self._driver.apply_write(put)
        return True

    def write_fence(self, entry: Entry, fence: StoredFence) -> Record:
        """End claims in another node's record."""
        value = self._catalog.fences.extend_fence(entry.key, fence, entry.stamps)
        self._witness_stamps([fence.deregistered, *fence.holders.values()])
        key, ttl = (
            key_of_fence(entry.key, self._store.origin.node_id),
            MAX_TTL if entry.instance.is_permanent else FENCE_TTL,
        )
        # Like a delete, a fence ends an instance, and so needs no room.
        return self._driver.apply_write(
            partial(self._engine.writes.put, key, value, ttl=ttl, is_urgent=True, needs_room=False)
        )

    def _witness_stamps(self, stamps: Iterable[int]) -> None:
        """Keep the next write's clock from being below these stamps, so that a call that follows it has a later one."""
        self._store.clock.witness(max(stamps, default=1) - 1)
