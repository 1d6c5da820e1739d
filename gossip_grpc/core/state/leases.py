"""Leases: values that are not to stay for ever, and when each of them is to be seen.

A lease (see records.py) is its own deletion. As long as it is not over, its record is live; from then on it is a
tombstone: kept for the retention, settled, purged, and floor and graves apply to it (store.py). Nobody is told that:
each node finds out by itself.

| it is   | if                                                                          | seen | ages |
| ------- | --------------------------------------------------------------------------- | ---- | ---- |
| EXPIRED | its time has come, by this node's wall clock                                | no   | yes  |
| EXPIRED | it is *abandoned*: node-bound, and its origin is the present life of no member | no | yes  |
| HIDDEN  | it is node-bound, and its origin is a member that is DEAD or has left        | no   | no   |
| SHOWN   | otherwise                                                                   | yes  | no   |

One exception: instances of services (keys that begin with RESERVED) are shown for `MOVE_SECONDS` after their node is
down, or has begun a new life. Meanwhile their programs register again, there or elsewhere, and nobody misses them.
Many instances get more time, and it begins anew with each one that arrives at its new node.

What ages is purged one day, but may be live again before that. An abandoned one is no more so if its origin turns out
to be a member: its record may have overtaken the member's. One is no more over if the wall clock is set back.
"""

from __future__ import annotations

from heapq import heapify, heappop, heappush

from gossip_grpc.core.limits import RESERVED
from gossip_grpc.core.state.changes import ChangeLog, RegisterUpdate, UpdateCause
from gossip_grpc.core.state.records import Lease, Origin, Record
from gossip_grpc.core.state.sorted_keys import SortedKeys
from gossip_grpc.core.state.superseded import Tombstones

MAX_DUE = 2_000
"""Leases that end, or are written again, in one step at most; the rest follows in the next."""

MOVE_SECONDS = 1.0
"""A client that knows several nodes needs a tenth of that to register at another one."""

MOVE_EACH, MOVE_MOST = 0.01, 20.0
"""Seconds more for each further instance of the node, and in all at most. A program moves them all at once."""

SET_BACK = 1.0
"""Seconds by which a wall clock must be set back to count. Smaller steps are the usual work of a time service."""

_SPARSE = 64
"""The ends are looked through once so many more than there are leases are of leases that are gone."""

_SHOWN, _HIDDEN, _EXPIRED = UpdateCause.SHOWN, UpdateCause.HIDDEN, UpdateCause.EXPIRED


