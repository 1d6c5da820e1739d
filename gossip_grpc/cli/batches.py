"""Splits work into batches that are bounded in number and in bytes."""

from collections.abc import Callable, Iterable, Iterator

MAX_APPLY_KEYS, MAX_APPLY_BYTES = 100, 256 << 10
"""The changes that one Apply accepts, and the bytes of their values. A single value may be larger."""


def split_batches[T](
    items: Iterable[T], size_of: Callable[[T], int], max_count: int, max_bytes: int
) -> Iterator[list[T]]:
    """Yield the items in order. An item above `max_bytes` is a batch of its own, and no batch is empty."""
    batch: list[T] = []
    total = 0
    for item in items:
        size = size_of(item)
        if batch and (len(batch) == max_count or total + size > max_bytes):
            yield batch
            batch, total = [], 0
        batch.append(item)
        total += size
    if batch:
        yield batch
