"""Keeps the list of a service until the service changes, because most clients read it far more often than that."""

from collections.abc import Hashable

from xxhash import xxh3_128_intdigest

MAX_KEPT_BYTES = 8 << 20

_OVERHEAD_BYTES = 600


class KeptResults[Result]:
    """Results by their requests, each with the catalog's stamp of its service. The oldest one makes room."""

    def __init__(self) -> None:
        self._size, self._max_bytes = 0, MAX_KEPT_BYTES
        self._kept: dict[int, tuple[object, Result, int]] = {}

    def find(self, request: Hashable, stamp: object) -> Result | None:
        kept = self._kept.get(_hash_request(request))
        return kept[1] if kept is not None and kept[0] is stamp else None

    def add(self, request: Hashable, stamp: object, result: Result, size: int) -> None:
        if (key := _hash_request(request)) in self._kept:
            self._remove(key)
        if (size := size + _OVERHEAD_BYTES) <= self._max_bytes:
            self._kept[key], self._size = (stamp, result, size), self._size + size
            self._make_room()

    def scale(self, fraction: float) -> None:
        """Use only a fraction of `MAX_KEPT_BYTES`, because the node is short of memory."""
        self._max_bytes = int(fraction * MAX_KEPT_BYTES)
        self._make_room()

    def clear(self) -> None:
        self._kept, self._size = {}, 0

    def _make_room(self) -> None:
        while self._size > self._max_bytes:
            self._remove(next(iter(self._kept)))

    def _remove(self, key: int) -> None:
        self._size -= self._kept.pop(key)[2]


def _hash_request(request: Hashable) -> int:
    """A request can be long, and has a token."""
    return xxh3_128_intdigest(ascii(request).encode())
