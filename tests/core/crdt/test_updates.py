"""Replaying a store's updates over its initial state yields its current state, and no update is spurious."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip_grpc.core.model.changes import CounterUpdate, RegisterUpdate, SetUpdate, UpdateCause
from gossip_grpc.core.model.records import Deletion, Kind, Record, Value
from gossip_grpc.core.replica.store import Store
from tests.core.crdt.world import World
from tests.core.replica.test_disk_changes import CHANGES, Change
from tests.core.replica.test_store import add, put, set_add, set_remove
from tests.support.samples import A, B, C, addition, lease, member, register, removal, reset, share


class Watcher:
    """A client that reads a store once, and then only applies updates."""

    def __init__(self, store: Store) -> None:
        store.changes.set_watched(on=True)
        self.store = store
        self.registers, self.counters, self.elements = _content(store)

    def follow(self) -> None:
        """Apply the new updates. Each must name the previous value correctly, and change it."""
        for update in self.store.changes.take_updates():
            if isinstance(update, RegisterUpdate):
                assert self.registers.get(update.key) == update.before
                assert update.before is not update.after
                _set(self.registers, update.key, update.after)
                if update.cause is UpdateCause.SHOWN:
                    assert update.after is update.record
                if update.cause in (UpdateCause.HIDDEN, UpdateCause.EXPIRED):
                    assert (update.before, update.after) == (update.record, None)
            elif isinstance(update, CounterUpdate):
                assert self.counters.get(update.key, 0) == update.before
                assert update.before != update.after or update.deleted  # listings show a counter at 0
                assert not (update.deleted and update.after)
                _set(self.counters, update.key, update.after or None)
            elif isinstance(update, SetUpdate):
                name = (update.key, update.element)
                assert (name in self.elements) != update.present
                (self.elements.add if update.present else self.elements.discard)(name)
        assert (self.registers, self.counters, self.elements) == _content(self.store)


def _set[V](content: dict[str, V], key: str, value: V | None) -> None:
    if value is None:
        content.pop(key, None)
    else:
        content[key] = value


def _content(store: Store) -> tuple[dict[str, Record], dict[str, int], set[tuple[str, Value]]]:
    """Return the state visible to clients. A counter at 0 is treated as absent."""
    registers = {
        key: record for key in store.registers.keys.after() if (record := store.registers.get(key)) is not None
    }
    counters = {key: value for key in store.counters.keys.after() if (value := store.counters.value(key))}
    return (
        registers,
        counters,
        {(key, element) for key in store.sets.keys.after() for element in store.sets.elements(key)},
    )


# Random histories


@given(st.lists(st.sampled_from(CHANGES), max_size=12), st.data())
def test_updates_report_every_visible_change_and_nothing_else(changes: list[str], data: st.DataObject) -> None:
    store = Store(C)
    store.write(Kind.MEMBER, "c", member(C).content, 0.0)
    watcher = Watcher(store)
    for number, name in enumerate(changes):
        getattr(Change, name)(store, data, number / 2)
        watcher.follow()


@pytest.mark.long
@pytest.mark.no_cover
def test_a_watcher_of_any_schedule_sees_what_its_store_holds() -> None:
    for seed in range(100):
        order = random.Random(seed)
        watchers: dict[int, Watcher] = {}

        def follow(world: World, order: random.Random = order, watchers: dict[int, Watcher] = watchers) -> None:
            for i, store in enumerate(world.stores):
                if i not in watchers or watchers[i].store is not store:
                    watchers[i] = Watcher(store)
                elif order.random() < 0.3:
                    watchers[i].follow()

        World(seed, watch=follow).run(steps=120)
        assert watchers


# Individual cases


def watched_store(*records: Record) -> Store:
    store = Store(A)
    store.merge(records, 0.0)
    store.changes.set_watched(on=True)
    return store


def test_updates_are_recorded_only_while_the_log_is_watched() -> None:
    store = Store(A)
    put(store, "x", "1")
    assert store.changes.take_updates() == []
    store.changes.set_watched(on=True)
    assert store.changes.take_updates() == []
    put(store, "x", "2")
    store.changes.set_watched(on=False)
    put(store, "x", "3")
    assert store.changes.take_updates() == []


def test_an_update_has_the_previous_value_and_the_writer() -> None:
    store = watched_store(register("x", "1", B, 1))
    before = store.registers.get("x")
    written = put(store, "x", "2")
    deleted = put(store, "x", None)
    assert store.changes.take_updates() == [
        RegisterUpdate("x", before, written, written, UpdateCause.WRITTEN),
        RegisterUpdate("x", written, None, deleted, UpdateCause.WRITTEN),
    ]
    assert store.changes.take_updates() == [], "once"


def test_rewriting_the_same_value_is_an_update() -> None:
    store = watched_store()
    first, second = put(store, "x", "1"), put(store, "x", "1")
    assert [update.record for update in store.changes.take_updates()] == [first, second]


def test_a_write_that_loses_makes_no_update() -> None:
    store = watched_store(register("x", "new", B, 2, clock=9))
    store.merge([register("x", "old", B, 1, clock=1), register("gone", None, C, 1), member(C)], 0.0)
    assert store.changes.take_updates() == []


def test_a_counter_update_is_reported_only_when_its_value_changes() -> None:
    store = watched_store(share("n", 5, 0, B, 1))
    added = add(store, "n", 2)
    seen = reset("n", B, (5, 0), C, 1)
    store.merge([seen, share("m", 3, 3, C, 2)], 0.0)
    assert store.changes.take_updates() == [CounterUpdate("n", 5, 7, added), CounterUpdate("n", 7, 2, seen)]


def test_a_counter_at_zero_is_reported_when_it_leaves_the_listings() -> None:
    store = watched_store(share("n", 3, 3, B, 1))
    assert list(store.counters.keys.after()) == ["n"]
    deletion = reset("n", B, Deletion(3, 3), C, 1)
    store.merge([deletion], 0.0)
    assert list(store.counters.keys.after()) == []
    assert store.changes.take_updates() == [CounterUpdate("n", 0, 0, deletion, deleted=True)]


def test_an_element_appears_with_its_first_addition_and_disappears_with_its_last() -> None:
    store = watched_store()
    mine = set_add(store, "s", "e")
    theirs = addition("s", "e", B, 1)
    store.merge([theirs], 0.0)
    store.merge([removal("s", "e", theirs, B, 2)], 0.0)
    (removed,) = set_remove(store, "s", "e")
    assert store.changes.take_updates() == [SetUpdate("s", "e", True, mine), SetUpdate("s", "e", False, removed)]


def test_an_update_names_the_write_that_removed_a_value() -> None:
    store = watched_store(register("x", "1", B, 1, clock=1), register("y", "1", B, 2, clock=1))
    before = [store.registers.get(key) for key in ("x", "y")]
    assert before[1] is not None
    superseded = register("x", "2", C, 1, clock=2)
    store.merge_superseded([superseded], 0.0)
    store.forget(Kind.REGISTER, "y")
    assert store.changes.take_updates() == [
        RegisterUpdate("x", before[0], None, superseded, UpdateCause.WRITTEN),
        RegisterUpdate("y", before[1], None, before[1], UpdateCause.WRITTEN),
    ]


def test_an_expired_value_is_reported_as_expired() -> None:
    store = watched_store(lease("x", "v", B, 1, expires_at=5_000))
    leased = store.registers.get("x")
    assert leased is not None
    store.expire(5.0)
    assert store.changes.take_updates() == [RegisterUpdate("x", leased, None, leased, UpdateCause.EXPIRED)]
