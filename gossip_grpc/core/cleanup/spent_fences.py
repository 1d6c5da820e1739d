"""Shortens this node's fences once their instances are gone, so that past addresses take no memory for a day.

A fence (node/discovery/fences.py) hides another node's record until that node deletes the record. From then on the
record's tombstone does that job. The fence is not deleted, because that delete could overtake the tombstone.
"""

from itertools import islice
from math import inf

from gossip_grpc.core.model.fence_keys import find_fenced_key, key_of_fence
from gossip_grpc.core.model.limits import RESERVED_PREFIX
from gossip_grpc.core.model.records import Kind
from gossip_grpc.core.model.timers import EXPIRED_RETENTION
from gossip_grpc.core.replica.garbage import CLEANUP_BATCH_SIZE
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.writing.writes import Writes

SCAN_INTERVAL = 30.0
"""Seconds between two passes over the fences."""

SPENT_TTL = int(EXPIRED_RETENTION * 1000)
"""Milliseconds for which a spent fence stays, so that a node that receives it also receives the tombstone in time."""


class SpentFences:
    """Passes over one node's fences, a batch in each round."""

    def __init__(self, store: Store, writes: Writes) -> None:
        self._store = store
        self._writes = writes
        self._last_key = ""
        self._next_pass = -inf

    def shorten_batch(self, now: float) -> None:
        """Give the next fences whose records are gone a short TTL."""
        store = self._store
        if now < self._next_pass or not self._writes.is_writable() or not self._writes.is_clock_right:
            return
        prefix = key_of_fence(RESERVED_PREFIX, store.origin.node_id)
        keys = list(islice(store.registers.keys.after(prefix, self._last_key), CLEANUP_BATCH_SIZE))
        for key in keys:
            fence, fenced = store.registers.get(key), store.get(Kind.REGISTER, find_fenced_key(key))
            lease = fence and fence.lease
            if lease and lease.lifetime > SPENT_TTL and (fenced is None or fenced.is_tombstone):
                self._writes.put(key, lease.value, now, ttl=SPENT_TTL)
        if len(keys) == CLEANUP_BATCH_SIZE:
            self._last_key = keys[-1]
        else:
            self._last_key, self._next_pass = "", now + SCAN_INTERVAL
