"""The sorted list of a node's peers, updated one member at a time.

A join or a status change costs a binary search instead of a pass over all members. directory.py decides which nodes
are peers; this module only indexes them.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection, Iterable

from gossip_grpc.core.members.rings import ring_key

ZONE_RING = 0
"""The ring that connects the nodes of one zone."""


class PeerList:
    """The peers of one node, indexed by id, by position on the zone's ring, and by seed address.

    Args:
        node_id: the local node.
        zone: its zone.
        seeds: the seed addresses.

    Attributes:
        zone: the zone that the list was built for.
        seed_peers: the address of each peer that runs at a seed address.
    """

    def __init__(self, node_id: str, zone: str, seeds: Iterable[str]) -> None:
        self.zone = zone
        self.seed_peers: dict[str, str] = {}
        self._own_key = ring_key(node_id, ZONE_RING)
        self._seeds = frozenset(seeds)
        self._names: list[str] = []
        self._zone_ring: list[tuple[int, str]] = []
        self._all: tuple[str, ...] | None = None
        self._reachable: tuple[str, ...] | None = None

    def __contains__(self, name: str) -> bool:
        return _find(self._names, name)[1]

    def update_peer(self, name: str, address: str | None, *, is_same_zone: bool) -> None:
        """Add or update a peer, or remove it if `address` is None."""
        if _set_present(self._names, name, is_present=address is not None):
            self._all = self._reachable = None
        _set_present(self._zone_ring, ring_key(name, ZONE_RING), is_present=address is not None and is_same_zone)
        if address is not None and address in self._seeds:
            self.seed_peers[name] = address
        else:
            self.seed_peers.pop(name, None)

    def all_peers(self) -> tuple[str, ...]:
        """All peers, sorted. Returns the same tuple object until the list changes."""
        if self._all is None:
            self._all = tuple(self._names)
        return self._all

    def reachable_peers(
        self, unreachable: Collection[str], can_dial: Callable[[str], bool] | None = None
    ) -> tuple[str, ...]:
        """The peers that are not `unreachable`. Cached until the list changes or `invalidate_reachable` is called."""
        if self._reachable is None:
            peers = self.peers_except(unreachable)
            self._reachable = peers if can_dial is None else tuple(filter(can_dial, peers))
        return self._reachable

    def peers_except(self, excluded: Collection[str]) -> tuple[str, ...]:
        """The sorted peers without a few nodes. Copies the list instead of testing every peer."""
        if not excluded:
            return self.all_peers()
        names = self._names.copy()
        for name in excluded:
            _set_present(names, name, is_present=False)
        return tuple(names)

    def invalidate_reachable(self) -> None:
        """Discard the cached list of reachable peers."""
        self._reachable = None

    def next_in_zone(self) -> str | None:
        """The local node's successor on its zone's ring. None if it has all peers in its zone, or none."""
        ring = self._zone_ring
        if len(ring) in (0, len(self._names)):
            return None
        return ring[bisect_right(ring, self._own_key) % len(ring)][1]


def _find[T: (str, tuple[int, str])](items: list[T], item: T) -> tuple[int, bool]:
    """The index at which an item belongs in a sorted list, and whether it is there."""
    index = bisect_left(items, item)
    return index, index < len(items) and items[index] == item


def _set_present[T: (str, tuple[int, str])](items: list[T], item: T, *, is_present: bool) -> bool:
    """Insert an item into a sorted list, or remove it. Returns whether the list has changed."""
    index, was_present = _find(items, item)
    if is_present and not was_present:
        items.insert(index, item)
    elif was_present and not is_present:
        del items[index]
    return is_present != was_present
