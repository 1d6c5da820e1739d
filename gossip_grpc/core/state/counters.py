"""The values of counters, updated as their records arrive and leave.

A counter is the sum of one *part* for each origin: its additions less its subtractions, without those that a reset has
seen.

An origin's sums only grow, so each addition has its own *mark*: the sums after it. The mark tells whether a share or a
reset includes the addition, whatever the order of arrival. An addition is *live* if its mark is above the reset's sums
and not above the share's.

A void says that two additions are one, made for one request at two nodes. Additions that are joined by voids are a
*group*, and only one of its live additions counts. If a reset has seen one of the group, it has seen the request, and
none counts. All of this follows from the records alone. So nodes with the same records agree, whatever the order of
arrival.

A void that names one addition twice says that another one counts in its place, which it does not know: disks of format
2 did not keep that. So an addition that is *replaced* never counts, and a group of such counts nothing.
"""

from __future__ import annotations

from bisect import bisect_right, insort
from collections.abc import Callable, Hashable
from itertools import islice

from gossip_grpc.core.state.changes import ChangeLog, CounterUpdate
from gossip_grpc.core.state.records import Addition, Kind, Origin, Record, Sums
from gossip_grpc.core.state.requests import Requests
from gossip_grpc.core.state.sorted_keys import SortedKeys
from gossip_grpc.session_tokens import MAX_ENTRIES

_SHARE, _RESET, _VOID = Kind.COUNTER_SHARE, Kind.COUNTER_RESET, Kind.COUNTER_VOID

_Mark = tuple[Sums, float]
"""The mark of an addition, and its amount."""

_LAST = float("inf")


class _Joined:
    """An addition that is one with others.

    Attributes:
        live: 1 if its part's value has it, else 0.
        gone: 1 if a reset has seen it, else 0.
        replaced: 1 if another addition counts in its place, whichever that is, else 0.
        group: the additions that are one with it.
    """

    __slots__ = ("gone", "group", "live", "replaced")

    def __init__(self, amount: int) -> None:
        self.live = self.gone = self.replaced = 0
        self.group = Group(amount, self)

    def update(self, mark: Sums, share: Sums, reset: Sums) -> int:
        """The sums are others now. Returns by how much the group's surplus has grown."""
        group = self.group
        before = group.surplus()
        live, gone = int(reset < mark <= share), int(mark <= reset)
        group.live += live - self.live
        group.replaced += (live - self.live) * self.replaced
        group.gone += gone - self.gone
        self.live, self.gone = live, gone
        return group.surplus() - before

    def replace(self) -> int:
        """Another addition counts in its place. Returns by how much the group's surplus has grown."""
        group = self.group
        before = group.surplus()
        group.replaced += self.live * (1 - self.replaced)
        self.replaced = 1
        return group.surplus() - before


class Group:
    """Additions that are one.

    Attributes:
        amount: of each.
        additions: all of them.
        live: how many are live.
        replaced: how many of the live ones are replaced.
        gone: how many of them a reset has seen.
    """

    __slots__ = ("additions", "amount", "gone", "live", "replaced")

    def __init__(self, amount: int, addition: _Joined) -> None:
        self.amount = amount
        self.additions = [addition]
        self.live = self.gone = self.replaced = 0

    def surplus(self) -> int:
        """How much more the parts have of it than counts."""
        return self.amount * (self.live - (self.live > self.replaced and not self.gone))

    def join(self, other: Group) -> int:
        """Make one group of two; returns by how much their surplus has grown."""
        if other is self:
            return 0
        if len(other.additions) > len(self.additions):
            return other.join(self)
        before = self.surplus() + other.surplus()
        for addition in other.additions:
            addition.group = self
        self.additions += other.additions
        self.live += other.live
        self.replaced += other.replaced
        self.gone += other.gone
        return self.surplus() - before


