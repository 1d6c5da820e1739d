"""Consistent hashing: assigns keys to members, with the same result on every member and no coordination.

The algorithm is rendezvous hashing (Thaler and Ravishankar, "Using name-based mappings to increase hit rates", IEEE/ACM
Transactions on Networking, 1998). Each key ranks all members by a hash of the key and the node id, and the top-ranked
members own it. When a member joins or leaves, the others keep their relative order, so only that member's share of the
keys moves.

Replicas are spread across zones: the first member of every zone ranks before the second member of any zone.
"""

import math
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from heapq import nsmallest
from itertools import repeat
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from gossip_grpc.client.results import Member, MemberEvent, MemberEventKind, MemberStatus
from gossip_grpc.core.members.rings import ring_position

__all__ = ["DEFAULT_COPIES", "DEFAULT_GRACE", "Ring"]

DEFAULT_COPIES = 3
DEFAULT_GRACE = 30.0
"""Seconds for which a departed member keeps its keys; long enough for a process to restart."""

_SHARE_SAMPLE_KEYS = 10_000


_Known = dict[str, tuple[Member, float]]
"""Each member by node id, with the time until which it owns keys. Copied on write, so readers need no lock."""


class _Placement(NamedTuple):
    """The members that currently own keys, prepared for lookups."""

    known: _Known
    """The member table from which this placement was built."""
    zones: list[tuple[list[int], list[str]]]
    """For each zone, the hash positions of its members and their node ids."""
    until: float
    """When the next grace period ends, which invalidates this placement."""


class Ring:
    """Maps keys to the cluster members that own them, for sharding work or data.

    Build it from `client.members()` for a fixed view, or keep it current from a watch:

    ```python
    ring = Ring()
    for event in client.watch():  # or `async for`
        ring.apply(event)
    ```

    One thread may call `apply` while other threads look up owners.

    Args:
        members: the initial members.
        tags: only members that have all of these tags own keys.
        grace: seconds for which a member that is dead or has left keeps its keys, so that a restart moves nothing.
        clock: returns monotonic time in seconds.
    """

    def __init__(
        self,
        members: Iterable[Member] = (),
        *,
        tags: Mapping[str, str] | None = None,
        grace: float = DEFAULT_GRACE,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._tags = (tags or {}).items()
        self._grace = grace
        self._clock = clock
        self._known: _Known = {member.node_id: (member, self._owns_until(member)) for member in members}
        self._snapshot: _Known = {}
        self._unconfirmed: set[str] = set()  # kept although an unsynced node's snapshot omitted them
        self._placement = self._build_placement()

    @property
    def members(self) -> list[Member]:
        """The members that currently own keys, including departed ones within their grace period."""
        places = self._current_placement()
        return [places.known[name][0] for _, names in places.zones for name in names]

    def owners(self, key: str, copies: int = DEFAULT_COPIES) -> list[Member]:
        """Return the members that own a key, primary first.

        Args:
            key: the key to look up.
            copies: the number of owners (the replication factor). The result is shorter if there are fewer members.
        """
        places, text = self._current_placement(), key.encode()
        found: list[tuple[int, int, str]] = []
        for positions, names in places.zones:
            order = zip(map(xxh3_64_intdigest, repeat(text), positions), names, strict=True)
            found += [(rank, *place) for rank, place in enumerate(nsmallest(copies, order))]
        return [places.known[name][0] for *_, name in sorted(found)[:copies]]

    def shares(self, copies: int = DEFAULT_COPIES) -> dict[str, float]:
        """Estimate the fraction of all keys that each member owns, from a sample of 10,000 keys.

        Args:
            copies: the number of owners of each key.

        Returns:
            The fraction by node id. The fractions add up to `copies`, if there are that many members. If zones differ
            in size, members of smaller zones own more.
        """
        counts = Counter({member.node_id: 0 for member in self.members})
        counts.update(
            member.node_id for number in range(_SHARE_SAMPLE_KEYS) for member in self.owners(str(number), copies)
        )
        return {name: count / _SHARE_SAMPLE_KEYS for name, count in counts.items()}

    def apply(self, event: MemberEvent) -> None:
        """Update the ring from an event of `client.watch()`. A snapshot takes effect once it is complete.

        A node that has not synced may not know all members. Members missing from its snapshot keep their keys until the
        node contacts a peer, and then for another `grace` seconds unless the node reports them.
        """
        has_synced = event.sync is None or event.sync.has_synced
        if self._unconfirmed and event.kind is MemberEventKind.ALIVE:
            end = self._clock() + self._grace
            self._known = {
                name: (member, min(until, end) if name in self._unconfirmed else until)
                for name, (member, until) in self._known.items()
            }
            self._unconfirmed = set()
        match event.kind, event.member:
            case MemberEventKind.RESET, _:
                self._snapshot = {}
            case MemberEventKind.SNAPSHOT, Member() as member:
                self._snapshot[member.node_id] = member, self._owns_until(member)
            case MemberEventKind.CURRENT, _ if self._snapshot:
                kept = {} if has_synced else self._known
                self._unconfirmed = kept.keys() - self._snapshot.keys()
                self._known, self._snapshot = kept | self._snapshot, {}
            case MemberEventKind.FORGOTTEN, Member() as member:
                self._known = {name: known for name, known in self._known.items() if name != member.node_id}
            case _, Member() as member:
                self._known = {**self._known, member.node_id: (member, self._owns_until(member))}

    def _owns_until(self, member: Member) -> float:
        """Return the time until which a member owns keys."""
        if not self._tags <= member.tags.items():
            return -math.inf
        if member.status in (MemberStatus.DEAD, MemberStatus.LEFT):
            return self._clock() + self._grace - member.status_age_seconds
        return math.inf

    def _build_placement(self) -> _Placement:
        known, now = self._known, self._clock()
        zones: dict[str, tuple[list[int], list[str]]] = {}
        ends = [math.inf]
        for name, (member, end) in known.items():
            if end > now:
                positions, names = zones.setdefault(member.zone, ([], []))
                positions.append(ring_position(name))
                names.append(name)
                ends.append(end)
        return _Placement(known, list(zones.values()), min(ends))

    def _current_placement(self) -> _Placement:
        places = self._placement
        if places.known is not self._known or self._clock() >= places.until:
            places = self._placement = self._build_placement()
        return places
