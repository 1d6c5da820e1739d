"""Persistence: round trips, the durability that a ticket guarantees, and the directories that are rejected."""

import asyncio
import contextlib
import errno
import os
import shutil
import sqlite3
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip_grpc import Node
from gossip_grpc.core.model.changes import Area, OriginState, StoredRecord
from gossip_grpc.core.model.limits import MAX_TTL
from gossip_grpc.core.model.records import Kind, Lease, Origin, Record
from gossip_grpc.core.model.version_vector import Coverage
from gossip_grpc.core.replica.digests import Digest
from gossip_grpc.core.replica.store import Store
from gossip_grpc.errors import ConfigError, GossipError, LocalError, Reason, UnavailableError
from gossip_grpc.node.storage import (
    backups,
    connections,
    data_directory,
    migrations,
    record_rows,
    row_codec,
    schema,
    writer,
)
from gossip_grpc.node.storage.data_directory import Directory
from gossip_grpc.node.storage.origin_table import OriginTable
from gossip_grpc.node.storage.schema import Head
from gossip_grpc.node.storage.writer import Commit, RecoveredState, Storage
from tests.support import samples
from tests.support.nodes import config, failing_disks, until
from tests.support.processes import DEADLINE
from tests.support.samples import A, B, register
from tests.support.timing import shorten

OFFSET = 1_000_000.0
"""Unix time minus monotonic time in these tests."""


big_numbers = st.sampled_from([1, 2**62, 2**63 - 1, 2**63, 2**64 - 1])
big_amounts = st.sampled_from([-(2**63), -1, 2**63 - 1])
huge = st.sampled_from([1, 2**63, 2**64 - 1, 2**64, 2**127])
big_sums = st.tuples(huge, huge)
origins = st.builds(Origin, samples.few_names, big_numbers)
leases = st.builds(Lease, samples.few_values, st.sampled_from([0, 1, 2**62]), st.booleans(), st.integers(0, MAX_TTL))


@st.composite
def leased(draw: st.DrawFn) -> Record:
    record = draw(samples.registers(origins=origins, numbers=big_numbers))
    return Record(Kind.REGISTER, record.slot, record.origin, record.sequence, 1, draw(leases))


any_record = st.one_of(
    samples.registers(origins=origins, numbers=big_numbers),
    leased(),
    samples.short_lived(origins, big_numbers),
    samples.shares(origins=origins, numbers=big_numbers, sums=big_sums),
    samples.resets(origins=origins, numbers=big_numbers, sums=big_sums, about=origins),
    samples.receipts(origins=origins, numbers=big_numbers, sums=big_sums, amounts=big_amounts),
    samples.voids(origins=origins, numbers=big_numbers, sums=big_sums, about=origins, amounts=big_amounts),
    samples.elements(origins=origins, numbers=big_numbers, about=origins),
    samples.members(origins=origins, numbers=big_numbers),
    samples.accusations(origins=origins, numbers=big_numbers),
).map(lambda record: Record(record.kind, record.slot, record.origin, record.sequence, 2**62, record.content))


@contextlib.contextmanager
def memory() -> Iterator[sqlite3.Connection]:
    with contextlib.closing(sqlite3.connect(":memory:", isolation_level=None)) as connection:
        schema.create_tables(connection, Head("c", "a", 1))
        yield connection


# Round trips

INSERT_ROW = f"INSERT INTO records VALUES ({', '.join('?' * len(schema.RECORD_COLUMNS))}, NULL, NULL)"  # noqa: S608  constants
any_stored = st.builds(StoredRecord, any_record, st.sampled_from(Area), st.none(), st.none())


@pytest.mark.long
@given(st.lists(any_stored, unique_by=lambda one: one.record.dot))
def test_records_that_are_written_together_have_the_same_rows_as_single_ones(stored: list[StoredRecord]) -> None:
    offsets = row_codec.ClockOffsets()
    with memory() as connection:
        numbers = OriginTable(connection)
        record_rows.insert_records(connection, numbers, stored, offsets)
        expected = {row_codec.encode_row(one, offsets, numbers.ensure_id) for one in stored}
        assert set(connection.execute(schema.SELECT_RECORDS)) == expected
        values, others = record_rows.read_all(connection, numbers, offsets)
    assert Counter([*others, *(StoredRecord(value, Area.SLOT) for value in values)]) == Counter(stored)


@pytest.mark.parametrize(
    ("count", "value_bytes", "max_parameters"), [(5_003, 1, 32_766), (1_001, 0, 999), (3, 1 << 20, 999)]
)
def test_a_commit_can_be_larger_than_a_statement(count: int, value_bytes: int, max_parameters: int) -> None:
    records = [register(f"k{number}", "v" * value_bytes, A, number) for number in range(1, count + 1)]
    offsets = row_codec.ClockOffsets()
    with memory() as connection:
        connection.setlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER, max_parameters)
        numbers = OriginTable(connection)
        record_rows.insert_records(connection, numbers, [StoredRecord(one, Area.SLOT) for one in records], offsets)
        assert record_rows.read_all(connection, numbers, offsets) == (records, [])
        record_rows.delete_records(connection, numbers, {A: list(range(2, count + 1)), B: [1]})
        assert record_rows.read_all(connection, numbers, offsets) == (records[:1], [])


