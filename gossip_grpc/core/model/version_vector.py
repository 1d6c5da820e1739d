"""Coverage: a version vector with gaps, which records the writes that a node has seen.

Every write has a unique ID, its *dot*: (origin, sequence), as in dotted version vectors (Preguica et al., 2010). A
plain version vector stores one sequence per origin, up to which all writes have been seen. Rumors can arrive out of
order, so `Coverage` also stores ranges of dots above that sequence. The ranges are sorted, and touch neither each other
nor the sequence, so two coverages of the same dots compare equal.

> I1. If a node's coverage includes dot d, its state reflects d: it holds d's record, or a record that supersedes it in
> the slot, or the slot was deleted and purged after d.

**Lost writes.** After a crash, a node does not know which of its last sequences it had used. It skips them and marks
them as *lost*: no node has those writes, or ever will. This lets a node tell a client that a write which the client saw
before the crash is gone. Except for sessions, lost dots count as covered like any others.

**Retired origins** are not *listed* in the vector, but in the `archive` (retirement.py). Their dots are still
covered, but are not part of `origins`, the hash or a digest. A listed origin's sequence is at least its archived one.

**The hash** is the sum of one hash per origin, and is cached after its first use. A change subtracts the origin's old
hash from the sum (`_invalidate_hash`), and the next call of `hash` adds the new one. The cost therefore depends on the
number of changes, not of origins. It also lets a digest list only the recently changed origins, plus one hash for all
others. A receiver with the same hash needs nothing more (node/wire/digests.py).
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice, pairwise
from operator import attrgetter

from xxhash import xxh3_64_intdigest

from gossip_grpc.core.model.archive import EMPTY_ARCHIVE
from gossip_grpc.core.model.records import Dot, Origin

_HASH_MODULUS = 2**64
_INFINITY = float("inf")

MAX_RECENT_ORIGINS = 1_000
"""The number of most recently changed origins that a coverage tracks."""

MAX_LOST_RANGES = 1_000
"""The most ranges of lost writes kept per origin. Each crash adds one, and the oldest are dropped."""

MAX_HASHED_RANGES = 2_000
"""An origin with more ranges is hashed by a running checksum of its dots, instead of by a list of them.

