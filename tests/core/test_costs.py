"""An operation costs what it returns or changes, whatever else the store holds."""

from itertools import islice

import pytest

from gossip_grpc.core.writing.writes import PutEntry
from tests.support.samples import new_engine
from tests.support.work import count_work


def test_the_size_of_a_set_is_not_counted_while_other_keys_expire():
    def count(elements):
        engine = new_engine()
        engine.writes.put_many([PutEntry("other", "v", 1_000)], 0.0)
        engine.writes.set_add("s", ["gone"], 0.0, ttl=500)
        engine.writes.set_add("s", [str(number) for number in range(elements)], 0.0, ttl=60_000)
        assert engine.store.sets.size("s", 0.6) == elements
        engine.store.expire(0.6)
        assert engine.store.sets.size("s", 2.0) == elements
        with count_work() as work:
            assert engine.store.sets.size("s", 2.0) == elements
            assert len(list(islice(engine.store.sets.iter_elements("s", None, 2.0), 5))) == 5
        assert len(engine.store.sets.list_additions("s", ["1", "gone"])) == 1
        assert len(list(engine.store.sets.iter_elements("s", None, 2.0))) == elements
        assert not list(engine.store.sets.iter_elements("s", None, 61.0))
        assert engine.store.sets.size("s", 61.0) == 0
        return work.lines

    assert count(10_000) < 1.2 * count(1_000)


def test_the_size_of_a_set_is_not_counted_while_its_own_elements_expire():
    def count(elements):
        engine = new_engine()
        sets = engine.store.sets
        engine.writes.set_add("s", [str(number) for number in range(elements)], 0.0, ttl=60_000)
        for second in range(1, 6):
            engine.writes.put_many([PutEntry(f"s{second}", "v", second * 1_000)], 0.0)
            engine.writes.set_add("other", [str(second)], 0.0, ttl=second * 1_000)
            engine.writes.set_add("s", [f"x{second}", f"y{second}"], 0.0, ttl=second * 1_000)
        engine.writes.set_add("s", ["y1"], 0.0, ttl=60_000)
        with count_work() as work:
            for second in range(1, 6):
                assert sets.size("s", second + 0.5) == elements + 11 - 2 * second
                engine.store.expire(second + 0.5)
        return work.lines

    assert count(10_000) < 1.2 * count(1_000)


@pytest.mark.parametrize("clock_step", [-100.0, 100.0])
def test_the_size_of_a_set_omits_what_has_expired_by_either_clock(clock_step):
    engine = new_engine()
    engine.writes.set_add("s", [str(number) for number in range(10)], 0.0)
    engine.writes.set_add("s", ["x", "y"], 0.0, ttl=50_000)
    engine.store.leases.wall_offset += clock_step
    assert engine.store.sets.size("s", 1.0 if clock_step > 0 else 51.0) == 10


def test_hidden_elements_are_found_without_a_scan_of_others():
    def count(others):
        engine = new_engine()
        sets = engine.store.sets
        engine.writes.set_add("a", ["x"], 0.0, ttl=1, node_bound=True)
        for key in "a", "c":
            engine.writes.set_add(key, [b"1", "2", "1"], 0.0, node_bound=True)
        engine.writes.set_add("b", [str(number) for number in range(others)], 0.0, node_bound=True)
        engine.store.leases.set_down("a", 0.0, down=True)
        with count_work() as work:
            assert list(sets.iter_hidden("a", None, 1.0)) == ["1", "2", b"1"]
            assert list(sets.iter_hidden("a", (0, b"1"), 1.0)) == ["2", b"1"]
            assert list(islice(sets.iter_hidden("b", None, 1.0), 2)) == ["0", "1"]
            assert list(sets.hidden_keys.after("", "a")) == ["b", "c"]
        assert list(sets.iter_hidden("a", None, 0.0)) == ["1", "2", "x", b"1"]
        assert list(sets.iter_hidden("a", (0, b"2"), 1.0)) == [b"1"]
        engine.store.leases.set_down("a", 1.0, down=False)
        assert list(sets.iter_hidden("c", None, 1.0)) == list(sets.hidden_keys.after("b")) == []
        return work.lines

    assert count(10_000) < 1.2 * count(1_000)


def test_hidden_keys_are_found_without_a_scan_of_others():
    def count(others):
        engine = new_engine()
        for key in ["a/1", "a/2", *(f"b/{number}" for number in range(others))]:
            engine.writes.put(key, "v", 0.0, node_bound=True)
        leases = engine.store.leases
        leases.set_down("a", 0.0, down=True)
        with count_work() as work:
            assert [record.slot for record in leases.hidden_registers(0.0, "a/")] == ["a/1", "a/2"]
        assert len(leases.hidden_registers(0.0)) == others + 2
        leases.set_down("a", 0.0, down=False)
        assert leases.hidden_keys.is_empty
        return work.lines

    assert count(2_000) < 1.2 * count(200)


def test_expiring_windows_with_distinct_lifetimes_takes_linear_work():
    def count(keys):
        engine = new_engine()
        for number in range(keys):
            window = engine.writes.current_window(f"key{number}", 1_000, 0.0)
            engine.writes.add(window, 1, 0.0, keep=1_000 + number)
        with count_work() as work:
            for _ in range(keys // 50):
                engine.store.forget_windows(1_000.0, 0.0)
        assert engine.store.counters.value(window) == 0
        return work.lines

    assert count(500) < 12 * count(50)
