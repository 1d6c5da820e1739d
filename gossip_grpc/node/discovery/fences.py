"""Fences, with which a node ends the claims in another node's record of an instance without writing that record.

A fence says: "these holders' claims up to these stamps are over". Every node hides a record whose claims are all
fenced, so a fence also works while the record's node is down. A later call has a later stamp, and passes the fence.

A node has at most one fence for each record, with at most the holders of that record, and for `FENCE_TTL` or until the
record is gone (core/cleanup/spent_fences.py).
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress

from google.protobuf.message import DecodeError

from gossip_grpc.core.crdt.leases import lease_of
from gossip_grpc.core.model.fence_keys import find_fenced_key
from gossip_grpc.core.model.records import Record
from gossip_grpc.gen.gossip.v1.discovery_pb2 import StoredFence
from gossip_grpc.node.discovery.entries import Entry

FENCE_TTL = 86_400_000
"""Milliseconds for which a fence lasts, which is the longest TTL of an instance. A permanent one needs `MAX_TTL`."""


class Fences:
    """All fences that a node knows."""

    def __init__(self) -> None:
        self._values: dict[str, dict[str, bytes]] = {}  # by the fenced key, and by their own

    def on_record(self, slot: str, record: Record | None) -> str:
        """Follow the change of a fence, and return the key of the record that it concerns."""
        key = find_fenced_key(slot)
        if record is not None and record.is_lease and isinstance(value := lease_of(record).value, bytes):
            self._values.setdefault(key, {})[slot] = value
        elif self._values.get(key, {}).pop(slot, None) is not None and not self._values[key]:
            del self._values[key]
        return key

    def list_fences(self, key: str) -> list[StoredFence]:
        """Return each node's fence for the record with this key."""
        found = []
        for value in self._values.get(key, {}).values():
            with suppress(DecodeError):  # peers replicate values without validating them
                found.append(StoredFence.FromString(value))
        return found

    def read_fence(self, key: str) -> StoredFence:
        """Return the union of all nodes' fences for the record with this key."""
        found = StoredFence()
        for one in self.list_fences(key):
            _merge_into(found, one)
        return found

    def read_stamps(self, entry: Entry) -> Mapping[int, int]:
        """Return the holders of a record that no fence has ended, with their stamps."""
        if entry.key not in self._values:
            return entry.stamps
        fence = self.read_fence(entry.key)
        return {holder: stamp for holder, stamp in entry.stamps.items() if stamp > stamp_of(fence, holder)}

    def extend_fence(self, key: str, added: StoredFence, holders: Iterable[int]) -> bytes:
        """Return the value of a fence that also ends `added`, without the holders that the record no longer lists."""
        fence = self.read_fence(key)
        _merge_into(fence, added)
        for holder in set(fence.holders).difference(holders):
            del fence.holders[holder]
        fence.spares_permanent = True
        return fence.SerializeToString(deterministic=True)


def stamp_of(fence: StoredFence, holder: int) -> int:
    """Return the stamp up to which a holder's claims are over; 0 if none is."""
    return max(fence.deregistered, fence.holders.get(holder, 0))


def _merge_into(fence: StoredFence, other: StoredFence) -> None:
    fence.deregistered = max(fence.deregistered, other.deregistered)
    for holder, stamp in other.holders.items():
        fence.holders[holder] = max(fence.holders[holder], stamp)