@given(any_record, st.sampled_from(Area), st.one_of(st.none(), st.sampled_from([0.0, 1.5, -3.25])))
def test_a_record_of_any_kind_and_area_survives_a_round_trip(record: Record, area: Area, since: float | None) -> None:
    kept = StoredRecord(record, area, since, None if since is None else since + 2)
    with memory() as connection:
        numbers = OriginTable(connection)
        connection.execute(
            INSERT_ROW, row_codec.encode_row(kept, row_codec.ClockOffsets(OFFSET, 64.0), numbers.ensure_id)
        )
        (found,) = row_codec.read_records(connection, OriginTable(connection), row_codec.ClockOffsets(OFFSET, 64.0))
    assert found == kept
    assert type(found.record.content) is type(record.content)


@given(big_numbers, st.lists(st.tuples(big_numbers, big_numbers), max_size=2), big_numbers, big_numbers)
def test_the_state_of_an_origin_survives_a_round_trip(
    sequence: int, above: list[tuple[int, int]], floor: int, context: int
) -> None:
    knowledge = OriginState(sequence, tuple(above), floor, context, tuple(above))
    with memory() as connection:
        OriginTable(connection).write(A, knowledge)
        assert OriginTable(connection).read() == {A: knowledge}
        OriginTable(connection).write(A, OriginState(0))
        assert OriginTable(connection).read() == {}


def test_rows_are_readable_in_the_sqlite_shell() -> None:
    kept = [StoredRecord(register("k", "text"), Area.SLOT), StoredRecord(register("b", b"\x00", sequence=2), Area.SLOT)]
    with memory() as connection:
        numbers = OriginTable(connection)
        record_rows.insert_records(connection, numbers, kept, row_codec.ClockOffsets(OFFSET, 64.0))
        shown = connection.execute("SELECT key, value, typeof(value) FROM records ORDER BY key").fetchall()
    assert shown == [("b", b"\x00", "blob"), ("k", "text", "text")]


# Persisting a running store


class Followed:
    """A store, and the storage that persists it."""

    def __init__(self, path: Path, node_id: str = "a", generation: int = 1, now: float = 0.0) -> None:
        self.storage = Storage(path, "c", node_id)
        self.contents: RecoveredState = self.storage.open(generation, OFFSET, now)
        origin, clock, kept, known, reserved, fresh, values = self.contents
        self.store = Store(origin) if fresh else Store.load(origin, clock, kept, known, now, OFFSET, values)
        self.store.reserved_sequence = reserved
        if fresh:
            self.store.track_disk_changes()

    def submit(self) -> int:
        changes = self.store.take_changes()
        return self.storage.ticket if changes is None else self.storage.submit(changes, OFFSET)

    async def save(self) -> None:
        await self.storage.wait_saved(self.submit())


@contextlib.asynccontextmanager
async def followed(path: Path, node_id: str = "a", generation: int = 1, now: float = 0.0) -> AsyncIterator[Followed]:
    made = Followed(path, node_id, generation, now)
    try:
        made.storage.start(asyncio.get_running_loop())
        async with asyncio.timeout(DEADLINE):
            yield made
    finally:
        await made.storage.close()


def contents(store: Store) -> tuple[set[StoredRecord], Mapping[Origin, OriginState], int]:
    changes = store.snapshot()()
    plain = {StoredRecord(one.record, one.area, one.since) for one in changes.stored}
    return plain, changes.origins, changes.clock


class Held:
    """Blocks a storage's commits until they are released."""

    def __init__(self, storage: Storage) -> None:
        self.entered = threading.Event()
        self.go_on = threading.Event()
        self.sizes: list[int] = []
        commit = storage._commit_batch  # noqa: SLF001  the only point where a commit is complete but not started

        def slow(batch: writer.Commit, *, closing: bool) -> None:
            self.sizes.append(len(batch.stored))
            self.entered.set()
            assert self.go_on.wait(DEADLINE)
            commit(batch, closing=closing)

        storage._commit_batch = slow  # type: ignore[method-assign]  # noqa: SLF001

    async def in_commit(self) -> None:
        assert await asyncio.to_thread(self.entered.wait, DEADLINE)


async def test_a_store_is_restored_completely(tmp_path: Path) -> None:
    async with followed(tmp_path / "d") as one:
        store = one.store
        store.write(Kind.REGISTER, "x", "old", 0)
        await one.save()
        store.write(Kind.REGISTER, "x", "new", 1)
        store.write(Kind.REGISTER, "y", b"\xff", 1)
        store.write(Kind.REGISTER, "y", None, 2)
        store.write(Kind.COUNTER_SHARE, ("n", store.origin), (2**64 - 1, 3), 2)
        store.merge([register("z", "theirs", B, 7), register("x", "lost", B, 3, clock=1)], 3)
        await one.save()
        store.write(Kind.REGISTER, "y", "again", 4)  # the deletion becomes a superseded tombstone
        await one.save()
        before = contents(store)
        clock = store.clock.time
    async with followed(tmp_path / "d", generation=99, now=4) as two:  # tombstones do not age while a node is down
        assert two.contents.origin == Origin("a", 1)
        assert two.contents.clock == clock
        assert contents(two.store) == before
        assert {one.area for one in before[0]} == set(Area)
        assert two.store.write(Kind.REGISTER, "w", "1", 5).sequence == store.coverage.sequence(store.origin) + 1


