"""Decides when leases that differ between neighbours need a repair.

A write may lose to a concurrent one that only some nodes have purged. The others then keep it, although all version
vectors are equal. The fingerprint reveals that for a plain value, and the checksum in heartbeats (crdt/lease_sums.py)
for a lease. Both lead to the same repair (scheduler.py).

A repair exchanges all records, so it waits until a difference has lasted. Some end by themselves: the writer of
node-bound values may be about to restore them (node/lease_recovery.py), and timers that a wrong clock has made end
before the horizon do so moments apart at each node.
"""

from math import inf

from gossip_grpc.core.crdt.lease_sums import LeaseChecksum
from gossip_grpc.core.replica.store import Store

CONFIRMATION_DELAY = 5.0
"""Seconds for which a neighbour's heartbeats must show the same difference."""

MAX_REPAIR_PAUSE = 600.0
"""The pause after a repair doubles up to this many seconds, in case a difference is one that no repair can end."""


class LeaseCheck:
    """Follows the differences between the leases of one node and those of its neighbours."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._differences: dict[str, tuple[int, float]] = {}  # by neighbour, each with the time of its first sighting
        self._pause, self._paused_until = CONFIRMATION_DELAY, -inf

    def is_repair_due(self, name: str, theirs: LeaseChecksum | None, now: float) -> bool:
        """Record the checksum of a neighbour whose digest equals the local one, and return whether to repair."""
        store = self._store
        difference = 0 if theirs is None else store.leases.sums.find_difference(theirs, now + store.wall_offset)
        last, since = self._differences.pop(name, (0, now))
        if not difference:
            return False
        since = since if difference == last else now
        self._differences[name] = difference, since
        return now >= max(since + CONFIRMATION_DELAY, self._paused_until)

    def record_repair(self, now: float) -> None:
        """Start the pause after a repair."""
        is_recurring = now < self._paused_until + MAX_REPAIR_PAUSE
        self._pause = min(2 * self._pause, MAX_REPAIR_PAUSE) if is_recurring else CONFIRMATION_DELAY
        self._paused_until = now + self._pause

    def forget_neighbour(self, name: str) -> None:
        """Drop what is known of a neighbour whose last link has closed."""
        self._differences.pop(name, None)