class Leases:
    """The leases in the slots of one store.

    Args:
        records: all registers, by key.
        keys: the registers that clients see.
        members: the member records, by name.
        tombstones: what ages.
        floor: the store's GC floor.

    Attributes:
        wall_offset: Unix time less the steady clock, in seconds.
        down: members that are DEAD or have left.
        expired: how many have ended, those abandoned among them.
        over: how many of those in their slots are over, or abandoned.
        returned: lives that have become members again after they were forgotten -> the floor of each then. Node-bound
            values up to it may have been purged here as abandoned, which their writer still has.
    """

    def __init__(
        self,
        records: dict[str, Record],
        keys: SortedKeys,
        members: dict[str, Record],
        tombstones: Tombstones,
        floor: dict[Origin, int],
        changes: ChangeLog,
    ) -> None:
        self.wall_offset = 0.0
        self.down: set[str] = set()
        self.expired = 0
        self.over = 0
        self.returned: dict[Origin, int] = {}
        self._records = records
        self._keys = keys
        self._members = members
        self._tombstones = tombstones
        self._floor = floor
        self._changes = changes
        self._states: dict[str, UpdateCause] = {}  # by key
        self._bound: dict[str, dict[str, Record]] = {}  # the node-bound ones, by node and key
        self._moving: dict[str, float] = {}  # until when the instances of services that a node had are shown
        self._unmoved: dict[str, set[str]] = {}  # of these nodes: the instances that have not arrived anywhere yet
        self._ends: list[tuple[int, int, Record]] = []  # by time; the number keeps records from being compared
        self._number = 0
        self._last_end = 0  # Unix time in milliseconds: the greatest end of those that are over

    # In and out of slots

    def enter(self, record: Record, now: float, *, ages: bool = False) -> None:
        """A lease has come into its slot; `ages` if it is known to be over, whatever the wall clock says."""
        key = record.slot
        if record.content.node_bound:
            self._bound.setdefault(record.origin.node_id, {})[key] = record
            for node_id, unmoved in self._unmoved.items():
                if (instance := key.rpartition("/")[0]) in unmoved:
                    unmoved.remove(instance)
                    self._moving[node_id] = max(self._moving[node_id], now + _move_seconds(len(unmoved)))
        state = self._states[key] = _EXPIRED if ages else self._state(record, now)
        if state is _EXPIRED:
            self.over += 1
            self._note_end(record, now)
            self._tombstones.keep(record, now)
            return
        self._tombstones.drop(record.dot)
        self._expect_end(record)
        if state is _SHOWN:
            self._keys.add(key)

    def leave(self, record: Record) -> None:
        """A lease has left its slot."""
        key, node_id = record.slot, record.origin.node_id
        state = self._states.pop(key)
        if state is _SHOWN:
            self._keys.discard(key)
        elif state is _EXPIRED:
            self.over -= 1
        if record.content.node_bound:
            del self._bound[node_id][key]
            if not self._bound[node_id]:
                del self._bound[node_id]
        if len(self._ends) > _SPARSE + 2 * len(self._states):  # renewed again and again, long before they end
            self._ends = [entry for entry in self._ends if self._is_awaited(entry[2])]
            heapify(self._ends)

    def is_shown(self, record: Record) -> bool:
        """Whether clients see a lease that is in its slot."""
        return self._states[record.slot] is _SHOWN

    def bound(self, life: Origin, now: float, last: float = float("inf")) -> list[Record]:
        """The node-bound values of a life up to a sequence whose time has not come, those that are abandoned too."""
        return [
            record
            for record in self._bound.get(life.node_id, {}).values()
            if record.origin == life and record.sequence <= last and not is_over(record, now, self.wall_offset, life)
        ]

    # What becomes of them

    def deadline(self) -> float:
        """When `expire` is due next, on the steady clock; infinite if it never is."""
        return min([self._next_end() - self.wall_offset, *self._moving.values()])

    def expire(self, now: float) -> int:
        """End those whose time has come, `MAX_DUE` at a time; returns how many."""
        if self._last_end / 1000 - self.wall_offset > now + SET_BACK:
            self._last_end = 0
            for key in [key for key, state in self._states.items() if state is _EXPIRED]:
                self._review(self._records[key], now)
        for node_id in [name for name, until in self._moving.items() if until <= now]:
            del self._moving[node_id], self._unmoved[node_id]
            self._review_node(node_id, now)
        count = 0
        while count < MAX_DUE and self._next_end() - self.wall_offset <= now:
            self._review(heappop(self._ends)[2], now)
            count += 1
        return count

    def set_down(self, node_id: str, now: float, *, down: bool, lately: bool = False) -> None:
        """A member is DEAD or has left, or is no more so; `lately` if it was up until now."""
        if down == (node_id in self.down):
            return
        if down:
            self.down.add(node_id)
            if lately:
                self._let_move(node_id, now)
        else:
            self.down.discard(node_id)
        self._review_node(node_id, now)

    def follow(self, node_id: str, before: Origin | None, life: Origin | None, now: float) -> None:
        """A name is that of another life now; None for no member."""
        if before is not None:
            self.returned.pop(before, None)
        if life is not None and life in self._floor:
            self.returned[life] = self._floor[life]
        if before is not None and life is not None:
            self._let_move(node_id, now)
        self._review_node(node_id, now)

    def _let_move(self, node_id: str, now: float) -> None:
        """Show a node's instances of services for a moment longer, if there are any."""
        bound = self._bound.get(node_id, {})
        shown = {key.rpartition("/")[0] for key in bound if key.startswith(RESERVED) and self._states[key] is _SHOWN}
        if shown:  # a key ends with the name of its node
            self._moving[node_id], self._unmoved[node_id] = now + _move_seconds(len(shown)), shown - {""}

    def _review_node(self, node_id: str, now: float) -> None:
        """Something else is known of a node."""
        for record in self._bound.get(node_id, {}).values():
            self._review(record, now)

    def _review(self, record: Record, now: float) -> None:
        """See what a lease is now. Tell clients and the disk if it is something else than before."""
        key = record.slot
        before, state = self._states[key], self._state(record, now)
        if state is _EXPIRED:
            self._note_end(record, now)
        if state is before:
            return
        self._states[key] = state
        if state is _EXPIRED:
            self.over += 1
            self.expired += 1
            self._tombstones.keep(record, now)
            self._changes.add(record)
        elif before is _EXPIRED:
            self.over -= 1
            self._tombstones.drop(record.dot)
            self._expect_end(record)
            self._changes.add(record)
        if state is _SHOWN:
            self._keys.add(key)
        elif before is _SHOWN:
            self._keys.discard(key)
        else:
            return
        if self._changes.watched:
            old, new = (None, record) if state is _SHOWN else (record, None)
            self._changes.add(RegisterUpdate(key, old, new, record, state))

    def _state(self, record: Record, now: float) -> UpdateCause:
        """What a lease is: see the table above."""
        origin = record.origin
        member = self._members.get(origin.node_id)
        life = None if member is None else member.origin
        moves = origin.node_id in self._moving and record.slot.startswith(RESERVED)
        if moves and self._states.get(record.slot) is _SHOWN:
            life = origin
        if is_over(record, now, self.wall_offset, life):
            return _EXPIRED
        if record.content.node_bound and origin.node_id in self.down and not moves:
            return _HIDDEN
        return _SHOWN

    # By time

    def _expect_end(self, record: Record) -> None:
        end = record.content.expires_at
        if end:
            self._number += 1
            heappush(self._ends, (end, self._number, record))

    def _is_awaited(self, record: Record) -> bool:
        """Whether a lease is still in its slot, and not over."""
        return self._records.get(record.slot) is record and self._states[record.slot] is not _EXPIRED

    def _next_end(self) -> float:
        """Unix time in seconds at which the next one is over; infinite if none is to be."""
        while self._ends and not self._is_awaited(self._ends[0][2]):
            heappop(self._ends)
        return self._ends[0][0] / 1000 if self._ends else float("inf")

    def _note_end(self, record: Record, now: float) -> None:
        """Note when one ended whose time has come: if that is to come again, the wall clock was set back."""
        end = record.content.expires_at
        if end > self._last_end and end / 1000 - self.wall_offset <= now:
            self._last_end = end


def _move_seconds(instances: int) -> float:
    return min(MOVE_SECONDS + (instances - 1) * MOVE_EACH, MOVE_MOST)


def lease_of(record: Record) -> Lease:
    """The content of a lease's record."""
    lease: Lease = record.content
    return lease


def is_over(record: Record, now: float, wall_offset: float, life: Origin | None) -> bool:
    """Whether a lease is over or abandoned.

    Args:
        record: its record.
        now: seconds on the steady clock.
        wall_offset: Unix time less that clock. Not their sum, which is rounded: what is due at `Leases.deadline` has
            to be over when the steady clock says just that.
        life: the origin that the member of its writer's name is now; None if there is no such member.
    """
    lease: Lease = record.content
    if lease.expires_at and lease.expires_at / 1000 - wall_offset <= now:
        return True
    return lease.node_bound and record.origin != life
