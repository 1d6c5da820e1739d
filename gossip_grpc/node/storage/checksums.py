"""Computes the checksums of stored rows. SQLite checks only the structure of a file, so a changed value would pass.

The checksum of a record is the sum of its columns' digests, modulo a prime. An integer is its own digest, a float has
that of its 64 bits, and text and bytes have their XXH32. Unlike a hash of the encoded row, such a sum can be computed
column by column, in loops that run in C, and columns that many rows share are added once.
"""

from array import array
from collections.abc import Iterable, Mapping, Sequence
from itertools import repeat, starmap
from operator import mod
from typing import Any

from xxhash import xxh32_intdigest

_MODULUS = 2**31 - 1
"""A prime, so that no flipped bit of an integer cancels out. SQLite stores smaller numbers in four bytes."""

_NULL_DIGEST, _BYTES_SEED = 0x4E554C4C, 0x424C4F42
"""One bit of a row's header tells NULL from 0, and text from bytes, so their digests must differ."""

_REAL_COLUMNS = frozenset({"since", "aging_since", "timer_end"})
"""SQLite returns a float from these, even if it was given an integer."""


def checksum_of(*fields: object) -> int:
    """Return the checksum of one small row, which must have the types that SQLite returns."""
    return xxh32_intdigest(ascii(fields).encode())


def record_checksums(shared: Mapping[str, object], columns: Mapping[str, Sequence[Any]]) -> list[int]:
    """Return the checksum of each record, given the values that all share and their other columns.

    A column that is in neither counts as NULL.
    """
    digests = [_digests(name, column) for name, column in columns.items()]
    common = _common_digest(shared, len(columns))
    return list(map(mod, map(sum, zip(*digests, strict=True), repeat(common)), repeat(_MODULUS)))


def verify_checksums(shared: Mapping[str, object], columns: Mapping[str, Sequence[Any]], stored: Sequence[int]) -> None:
    """Raise ValueError or TypeError if a record is damaged. Comparing only the sums is twice as fast."""
    total = sum(sum(_digests(name, column)) for name, column in columns.items())
    if (total + len(stored) * _common_digest(shared, len(columns)) - sum(stored)) % _MODULUS:
        raise ValueError("the checksum of a record does not match")


def _common_digest(shared: Mapping[str, object], other_columns: int) -> int:
    return sum(starmap(_digest, shared.items())) - _NULL_DIGEST * (len(shared) + other_columns)


def _digests(name: str, column: Sequence[Any]) -> Iterable[int]:
    """Like `_digest` for each value, but several times as fast if all have the same type."""
    if name in ("sequence", "clock"):
        return column
    if name == "key":
        return map(xxh32_intdigest, map(str.encode, column))
    types = set(map(type, column))
    if types == {str}:
        return map(xxh32_intdigest, map(str.encode, column))
    if types == {bytes}:
        return map(xxh32_intdigest, column, repeat(_BYTES_SEED))
    if types == {float}:
        return _float_bits(column)
    if types == {int} and name not in _REAL_COLUMNS:
        return column
    return map(_digest, repeat(name), column)


def _digest(name: str, value: Any) -> int:
    if value is None:
        return _NULL_DIGEST
    if isinstance(value, str):
        return xxh32_intdigest(value.encode())
    if isinstance(value, bytes):
        return xxh32_intdigest(value, _BYTES_SEED)
    return _float_bits([value])[0] if name in _REAL_COLUMNS or isinstance(value, float) else int(value)


def _float_bits(numbers: Sequence[float]) -> Sequence[int]:
    bits = array("q", array("d", numbers).tobytes())
    bits.byteswap()  # one bit of a row's header tells a float from the integer with the same bytes
    return bits
