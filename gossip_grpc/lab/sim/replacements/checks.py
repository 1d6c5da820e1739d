"""Checks after every input that a node with `room=` holds one copy of the data, and drops only what was deleted."""

from collections import defaultdict

from gossip_grpc.core.model.records import Kind
from gossip_grpc.lab.sim.host import SimulatedHost
from gossip_grpc.lab.sim.world import World

MAX_OVERSHOOT = 1.3
"""The multiple of its room that a node may hold: the margins of a few syncs, and their last chunks."""


class RoomCheck:
    """Adds the violations `room` and `dropped` to a world's failures. Its keys must have no TTL."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._seen_writes = 0
        self._deleted: set[object] = set()
        self._shown: dict[str, set[str]] = defaultdict(set)
        self._has_failed = False
        world.after_input.append(self._check_host)

    def _check_host(self, host: SimulatedHost) -> None:
        if not host.spec.room or host.engine is None or self._has_failed:
            return
        writes, store = self._world.history.writes, host.store
        records = (record for write in writes[self._seen_writes :] for record in write.records)
        self._deleted.update(one.slot for one in records if one.kind is Kind.REGISTER and one.is_tombstone)
        self._seen_writes = max(len(writes) - 1, 0)  # the last one may be in progress
        shown = set(store.registers.keys.after())
        if lost := self._shown[host.name] - shown - self._deleted:
            self._fail(f"dropped: {host.name} no longer shows {min(lost)}, which nobody has deleted")
        self._shown[host.name] = shown
        if (size := store.usage.memory_bytes) > MAX_OVERSHOOT * host.spec.room:
            self._fail(f"room: {host.name} holds {size:,} bytes, and has room for {host.spec.room:,}")

    def _fail(self, violation: str) -> None:
        self._has_failed = True  # it would recur after every input
        self._world.failures.append(f"{violation} (at {self._world.now:.3f} s)")
