"""The PN-counter (positive-negative counter), the CRDT behind counters.

Each writer, or *actor*, owns one *share* of a counter: the total that it has added (P) and the total that it has
subtracted (N). Only the owner changes a share, and both totals only grow, so merging two versions of a share keeps the
greater one. The counter's value is the sum of P - N over all shares. Concurrent increments go to different shares and
are never lost, and receiving a share twice changes nothing.

Source: Shapiro, Preguica, Baquero and Zawirski, "A comprehensive study of Convergent and Commutative Replicated Data
Types", INRIA RR-7506, 2011.

The store merges the shares (`wins` in records.py). This module keeps each counter's value up to date as records enter
and leave the store. It extends the algorithm in two ways.

**Resets.** A reset records the totals that it observed in each share, and the value subtracts them. Increments that the
reset did not observe survive.

**Duplicate additions.** If a client retries an addition at another node, both nodes may apply it. A node that notices
this writes a *void*, a record that declares the two additions duplicates (idempotency.py).

- An addition is identified by its *mark*: the totals of its share right after it. Since totals only grow, the mark
  shows whether a given share or reset includes the addition. The addition is *live* if reset < mark <= share,
  comparing the (P, N) pairs.
- Additions linked by voids form a `DuplicateGroup`, in which only one live addition counts. If a reset observed any
  addition of the group, it observed the request, and none counts.
- Disk format 2 did not store which addition counts in place of a voided one. Its voids are migrated to name the same
  addition twice. Such a *replaced* addition never counts, so a group of only replaced additions contributes nothing.
- A copy in a fold is also replaced, for as long as its void exists (replica/folding.py).

The value depends only on the set of records, so nodes with the same records agree, in whatever order those arrived.

deletion.py explains deleted counters and actors. share_tables.py holds and sums the shares of windowed counters,
so a window has state here only once it has a reset or a void.
"""

from bisect import bisect_right, insort
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from itertools import islice

from gossip_grpc.common.session_tokens import MAX_ENTRIES
from gossip_grpc.core.crdt.counter.deletion import DeletedCounters
from gossip_grpc.core.crdt.counter.idempotency import ReceiptIndex
from gossip_grpc.core.crdt.counter.share_tables import ShareTables
from gossip_grpc.core.model.changes import ChangeLog, CounterUpdate
from gossip_grpc.core.model.records import (
    Actor,
    Addition,
    CounterKey,
    Kind,
    Origin,
    Record,
    Sums,
    Window,
    is_fold,
    order_additions,
)
from gossip_grpc.core.model.sorted_keys import SortedKeys
from gossip_grpc.core.model.tombstones import Tombstones

_SHARE, _RESET, _VOID = Kind.COUNTER_SHARE, Kind.COUNTER_RESET, Kind.COUNTER_VOID

_Mark = tuple[Sums, float]
"""The mark and the amount of an addition."""

_ANY_AMOUNT = float("inf")

# Shared by all actors without voids, and never modified. This saves 128 bytes for each share.
_NO_LINKS: dict[_Mark, _LinkedAddition] = {}
_NO_MARKS: list[_Mark] = []


class _LinkedAddition:
    """An addition that a void names. The flags are integers so that its group can sum them.

    Attributes:
        live: 1 if the actor's share includes the addition and no reset does.
        cancelled: 1 if a reset has observed the addition.
        replaced: 1 if some other, unknown addition counts in its place.
        group: the addition and its duplicates.
    """

    __slots__ = ("cancelled", "group", "live", "replaced")

    def __init__(self, amount: int) -> None:
        self.live = self.cancelled = self.replaced = 0
        self.group = DuplicateGroup(amount, self)

    def update(self, mark: Sums, share: Sums, reset: Sums) -> int:
        """Recompute the flags for new share and reset sums. Returns the change in the group's surplus."""
        group = self.group
        before = group.surplus()
        live, gone = int(reset < mark <= share), int(mark <= reset)
        group.live += live - self.live
        group.replaced += (live - self.live) * self.replaced
        group.cancelled += gone - self.cancelled
        self.live, self.cancelled = live, gone
        return group.surplus() - before

    def mark_replaced(self) -> int:
        """Record that another addition counts in place of this one. Returns the change in the group's surplus."""
        group = self.group
        before = group.surplus()
        group.replaced += self.live * (1 - self.replaced)
        self.replaced = 1
        return group.surplus() - before


