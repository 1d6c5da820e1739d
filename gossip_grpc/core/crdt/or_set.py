"""The observed-remove set (OR-set), the CRDT behind sets. A concurrent add wins over a remove.

Each addition of an element is tagged with the ID of its write (origin, sequence), where the origin is the writer's
node ID and generation. A remove cancels only the tags that its node has observed, and an element is in the set while
any of its tags is not cancelled. A concurrent addition has a tag that the remove could not observe, so it survives. A
removed element can be added again, under a new tag.

An origin's newer addition of an element replaces its older one, so there is one slot per (key, element, origin). The
slot holds (sequence of the addition, removed), and a merge keeps the greater pair (`wins` in records.py).

Sources: Shapiro, Preguica, Baquero and Zawirski, "A comprehensive study of Convergent and Commutative Replicated Data
Types", INRIA RR-7506, 2011; for one tag per origin, Bieniusa et al., "An Optimized Conflict-free Replicated Set", INRIA
RR-8083, 2012.

This module indexes the merged records by set and element. An addition that has a TTL or is bound to its node is a lease
(leases.py), and counts only while it is visible. For paging, a small set is sorted on each request, and a large set is
kept sorted.
"""

from collections.abc import Hashable, Iterable, Iterator
from itertools import islice

from gossip_grpc.core.crdt.leases import Leases, lease_of
from gossip_grpc.core.model.changes import ChangeLog, SetUpdate, UpdateCause
from gossip_grpc.core.model.records import Origin, Record, Value, value_sort_key
from gossip_grpc.core.model.sorted_keys import SortedItems, SortedKeys

LARGE_SET_SIZE = 1_000
"""The size at which a set starts being kept sorted. The sorted copy is dropped at half this size."""

MAX_SEARCHED_BACKLOG = 2_000
"""The most expired leases that are searched for the elements of a set. Beyond that, the set itself is searched."""

SortKey = tuple[int, bytes]
"""The position of an element in its set's order (`value_sort_key`)."""


class _SortedElements:
    """The elements of a large set in order: text, then bytes. Within each type, Python's order is the right one."""

    __slots__ = ("_raw", "_texts")

    def __init__(self, elements: Iterable[Value]) -> None:
        self._texts = SortedItems[str]()
        self._raw = SortedItems[bytes]()
        for element in elements:
            self.add(element)

    def add(self, element: Value) -> None:
        if isinstance(element, str):
            self._texts.add(element)
        else:
            self._raw.add(element)

    def discard(self, element: Value) -> None:
        if isinstance(element, str):
            self._texts.discard(element)
        else:
            self._raw.discard(element)

    def after(self, last: SortKey | None) -> Iterator[Value]:
        kind, data = last or (-1, b"")
        if kind <= 0:
            yield from self._texts.items(last=data.decode(errors="replace") if kind == 0 else None)
        yield from self._raw.items(last=data if kind > 0 else None)


def element_from_sort_key(sort_key: SortKey) -> Value:
    """Return the element that has this sort key."""
    kind, data = sort_key
    return data.decode() if kind == 0 else data


