"""The history journal stays within its bounds, and reports whatever it has lost."""

import sqlite3
import threading
import time
from contextlib import ExitStack, contextmanager
from types import SimpleNamespace

import pytest

from gossip_grpc.node.storage import journal as module
from gossip_grpc.node.storage.journal import Journal, JournalError, Row, Selection
from tests.support.nodes import wait_until
from tests.support.processes import DEADLINE
from tests.support.timing import shorten

LIMIT = 1 << 20


@contextmanager
def opened(path, *, retention=3600.0, position="start"):
    journal = Journal(path, max_bytes=LIMIT, retention=retention, position=position, node_id="a")
    try:
        yield journal
    finally:
        journal.close("stop").result(DEADLINE)


def row(number, value=b"v", age=0.0):
    return Row("k", number.to_bytes(4), time.time() - age, version=b"version", value=value)


def read(journal):
    everything = Selection("k", False, True, 0.0, ("", b""), b"", 10_000, 1 << 30)
    return journal.read(everything).result(DEADLINE)


def numbers(page):
    return [int.from_bytes(each.rank) for each in page.rows]


@pytest.mark.parametrize("has_disk", [True, False])
def test_the_oldest_rows_make_room_and_the_journal_says_since_when_it_is_complete(tmp_path, has_disk):
    path = tmp_path / "history.db"
    with opened(path if has_disk else None) as journal:
        rows = [row(number, bytes(5_000)) for number in range(1_000)]
        for each in rows:
            journal.append(each)
        page = read(journal)
    first = numbers(page)[0]
    assert 790 < first < 900
    assert (numbers(page), page.gaps) == (list(range(first, 1_000)), [])
    assert page.start == rows[first - 1].recorded_at
    assert not has_disk or path.stat().st_size <= LIMIT


@pytest.mark.parametrize("value_bytes", [1_400, 2_100, 6_200])
def test_a_burst_of_rows_that_leave_their_pages_half_empty_evicts_no_more_than_it_needs(value_bytes):
    burst = module.MAX_BATCH_BYTES // row(0, bytes(value_bytes)).size
    with opened(None) as journal:
        for first in range(0, 8 * burst, burst):
            for number in range(first, first + burst):
                journal.append(row(number, bytes(value_bytes)))
            if numbers(read(journal))[0]:
                assert journal.used_bytes > 0.95 * LIMIT
        assert numbers(read(journal))[0]


def test_an_old_value_is_hidden_and_then_erased_from_the_files(tmp_path, monkeypatch):
    shorten(monkeypatch, module, "MAX_EXPIRY_INTERVAL", 0.05)
    with opened(tmp_path / "history.db") as journal:
        journal.append(row(1, b"old secret", age=3601))
        journal.append(row(2, b"new secret"))
        assert numbers(read(journal)) == [2]

        def stored():
            return b"".join(file.read_bytes() for file in tmp_path.iterdir())

        wait_until(lambda: b"old secret" not in stored() and b"new secret" in stored())


def test_rows_that_do_not_fit_behind_a_hung_disk_are_a_gap_even_after_a_restart(tmp_path, monkeypatch):
    disk_works, insert_rows = threading.Event(), module._insert_rows  # noqa: SLF001  stands for the disk
    monkeypatch.setattr(module, "_insert_rows", lambda *args: disk_works.wait(DEADLINE) and insert_rows(*args))
    monkeypatch.setattr(module, "MAX_QUEUED_BYTES", 3 * row(0).size)
    monkeypatch.setattr(module, "STALL_TIMEOUT", -1)
    with opened(tmp_path / "history.db") as journal:
        rows = [row(number) for number in range(10)]
        for each in rows:
            journal.append(each)
        disk_works.set()
    with opened(tmp_path / "history.db", position="stop") as journal:
        page = read(journal)
    assert numbers(page) == [0, 1, 2]
    assert [gap[:2] for gap in page.gaps] == [(rows[3].recorded_at, rows[9].recorded_at)]


def test_a_burst_that_fits_the_journal_waits_for_a_working_disk(monkeypatch):
    disk_works, insert_rows = threading.Event(), module._insert_rows  # noqa: SLF001  stands for the disk
    monkeypatch.setattr(module, "_insert_rows", lambda *args: disk_works.wait(DEADLINE) and insert_rows(*args))
    monkeypatch.setattr(module, "MAX_QUEUED_BYTES", 1)
    with opened(None) as journal:
        for number in range(12):
            journal.append(row(number, bytes(100_000)))
        disk_works.set()
        assert journal.dropped_rows == 2


def test_a_huge_value_is_a_gap_and_pushes_nothing_out():
    with opened(None) as journal:
        journal.append(row(1))
        journal.append(row(2, bytes(LIMIT)))
        page = read(journal)
    assert (numbers(page), journal.dropped_rows) == ([1], 1)
    assert "history_max_bytes" in page.gaps[0].cause


def test_the_gaps_of_many_crashes_are_bounded(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "MAX_GAPS", 3)
    for _ in range(6):
        with opened(tmp_path / "history.db") as journal:
            page = read(journal)
    assert [gap.cause[:14] for gap in page.gaps] == ["several causes", "the node did n", "the node did n"]


def test_a_damaged_file_is_replaced(tmp_path, monkeypatch):
    shorten(monkeypatch, module, "RETRY_INTERVAL", 0.01)
    (tmp_path / "history.db").write_bytes(b"not a database" * 100)
    with opened(tmp_path / "history.db") as journal:
        journal.append(row(1))

        def has_recovered():
            try:
                return numbers(read(journal)) == [1]
            except JournalError:
                return False

        wait_until(has_recovered)
        assert "damaged" in read(journal).gaps[0].cause


@pytest.mark.parametrize("restarts", [True, False])
@pytest.mark.parametrize("error", [365 * 86400, 3000, -1.7e9])
def test_a_wrong_date_erases_no_row_at_once_and_is_a_gap(tmp_path, monkeypatch, error, restarts):
    clock = SimpleNamespace(time=time.time, monotonic=time.monotonic)
    monkeypatch.setattr(module, "time", clock)
    with ExitStack() as stack:
        journal = stack.enter_context(opened(tmp_path / "history.db"))
        journal.append(row(1))
        for offset in error, 0:
            read(journal)
            if restarts:
                stack.close()
            clock.time = lambda offset=offset: time.time() + offset
            if restarts:
                journal = stack.enter_context(opened(tmp_path / "history.db", position="stop"))
        page = read(journal)
    assert numbers(page) == [1]
    assert "date" in page.gaps[-1].cause
    assert page.start <= page.rows[0].recorded_at <= page.gaps[-1].end <= time.time()


@pytest.mark.parametrize("last_key", [None, "", "k"])
def test_a_late_page_costs_no_more_than_the_first(monkeypatch, last_key):
    steps, connect = [], sqlite3.connect

    def connect_counting(*args, **options):
        database = connect(*args, **options)
        database.set_progress_handler(lambda: steps.append(None), 10)
        return database

    def count_steps(first):
        steps.clear()
        selection = Selection("k", False, True, 0.0, ("k", first.to_bytes(4)), b"", 10, LIMIT, last_key)
        assert len(journal.read(selection).result(DEADLINE).rows) == 10
        return len(steps)

    monkeypatch.setattr(sqlite3, "connect", connect_counting)
    with opened(None) as journal:
        for number in range(3_000):
            journal.append(row(number))
        read(journal)
        assert max(count_steps(0), count_steps(2_980)) < 100