@pytest.mark.parametrize("downtime", [0.0, 25.0, -25.0])
async def test_keys_with_a_ttl_expire_after_a_restart_as_they_would_have(tmp_path: Path, downtime: float) -> None:
    def observe(store: Store, now: float) -> tuple[object, ...]:
        store.now = now
        while store.expire(now):
            pass
        return list(store.registers.keys.after()), store.live_count, store.usage.by_type(), store.leases.deadline()

    async with followed(tmp_path / "d") as one:
        before = one.store
        before.wall_offset = OFFSET
        for number in range(300):
            ttl = 10_000 * (1 + number * 7 % 5)
            content = Lease("é" * number if number % 2 else b"v", int(1000 * OFFSET) + ttl, False, ttl)
            before.write(Kind.REGISTER, f"k{number * 11 % 300}", content if number % 9 else "plain", 0)
        await one.save()
    storage = Storage(tmp_path / "d", "c", "a")
    origin, clock, kept, known, *_, values = storage.open(1, OFFSET + downtime, 0.0)
    await storage.close()
    after = Store.load(origin, clock, kept, known, 0.0, OFFSET + downtime, values)
    assert after.delta(Digest()).records == before.delta(Digest()).records
    before.wall_offset = OFFSET + downtime
    assert observe(after, 0.0) == observe(before, 0.0)
    before.wall_offset = after.wall_offset = OFFSET  # a corrected clock shows the keys again
    for now in (1.0, 10.0, 35.0, 50.0):
        assert observe(after, now) == observe(before, now)


@given(st.data())
def test_many_changes_add_up_to_the_store(data: st.DataObject) -> None:
    """However the changes are batched, the disk matches the store."""
    store, peer = Store(A), Store(B)
    store.track_disk_changes()
    whole = writer.Commit()
    with memory() as connection:
        numbers = OriginTable(connection)

        def write(batch: writer.Commit) -> None:
            for origin, knowledge in batch.origins.items():
                numbers.write(origin, knowledge)
            record_rows.delete_records(connection, numbers, batch.removed_by_origin())
            record_rows.insert_records(connection, numbers, batch.stored.values(), row_codec.ClockOffsets(OFFSET, 64.0))

        for step in range(data.draw(st.integers(1, 12))):
            key = data.draw(st.sampled_from("xy"))
            value = data.draw(st.sampled_from(["1", b"2", None]))
            match data.draw(st.sampled_from(["own", "theirs", "sync", "purge", "absorb", "write"])):
                case "own":
                    store.write(Kind.REGISTER, key, value, step)
                case "theirs":
                    store.merge([peer.write(Kind.REGISTER, key, value, step)], step)
                case "sync":
                    peer.complete_delta(_merged(peer, store, step))
                    store.complete_delta(_merged(store, peer, step))
                case "purge":
                    store.purge(step, 1)
                case "absorb":
                    later = writer.Commit()
                    _take(store, later)
                    if later.ticket:
                        whole.merge(later)
                case _:
                    _take(store, whole)
                    write(whole)
                    whole = writer.Commit()
        _take(store, whole)
        write(whole)
        values, found = record_rows.read_all(connection, numbers, row_codec.ClockOffsets(OFFSET, 64.0))
        known = numbers.read()
    loaded = Store.load(store.origin, store.clock.time, found, known, 0.0, 0.0, values)
    assert contents(loaded) == contents(store)


def _take(store: Store, batch: writer.Commit) -> None:
    changes = store.take_changes()
    if changes is not None:
        batch.add(changes, OFFSET, batch.ticket + 1)


def _merged(into: Store, source: Store, now: float) -> Any:
    delta = source.delta(Digest(into.coverage.copy(), dict(into.floor), into.context, into.fingerprint))
    into.merge(list(delta.records), now)
    into.merge_superseded(list(delta.superseded), now)
    return delta


async def test_waiting_changes_share_one_commit(tmp_path: Path) -> None:
    async with followed(tmp_path / "d") as one:
        held = Held(one.storage)
        one.store.write(Kind.REGISTER, "first", "1", 0)
        first = one.submit()
        await held.in_commit()
        for index in range(50):
            one.store.write(Kind.REGISTER, f"k{index}", "1", 0)
            one.submit()
        held.go_on.set()
        await one.storage.wait_saved(first + 50)
        assert held.sizes == [1, 50]
        await one.storage.wait_saved(first)


async def test_a_ticket_is_saved_only_once_its_commit_is(tmp_path: Path) -> None:
    async with followed(tmp_path / "d") as one:
        held = Held(one.storage)
        one.store.write(Kind.REGISTER, "x", "1", 0)
        waiting = asyncio.ensure_future(one.save())
        await held.in_commit()
        assert not waiting.done()
        held.go_on.set()
        await waiting


async def test_a_commit_rewrites_only_the_origins_that_have_changed(tmp_path, monkeypatch):
    shorten(monkeypatch, writer, "RETRY_INTERVAL", 0.01)
    async with followed(tmp_path / "d") as one:
        one.store.write(Kind.REGISTER, "x", "1", 0)
        await one.save()
        with monkeypatch.context() as broken:
            broken.setattr(OriginTable, "write", lambda *_: 1 / 0)
            one.store.save_promise(one.store.promise._replace(ceiling=5))
            await one.save()
        with monkeypatch.context() as broken:  # the commit succeeds, but is repeated with the next changes
            broken.setattr(Directory, "verify_files", lambda *_: 1 / 0)
            for key in "yz":
                one.store.write(Kind.REGISTER, key, "1", 0)
                with pytest.raises(LocalError):
                    await one.save()
        await until(lambda: not (one.storage.error or one.storage.pending))
        expected = contents(one.store)
    async with followed(tmp_path / "d") as again:
        assert again.contents.origins == expected[1]


