"""The survivors of a slow full garbage collection are frozen, and those of a fast one are not."""

import gc
import sys
import weakref
from collections.abc import Iterator

import pytest

from gossip_grpc.node.daemon import process
from gossip_grpc.node.daemon.frozen_cycles import BLOCKS_PER_RECORD, GROWTH_SHARE, FrozenCycles


@pytest.fixture
def watched() -> Iterator[None]:
    """Apply the daemon's collector settings, and undo them afterwards."""
    before, thresholds = list(gc.callbacks), gc.get_threshold()
    gc.unfreeze()  # conftest.py has frozen the objects of the test run
    process.keep_pauses_short()
    try:
        yield
    finally:
        gc.callbacks[:] = before
        gc.set_threshold(*thresholds)


@pytest.mark.usefixtures("watched")
def test_objects_from_start_up_are_hidden_from_the_collector() -> None:
    assert gc.get_freeze_count() > 10_000


@pytest.mark.usefixtures("watched")
def test_objects_that_survive_a_long_collection_are_hidden_from_the_collector(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(process, "SLOW_GC_SECONDS", 0.0)
    made = [[number] for number in range(1_000)]
    gc.unfreeze()  # the frozen objects of earlier tests may be freed at any time
    count = gc.get_freeze_count()
    gc.collect(1)
    assert gc.get_freeze_count() == count, "only the oldest generation counts"
    gc.collect()
    assert gc.get_freeze_count() >= count + len(made)


@pytest.mark.usefixtures("watched")
def test_a_short_collection_changes_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(process, "SLOW_GC_SECONDS", 1e9)
    count = gc.get_freeze_count()
    gc.collect()
    assert gc.get_freeze_count() <= count


@pytest.mark.usefixtures("watched")
def test_a_starting_node_freezes_new_records_but_still_frees_garbage() -> None:
    allocations = 3 * process.STARTUP_GC_THRESHOLD
    with process.scan_records_once():
        count = gc.get_freeze_count()
        for _ in range(allocations):
            cycle: list[object] = []
            cycle.append(cycle)
        assert gc.get_freeze_count() <= count
        made = [[number] for number in range(2 * allocations)]
        assert gc.get_freeze_count() > count + len(made) / 2
    assert gc.get_threshold() == process.GC_THRESHOLDS


class Call:
    def __init__(self) -> None:
        self.itself = self


@pytest.mark.usefixtures("watched")
def test_frozen_cycles_are_collected_once_the_heap_has_grown_by_more_than_its_records_explain() -> None:
    records: list[object] = []
    cycles = FrozenCycles(lambda: len(records), lambda: False)
    count = int(2 * GROWTH_SHARE * sys.getallocatedblocks())
    records += [[[] for _ in range(BLOCKS_PER_RECORD // 2)] for _ in range(count // 4)]
    assert not cycles.collect_if_grown()
    calls = [Call() for _ in range(2 * count)]
    first = weakref.ref(calls[0])
    gc.freeze()
    del calls
    gc.collect()
    assert first() is not None
    assert cycles.collect_if_grown()
    assert first() is None
    assert not cycles.collect_if_grown()
