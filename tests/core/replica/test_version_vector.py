"""Coverage behaves like the plain set of dots that it represents, whatever its internal ranges."""

from typing import NamedTuple
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st
from xxhash import xxh3_64_intdigest

from gossip_grpc.core.model import version_vector as module
from gossip_grpc.core.model.records import Dot, Origin
from gossip_grpc.core.model.version_vector import MAX_LOST_RANGES, Coverage, merge_ranges
from tests.support.samples import cover_dots

A, B, C = Origin("a", 1), Origin("a", 2), Origin("b", 1)
ORIGINS = [A, B, C]
LAST = 12

origins = st.sampled_from(ORIGINS)
sequences = st.integers(1, LAST)


class Span(NamedTuple):
    """One step: add the dots from first to last, one by one or as a range."""

    origin: Origin
    first: int
    last: int
    as_range: bool


spans = st.builds(
    lambda origin, first, length, as_range: Span(origin, first, first + length, as_range),
    origins,
    sequences,
    st.integers(0, 4),
    st.booleans(),
)
histories = st.lists(spans, max_size=30)


def extend(coverage: Coverage, span: Span) -> None:
    if span.as_range:
        coverage.add_range(span.origin, span.first, span.last)
    else:
        for sequence in range(span.first, span.last + 1):
            coverage.add(span.origin, sequence)


def build(history: list[Span]) -> tuple[Coverage, set[Dot]]:
    coverage, dots = Coverage(), set[Dot]()
    for origin, first, last, as_range in history:
        new = {Dot(origin, sequence) for sequence in range(first, last + 1)}
        if as_range:
            assert coverage.add_range(origin, first, last) == bool(new - dots)
        else:
            for dot in sorted(new, key=lambda dot: -dot.sequence if first % 2 else dot.sequence):
                assert coverage.add(*dot) == (dot not in dots)
        dots |= new
    return coverage, dots


@given(histories)
def test_holds_exactly_the_dots_added(history: list[Span]) -> None:
    coverage, dots = build(history)
    assert set(coverage.dots()) == dots
    assert list(coverage.dots()) == sorted(dots)
    for origin in ORIGINS:
        for sequence in range(1, LAST + 6):
            assert coverage.covers(origin, sequence) == (Dot(origin, sequence) in dots)
    assert coverage.origins() == {dot.origin for dot in dots}


@given(histories)
def test_sequence_ends_at_the_first_gap_and_highest_at_the_last_dot(history: list[Span]) -> None:
    coverage, dots = build(history)
    for origin in ORIGINS:
        own = {dot.sequence for dot in dots if dot.origin == origin}
        assert coverage.sequence(origin) == next(n for n in range(LAST + 10) if n + 1 not in own)
        assert coverage.highest_sequence(origin) == max(own, default=0)


@given(histories)
def test_ranges_are_sorted_and_touch_neither_each_other_nor_the_sequence(history: list[Span]) -> None:
    coverage, _ = build(history)
    for origin in ORIGINS:
        last = coverage.sequence(origin)
        for first, end in coverage.ranges_above(origin):
            assert last + 1 < first <= end
            last = end


@given(histories, histories)
def test_merge_is_the_union(one: list[Span], other: list[Span]) -> None:
    (first, dots), (second, more) = build(one), build(other)
    before = second.copy()
    first.merge(second)
    assert set(first.dots()) == dots | more
    assert first == cover_dots(dots | more)
    assert second == before


@given(histories, histories)
def test_a_coverage_includes_another_if_it_has_all_its_dots(one: list[Span], other: list[Span]) -> None:
    (first, dots), (second, more) = build(one), build(other)
    assert first.includes(second) == (dots >= more)
    first.merge(second)
    assert first.includes(second)


@given(histories, histories)
def test_equality_and_hash_depend_on_the_dots_not_on_their_history(one: list[Span], other: list[Span]) -> None:
    (first, dots), (second, more) = build(one), build(other)
    assert (first == second) == (dots == more)
    assert (first.hash() == second.hash()) == (dots == more)
    assert cover_dots(sorted(dots, reverse=True)) == first
    assert cover_dots(sorted(dots, reverse=True)).hash() == first.hash()


