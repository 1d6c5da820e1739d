"""Fences, with which a node ends the claims in another node's record of an instance without writing that record.

A fence says: "these holders' claims up to these stamps are over". Every node hides a record whose claims are all
fenced, so a fence also works while the record's node is down. A later call has a later stamp, and passes the fence.

A node has at most one fence for each record, with at most the holders of that record, and for `FENCE_TTL` or until the
record is gone (core/cleanup/spent_fences.py). Fences have their own key range, so lookups never scan them.
"""

from collections.abc import Iterable
from contextlib import suppress

from google.protobuf.message import DecodeError

from gossip_grpc.core.crdt.leases import lease_of
from gossip_grpc.core.replica.store import Store
from gossip_grpc.gen.gossip.v1.discovery_pb2 import StoredFence

FENCE_TTL = 86_400_000
"""Milliseconds for which a fence lasts, which is the longest TTL of an instance. A permanent one needs `MAX_TTL`."""


def read_fence(store: Store, key: str) -> StoredFence:
    """Return the union of all nodes' fences for the record with this key."""
    found = StoredFence()
    for record in store.leases.find_fences(key):
        if isinstance(value := lease_of(record).value, bytes):
            with suppress(DecodeError):  # peers replicate values without validating them
                _merge_into(found, StoredFence.FromString(value))
    return found


def extend_fence(store: Store, key: str, added: StoredFence, holders: Iterable[int]) -> bytes:
    """Return the value of a fence that also ends `added`, without the holders that the record no longer lists."""
    fence = read_fence(store, key)
    _merge_into(fence, added)
    for holder in set(fence.holders).difference(holders):
        del fence.holders[holder]
    return fence.SerializeToString(deterministic=True)


def stamp_of(fence: StoredFence, holder: int) -> int:
    """Return the stamp up to which a holder's claims are over; 0 if none is."""
    return max(fence.deregistered, fence.holders.get(holder, 0))


def _merge_into(fence: StoredFence, other: StoredFence) -> None:
    fence.deregistered = max(fence.deregistered, other.deregistered)
    for holder, stamp in other.holders.items():
        fence.holders[holder] = max(fence.holders[holder], stamp)