class _Part:
    """What one origin makes of one counter.

    Attributes:
        share: the sums of its share, as they were last looked at.
        reset: what resets have seen of them, likewise.
        joined: its additions that are one with others.
        marks: of these, in order.
    """

    __slots__ = ("joined", "marks", "reset", "share")

    def __init__(self) -> None:
        self.share: Sums = (0, 0)
        self.reset: Sums = (0, 0)
        self.joined: dict[_Mark, _Joined] = {}
        self.marks: list[_Mark] = []

    def move(self, share: Sums, reset: Sums) -> int:
        """The sums are others now; returns by how much the counter's value has grown."""
        before = self._value()
        old = (self.share, self.reset)
        self.share, self.reset = share, reset
        surplus = 0
        if self.marks:
            for one, other in zip(old, (share, reset), strict=True):
                first, last = sorted(bisect_right(self.marks, (sums, _LAST)) for sums in (one, other))
                for mark in self.marks[first:last]:
                    surplus += self.joined[mark].update(mark[0], share, reset)
        return self._value() - before - surplus

    def join(self, sums: Sums, amount: int) -> _Joined:
        """One of its additions is one with others."""
        mark = (sums, amount)
        joined = self.joined.get(mark)
        if joined is None:
            joined = self.joined[mark] = _Joined(amount)
            insort(self.marks, mark)
            joined.update(sums, self.share, self.reset)  # alone it has no surplus
        return joined

    def _value(self) -> int:
        # A reset may arrive before the share it saw, which is at least that.
        share, reset = self.share, self.reset
        return max(share[0] - reset[0], 0) - max(share[1] - reset[1], 0)


class Counters:
    """The counters of one store. Their records are never deleted, only replaced.

    Args:
        held: the record of a slot, if there is one.

    Attributes:
        keys: all counters.
        requests: what was added for whom (requests.py).
    """

    def __init__(self, held: Callable[[Kind, Hashable], Record | None], changes: ChangeLog, node_id: str) -> None:
        self.keys = SortedKeys()
        self.requests = Requests(self.share, node_id)
        self._held = held
        self._changes = changes
        self._values: dict[str, int] = {}
        self._parts: dict[str, dict[Origin, _Part]] = {}
        self._voids: dict[str, dict[Hashable, None]] = {}

    def value(self, key: str) -> int:
        """The value of a counter; 0 if nobody added to it."""
        return self._values.get(key, 0)

    def origins(self, key: str) -> list[Origin]:
        """Origins that have a share of a counter, or of which a share was reset or an addition is one with others."""
        return list(self._parts.get(key, ()))

    def share(self, key: str, origin: Origin) -> Sums:
        """What one origin has added to and subtracted from a counter, resets and voids aside."""
        return self._sums(_SHARE, key, origin)

    def records(self, key: str) -> list[Record]:
        """What the value reflects: shares, resets and voids. Of more origins than a token names, those changed last."""
        origins = [*islice(reversed(self._parts.get(key, {})), MAX_ENTRIES)][::-1]
        slots: list[tuple[Kind, Hashable]] = [(kind, (key, origin)) for kind in (_SHARE, _RESET) for origin in origins]
        slots += [(_VOID, slot) for slot in self._voids.get(key, ())]
        return [record for kind, slot in slots if (record := self._held(kind, slot)) is not None]

    def change(self, _old: Record | None, _new: Record | None, cause: Record, _now: float) -> None:
        """See `Shelf.change` in store.py."""
        key = cause.slot[0]
        before = self.value(key)
        if cause.kind is _VOID:
            self._join(cause.slot)
        else:
            self._update(*cause.slot)
        after = self._values[key]
        if after != before and self._changes.watched:
            self._changes.add(CounterUpdate(key, before, after, cause))

    def is_void(self, slot: tuple[str, int, Addition, Addition]) -> bool:
        """Whether two additions, which the shares have, are known to be one: by this void or by others."""
        key, amount, *additions = slot
        one, other = (self._parts[key][origin].joined.get((mark, amount)) for origin, mark in additions)
        return one is not None and other is not None and one.group is other.group

    def _update(self, key: str, origin: Origin) -> None:
        """An origin's share of a counter, or what resets have seen of it, is another one."""
        change = self._part(key, origin).move(self._sums(_SHARE, key, origin), self._sums(_RESET, key, origin))
        self._values[key] += change
        self.requests.share_moved(key, origin)

    def _join(self, slot: tuple[str, int, Addition, Addition]) -> None:
        """A void has come."""
        key, amount, *additions = slot
        self._voids.setdefault(key, {})[slot] = None
        one, other = (self._part(key, origin).join(mark, amount) for origin, mark in additions)
        self._values[key] -= one.replace() if one is other else one.group.join(other.group)

    def _part(self, key: str, origin: Origin) -> _Part:
        parts = self._parts.get(key)
        if parts is None:
            parts = self._parts[key] = {}
            self._values[key] = 0
            self.keys.add(key)
        part = parts[origin] = parts.pop(origin) if origin in parts else _Part()  # the last to change comes last
        return part

    def _sums(self, kind: Kind, key: str, origin: Origin) -> Sums:
        record = self._held(kind, (key, origin))
        return (0, 0) if record is None else record.content