class DuplicateGroup:
    """Additions that were all made for the same request, of which at most one counts.

    Attributes:
        amount: the amount of each addition.
        additions: the members of the group.
        live: the number of live additions.
        replaced: the number of live additions that are replaced.
        cancelled: the number of additions that a reset has observed.
    """

    __slots__ = ("additions", "amount", "cancelled", "live", "replaced")

    def __init__(self, amount: int, addition: _LinkedAddition) -> None:
        self.amount = amount
        self.additions = [addition]
        self.live = self.cancelled = self.replaced = 0

    def surplus(self) -> int:
        """Return the amount by which the shares overcount this request."""
        return self.amount * (self.live - (self.live > self.replaced and not self.cancelled))

    def merge(self, other: DuplicateGroup) -> int:
        """Merge two groups, the smaller into the larger. Returns the change in their combined surplus."""
        if other is self:
            return 0
        if len(other.additions) > len(self.additions):
            return other.merge(self)
        before = self.surplus() + other.surplus()
        for addition in other.additions:
            addition.group = self
        self.additions += other.additions
        self.live += other.live
        self.replaced += other.replaced
        self.cancelled += other.cancelled
        return self.surplus() - before


class _ActorState:
    """One actor's contribution to one counter.

    Attributes:
        share: the sums of the actor's share, as of the last update.
        reset: the sums that resets have observed, as of the last update.
        linked: the actor's additions that voids name, by mark.
        marks: the keys of `linked`, sorted.
    """

    __slots__ = ("linked", "marks", "reset", "share")

    def __init__(self) -> None:
        self.share: Sums = (0, 0)
        self.reset: Sums = (0, 0)
        self.linked, self.marks = _NO_LINKS, _NO_MARKS

    def update_sums(self, share: Sums, reset: Sums) -> int:
        """Set new share and reset sums. Returns the change in the counter's value."""
        if reset == self.reset == (0, 0) and not self.marks:  # most counters are never reset
            growth, self.share = share[0] - share[1] - self.share[0] + self.share[1], share
            return growth
        before = self._value()
        old = (self.share, self.reset)
        self.share, self.reset = share, reset
        surplus = 0
        if self.marks:
            for old_sums, new_sums in zip(old, (share, reset), strict=True):
                first, last = sorted(bisect_right(self.marks, (sums, _ANY_AMOUNT)) for sums in (old_sums, new_sums))
                for mark in self.marks[first:last]:
                    surplus += self.linked[mark].update(mark[0], share, reset)
        return self._value() - before - surplus

    def link_addition(self, sums: Sums, amount: int) -> _LinkedAddition:
        """Return the state of an addition that a void names, creating it on first use."""
        mark = (sums, amount)
        addition = self.linked.get(mark)
        if addition is None:
            if not self.marks:
                self.linked, self.marks = {}, []
            addition = self.linked[mark] = _LinkedAddition(amount)
            insort(self.marks, mark)
            addition.update(sums, self.share, self.reset)  # a group of one has no surplus
        return addition

    def _value(self) -> int:
        # A reset may arrive before the share that it observed. That share is at least as large, so clamp to 0.
        share, reset = self.share, self.reset
        return max(share[0] - reset[0], 0) - max(share[1] - reset[1], 0)


class _CounterState:
    """The state of one counter or window.

    Attributes:
        actors: the contribution of each actor, ordered from least to most recently changed.
        voids: the slots of the counter's voids.
        own_actor: the newest actor of the local node.
    """

    __slots__ = ("actors", "own_actor", "value", "voids")

    def __init__(self) -> None:
        self.value = 0
        self.actors: dict[Actor, _ActorState] = {}
        # No list by default: there may be millions of counters, few with voids.
        self.voids: tuple[()] | list[Hashable] = ()
        self.own_actor: Actor | None = None


_ABSENT = _CounterState()