class Step(NamedTuple):
    """An operation on a coverage, whose hash may or may not be cached."""

    do: str
    span: Span
    asked: bool


steps = st.lists(st.builds(Step, st.sampled_from(["span", "merge", "copy", "lose"]), spans, st.booleans()), max_size=20)


@given(steps)
def test_the_cached_hash_equals_a_freshly_computed_one(history: list[Step]) -> None:
    coverage = Coverage()
    copies = []
    for do, span, asked in history:
        if asked:
            coverage.hash()
        if do == "span":
            extend(coverage, span)
        elif do == "merge":
            other, _ = build([span, span._replace(first=span.first + 7, last=span.last + 7)])
            other.hash()
            coverage.merge(other)
        elif do == "lose":
            coverage.mark_lost(*span[:3])
        else:
            copies.append(coverage)
            coverage = coverage.copy()
    for each in [coverage, *copies]:
        vector = {origin: each.sequence(origin) for origin in each.origins() if each.sequence(origin)}
        above = {origin: list(each.ranges_above(origin)) for origin in each.origins() if each.ranges_above(origin)}
        lost = {origin: list(each.lost_ranges(origin)) for origin in each.origins() if each.lost_ranges(origin)}
        assert each.hash() == Coverage(vector, above, lost).hash()
        assert each.copy().hash() == each.hash()


@given(histories, origins, sequences)
def test_a_copy_is_independent(history: list[Span], origin: Origin, sequence: int) -> None:
    coverage, dots = build(history)
    before = coverage.hash()
    copy = coverage.copy()
    copy.add(origin, sequence)
    copy.add_range(origin, sequence, sequence + 20)
    assert set(coverage.dots()) == dots
    assert coverage.hash() == before


def test_filling_a_gap_folds_the_next_range_into_the_sequence() -> None:
    coverage = cover_dots([(A, 1), (A, 3), (A, 4), (A, 7)])
    assert (coverage.sequence(A), coverage.ranges_above(A)) == (1, [(3, 4), (7, 7)])
    assert coverage.add(A, 2)
    assert (coverage.sequence(A), coverage.ranges_above(A)) == (4, [(7, 7)])


def test_a_merged_sequence_absorbs_the_ranges_that_it_reaches() -> None:
    coverage = cover_dots([(A, 3), (A, 6)])
    coverage.merge(Coverage({A: 2}))
    assert (coverage.sequence(A), coverage.ranges_above(A)) == (3, [(6, 6)])


def test_a_sequence_is_included_by_a_range_only_if_it_starts_at_one() -> None:
    assert not cover_dots([(A, 2), (A, 3)]).includes(Coverage({A: 3}))
    assert Coverage({A: 3}).includes(cover_dots([(A, 2), (A, 3)]))


def test_an_unknown_origin_has_no_covered_dots() -> None:
    coverage = Coverage()
    assert (coverage.sequence(A), coverage.ranges_above(A), coverage.highest_sequence(A)) == (0, [], 0)
    assert not coverage.covers(A, 1)


def test_rehashing_costs_only_the_changed_origins(monkeypatch: pytest.MonkeyPatch) -> None:
    coverage = Coverage({Origin(f"n{number}", 1): 5 for number in range(1000)})
    coverage.hash()
    parts = Mock(side_effect=xxh3_64_intdigest)
    monkeypatch.setattr(module, "xxh3_64_intdigest", parts)
    coverage.add(Origin("n7", 1), 6)
    coverage.add(Origin("n7", 1), 7)
    coverage.hash()
    coverage.hash()
    assert parts.call_count == 2


def test_hash_is_the_same_on_every_machine() -> None:
    assert f"{Coverage().hash():016x}" == "0000000000000000"
    assert f"{cover_dots([(A, 1), (A, 3), (C, 2)]).hash():016x}" == "523f1c809b1e6351"


def test_the_hash_distinguishes_node_ids_that_run_into_the_generation() -> None:
    assert cover_dots([(Origin("a", 11), 1)]).hash() != cover_dots([(Origin("a1", 1), 1)]).hash()


def test_repr_is_readable() -> None:
    assert repr(cover_dots([(C, 1), (A, 1), (A, 3)])) == "Coverage(a/1: 1 [(3, 3)], b/1: 1 )"