Each overwritten record is a gap until the end of a delta, so a joining node can have a million ranges.
"""

Ranges = list[tuple[int, int]]
"""Sorted, inclusive ranges of sequences, with a gap of at least one sequence between any two."""


class Coverage:
    """A set of dots, stored as a version vector plus ranges. It takes ownership of the dictionaries passed in.

    Args:
        vector: origin -> highest sequence covered without a gap.
        above: origin -> ranges covered above that sequence.
        lost: origin -> ranges of covered writes that were lost in a crash.

    Attributes:
        archive: the retired origins.
        max_recent: the most origins that `recent_origins` returns.
    """

    __slots__ = ("_above", "_checksums", "_dirty", "_hash_sum", "_lost", "_recent", "_vector", "archive", "max_recent")

    def __init__(
        self,
        vector: dict[Origin, int] | None = None,
        above: dict[Origin, Ranges] | None = None,
        lost: dict[Origin, Ranges] | None = None,
    ) -> None:
        self._vector: dict[Origin, int] = vector if vector is not None else {}
        self._above: dict[Origin, Ranges] = above if above is not None else {}
        self._lost: dict[Origin, Ranges] = lost if lost is not None else {}
        self.archive = EMPTY_ARCHIVE
        self.max_recent = MAX_RECENT_ORIGINS
        self._recent: dict[Origin, None] = {}  # ordered from least to most recently changed
        self._hash_sum: int | None = None  # None until the hash is first needed
        self._dirty: set[Origin] = set()  # origins whose hash is missing from the sum
        self._checksums: dict[Origin, int] = {}  # a cache; see `MAX_HASHED_RANGES`

    def copy(self) -> Coverage:
        """An independent copy."""
        copy = Coverage(dict(self._vector), _copy_ranges(self._above), _copy_ranges(self._lost))
        copy._hash_sum, copy._dirty = self._hash_sum, set(self._dirty)
        copy._checksums = dict(self._checksums)
        copy._recent, copy.max_recent, copy.archive = dict(self._recent), self.max_recent, self.archive
        return copy

    def differing_origins(self, other: Coverage) -> set[Origin]:
        """Return the origins for which the two coverages differ."""
        origins = {origin for origin, _ in self._vector.items() ^ other._vector.items()}
        for ours, theirs in ((self._above, other._above), (self._lost, other._lost)):
            origins |= {origin for origin in ours.keys() | theirs.keys() if ours.get(origin) != theirs.get(origin)}
        return origins

    def copy_replacing(self, part: Coverage, origins: Iterable[Origin]) -> Coverage:
        """Build a peer's coverage: a copy without the archive, and with the entries of `origins` from `part`."""
        copy = self.copy()
        copy.archive = EMPTY_ARCHIVE
        copy.replace_origins(part, origins)
        return copy

    def replace_origins(self, part: Coverage, origins: Iterable[Origin]) -> None:
        """Replace the entries of `origins` with those of `part`."""
        for origin in origins:
            self._vector.pop(origin, None)
            self._above.pop(origin, None)
            self._lost.pop(origin, None)
        self._vector.update(part._vector)
        self._above.update(_copy_ranges(part._above))
        self._lost.update(_copy_ranges(part._lost))
        self._reset_hash()

    def apply_archive(self, origin: Origin, *, may_unlist: bool) -> bool:
        """Merge an origin's archive entry. Returns whether it was unlisted, because it has no later dots."""
        last = self.archive.sequence(origin)
        self._invalidate_hash(origin)
        self._set_origin(origin, max(self.sequence(origin), last), self.ranges_above(origin))
        if not may_unlist or self.highest_sequence(origin) > last:
            return False
        del self._vector[origin]
        self._lost.pop(origin, None)
        self._recent.pop(origin, None)
        self._dirty.discard(origin)
        return True

    def is_retired(self, origin: Origin, sequence: int) -> bool:
        """Whether only the archive covers a dot."""
        return origin not in self._vector and sequence <= self.archive.sequence(origin)

    @property
    def is_empty(self) -> bool:
        """Whether nothing is covered."""
        return not self._vector and not self._above

    @property
    def gap_count(self) -> int:
        """The number of gaps between covered dots, over all origins."""
        return sum(map(len, self._above.values()))

    def latest_origins(self, limit: int) -> list[Origin]:
        """Return the `limit` most recently changed origins, whose changes a peer may not have seen yet.

        The result is empty if the coverage is small enough for digests to list every origin.
        """
        self.hash()
        return list(islice(reversed(self._recent), limit)) if len(self._vector) > self.max_recent else []

    def latest_dots(self, limit: int) -> list[Dot]:
        """Return the version vector's entries for the `limit` most recently changed origins, or fewer."""
        self.hash()
        dots = (Dot(origin, self.sequence(origin)) for origin in islice(reversed(self._recent), limit))
        return [dot for dot in dots if dot.sequence]

    def irregular_origins(self) -> set[Origin]:
        """Return the origins that one sequence cannot describe, because they have ranges above it or lost writes."""
        return self._above.keys() | self._lost.keys()

    def recent_origins(self) -> set[Origin]:
        """Return the most recently changed origins, at most `max_recent`."""
        self.hash()
        return set(self._recent)

    def hash_without(self, origins: Iterable[Origin]) -> int:
        """Return the hash of the coverage with these origins left out."""
        return (self.hash() - sum(map(self._origin_hash, origins))) % _HASH_MODULUS

    def sequence(self, origin: Origin) -> int:
        """Return the origin's highest sequence that is covered without a gap, or 0."""
        return self._vector.get(origin) or self.archive.sequence(origin)

    def ranges_above(self, origin: Origin) -> Ranges:
        """Return the origin's covered ranges above its gapless sequence. Do not modify the result."""
        return self._above.get(origin, [])

    def lost_ranges(self, origin: Origin) -> Ranges:
        """Return the ranges of the origin's lost writes. Do not modify the result."""
        return self._lost.get(origin, [])

    def origins(self) -> set[Origin]:
        """Return the listed origins: those with a covered write that is not in the archive."""
        return self._vector.keys() | self._above.keys()

    def highest_sequence(self, origin: Origin) -> int:
        """Return the origin's highest covered sequence, ignoring gaps below it, or 0."""
        ranges = self._above.get(origin)
        return ranges[-1][1] if ranges else self.sequence(origin)

    def covers(self, origin: Origin, sequence: int) -> bool:
        """Whether the dot is in this set."""
        if sequence <= (self._vector.get(origin) or self.archive.sequence(origin)):
            return True
        ranges = self._above.get(origin)
        return ranges is not None and _contains_range(ranges, sequence, sequence)

    def next_covered(self, origin: Origin, sequence: int) -> float:
        """Return the origin's first covered sequence from this one on; infinite if there is none."""
        if self.covers(origin, sequence):
            return sequence
        ranges = self.ranges_above(origin)
        index = bisect_right(ranges, (sequence, _INFINITY))
        return ranges[index][0] if index < len(ranges) else _INFINITY

    def has_lost(self, origin: Origin, sequence: int) -> bool:
        """Whether the write was lost when its node crashed. A client may have seen it before."""
        ranges = self._lost.get(origin)
        return ranges is not None and _contains_range(ranges, sequence, sequence)

    def add(self, origin: Origin, sequence: int) -> bool:
        """Add one dot; returns whether it was new."""
        current = self._vector.get(origin) or self.archive.sequence(origin)
        if sequence <= current:
            return False
        ranges = self._above.get(origin)
        if ranges is None:
            self._invalidate_hash(origin)
            if sequence == current + 1:
                self._vector[origin] = sequence
            else:
                self._set_origin(origin, current, [(sequence, sequence)])
            return True
        first, last = ranges[-1]
        if sequence > last:  # Deltas arrive in order, so nearly every dot is beyond the last range.
            self._invalidate_hash(origin, [(sequence, sequence)])
            if sequence == last + 1:
                ranges[-1] = (first, sequence)
            else:
                ranges.append((sequence, sequence))
            return True
        return self.add_range(origin, sequence, sequence)

    def add_range(self, origin: Origin, first: int, last: int) -> bool:
        """Add the origin's dots from `first` to `last`, both included; returns whether any was new."""
        current = self.sequence(origin)
        ranges = self._above.get(origin, [])
        first = max(first, current + 1)
        if last < first or _contains_range(ranges, first, last):
            return False
        updates_checksum = origin in self._checksums and self.next_covered(origin, first) > last
        self._invalidate_hash(origin, [(first, last)] if updates_checksum else None)
        _insert_range(ranges, first, last)
        self._set_origin(origin, current, ranges)
        return True

    def add_run(self, origin: Origin, sequences: list[int]) -> None:
        """Add increasing sequences. No sequence from the first to the last of them may be covered yet."""
        runs = _to_ranges(sequences)
        self.add_range(origin, *runs[0])
        if len(runs) > 1:  # only the first and the last range can touch a covered one
            self.add_range(origin, *runs[-1])
            self._invalidate_hash(origin, runs[1:-1])
            ranges = self._above[origin]
            index = bisect_right(ranges, (runs[0][1], _INFINITY))
            ranges[index:index] = runs[1:-1]

    def mark_lost(self, origin: Origin, first: int, last: int) -> None:
        """Cover a range of dots, and mark them as lost: no node has these writes, or ever will."""
        self.add_range(origin, first, last)
        self._merge_lost(origin, [(first, last)])

    def merge(self, other: Coverage) -> set[Origin]:
        """Add all dots of another coverage, in one pass over both. Returns the origins that changed."""
        covered = self._vector.get
        advanced = {
            origin: sequence
            for origin, sequence in other._vector.items()
            if sequence > covered(origin, 0) and not self.is_retired(origin, sequence)
        }
        changed = set(advanced)
        changed.update(
            origin for origin, ranges in other._above.items() if not self._includes_origin(origin, 0, ranges)
        )
        if len(changed) > max(self.max_recent, len(self._vector) // 2):
            self._reset_hash()  # rehashing everything is cheaper than subtracting each origin first
        else:
            for origin in changed:
                self._invalidate_hash(origin)
        self._vector.update(advanced)
        for origin in changed & (self._above.keys() | other._above.keys()):
            own, theirs = self.ranges_above(origin), other.ranges_above(origin)
            self._set_origin(origin, self.sequence(origin), merge_ranges(own, theirs) if theirs else own)
        changed.update(
            origin
            for origin, lost in other._lost.items()
            if not self.is_retired(origin, 1) and self._merge_lost(origin, lost)
        )
        return changed

    def includes(self, other: Coverage, among: Iterable[Origin] | None = None) -> bool:
        """Whether this coverage has every dot of `other`. With `among`, only those origins are compared."""
        vector, above, covered = other._vector, other._above, self._vector.get
        if among is not None:
            return all(self._includes_origin(origin, vector.get(origin, 0), above.get(origin, ())) for origin in among)
        ahead = [origin for origin, sequence in vector.items() if sequence > covered(origin, 0)]  # usually few
        return all(
            self._includes_origin(origin, vector.get(origin, 0), above.get(origin, ()))
            for origin in {*ahead, *above.keys()}
        )

    def hash(self) -> int:
        """Return a 64-bit hash that is the same for equal coverages on any machine."""
        stale = self._dirty
        if self._hash_sum is None:
            stale, self._hash_sum = self.origins(), 0
        if stale:
            self._hash_sum = (self._hash_sum + sum(map(self._origin_hash, stale))) % _HASH_MODULUS
            self._mark_recent(stale)
            self._dirty = set()
        return self._hash_sum

    def dots(self) -> Iterator[Dot]:
        """Yield every dot. Only for tests and small coverages."""
        for origin in sorted(self.origins()):
            for first, last in [(1, self.sequence(origin)), *self.ranges_above(origin)]:
                for sequence in range(first, last + 1):
                    yield Dot(origin, sequence)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Coverage):
            return NotImplemented
        return self._vector == other._vector and self._above == other._above and self._lost == other._lost

    __hash__ = None  # type: ignore[assignment]  # mutable

    def __repr__(self) -> str:
        parts = [
            f"{origin}: {self.sequence(origin)} {self.ranges_above(origin) or ''}" for origin in sorted(self.origins())
        ]
        parts += [f"{origin}: lost {lost}" for origin, lost in sorted(self._lost.items())]
        return f"Coverage({', '.join(parts)})"

    def _includes_origin(self, origin: Origin, sequence: int, ranges: Iterable[tuple[int, int]]) -> bool:
        """Whether the origin's dots up to `sequence`, and those in the sorted `ranges`, are all covered."""
        current = self.sequence(origin)
        own = self._above.get(origin, ())
        if sequence > current and not _contains_range(own, current + 1, sequence):
            return False
        index = 0
        for first, last in ranges:
            if last <= current:
                continue
            while index < len(own) and own[index][1] < last:
                index += 1
            if index == len(own) or own[index][0] > max(first, current + 1):
                return False
        return True

    def _mark_recent(self, changed: set[Origin]) -> None:
        """Record these origins as the most recently changed."""
        recent = self._recent
        if len(changed) > self.max_recent:  # prefer the newest generations, which may still be writing
            oldest = sorted(map(attrgetter("generation"), changed))[-self.max_recent]
            changed = {origin for origin in changed if origin.generation >= oldest}
        for origin in sorted(changed)[-self.max_recent :]:
            recent.pop(origin, None)
            recent[origin] = None
        while len(recent) > self.max_recent:
            del recent[next(iter(recent))]

    def _origin_hash(self, origin: Origin) -> int:
        """Return the origin's term of the hash sum, or 0 if none of its writes is covered."""
        sequence, ranges = self._vector.get(origin, 0), self._above.get(origin)
        if not sequence and not ranges:
            return 0
        node_id, generation = origin
        above: object = ranges or ""
        if ranges and len(ranges) > MAX_HASHED_RANGES:
            if origin not in self._checksums:
                self._checksums[origin] = _checksum_of([(1, sequence), *ranges])
            above = self._checksums[origin]
        return xxh3_64_intdigest(
            f"{len(node_id)} {node_id} {generation} {sequence} {above}{self._lost.get(origin, '')}".encode()
        )

    def _invalidate_hash(self, origin: Origin, added: Ranges | None = None) -> None:
        """Subtract the origin's term from the hash sum. Call this before changing the origin's entry.

        If `added` has exactly the dots that the change adds, the origin's checksum need not be computed again.
        """
        if self._hash_sum is not None and origin not in self._dirty:
            self._dirty.add(origin)
            self._hash_sum -= self._origin_hash(origin)
        if self._checksums and origin in self._checksums:
            if added is None:
                del self._checksums[origin]
            else:
                self._checksums[origin] += _checksum_of(added)

    def _reset_hash(self) -> None:
        self._hash_sum = None
        self._checksums.clear()

    def _merge_lost(self, origin: Origin, lost: Ranges) -> bool:
        own = self._lost.get(origin, [])
        merged = merge_ranges(own, lost)[-MAX_LOST_RANGES:]
        if merged == own:
            return False
        self._invalidate_hash(origin)
        self._lost[origin] = merged
        return True

    def _set_origin(self, origin: Origin, sequence: int, ranges: Ranges) -> None:
        """Set the origin's sequence and ranges. Ranges that touch the sequence are folded into it."""
        folded = 0
        for first, last in ranges:
            if first > sequence + 1:
                break
            sequence = max(sequence, last)
            folded += 1
        if sequence:
            self._vector[origin] = sequence
        if folded < len(ranges):
            self._above[origin] = ranges[folded:] if folded else ranges
        else:
            self._above.pop(origin, None)


