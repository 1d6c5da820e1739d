"""A sorted set, for listing keys by prefix and page.

Items are partitioned by value into short blocks. A new item is appended to its block, which is sorted only when it is
read or split. So a write costs one binary search over the block bounds, a read costs the size of the page, and no step
sorts everything, however many items were added since the last listing.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from typing import Any

_BLOCK_SIZE = 64
"""The target number of items per block. A block is split when it exceeds twice this size."""


class SortedItems[T: Any]:
    """A set that can be read in order."""

    __slots__ = ("_blocks", "_bounds")

    def __init__(self) -> None:
        self._blocks: list[list[T]] = [[]]
        self._bounds: list[T] = []  # items of block i < bound i <= items of block i + 1

    def add(self, item: T) -> None:
        """Add an item that is not in the set."""
        index = bisect_right(self._bounds, item)
        items = self._blocks[index]
        items.append(item)
        if len(items) > 2 * _BLOCK_SIZE:
            items.sort()
            self._blocks.insert(index, items[:_BLOCK_SIZE])
            self._bounds.insert(index, items[_BLOCK_SIZE])
            del items[:_BLOCK_SIZE]

    def update(self, items: Iterable[T]) -> None:
        """Add items that are not in the set."""
        ordered = sorted(items)
        inner = bisect_left(ordered, self._bounds[-1]) if self._bounds else 0
        for item in ordered[:inner]:
            self.add(item)
        last = self._blocks[-1]  # keys often ascend, and then all belong here
        last += ordered[inner:]
        if len(last) > 2 * _BLOCK_SIZE:
            last.sort()
            self._blocks[-1:] = [last[first : first + _BLOCK_SIZE] for first in range(0, len(last), _BLOCK_SIZE)]
            self._bounds += last[_BLOCK_SIZE::_BLOCK_SIZE]

    def find(self, item: T) -> T:
        """Return the stored object that equals an item of the set."""
        items = self._blocks[bisect_right(self._bounds, item)]
        return items[items.index(item)]

    def discard(self, item: T) -> None:
        """Remove an item that is in the set."""
        index = bisect_right(self._bounds, item)
        items = self._blocks[index]
        items.remove(item)
        if not items and self._bounds:
            del self._blocks[index], self._bounds[max(index - 1, 0)]

    def items(self, first: T | None = None, last: T | None = None) -> Iterator[T]:
        """Iterate in order over the items that are >= `first` and > `last`. Do not modify the set meanwhile."""
        given = [item for item in (first, last) if item is not None]
        begin = bisect_right(self._bounds, max(given)) if given else 0
        for index in range(begin, len(self._blocks)):
            items = self._blocks[index]
            items.sort()
            offset = 0
            if given and index == begin:
                offset = 0 if first is None else bisect_left(items, first)
                offset = offset if last is None else max(offset, bisect_right(items, last))
            yield from items[offset:]

    @property
    def is_empty(self) -> bool:
        """Whether the set has no items. Unlike `len`, this takes constant time."""
        return not self._blocks[0]

    def __len__(self) -> int:
        return sum(map(len, self._blocks))


class SortedKeys(SortedItems[str]):
    """A set of strings that can be read in order of code points."""

    __slots__ = ()

    def after(self, prefix: str = "", last: str | None = None) -> Iterator[str]:
        """Iterate in order over the keys that have the prefix and are > `last`. Do not modify the set meanwhile."""
        for key in self.items(prefix, last):
            if not key.startswith(prefix):
                return
            yield key

    def before(self, prefix: str = "", last: str | None = None) -> Iterator[str]:
        """Like `after`, but in reverse order, over the keys that are < `last`."""

        def is_beyond(key: str) -> bool:
            return key[: len(prefix)] > prefix or (last is not None and key >= last)

        begin = bisect_left(self._bounds, True, key=is_beyond)
        for index in range(begin, -1, -1):
            items = self._blocks[index]
            items.sort()
            for key in reversed(items[: bisect_left(items, True, key=is_beyond)] if index == begin else items):
                if not key.startswith(prefix):
                    return
                yield key
