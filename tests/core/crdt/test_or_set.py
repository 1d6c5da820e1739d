"""The elements of small and large sets are listed in order, page by page, even under concurrent writes."""

import random
from itertools import islice

import pytest

from gossip_grpc.core.crdt import or_set as module
from gossip_grpc.core.crdt.or_set import element_from_sort_key
from gossip_grpc.core.model.records import Kind, Origin, Value, value_sort_key
from gossip_grpc.core.replica.store import Store


@pytest.fixture(autouse=True)
def small_threshold(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "LARGE_SET_SIZE", 5)


def store_of(*elements: Value) -> Store:
    store = Store(Origin("a", 1))
    for element in elements:
        add(store, element)
    return store


def add(store: Store, element: Value, key: str = "s") -> None:
    sequence = store.coverage.sequence(store.origin) + 1
    store.write(Kind.SET_ELEMENT, (key, element, store.origin), (sequence, False), 0.0)


def remove(store: Store, element: Value) -> None:
    written = store.coverage.sequence(store.origin)
    store.write(Kind.SET_ELEMENT, ("s", element, store.origin), (written, True), 0.0)


def list_elements(store: Store, size: int = 3) -> list[Value]:
    found: list[Value] = []
    while page := list(islice(store.sets.sort_keys("s", value_sort_key(found[-1]) if found else None), size)):
        found += map(element_from_sort_key, page)
    return found


@pytest.mark.parametrize("count", [0, 5, 6, 40])
def test_text_is_listed_before_bytes_and_each_is_sorted(count: int) -> None:
    texts = [f"ä{number:02}" for number in range(count // 2)]
    raw = [bytes([0xFF, number]) for number in range(count - count // 2)]
    assert list_elements(store_of(*reversed(raw), *reversed(texts))) == texts + raw


@pytest.mark.parametrize("count", [4, 40])
def test_stable_elements_are_listed_once_despite_writes_between_pages(count: int) -> None:
    rng = random.Random(count)
    lasting: list[Value] = [f"{number:02}" for number in range(count)]
    store = store_of(*lasting)
    found: list[Value] = []
    others: set[Value] = set()
    while page := list(islice(store.sets.sort_keys("s", value_sort_key(found[-1]) if found else None), 3)):
        found += map(element_from_sort_key, page)
        for _ in range(10):
            element = f"{rng.randrange(count):02}{rng.choice('ab')}"
            (remove if element in others else add)(store, element)
            others ^= {element}
    assert [element for element in found if element in set(lasting)] == lasting
    assert len(found) == len(set(found))


def test_an_element_added_by_two_origins_is_listed_once() -> None:
    store = store_of(*(f"{number:02}" for number in range(10)))
    assert len(list_elements(store)) == 10
    other = Store(Origin("b", 1))
    store.merge([other.write(Kind.SET_ELEMENT, ("s", "03", other.origin), (1, False), 0.0)], 0.0)
    assert list_elements(store) == [f"{number:02}" for number in range(10)]
    remove(store, "03")
    assert "03" in list_elements(store), "the other addition keeps it in the set"


def test_a_large_set_that_shrinks_is_still_listed_in_order() -> None:
    store = store_of(*(f"{number:02}" for number in range(10)))
    for left in range(9, -1, -1):
        remove(store, f"{left:02}")
        assert list_elements(store) == [f"{number:02}" for number in range(left)]
