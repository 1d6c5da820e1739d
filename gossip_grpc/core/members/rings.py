"""Monitor rings: decide which members watch each other for failures.

There are `RING_COUNT` rings. Each orders the unaccused members by a different hash of their node ids, so every node
computes the same rings. A member's *monitors* are its successors, one on each ring. If a successor is already a
monitor, the next member on that ring is taken, because a lone monitor's accusation could not be confirmed. So each node
has about `RING_COUNT` heartbeat partners in each direction, whatever the cluster size.

An accused member is removed from all rings. It keeps the monitors that would follow it, and the members that it
monitored get a new monitor. Ring 0 is separate, and connects the nodes of one zone.

Rings, monitors and accusations follow Fireflies (Johansen, Allavena and van Renesse, EuroSys 2006), without its
signatures.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Container
from functools import lru_cache

from xxhash import xxh3_64_intdigest

RING_COUNT = 3
"""Number of rings, and so of monitors for each member if the cluster is large enough."""

ORPHAN_LOOKAHEAD = 3
"""For each failed predecessor, the number of further ones to test. A long run is then found in few steps."""

FIRST_MONITOR_RING = 1
"""Ring 0 is reserved for connecting the nodes of a zone."""


def ring_position(node_id: str, ring: int = 0) -> int:
    """A node's position on a ring: a 64-bit hash of its id, seeded with the ring number."""
    return xxh3_64_intdigest(node_id.encode(), ring)


@lru_cache(maxsize=2**15)  # four rings of 8,000 members
def ring_key(node_id: str, ring: int) -> tuple[int, str]:
    """A node's sort key on a ring: its position, then its id to break hash collisions."""
    return ring_position(node_id, ring), node_id


class MonitorRings:
    """The rings of all members that are neither accused nor have left."""

    __slots__ = ("_members", "_rings")

    def __init__(self) -> None:
        self._members: dict[str, None] = {}  # a fifth of the size of a set with 5,000 members
        self._rings: list[list[tuple[int, str]]] = [[] for _ in range(RING_COUNT)]

    def __contains__(self, name: object) -> bool:
        return name in self._members

    def __len__(self) -> int:
        return len(self._members)

    def add(self, name: str) -> None:
        """Add a member to all rings."""
        if name not in self._members:
            self._members[name] = None
            for number, ring in enumerate(self._rings, FIRST_MONITOR_RING):
                insort(ring, ring_key(name, number))

    def remove(self, name: str) -> None:
        """Remove a member from all rings."""
        if name in self._members:
            del self._members[name]
            for number, ring in enumerate(self._rings, FIRST_MONITOR_RING):
                del ring[bisect_left(ring, ring_key(name, number))]

    def monitors_of(self, name: str) -> list[str]:
        """Up to `RING_COUNT` monitors of a member, in ring order. The member need not be on the rings itself."""
        found: list[str] = []
        for number, ring in enumerate(self._rings, FIRST_MONITOR_RING):
            start = bisect_right(ring, ring_key(name, number))
            for step in range(min(len(ring), RING_COUNT)):
                _, successor = ring[(start + step) % len(ring)]
                if successor != name and successor not in found:
                    found.append(successor)
                    break
        return found

    def monitored_by(self, name: str) -> list[str]:
        """The members on the rings that `name` monitors. `name` must be on the rings too."""
        predecessors: dict[str, None] = {}
        for number, ring in enumerate(self._rings, FIRST_MONITOR_RING):
            end = bisect_left(ring, ring_key(name, number))
            predecessors.update((ring[end - step][1], None) for step in range(1, 1 + min(len(ring), RING_COUNT)))
        return [other for other in predecessors if name in self.monitors_of(other)]

    def find_orphans(self, name: str, failed: Container[str]) -> tuple[list[str], list[str]]:
        """Return the `failed` members whose first working successor is `name`, and the predecessors to test next."""
        orphans: list[str] = []
        beyond: list[str] = []
        for number, ring in enumerate(self._rings, FIRST_MONITOR_RING):
            end = bisect_left(ring, ring_key(name, number))
            step = 1
            while step < len(ring) and ring[end - step][1] in failed:
                orphans.append(ring[end - step][1])
                step += 1
            beyond += [ring[end - far][1] for far in range(step, min(step + ORPHAN_LOOKAHEAD * (step - 1), len(ring)))]
        return orphans, beyond
