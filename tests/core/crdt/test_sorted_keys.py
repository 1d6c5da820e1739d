"""A sorted key set lists like a sorted list, even with writes between pages."""

import random
from collections.abc import Iterator

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip_grpc.core.model import sorted_keys as module
from gossip_grpc.core.model.sorted_keys import SortedItems, SortedKeys

names = st.text(alphabet="abä\U0001f600", max_size=4)
# A name to toggle, or None to list.
steps = st.lists(st.one_of(st.none(), names), max_size=60)


@pytest.fixture(autouse=True, scope="module")
def small_blocks() -> Iterator[None]:
    """Make blocks so small that a few keys need several."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(module, "_BLOCK_SIZE", 2)
        yield


@given(steps, names, st.one_of(st.none(), names))
def test_lists_the_keys_with_a_prefix_after_the_last_key_in_order(
    steps: list[str | None], prefix: str, last: str | None
) -> None:
    keys, plain = SortedKeys(), set[str]()
    for step in steps:
        if step is None:
            assert list(keys.after()) == sorted(plain)
        elif step in plain:
            keys.discard(step)
            plain.remove(step)
        else:
            keys.add(step)
            plain.add(step)
        assert len(keys) == len(plain)
    expected = [name for name in sorted(plain) if name.startswith(prefix) and (last is None or name > last)]
    assert list(keys.after(prefix, last)) == expected
    expected = [name for name in sorted(plain) if name.startswith(prefix) and (last is None or name < last)]
    assert list(keys.before(prefix, last)) == expected[::-1]


def test_pages_neither_skip_nor_repeat_keys() -> None:
    keys = SortedKeys()
    for number in range(10):
        keys.add(f"k{number}")
    listed, last = [], None
    while page := [key for key, _ in zip(keys.after("k", last), range(3), strict=False)]:
        listed += page
        last = page[-1]
    assert listed == [f"k{number}" for number in range(10)]


@pytest.mark.parametrize("seed", range(20))
def test_stable_keys_are_listed_once_despite_writes_between_pages(seed: int) -> None:
    rng = random.Random(seed)
    keys, others = SortedKeys(), set[str]()
    lasting = [f"{number:03}" for number in range(0, 200, 2)]
    for key in lasting:
        keys.add(key)
    listed: list[str] = []
    while page := [key for key, _ in zip(keys.after("", listed[-1] if listed else None), range(7), strict=False)]:
        listed += page
        for _ in range(30):
            key = f"{rng.randrange(1, 200, 2):03}{rng.choice('abc')}"
            (keys.discard if key in others else keys.add)(key)
            others ^= {key}
    assert [key for key in listed if key in set(lasting)] == lasting
    assert listed == sorted(set(listed))


def test_a_bulk_update_equals_individual_additions() -> None:
    keys = SortedItems[int]()
    keys.update([3, 1, 2])
    assert list(keys.items()) == [1, 2, 3]
    keys.discard(2)
    keys.update([2, 4])
    assert list(keys.items()) == [1, 2, 3, 4]


def test_the_cost_of_a_write_or_page_does_not_grow_with_the_set() -> None:
    class Item(int):
        compared = 0

        def __lt__(self, other: int) -> bool:
            Item.compared += 1
            return int(self) < int(other)

    keys = SortedItems[Item]()
    for number in range(20_000):
        Item.compared = 0
        keys.add(Item(2 * number * 7_919 % 40_000))
        assert Item.compared < 100
    Item.compared = 0
    assert len([item for item, _ in zip(keys.items(Item(100)), range(100), strict=False)]) == 100
    assert Item.compared < 1_000


def test_a_listing_continues_after_a_removed_key() -> None:
    keys = SortedKeys()
    for name in ("a", "b", "c"):
        keys.add(name)
    assert next(keys.after()) == "a"
    keys.discard("b")
    assert list(keys.after("", "b")) == ["c"]


def test_a_last_key_before_the_prefix_skips_nothing() -> None:
    keys = SortedKeys()
    keys.add("b1")
    assert list(keys.after("b", "a")) == ["b1"]