async def test_an_unexpected_error_is_reported_and_no_change_is_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shorten(monkeypatch, writer, "RETRY_INTERVAL", 0.01)
    async with followed(tmp_path / "d") as one, asyncio.timeout(DEADLINE):
        with monkeypatch.context() as broken:
            broken.setattr(Commit, "merge", lambda *_: 1 / 0)
            one.store.write(Kind.REGISTER, "x", "1", 0)
            with pytest.raises(LocalError, match="ZeroDivisionError"):
                await one.save()
            assert "ZeroDivisionError" in one.storage.error
        await until(lambda: not one.storage.error)
        assert one.storage.pending == 0


async def test_only_own_writes_delay_what_peers_may_see(tmp_path: Path) -> None:
    async with followed(tmp_path / "d") as one:
        held = Held(one.storage)
        one.store.merge([register("x", "theirs", B)], 0)
        one.submit()
        await held.in_commit()
        await one.storage.wait_own_saved()
        one.store.write(Kind.REGISTER, "x", "ours", 0)
        one.submit()
        with pytest.raises(LocalError, match="until they are on disk: the disk is slow") as caught:
            await one.storage.wait_own_saved(max_wait=0.01)
        assert caught.value.reason is Reason.DISK_FAILED
        held.go_on.set()
        await one.storage.wait_own_saved()


# Crashes


def crash_image(path: Path, target: Path) -> Path:
    """The directory as a crash right now would leave it."""
    return Path(shutil.copytree(path, target))


async def test_after_a_crash_no_sequence_is_reused_and_the_clock_gains_no_lead(tmp_path: Path) -> None:
    async with followed(tmp_path / "d") as one:
        saved = one.store.write(Kind.REGISTER, "x", "saved", 0)
        await one.save()
        memory_only = one.store.write(Kind.REGISTER, "y", "in memory", 0)
        image = crash_image(tmp_path / "d", tmp_path / "image")
    async with followed(image, generation=99) as two:
        assert two.contents.origin == Origin("a", 1)
        assert two.store.coverage == Coverage({Origin("a", 1): 1})  # a peer that covers more reveals a stale copy
        later = two.store.write(Kind.REGISTER, "z", "later", 0)
        assert later.sequence > memory_only.sequence
        assert later.clock == saved.clock + 1
        # Lost writes are covered, so that peers' coverage has no gap. A client that saw one can be told that it is
        # lost.
        assert two.store.coverage.sequence(Origin("a", 1)) == later.sequence
        assert two.store.coverage.has_lost(*memory_only.dot)
        assert not two.store.coverage.has_lost(*later.dot)
        assert two.store.context == {Origin("a", 1): later.sequence}
        assert [record.content for record in two.contents.plain_values] == ["saved"]


async def test_after_many_crashes_in_a_row_the_reserves_still_hold(tmp_path: Path) -> None:
    seen: set[int] = set()
    path = tmp_path / "0"
    for crash in range(1, 5):
        async with followed(path) as one:
            sequence = one.store.write(Kind.REGISTER, "x", "1", 0).sequence
            assert sequence not in seen
            seen.add(sequence)
            path = crash_image(path, tmp_path / str(crash))


async def test_writes_are_rejected_before_they_exceed_the_reserve(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer, "SEQUENCE_RESERVE", 100)
    monkeypatch.setattr(writer, "CLIENT_MARGIN", 10)
    async with followed(tmp_path / "d") as one:
        held = Held(one.storage)
        store, storage = one.store, one.storage

        def write() -> None:
            storage.check_writable(store.origin, store.next_sequence)
            store.write(Kind.REGISTER, "x", "1", 0)
            one.submit()

        for _ in range(90):
            write()
        with pytest.raises(LocalError, match="changes behind, and nothing was changed") as caught:
            write()
        assert caught.value.reason is Reason.DISK_FAILED
        held.go_on.set()
        await storage.wait_saved(storage.ticket)
        write()


async def test_the_reserve_is_renewed_without_delay_when_half_of_it_is_used(tmp_path, monkeypatch):
    monkeypatch.setattr(writer, "SEQUENCE_RESERVE", 100)
    monkeypatch.setattr(writer, "COMMIT_DELAY", 3600.0)
    async with followed(tmp_path / "d") as one:
        before = one.storage.reserve_of(one.store.origin)
        for _ in range(60):
            one.store.write(Kind.REGISTER, "x", "1", 0)
            one.submit()
        await until(lambda: one.storage.reserve_of(one.store.origin) > before)


async def test_a_new_generation_is_persisted(tmp_path: Path) -> None:
    async with followed(tmp_path / "d") as one:
        one.store.write(Kind.REGISTER, "x", "1", 0)
        await one.save()
        one.store.start_generation(7)
        # Immediately: the first write after a start must not be rejected.
        one.storage.check_writable(one.store.origin, 1)
        with pytest.raises(LocalError):
            one.storage.check_writable(one.store.origin, writer.SEQUENCE_RESERVE)
        one.store.write(Kind.REGISTER, "y", "1", 0)
        await one.save()
        one.storage.check_writable(one.store.origin, 1)
    async with followed(tmp_path / "d") as two:
        assert two.contents.origin == Origin("a", 7)
        assert two.store.coverage == Coverage({Origin("a", 1): 1, Origin("a", 7): 1})


