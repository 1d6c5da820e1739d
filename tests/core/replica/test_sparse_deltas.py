"""A delta skips the sequences of overwritten records, so its receiver has many gaps until the delta ends."""

from types import SimpleNamespace
from unittest.mock import patch

from hypothesis import example, given
from hypothesis import strategies as st

from gossip_grpc.core.model import version_vector
from gossip_grpc.core.model.records import Kind, Origin, Record
from gossip_grpc.core.model.version_vector import Coverage
from gossip_grpc.core.replica.disk_export import MAX_UNPACED_GAPS, ExportPacer
from gossip_grpc.core.replica.store import Store
from tests.support.samples import cover_dots

HERE, WRITER = Origin("here", 1), Origin("writer", 1)


def value(sequence: int) -> Record:
    return Record(Kind.REGISTER, f"key/{sequence * 7919 % 10_007}", WRITER, sequence, sequence, "v")


def coverage_of(sequences: set[int]) -> Coverage:
    return cover_dots((WRITER, sequence) for sequence in sequences)


@given(st.lists(st.tuples(st.sampled_from(["values", "dots", "range"]), st.sets(st.integers(1, 40), min_size=1))))
@example([("dots", {3, 20, 30}), ("values", {4, 6, 7, 9, 19, 20, 22}), ("dots", {35}), ("range", {5, 8})])
def test_a_coverage_and_its_hash_depend_only_on_the_dots(steps: list[tuple[str, set[int]]]) -> None:
    store, seen = Store(HERE), set[int]()
    with patch.object(version_vector, "MAX_HASHED_RANGES", 2):
        for step, sequences in steps:
            count, hash_before = len(seen), store.coverage.hash()
            if step == "values":
                fresh = store.merge(map(value, sorted(sequences)), 0.0)
                assert {record.sequence for record in fresh} == sequences - seen
            elif step == "dots":
                for sequence in sequences:
                    store.coverage.add(WRITER, sequence)
            else:
                store.coverage.add_range(WRITER, min(sequences), max(sequences))
                seen.update(range(min(sequences), max(sequences)))
            seen |= sequences
            assert store.coverage == coverage_of(seen)
            assert store.coverage.copy().hash() == store.coverage.hash() == coverage_of(seen).hash()
            assert (store.coverage.hash() == hash_before) == (len(seen) == count)


def test_keys_that_arrive_in_any_order_are_listed_in_order() -> None:
    store, records = Store(HERE), [value(sequence) for sequence in range(1, 2_000, 2)]
    for first in range(0, len(records), 250):
        store.merge(records[first : first + 250], 0.0)
    store.write(Kind.REGISTER, records.pop(0).slot, None, 0.0)
    assert list(store.registers.keys.after()) == sorted(record.slot for record in records)


def test_only_data_from_peers_waits_for_the_disk_and_only_while_there_are_many_gaps() -> None:
    store = Store(HERE)
    pacer = ExportPacer(store)
    assert [pacer.try_export(0.0), pacer.try_export(0.0)] == [True, True]
    store.merge(map(value, range(2, 3 * MAX_UNPACED_GAPS, 2)), 0.0)
    now = 1.0
    assert [pacer.try_export(0.0), pacer.try_export(now), pacer.try_export(now)] == [False, True, False]
    store.write(Kind.REGISTER, "own", "v", now)
    assert [pacer.try_export(now), pacer.try_export(now)] == [True, False]
    store.coverage.add_range(WRITER, 1, 3 * MAX_UNPACED_GAPS)
    assert pacer.try_export(now)


def test_the_gaps_that_a_join_writes_to_disk_grow_in_proportion_to_its_records() -> None:
    def count_exported_gaps(records: int) -> int:
        coverage = SimpleNamespace(gap_count=0, sequence=lambda _: 0)
        pacer, total = ExportPacer(SimpleNamespace(origin=HERE, coverage=coverage, voters=())), 0
        for merged in range(0, records, 250):
            coverage.gap_count = merged
            total += merged * pacer.try_export(merged * 50e-6)
        return total

    assert count_exported_gaps(2_000_000) < 12 * count_exported_gaps(200_000)