def test_is_not_hashable_and_equals_no_other_type() -> None:
    assert Coverage() != {}
    with pytest.raises(TypeError, match="unhashable"):
        hash(Coverage())


# Lost writes


def test_lost_writes_are_covered_and_distinguishable() -> None:
    coverage = Coverage({A: 3})
    coverage.mark_lost(A, 4, 6)
    coverage.add(A, 7)
    assert (coverage.sequence(A), coverage.lost_ranges(A)) == (7, [(4, 6)])
    assert [coverage.has_lost(A, sequence) for sequence in (3, 4, 6, 7)] == [False, True, True, False]
    assert not coverage.has_lost(B, 4)
    assert repr(coverage) == "Coverage(a/1: 7 , a/1: lost [(4, 6)])"


def test_lost_ranges_are_merged_and_compared() -> None:
    one, other = Coverage({A: 7}), Coverage({A: 3})
    other.mark_lost(A, 4, 7)
    assert one != other
    assert one.hash() != other.hash()
    one.merge(other)
    assert one == other == one.copy()
    assert one.hash() == other.hash() == one.copy().hash()


def test_the_latest_lost_ranges_are_kept_whatever_the_merge_order() -> None:
    coverage, late = Coverage(), Coverage()
    for crash in range(MAX_LOST_RANGES + 5):
        (coverage if crash % 2 else late).mark_lost(A, 1 + 3 * crash, 2 + 3 * crash)
    coverage.merge(late)
    assert len(coverage.lost_ranges(A)) == MAX_LOST_RANGES
    assert coverage.lost_ranges(A)[0] == (16, 17)
    late.merge(coverage)
    assert late.lost_ranges(A) == coverage.lost_ranges(A)


# Many ranges, and many origins


def test_the_union_of_many_ranges_takes_one_pass_over_them() -> None:
    odd, even = ([(first, first) for first in range(start, 200_000, 4)] for start in (3, 5))
    coverage = Coverage({}, {A: list(odd)})
    coverage.merge(Coverage({}, {A: list(even)}))  # takes half a minute if each range is inserted separately
    assert coverage.ranges_above(A) == sorted([*odd, *even])
    assert merge_ranges([(1, 2), (6, 9)], [(3, 4), (7, 12)]) == [(1, 4), (6, 12)]
    assert merge_ranges([], []) == []


def test_recent_origins_are_tracked_and_the_others_can_be_hashed() -> None:
    origins = [Origin(f"n{number}", 1) for number in range(5)]
    coverage = Coverage(dict.fromkeys(origins, 1))
    coverage.max_recent = 2
    coverage.hash()
    coverage.add(origins[1], 2)
    coverage.hash()
    coverage.add(origins[0], 2)
    assert coverage.recent_origins() == {origins[0], origins[1]}
    assert coverage.copy().recent_origins() == coverage.recent_origins()
    rest = Coverage(dict.fromkeys(origins[2:], 1))
    assert coverage.hash_without(coverage.recent_origins()) == rest.hash()


@given(histories, histories, st.sets(origins))
def test_origins_can_be_compared_and_replaced(one: list[Span], other: list[Span], some: set[Origin]) -> None:
    (first, _), (second, _) = build(one), build(other)
    first.mark_lost(A, 30, 31)
    different = first.differing_origins(second)
    assert different == second.differing_origins(first)
    assert different == {
        origin
        for origin in ORIGINS
        if (first.sequence(origin), first.ranges_above(origin), first.lost_ranges(origin))
        != (second.sequence(origin), second.ranges_above(origin), second.lost_ranges(origin))
    }
    part = cover_dots(dot for dot in second.dots() if dot.origin in some)
    before, mixed = first.copy(), first.copy_replacing(part, some)
    assert mixed.differing_origins(first) == different & some
    assert mixed.differing_origins(second) == different - some
    mixed.add_range(A, 1, 60)
    assert first == before


def test_the_hash_is_correct_after_merging_very_many_origins() -> None:
    few, many = (cover_dots((Origin(f"n{number}", 1), 1) for number in range(count)) for count in (3, 2_000))
    assert few.hash() != many.hash()
    assert len(few.merge(many)) == 1_997
    assert few.hash() == many.hash()
