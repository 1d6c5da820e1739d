"""Follows the members, to decide which of their records still count: while they run, and for a grace period after that.

Records with a connection or a TTL then disappear (`failover_grace.py`). Permanent ones stay as failed (`standing.py`).
"""

import math
from collections.abc import Callable, Iterable

from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.engine import Engine
from gossip_grpc.core.model.records import Origin
from gossip_grpc.core.replica.store import Store
from gossip_grpc.node.discovery import standing
from gossip_grpc.node.discovery.entries import ClaimedEntry, Entry, PermanentEntry, Standing
from gossip_grpc.node.discovery.failover_grace import FailoverGrace
from gossip_grpc.node.discovery.fences import Fences


class Presence:
    """Sets `is_shown` and `standing` of the entries of members.

    Attributes:
        by_node: those entries, by node ID and key.
    """

    def __init__(self, engine: Engine, fences: Fences, failover_grace: float) -> None:
        self.by_node: dict[str, dict[str, Entry]] = {}
        self.grace = FailoverGrace(failover_grace, lambda: engine.view.failure_detection.overload_seconds)
        self._engine = engine
        self._store = engine.store
        self._fences = fences
        self._failover_grace = failover_grace
        self._origins: dict[str, Origin] = {name: one.origin for name, one in engine.store.members().items()}
        self._lost_at: dict[str, float] = {}  # the members that this node has seen go down
        self._grace_ends: dict[str, float] = {}  # the earliest one among the permanent entries of each node

    def deadline(self) -> float:
        """Return the time at which `take_due_nodes` next has a result."""
        return min(self.grace.deadline(), *self._grace_ends.values(), math.inf)

    def take_due_nodes(self, now: float) -> list[str]:
        """Return the nodes at which a grace period has ended. Pass each to `follow_member`."""
        return [*self.grace.expire_periods(now), *(name for name, end in self._grace_ends.items() if end <= now)]

    def add(self, entry: Entry, replaced: Entry | None, list_others: Callable[[], Iterable[Entry]], now: float) -> None:
        """Add an entry. `list_others` returns the other entries of its endpoint."""
        self.by_node.setdefault(entry.node_id, {})[entry.key] = entry
        is_down = entry.node_id in self._store.leases.down
        if isinstance(entry, PermanentEntry):
            if isinstance(replaced, PermanentEntry):
                entry.standing, entry.grace_end = replaced.standing, replaced.grace_end
                entry.has_unknown_age = replaced.has_unknown_age
        elif is_down and not _is_copy(entry):
            self.grace.on_late_arrival(entry, now)
        self.update(entry, now)
        if isinstance(entry, ClaimedEntry) and entry.is_shown and not is_down:
            self.grace.on_registered([entry, *list_others()], now)

    def remove(self, entry: Entry) -> None:
        del self.by_node[entry.node_id][entry.key]
        if not self.by_node[entry.node_id]:
            del self.by_node[entry.node_id]

    def follow_member(self, name: str, now: float, *, is_just_lost: bool = False) -> Iterable[Entry]:
        """Apply a change of a member, and return its entries."""
        entries, member = self.by_node.get(name, {}).values(), self._store.members().get(name)
        shown = [one for one in entries if isinstance(one, ClaimedEntry) and one.is_shown]
        before, is_down = self._origins.pop(name, None), name in self._store.leases.down
        if member is not None:
            self._origins[name] = member.origin
            if before not in (None, member.origin):
                self.grace.start_period(name, before, shown, now, is_down=False)
        if is_just_lost and is_down:
            self._lost_at[name] = now
            self.grace.start_period(name, None if member is None else member.origin, shown, now, is_down=True)
        self._grace_ends.pop(name, None)
        if not is_down:
            self._lost_at.pop(name, None)
        for entry in entries:
            self.update(entry, now)
        if member is None:
            self._lost_at.pop(name, None)
        return entries

    def update(self, entry: Entry, now: float) -> None:
        """Decide again whether one entry counts."""
        if isinstance(entry, ClaimedEntry):
            entry.is_shown = self._is_shown(entry)
        elif isinstance(entry, PermanentEntry):
            standing.update_standing(entry, self._describe_owner(entry.node_id), self._failover_grace, now)
            if entry.standing is Standing.IN_GRACE and entry.grace_end is not None:
                self._grace_ends[entry.node_id] = min(self._grace_ends.get(entry.node_id, math.inf), entry.grace_end)

    def has_failed(self, name: str) -> bool:
        """Whether a member is down, and the grace of all its instances has ended."""
        return name in self._store.leases.down and not any(
            one.is_shown if isinstance(one, ClaimedEntry) else _is_instance_in_grace(one)
            for one in self.by_node.get(name, {}).values()
        )

    def _is_shown(self, entry: ClaimedEntry) -> bool:
        if entry.is_copy or not self._fences.read_stamps(entry):
            return False
        member, is_in_grace = self._store.members().get(entry.node_id), self.grace.covers(entry)
        if is_in_grace and entry.is_shown:
            return True
        if member is None or member.origin != entry.record.origin:
            return False
        if entry.node_id in self._store.leases.down and not is_in_grace:
            return False
        # The member record of a restarted node may arrive before the instances that it has restored.
        return entry.is_shown is not False or not 0 < entry.first_incarnation < member_of(member).first_incarnation

    def _describe_owner(self, name: str) -> standing.Owner:
        store = self._store
        member, is_down = store.members().get(name), name in store.leases.down
        left_at = 0.0 if member is None else member_of(member).left_at
        return standing.Owner(
            member,
            is_down,
            self._lost_at.get(name),
            left_at - store.wall_offset if left_at else None,
            is_watched=name != store.origin.node_id,
        )


def _is_copy(entry: Entry) -> bool:
    return isinstance(entry, ClaimedEntry) and entry.is_copy


def _is_instance_in_grace(entry: Entry) -> bool:
    return isinstance(entry, PermanentEntry) and bool(entry.id) and entry.standing is Standing.IN_GRACE


def first_incarnation_of(store: Store, node_id: str) -> int:
    """Return the incarnation with which a member's process started; 0 if it is unknown."""
    member = store.members().get(node_id)
    return 0 if member is None else member_of(member).first_incarnation