class PNCounters:
    """The index of one store's counters and windows.

    Args:
        get_record: returns the record in a slot, if any.
        covers: whether the store has seen a write, given as origin and sequence.

    Attributes:
        keys: the keys of all counters that are not deleted, sorted. Windows are not included.
        receipts: deduplicates retried additions (idempotency.py).
        deleted: tracks which counter records are tombstones (deletion.py).
        folds: the folds that the records of each counter name, if there are any.
    """

    def __init__(
        self,
        get_record: Callable[[Kind, Hashable], Record | None],
        covers: Callable[[Origin, int], bool],
        tombstones: Tombstones,
        changes: ChangeLog,
        node_id: str,
        windows: ShareTables,
    ) -> None:
        self._windows = windows
        self.keys = SortedKeys()
        self.receipts = ReceiptIndex(self.share, covers, node_id)
        self.deleted = DeletedCounters(get_record, self.all_records, tombstones, changes)
        self._get_record = get_record
        self._changes = changes
        self._node_id = node_id
        self.folds: dict[CounterKey, list[Actor]] = {}
        self._held_updates: dict[str, tuple[int, Record, bool]] | None = None
        self._counters: dict[CounterKey, _CounterState] = {}

    def value(self, key: CounterKey) -> int:
        """Return the value of a counter, or 0 if it does not exist."""
        if isinstance(key, Window):
            return self._windows.table(key.length, key.number).totals.get(key.key, 0)
        return self._counters.get(key, _ABSENT).value

    def exists(self, key: str) -> bool:
        """Whether a counter has been added to, and not deleted since."""
        return key in self._counters and not self.deleted.is_counter_deleted(key)

    def actors(self, key: CounterKey) -> list[Actor]:
        """The actors that a counter's shares, resets and voids name."""
        named = self._counters.get(key, _ABSENT).actors
        return list(dict.fromkeys([*self._windows.actors(key), *named]) if isinstance(key, Window) else named)

    def share(self, key: CounterKey, actor: Actor) -> Sums:
        """Return the totals that one actor has added and subtracted, ignoring resets and voids."""
        return self._sums_of(_SHARE, key, actor)

    def live_actor(self, key: CounterKey, origin: Origin) -> Actor | None:
        """Return the actor under which this node adds to a counter, or None if its share is deleted or absent."""
        if isinstance(key, Window):
            return self._windows.live_actor(key, origin)
        actor = self._counters.get(key, _ABSENT).own_actor
        if actor is None or actor[:2] != origin:
            return None
        is_deleted = self.deleted.has_deleted_actors(key) and self.deleted.is_actor_deleted(key, actor)
        return None if is_deleted or self._get_record(_SHARE, (key, actor)) is None else actor

    def session_records(self, key: CounterKey) -> list[Record]:
        """Return the shares, resets and voids behind a counter's value, for a session token.

        If the counter has more actors than a token can list, only the most recently changed ones are included.
        """
        actors = self.actors(key) if isinstance(key, Window) else self._counters.get(key, _ABSENT).actors
        return self._records_of(key, [*islice(reversed(actors), MAX_ENTRIES)][::-1])

    def all_records(self, key: CounterKey) -> list[Record]:
        """All shares, resets and voids of a counter."""
        return self._records_of(key, self.actors(key))

    def on_slot_change(self, old: Record | None, new: Record | None, cause: Record, now: float) -> None:
        """Update the counter's value and notify watchers; see `RecordIndex.on_slot_change` in slots.py."""
        key = cause.slot[0]
        if new is None:
            self.recount(key, [cause], now)
            return
        if new.kind is _SHARE and key not in self._counters:  # most of a join: there is no reset or void to consider
            counter = self._counters[key] = _CounterState()
            counter.value = self._touch_actor(key, counter, new.slot[1]).update_sums(new.content, (0, 0))
            self.receipts.on_share_change(*new.slot)
            self._publish_update(key, 0, cause, existed=False)
            return
        before, existed = self.value(key), type(key) is str and self.exists(key)
        if old is None or new.kind is not _VOID:
            self._apply_record(new)
        if type(key) is str:
            self.deleted.on_change(old, new, now)
            self._publish_update(key, before, cause, existed=existed)
        else:
            self.refresh_window(key)

    def refresh_window(self, window: Window) -> None:
        """Apply the current shares of a window that has resets, voids or receipts."""
        counter = self._counters.get(window)
        for actor in self.actors(window):
            self.receipts.on_share_change(window, actor)
            if counter is not None:
                sums = self.share(window, actor), self._sums_of(_RESET, window, actor)
                counter.value += self._touch_actor(window, counter, actor).update_sums(*sums)
        if counter is not None:
            self._windows.set_total(window, counter.value)

    def advance_share(self, share: Record) -> None:
        """Fast path of `on_slot_change`: apply a share that replaces a smaller one, if no actor is deleted."""
        key, actor = share.slot
        counter = self._counters[key]
        state, before = self._touch_actor(key, counter, actor), counter.value
        counter.value += state.update_sums(share.content[:2], state.reset)
        self.receipts.on_share_change(key, actor)
        if self._changes.is_watched and counter.value != before:
            self._changes.add(CounterUpdate(key, before, counter.value, share, deleted=False))

    def recount(self, key: CounterKey, removed: list[Record], now: float) -> None:
        """Recompute a counter from scratch, after the store has removed some of its records."""
        before, existed = self.value(key), isinstance(key, str) and self.exists(key)
        remaining = self.all_records(key)
        del self._counters[key]
        self.folds.pop(key, None)
        for record in remaining:
            self._apply_record(record)
        if isinstance(key, str):
            self.deleted.rebuild(key, removed, now)
            self._publish_update(key, before, removed[0], existed=existed)

    @contextmanager
    def atomic_change(self) -> Iterator[None]:
        """Show watchers only the net effect of the changes in the block."""
        self._held_updates = {}
        try:
            yield
        finally:
            held, self._held_updates = self._held_updates, None
            for key, (before, cause, existed) in held.items():
                self._publish_update(key, before, cause, existed=existed)

    def is_void_redundant(self, slot: tuple[CounterKey, int, Addition, Addition]) -> bool:
        """Whether a void is unnecessary: other voids already link its additions, or one of the shares is gone."""
        key, amount, *additions = slot
        if any(self._get_record(_SHARE, (key, actor)) is None for actor, _ in additions):
            return True
        if key not in self._counters:
            return False
        one, other = (self._counters[key].actors[actor].linked.get((mark, amount)) for actor, mark in additions)
        return one is not None and other is not None and one.group is other.group

    def _apply_record(self, record: Record) -> None:
        """Update a counter's value for a record that has entered its slot."""
        key = record.slot[0]
        counter = self._counters.get(key)
        if counter is None:
            counter = self._counters[key] = _CounterState()
        if record.kind is _VOID:
            amount, additions = record.slot[1], order_additions(record)
            counter.voids = counter.voids or []
            counter.voids.append(record.slot)
            one, other = (
                self._touch_actor(key, counter, actor).link_addition(mark, amount) for actor, mark in additions
            )
            if one is other or is_fold(additions[1].origin):
                counter.value -= other.mark_replaced()
            counter.value -= one.group.merge(other.group)
            return
        actor = record.slot[1]
        counter.value += self._touch_actor(key, counter, actor).update_sums(
            self._sums_of(_SHARE, key, actor), self._sums_of(_RESET, key, actor)
        )
        self.receipts.on_share_change(key, actor)

    def _publish_update(self, key: str, before: int, cause: Record, *, existed: bool) -> None:
        """Update the sorted keys and notify watchers."""
        if self._held_updates is not None:
            self._held_updates.setdefault(key, (before, cause, existed))
            return
        after, exists = self.value(key), self.exists(key)
        is_deleted = existed and not exists
        if is_deleted:
            self.keys.discard(key)
        elif exists and not existed:
            self.keys.add(key)
        if (after != before or is_deleted) and self._changes.is_watched:
            self._changes.add(CounterUpdate(key, before, after, cause, is_deleted))

    def _touch_actor(self, key: CounterKey, counter: _CounterState, actor: Actor) -> _ActorState:
        """Return an actor's state, creating it if needed, and mark it as the most recently changed."""
        actors = counter.actors
        state = actors.pop(actor, None)
        if state is None:
            state = _ActorState()
            if is_fold(actor):
                self.folds.setdefault(key, []).append(actor)
            elif actor.node_id == self._node_id and (counter.own_actor is None or actor > counter.own_actor):
                counter.own_actor = actor
        actors[actor] = state
        return state

    def _records_of(self, key: CounterKey, actors: list[Actor]) -> list[Record]:
        slots: list[tuple[Kind, Hashable]] = [(kind, (key, actor)) for kind in (_SHARE, _RESET) for actor in actors]
        slots += [(_VOID, slot) for slot in self._counters.get(key, _ABSENT).voids]
        return [record for kind, slot in slots if (record := self._get_record(kind, slot)) is not None]

    def _sums_of(self, kind: Kind, key: CounterKey, actor: Actor) -> Sums:
        record = self._get_record(kind, (key, actor))
        sums: Sums = (0, 0) if record is None else record.content[:2]
        return sums