# Rejected directories, which must stay unchanged


def open_error(path: Path, cluster: str = "c", node_id: str = "a") -> str:
    """Open a directory that must be rejected, and return the error message."""
    with pytest.raises(ConfigError) as caught:
        Storage(path, cluster, node_id).open(1, OFFSET)
    assert str(path) in str(caught.value)
    assert "\n" not in str(caught.value)
    return str(caught.value)


@pytest.fixture
async def directory(tmp_path: Path) -> Path:
    """A directory whose node has shut down gracefully."""
    async with followed(tmp_path / "d") as one:
        for index in range(2000):
            one.store.write(Kind.REGISTER, f"key {index}", "v" * 50, 0)
        await one.save()
    return tmp_path / "d"


def test_a_path_that_is_a_file_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "f").write_text("mine")
    assert "is a file" in open_error(tmp_path / "f")
    assert "is a file" in open_error(tmp_path / "f" / "below")
    assert (tmp_path / "f").read_text() == "mine"


@pytest.mark.real
def test_an_unwritable_directory_is_rejected(small_disk: Path) -> None:
    subprocess.run(["mount", "-o", "remount,ro", small_disk], check=True)
    assert "read-only file system; choose a directory with free space that this user can write to" in open_error(
        small_disk / "d"
    )
    assert "read-only file system" in open_error(small_disk)


@pytest.mark.real
def test_a_disk_without_space_for_a_database_is_rejected(small_disk: Path) -> None:
    _fill(small_disk)
    message = open_error(small_disk / "d")
    assert "no space left" in message or "full" in message


@pytest.mark.parametrize("left", [0, 1, 50, 5000, 60_000])
def test_a_truncated_database_is_rejected_and_left_unchanged(directory: Path, left: int) -> None:
    database = directory / data_directory.DATABASE
    torn = database.read_bytes()[:left]
    database.write_bytes(torn)
    message = open_error(directory)
    assert "truncated" in message or "damaged" in message or "not a gossip-grpc database" in message
    assert database.read_bytes() == torn
    assert {path.name for path in directory.iterdir()} == {data_directory.DATABASE, data_directory.LOCK}


@pytest.mark.parametrize("page", [0, 1, 3, 20])
def test_a_database_with_a_damaged_page_is_rejected_and_left_unchanged(directory: Path, page: int) -> None:
    database = directory / data_directory.DATABASE
    raw = bytearray(database.read_bytes())
    begin = page * 4096 + (100 if page == 0 else 0)  # behind the header of the file
    raw[begin : begin + 400] = b"\xa5" * 400
    database.write_bytes(raw)
    assert "damaged" in open_error(directory)
    assert database.read_bytes() == raw


def test_a_failing_disk_is_not_reported_as_damage(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_: object) -> int:
        error = sqlite3.OperationalError("disk I/O error")
        error.sqlite_errorname = "SQLITE_IOERR_READ"
        raise error

    monkeypatch.setattr(schema, "version_of", fail)
    message = open_error(directory)
    assert "the disk is failing (SQLITE_IOERR_READ" in message
    assert "damaged" not in message