def merge_ranges(one: Ranges, other: Ranges) -> Ranges:
    """Return the union of two range lists, coalescing ranges that touch or overlap."""
    merged: Ranges = []
    begin = end = -1
    for first, last in sorted([*one, *other]):  # two sorted runs: Python merges them in one pass
        if first > end + 1 or end < 0:
            if end >= 0:
                merged.append((begin, end))
            begin, end = first, last
        elif last > end:
            end = last
    if end >= 0:
        merged.append((begin, end))
    return merged


def _checksum_of(ranges: Ranges) -> int:
    """The terms of touching ranges cancel out, so the sum does not depend on how the dots are split into ranges."""
    return sum([xxh3_64_intdigest(b"", last) - xxh3_64_intdigest(b"", first - 1) for first, last in ranges])


def _to_ranges(sequences: list[int]) -> Ranges:
    """Convert increasing sequences to ranges."""
    first, last = sequences[0], sequences[-1]
    ranges: Ranges = []
    if last - first >= len(sequences):
        for previous, sequence in pairwise(sequences):
            if sequence > previous + 1:
                ranges.append((first, previous))
                first = sequence
    return [*ranges, (first, last)]


def _contains_range(ranges: Sequence[tuple[int, int]], first: int, last: int) -> bool:
    """Whether one of the sorted ranges contains all of `first` to `last`."""
    index = bisect_right(ranges, (first, _INFINITY)) - 1
    return index >= 0 and last <= ranges[index][1]


def _insert_range(ranges: Ranges, first: int, last: int) -> None:
    """Insert a range into a sorted list, coalescing it with ranges that it touches or overlaps."""
    begin = end = bisect_right(ranges, (first, _INFINITY))
    while begin > 0 and ranges[begin - 1][1] >= first - 1:
        begin -= 1
        first = ranges[begin][0]
        last = max(last, ranges[begin][1])
    while end < len(ranges) and ranges[end][0] <= last + 1:
        last = max(last, ranges[end][1])
        end += 1
    ranges[begin:end] = [(first, last)]


def _copy_ranges(parts: dict[Origin, Ranges]) -> dict[Origin, Ranges]:
    return {origin: list(ranges) for origin, ranges in parts.items()}