class ORSets:
    """The index of one store's sets.

    Args:
        records: the additions and removals by slot, shared with the store.
        leases: decides which leased additions are visible.

    Attributes:
        hidden_keys: the keys of the sets with node-bound additions that are not visible.
    """

    def __init__(self, records: dict[Hashable, Record], leases: Leases, changes: ChangeLog) -> None:
        self.keys = SortedKeys()
        self.hidden_keys = SortedKeys()
        self._records = records
        self._leases = leases
        self._changes = changes
        self._hidden: dict[tuple[str, Value], dict[Origin, None]] = {}  # additions that may become visible again
        self._hidden_orders: dict[str, SortedItems[tuple[SortKey, Origin]]] = {}  # the node-bound ones of them
        self._sets: dict[str, dict[Value, tuple[Origin, ...]]] = {}
        self._orders: dict[str, _SortedElements] = {}  # only for large sets
        self._deadlines: dict[str, tuple[float, float]] = {}  # of sets with TTLs: at or before their first expiry

    def elements(self, key: str) -> dict[Value, tuple[Origin, ...]]:
        """Return a set's elements, each with the origins of its visible additions. Do not modify the result."""
        return self._sets.get(key, {})

    def additions(self, key: str, element: Value) -> list[Record]:
        """Return the visible additions of an element."""
        return [self._records[key, element, origin] for origin in self.elements(key).get(element, ())]

    def stored_additions(self, key: str, elements: Iterable[Value]) -> list[Record]:
        """The additions that a removal must cancel: the visible ones, and those that may become visible again."""
        visible, hidden = self.elements(key).get, self._hidden.get
        return [
            self._records[key, element, origin]
            for element in elements
            for origin in (*visible(element, ()), *hidden((key, element), ()))
        ]

    def contains(self, key: str, element: Value, now: float) -> bool:
        """Whether a set has an element. An expired element is absent even before watchers have been notified."""
        return self.contains_each(key, (element,), now)[0]

    def contains_each(self, key: str, elements: Iterable[Value], now: float) -> list[bool]:
        """Whether a set `contains` each of several elements."""
        if not self._may_have_expired(key, now):
            return list(map(self.elements(key).__contains__, elements))
        has_expired = self._leases.has_expired
        return [any(not has_expired(record, now) for record in self.additions(key, element)) for element in elements]

    def size(self, key: str, now: float) -> int:
        """The number of elements that a set `contains`."""
        elements = self.elements(key)
        if not self._may_have_expired(key, now):
            return len(elements)
        most = min(len(elements), MAX_SEARCHED_BACKLOG)
        if len(backlog := list(islice(self._leases.iter_backlog(now), most))) < most:
            due = {slot[1] for slot in backlog if type(slot) is tuple and slot[0] == key and slot[1] in elements}
            return len(elements) - self.contains_each(key, due, now).count(False)
        del self._deadlines[key]  # the element that has set it may be gone
        for element in elements:
            for record in self.additions(key, element):
                self._lower_deadlines(record)
        return sum(self.contains_each(key, elements, now))

    def iter_elements(self, key: str, last: SortKey | None, now: float) -> Iterator[Value]:
        """Iterate in order over the elements after `last` that a set `contains`. Do not modify the set meanwhile."""
        ordered = self._ordered(key, last)
        if self._may_have_expired(key, now):
            return (element for element in ordered if self.contains(key, element, now))
        return ordered

    def iter_hidden(self, key: str, last: SortKey | None, now: float) -> Iterator[Value]:
        """Like `iter_elements`, for the elements that have an addition which would reappear with its node."""
        order = self._hidden_orders.get(key, SortedItems())
        for sort_key, origin in order.items(last and (last, Origin("", 0))):
            element = element_from_sort_key(sort_key)
            if sort_key != last and not self._leases.has_expired(self._records[key, element, origin], now):
                last = sort_key
                yield element

    def list_additions(self, key: str, elements: Iterable[Value]) -> list[Record]:
        """Return the visible additions of several elements."""
        origins_of, records = self.elements(key).get, self._records
        return [records[key, element, origin] for element in elements for origin in origins_of(element, ())]

    def sort_keys(self, key: str, last: SortKey | None = None) -> Iterator[SortKey]:
        """Iterate in order over the sort keys of a set's elements after `last`. Do not modify the set meanwhile."""
        return map(value_sort_key, self._ordered(key, last))

    def _ordered(self, key: str, last: SortKey | None) -> Iterator[Value]:
        return (self._orders.get(key) or _SortedElements(self.elements(key))).after(last)

    def _may_have_expired(self, key: str, now: float) -> bool:
        """Whether a set may have an expired element. The backlog of other keys' expiry does not matter."""
        found = self._deadlines.get(key)
        return found is not None and min(found[0] - self._leases.wall_offset, found[1]) <= now

    def _lower_deadlines(self, addition: Record) -> None:
        if (lease := addition.lease) is not None and lease.expires_at:
            key, (wall, timer) = addition.slot[0], self._leases.deadlines_of(addition)
            known = self._deadlines.get(key, (wall, timer))
            self._deadlines[key] = min(known[0], wall), min(known[1], timer)

    def on_slot_change(self, old: Record | None, new: Record | None, cause: Record, now: float) -> None:
        """Update the set's elements and notify watchers; see `RecordIndex.on_slot_change` in slots.py."""
        was_visible = old is not None and not old.content[1]
        is_visible = new is not None and not new.content[1]
        if old is not None and old.lease is not None:  # only a lease can be hidden, or have a deadline
            was_visible = self._leases.remove_lease(old)
            self._set_hidden(old, is_hidden=False)
        if new is not None and new.lease is not None:
            is_visible = self._leases.add_lease(new, now)
            self._set_hidden(new, is_hidden=not (is_visible or new.is_released))
            if is_visible:
                self._lower_deadlines(new)
        if was_visible != is_visible:
            self._set_visible(cause, UpdateCause.WRITTEN, is_visible=is_visible)

    def on_visibility(self, record: Record, cause: UpdateCause) -> None:
        """Update the set and notify watchers when a leased addition is hidden or shown again without a new write."""
        is_visible = cause is UpdateCause.SHOWN
        self._set_hidden(record, is_hidden=not is_visible)
        if is_visible:
            self._lower_deadlines(record)
        self._set_visible(record, cause, is_visible=is_visible)

    def _set_visible(self, record: Record, cause: UpdateCause, *, is_visible: bool) -> None:
        key, element, origin = record.slot
        has_changed = (
            self._index_addition(key, element, origin) if is_visible else self._unindex_addition(key, element, origin)
        )
        if has_changed and self._changes.is_watched:
            self._changes.add(SetUpdate(key, element, is_visible, record, cause))

    def _set_hidden(self, record: Record, *, is_hidden: bool) -> None:
        key, element, origin = record.slot
        if is_hidden == (origin in self._hidden.get((key, element), ())):
            return
        if is_hidden:
            self._hidden.setdefault((key, element), {})[origin] = None
        else:
            del self._hidden[key, element][origin]
            if not self._hidden[key, element]:
                del self._hidden[key, element]
        if lease_of(record).node_bound:
            self._order_hidden(key, (value_sort_key(element), origin), is_hidden=is_hidden)

    def _order_hidden(self, key: str, addition: tuple[SortKey, Origin], *, is_hidden: bool) -> None:
        if (order := self._hidden_orders.get(key)) is None:
            order = self._hidden_orders[key] = SortedItems()
            self.hidden_keys.add(key)
        (order.add if is_hidden else order.discard)(addition)
        if order.is_empty:
            del self._hidden_orders[key]
            self.hidden_keys.discard(key)

    def _index_addition(self, key: str, element: Value, origin: Origin) -> bool:
        """Index a visible addition. Returns whether the element is new to the set."""
        elements = self._sets.get(key)
        if elements is None:
            elements = self._sets[key] = {}
            self.keys.add(key)
        others = elements.get(element, ())
        elements[element] = (*others, origin)
        if others:
            return False
        order = self._orders.get(key)
        if order is not None:
            order.add(element)
        elif len(elements) >= LARGE_SET_SIZE:
            self._orders[key] = _SortedElements(elements)
        return True

    def _unindex_addition(self, key: str, element: Value, origin: Origin) -> bool:
        """Unindex an addition. Returns whether that removed the element from the set."""
        elements = self._sets[key]
        if len(origins := elements[element]) > 1:
            elements[element] = tuple(other for other in origins if other != origin)
            return False
        del elements[element]
        order = self._orders.get(key)
        if order is not None:
            order.discard(element)
            if len(elements) <= LARGE_SET_SIZE // 2:
                del self._orders[key]
        if not elements:
            del self._sets[key]
            self._deadlines.pop(key, None)
            self.keys.discard(key)
        return True