async def test_no_single_error_of_stat_at_a_start_loses_data(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    real_stat, calls_left = os.stat, 0

    def stat(path, **options):
        nonlocal calls_left
        if str(path).startswith(str(directory)) and (calls_left := calls_left - 1) == 0:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return real_stat(path, **options)

    def count_keys() -> int:
        return sum(kept.record.kind is Kind.REGISTER for kept in backups.read_stored_records(directory))

    monkeypatch.setattr(os, "stat", stat)
    for failing_call in range(1, 50):
        calls_left = failing_call
        with contextlib.suppress(ConfigError):
            async with followed(directory):
                pass
        has_failed, calls_left = calls_left <= 0, 0
        async with followed(directory):
            assert count_keys() == 2000, f"after an error in call {failing_call}"
        if not has_failed:
            break
    assert 5 < failing_call < 49


def test_a_file_system_without_wal_support_is_reported() -> None:
    with pytest.raises(sqlite3.Error, match="journal mode memory instead"):
        connections.connect(Path(":memory:"))  # the one place where every SQLite refuses


@pytest.mark.parametrize(
    ("change", "why"), [("kind = 77", "the checksum"), ("value = CAST(x'ff' AS TEXT)", "Could not decode")]
)
def test_a_row_that_no_version_writes_is_reported_as_damage(directory: Path, change: str, why: str) -> None:
    with contextlib.closing(sqlite3.connect(directory / data_directory.DATABASE)) as connection, connection:
        connection.execute(f"UPDATE records SET {change} WHERE sequence = 1")  # noqa: S608  constants
    assert f"damaged ({why}" in open_error(directory)


def test_a_file_of_another_program_is_rejected(tmp_path: Path) -> None:
    (tmp_path / data_directory.DATABASE).write_text("a text, and longer than the magic of SQLite")
    assert "not a gossip-grpc database" in open_error(tmp_path)
    (tmp_path / data_directory.DATABASE).unlink()
    with contextlib.closing(sqlite3.connect(tmp_path / data_directory.DATABASE)) as connection, connection:
        connection.execute("CREATE TABLE bookmarks (id)")
    before = (tmp_path / data_directory.DATABASE).read_bytes()
    assert "another program's database" in open_error(tmp_path)
    assert (tmp_path / data_directory.DATABASE).read_bytes() == before


def test_a_directory_of_another_node_or_cluster_is_rejected(directory: Path) -> None:
    before = (directory / data_directory.DATABASE).read_bytes()
    assert "node_id 'a', but this node's is 'b'" in open_error(directory, node_id="b")
    assert "cluster 'c', but this node's is 'other'" in open_error(directory, cluster="other")
    assert (directory / data_directory.DATABASE).read_bytes() == before


async def test_an_unused_directory_can_be_taken_by_any_node(tmp_path: Path) -> None:
    async def run(cluster: str, node_id: str) -> list[str]:
        async with Node(config(node_id, cluster=cluster, data_dir=str(tmp_path))) as node:
            await node.wait_ready()
            if cluster == "shop":
                await node.kv.put("k", "v")
            return [member.node_id for member in await node.members()]

    assert await run("default", "a") == ["a"]
    assert await run("shop", "b") == ["b"]
    with pytest.raises(ConfigError, match=r"gossip-grpc restore .* --cluster default"):
        await run("default", "b")


async def test_a_directory_in_use_is_rejected(tmp_path: Path) -> None:
    async with followed(tmp_path / "d"):
        assert "in use by another process (pid" in open_error(tmp_path / "d")
    async with followed(tmp_path / "d"):
        pass


def test_a_newer_format_is_rejected(directory: Path) -> None:
    with contextlib.closing(sqlite3.connect(directory / data_directory.DATABASE)) as connection:
        connection.execute(f"PRAGMA user_version = {schema.DISK_FORMAT + 1}")
    before = (directory / data_directory.DATABASE).read_bytes()
    assert (
        f"has format {schema.DISK_FORMAT + 1}, but this version of gossip-grpc supports only up to {schema.DISK_FORMAT}"
        in open_error(directory)
    )
    assert (directory / data_directory.DATABASE).read_bytes() == before


def test_a_file_without_a_format_is_rejected_as_damaged(directory: Path) -> None:
    with contextlib.closing(sqlite3.connect(directory / data_directory.DATABASE)) as connection:
        connection.execute("PRAGMA user_version = 0")
    assert "damaged (its format is 0)" in open_error(directory)


def test_a_log_without_its_database_is_rejected(directory: Path) -> None:
    (directory / data_directory.DATABASE).unlink()
    (directory / (data_directory.DATABASE + "-wal")).write_bytes(b"what a node wrote last")
    assert "put the database back" in open_error(directory)


async def test_an_older_format_is_migrated_atomically(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    steps: list[int] = []

    def step(number: int, statement: str) -> Any:
        def migrate(connection: sqlite3.Connection) -> None:
            steps.append(number)
            connection.execute(statement)

        return migrate

    newest = schema.DISK_FORMAT + 2
    monkeypatch.setattr(schema, "DISK_FORMAT", newest)
    broken = {newest - 2: step(1, "CREATE TABLE more (id)"), newest - 1: step(2, "no statement")}
    monkeypatch.setattr(migrations, "MIGRATIONS", broken)
    assert "syntax error" in open_error(directory)
    assert _format(directory) == newest - 2
    whole = {newest - 2: step(3, "CREATE TABLE more (id)"), newest - 1: step(4, "INSERT INTO more VALUES (5)")}
    monkeypatch.setattr(migrations, "MIGRATIONS", whole)
    async with followed(directory) as one:
        assert one.contents.origin == Origin("a", 1)
        assert len(one.contents.plain_values) == 2000
    assert steps == [1, 2, 3, 4]
    assert _format(directory) == newest


def _format(directory: Path) -> int:
    with contextlib.closing(sqlite3.connect(directory / data_directory.DATABASE)) as connection:
        return schema.version_of(connection)


async def _wait_recovered(storage: Storage | None) -> None:
    """Wait until a storage's automatic retries succeed."""
    assert storage is not None
    await until(lambda: not storage.error)


def _fill(disk: Path) -> Path:
    """Fill a file system to its last byte."""
    filler = disk / "filler"
    with filler.open("wb", buffering=0) as file, contextlib.suppress(OSError):
        for size in (1 << 16, 1 << 10, 1):
            with contextlib.suppress(OSError):
                while True:
                    file.write(b"\0" * size)
    return filler


# A full disk


@pytest.mark.real
async def test_a_full_disk_stops_writes_until_there_is_space_and_loses_nothing(small_disk: Path) -> None:
    async with (
        asyncio.timeout(DEADLINE),
        Node(config(data_dir=str(small_disk / "d"))) as node,
        contextlib.AsyncExitStack() as stack,
    ):
        await node.kv.put("before", "1")
        other = await stack.enter_async_context(Node(config("b", node)))
        await other.wait_ready()
        filler = _fill(small_disk)
        pending: list[int] = []
        failure: GossipError | None = None
        while failure is None:
            pending.append(len(pending))
            try:
                await node.kv.put(f"k{pending[-1]}", "v" * 5000)
            except GossipError as error:
                failure = error
        assert "in the node's memory, but not yet on its disk" in str(failure)
        assert failure.reason == Reason.NOT_ON_DISK
        with pytest.raises(UnavailableError, match="the disk is full") as caught:
            await node.kv.put("after", "1", durability="memory")
        assert caught.value.reason == Reason.DISK_FAILED
        assert (await node.kv.get(f"k{pending[-1]}")).value == "v" * 5000
        status = await node.status()
        assert "full" in status.storage.error
        assert status.storage.pending_changes
        with pytest.raises(LocalError, match="until they are on disk"):
            await node.driver.disk.wait_own_writes_durable()
        # Peers now get nothing from this node, but it still receives their writes.
        await other.kv.put("theirs", "1")
        async for event in node.kv.watch("theirs"):
            if event.entry is not None:
                break
        await until(lambda: any("the disk is full" in error for _, error in other.driver.errors.list_recent()))
        filler.unlink()
        await _wait_recovered(node.storage)
        await node.kv.put("after", "1")
        await node.driver.disk.wait_own_writes_durable()
        image = crash_image(small_disk / "d", small_disk / "image")
    found = {kept.record.slot for kept in backups.read_stored_records(image) if kept.record.kind is Kind.REGISTER}
    assert found == {"before", "after", "theirs", *(f"k{index}" for index in pending)}


# A directory that disappears


async def _wait_failed(storage: Storage | None, text: str) -> None:
    """Wait until a storage has detected a failure on its own."""
    assert storage is not None
    await until(lambda: text in storage.error)


@pytest.mark.parametrize("fate", ["removed", "replaced"])
async def test_a_node_whose_directory_disappears_rejects_writes_until_it_is_back(tmp_path: Path, fate: str) -> None:
    path, aside = tmp_path / "d", tmp_path / "aside"
    async with asyncio.timeout(DEADLINE), Node(config(data_dir=str(path))) as node:
        await node.kv.put("before", "1")
        path.rename(aside)
        if fate == "replaced":
            shutil.copytree(aside, path)
        with pytest.raises(GossipError, match=f"was {fate} while the node runs") as caught:
            await node.kv.put("after", "1")
        assert caught.value.reason == Reason.NOT_ON_DISK
        await _wait_failed(node.storage, fate)
        with pytest.raises(UnavailableError) as refused_now:
            await node.kv.put("later", "1")
        assert refused_now.value.reason == Reason.DISK_FAILED
        assert fate in (await node.status()).storage.error
        backup = await node.running.write_backup()
        assert {"before", "after"} <= {kept.record.slot for kept in backups.read_stored_records(backup)}
        backup.unlink()
        shutil.rmtree(path, ignore_errors=True)
        aside.rename(path)
        await _wait_recovered(node.storage)
        await node.kv.put("again", "1")
    assert {"before", "after", "again"} <= {kept.record.slot for kept in backups.read_stored_records(path)}


async def test_a_backup_without_a_temporary_directory_says_how_to_fix_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("tempfile.tempdir", "/nowhere")
    async with Node(config()) as node:
        with pytest.raises(LocalError, match="set the node's TMPDIR to a writable directory") as caught:
            await node.running.write_backup()
    assert caught.value.reason == Reason.DISK_FAILED


async def test_an_idle_node_notices_that_its_directory_was_removed_and_that_it_is_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shorten(monkeypatch, writer, "RETRY_INTERVAL", 0.01)
    async with followed(tmp_path / "d") as one:
        (tmp_path / "d").rename(tmp_path / "aside")
        await _wait_failed(one.storage, "removed")
        (tmp_path / "aside").rename(tmp_path / "d")
        await _wait_recovered(one.storage)


@contextlib.contextmanager
def _read_only(path: Path) -> Iterator[None]:
    """Mount the files again: the kernel refuses to change the existing mount while they are open."""
    subprocess.run(["mount", "--bind", path, path], check=True)
    try:
        subprocess.run(["mount", "-o", "remount,bind,ro", path], check=True)
        yield
    finally:
        subprocess.run(["umount", path], check=True)


@pytest.mark.real
async def test_an_idle_node_notices_that_its_disk_has_become_read_only(
    small_disk: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer, "RETRY_INTERVAL", 0.01)
    path = small_disk / "d"
    async with followed(path) as one:
        with _read_only(path):
            await _wait_failed(one.storage, "read-only")
        await _wait_recovered(one.storage)


async def test_peers_are_rejected_only_while_a_failing_disk_has_a_large_backlog(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer, "MAX_PENDING_CHANGES", 2)
    shorten(monkeypatch, writer, "RETRY_INTERVAL", 0.01)
    async with followed(tmp_path / "d") as one:
        with failing_disks():
            one.store.merge([register("x", "1", B)], 0)
            ticket = one.submit()
            with pytest.raises(LocalError, match="disk I/O error"):
                await one.storage.wait_saved(ticket)
            one.storage.check_backlog()
            one.store.merge([register("y", "1", B, 2), register("z", "1", B, 3)], 0)
            last = one.submit()
            with pytest.raises(LocalError, match="waiting for this node's disk"):
                one.storage.check_backlog()
        await _wait_recovered(one.storage)
        await one.storage.wait_saved(last)
        one.storage.check_backlog()
    assert len(list(backups.read_stored_records(tmp_path / "d"))) == 3


# Backups


async def test_a_backup_is_a_consistent_snapshot_of_a_running_node(tmp_path: Path) -> None:
    async with followed(tmp_path / "d") as one:
        for index in range(300):
            one.store.write(Kind.REGISTER, f"k{index}", "1", 0)
        one.submit()
        copying = asyncio.ensure_future(one.storage.backup())
        for index in range(300, 600):
            one.store.write(Kind.REGISTER, f"k{index}", "1", 0)
            one.submit()
            await asyncio.sleep(0)
        copy = await copying
        assert copy.parent == tmp_path / "d"
        found = sorted(kept.record.sequence for kept in backups.read_stored_records(copy))
        assert found == list(range(1, len(found) + 1))
        assert 300 <= len(found) <= 600
        known = backups.inspect(copy).origins
        assert known == {Origin("a", 1): OriginState(len(found))}
        copy.rename(tmp_path / "backup.db")
    head = backups.restore(tmp_path / "backup.db", tmp_path / "r")
    assert head.restored
    async with followed(tmp_path / "r", generation=50) as two:
        assert two.contents.origin == Origin("a", 50)
        assert two.store.coverage == Coverage({Origin("a", 1): len(found)})
        two.store.write(Kind.REGISTER, "x", "1", 0)
        await two.save()
    async with followed(tmp_path / "r", generation=60) as three:
        assert three.contents.origin == Origin("a", 50)  # one new generation is enough


@pytest.mark.real
async def test_a_backup_that_does_not_fit_beside_the_database_goes_to_the_temporary_directory(small_disk: Path) -> None:
    async with Node(config(data_dir=str(small_disk))) as node:
        await node.kv.put("large", bytes(900_000))
        copy = await node.running.write_backup()
        try:
            assert backups.inspect(copy).counts[Kind.REGISTER] == 1
            await node.kv.put("during", bytes(50_000))
        finally:
            copy.unlink()
    assert copy.parent != small_disk


async def test_a_restored_node_never_takes_an_older_generation(tmp_path: Path) -> None:
    async with followed(tmp_path / "d", generation=1000) as one:
        (await one.storage.backup()).rename(tmp_path / "b")
    backups.restore(tmp_path / "b", tmp_path / "r", "other")
    async with followed(tmp_path / "r", "other", generation=5) as two:
        assert two.contents.origin > Origin("other", 1000)


def test_restore_requires_an_intact_backup_and_a_directory_without_a_database(directory: Path, tmp_path: Path) -> None:
    good = tmp_path / "good"
    shutil.copyfile(directory / data_directory.DATABASE, good)
    with pytest.raises(ConfigError, match="is not empty, and was left unchanged"):
        backups.restore(good, directory)
    bad = tmp_path / "bad"
    bad.write_bytes(good.read_bytes()[:9000])
    with pytest.raises(ConfigError, match=r"FILE: .*damaged"):
        backups.restore(bad, tmp_path / "new")
    assert not (tmp_path / "new").exists()
    with pytest.raises(ConfigError, match="is a file"):
        backups.restore(good, good)


async def test_inspecting_a_directory_changes_nothing(directory: Path) -> None:
    before = _bytes(directory)
    found = backups.inspect(directory)
    assert found.counts[Kind.REGISTER] == 2000
    assert found.head.closed
    assert len(list(backups.read_stored_records(directory, "key 19"))) == 111
    assert _bytes(directory) == before
    async with followed(directory) as one:
        one.store.write(Kind.REGISTER, "x", "1", 0)
        await one.save()
        found = backups.inspect(directory)  # while the node runs
        assert found.counts[Kind.REGISTER] == 2001
        assert not found.head.closed


@pytest.mark.real
async def test_a_read_only_snapshot_of_a_killed_nodes_volume_is_readable(small_disk: Path) -> None:
    snapshot = small_disk / "snapshot"
    snapshot.mkdir()
    async with followed(small_disk / "d") as one:
        one.store.write(Kind.REGISTER, "x", "1", 0)
        await one.save()
        for ending in ("", "-wal"):
            shutil.copy(small_disk / "d" / f"{data_directory.DATABASE}{ending}", snapshot)
    with _read_only(snapshot):
        assert backups.inspect(snapshot).counts[Kind.REGISTER] == 1
        assert [kept.record.slot for kept in backups.read_stored_records(snapshot, "x")] == ["x"]
        backups.restore(snapshot / data_directory.DATABASE, small_disk / "new")
    assert backups.inspect(small_disk / "new").counts[Kind.REGISTER] == 1


def _bytes(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir()}


def test_inspect_says_that_there_is_no_state(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="there is no gossip-grpc database"):
        backups.inspect(tmp_path)


async def test_overwrites_do_not_grow_the_file_beyond_its_content(tmp_path: Path) -> None:
    async with followed(tmp_path / "d") as one:
        for turn in range(20):
            for index in range(1000):
                one.store.write(Kind.REGISTER, f"k{index}", f"{turn}" + "v" * 100, 0)
            await one.save()
        assert one.storage.file_bytes < 16 << 20
    assert (tmp_path / "d" / data_directory.DATABASE).stat().st_size < 2 << 20


@pytest.mark.real
def test_two_processes_cannot_share_a_directory(directory: Path) -> None:
    code = (
        "import sys; from gossip_grpc.node.storage.data_directory import Directory; "
        "d = Directory(sys.argv[1]); d.lock(); "
        "print('locked', flush=True); sys.stdin.read()"
    )
    with subprocess.Popen(
        [sys.executable, "-c", code, str(directory)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as other:
        assert other.stdout is not None
        assert other.stdout.readline() == "locked\n"
        assert f"pid {other.pid}" in open_error(directory)
        other.communicate()
    free = Directory(directory)
    free.lock()
    free.unlock()
