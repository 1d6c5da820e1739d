"""A flipped bit in a database, its log, a backup or a journal is either reported, or changes nothing that is read."""

import random
import shutil
import sqlite3
import time
from contextlib import closing
from functools import partialmethod
from itertools import pairwise

import pytest

from gossip_grpc import Node
from gossip_grpc.client import Item
from gossip_grpc.errors import ConfigError
from gossip_grpc.node.storage import backups, connections, data_directory, integrity, log_frames
from gossip_grpc.node.storage.checksums import checksum_of, record_checksums
from gossip_grpc.node.storage.confirmations import write_confirmations
from gossip_grpc.node.storage.journal import Journal, JournalError, Row, Selection
from gossip_grpc.node.storage.log_marker import remove_log_marker
from gossip_grpc.node.storage.writer import Storage
from tests.support.nodes import config, copy_running_directory
from tests.support.processes import DEADLINE

FLIPS = [40, pytest.param(1_500, marks=pytest.mark.long)]


@pytest.fixture
async def stored(tmp_path):
    """The folders `stopped` and `killed`, and `backup.db`, with every kind of data."""
    async with Node(config("a", data_dir=str(tmp_path / "stopped"))) as node:
        await node.kv.put_many({f"key/{number}": f"account {number}" for number in range(40)})
        await node.kv.put_many([Item(f"ttl/{number}", bytes([number]), 3600) for number in range(20)])
        await node.kv.put_many({"large": "x" * 3_000, "empty": ""})
        await node.kv.delete("key/0")
        await node.counter.add("stock", 7)
        await node.set.add("admins", "ann")
        shutil.copytree(tmp_path / "stopped", tmp_path / "killed", ignore=shutil.ignore_patterns("*-shm", "lock"))
    shutil.move(backups.copy_database(tmp_path / "stopped" / data_directory.DATABASE), tmp_path / "backup.db")
    return tmp_path


def flipped(content, count, end=None):
    """Yield copies with one flipped bit each. Unused space is all zeros, and is mostly left out."""
    rng = random.Random(2)
    offsets = [offset for offset in range(end or len(content)) if any(content[max(offset - 4, 0) : offset + 4])]
    for offset in rng.choices(offsets, k=count):
        yield content[:offset] + bytes([content[offset] ^ 1 << rng.randrange(8)]) + content[offset + 1 :]


async def load(directory):
    """Return all that a starting node reads from its directory."""
    storage = Storage(directory, "default", "a")
    state = storage.open(1, 0.0)
    await storage.close()
    return state, storage.voters, storage.promise, storage.confirmations, storage.event_horizon


def execute(directory, script):
    with closing(sqlite3.connect(directory / data_directory.DATABASE)) as connection:
        connection.executescript(script)


@pytest.mark.parametrize("flips", FLIPS)
async def test_a_node_loads_its_exact_state_or_does_not_start(stored, flips):
    directory = stored / "stopped"
    expected, rejected = await load(directory), 0
    for content in flipped((directory / data_directory.DATABASE).read_bytes(), flips):
        (directory / data_directory.DATABASE).write_bytes(content)
        try:
            assert await load(directory) == expected
        except ConfigError:
            rejected += 1
    assert rejected > flips // 3


@pytest.mark.parametrize("flips", FLIPS)
async def test_a_backup_has_its_exact_records_or_is_rejected(stored, flips):
    backup = stored / "backup.db"

    def read():
        return backups.inspect(backup), list(backups.read_stored_records(backup))

    expected, rejected = read(), 0
    for content in flipped(backup.read_bytes(), flips):
        backup.write_bytes(content)
        try:
            assert read() == expected
        except ConfigError:
            rejected += 1
    assert rejected > flips // 3


async def test_the_error_for_a_changed_value_names_the_remedy(stored):
    for path in (stored / "backup.db", stored / "stopped" / data_directory.DATABASE):
        path.write_bytes(path.read_bytes().replace(b"account 17", b"account 57"))
    with pytest.raises(ConfigError, match=r"is damaged \(the checksum of a record.*syncs its state from its peers"):
        await load(stored / "stopped")
    with pytest.raises(ConfigError, match=r"is damaged .*copy the backup again"):
        backups.restore(stored / "backup.db", stored / "new")
    assert not (stored / "new").exists()


async def test_damage_before_the_last_commit_of_a_log_is_reported(stored):
    log = connections.wal_path(stored / "killed" / data_directory.DATABASE)
    content = log.read_bytes()
    for damaged in flipped(content, 40, end=len(content) // 2):
        log.write_bytes(damaged)
        with pytest.raises(ConfigError, match="db-wal has a wrong checksum"):
            await load(stored / "killed")
    with pytest.raises(ConfigError, match="db-wal has a wrong checksum"):
        backups.restore(stored / "killed" / data_directory.DATABASE, stored / "new")
    connections.wal_path(stored / "killed" / data_directory.DATABASE, "-shm").unlink(missing_ok=True)
    with pytest.raises(ConfigError, match="db-wal has a wrong checksum"):
        backups.check_directory(stored / "killed", "default", "a")
    for path in (stored / "killed", stored / "killed" / data_directory.DATABASE):
        with pytest.raises(ConfigError, match="db-wal has a wrong checksum"):
            backups.inspect(path)


def test_the_check_of_a_configuration_misses_a_database_as_the_start_does(stored):
    (database := stored / "killed" / data_directory.DATABASE).unlink()
    with pytest.raises(ConfigError, match=r"its state\.db is missing"):
        backups.check_directory(stored / "killed", "default", "a")
    database.symlink_to(stored / "unmounted")
    with pytest.raises(ConfigError, match="which does not exist"):
        backups.check_directory(stored / "killed", "default", "a")


def test_commits_that_overtake_the_check_of_a_log_are_no_damage(tmp_path, monkeypatch):
    log, commits = tmp_path / "log", list_commits_in_a_reused_log(tmp_path, 1)
    log.write_bytes(commits[0][0])
    read_frames = log_frames._read_frames  # noqa: SLF001  only here can a test commit at the right moment

    def commit_after_the_end(file, header):
        for is_intact, ends_commit in read_frames(file, header):
            if not is_intact:
                log.write_bytes(commits[-1][1])
            yield is_intact, ends_commit

    monkeypatch.setattr(log_frames, "_read_frames", commit_after_the_end)
    monkeypatch.setattr(type(log), "open", partialmethod(type(log).open, buffering=0))
    log_frames.verify_log(log)


async def test_a_commit_that_a_crash_has_cut_short_is_no_damage(stored):
    log = connections.wal_path(stored / "killed" / data_directory.DATABASE)
    content = log.read_bytes()
    for torn in (content[:-700], content[:-1_500] + bytes(300) + content[-1_200:], bytes(4_096), b""):
        log.write_bytes(torn)
        log_frames.verify_log(log)


def list_commits_in_a_reused_log(directory, skipped):
    """Return the log before and after each commit of four pages. They replace frames that all ended a commit."""
    log, states = directory / "reused.db-wal", []
    with closing(sqlite3.connect(directory / "reused.db", isolation_level=None)) as connection:
        connection.executescript("PRAGMA page_size = 1024; PRAGMA journal_mode = WAL; PRAGMA synchronous = OFF")
        connection.execute("CREATE TABLE pages AS SELECT randomblob(900) AS value FROM (VALUES (1), (2), (3), (4))")
        for count in (70, skipped):
            connection.execute("PRAGMA wal_checkpoint").fetchall()
            for _ in range(count):
                connection.execute("UPDATE pages SET value = randomblob(900) WHERE rowid = 1")
        for _ in range(17):
            states.append(log.read_bytes())
            connection.execute("UPDATE pages SET value = randomblob(900)")
    return list(pairwise(states))


@pytest.mark.parametrize("skipped", [1, 2, 3, 4])
def test_a_lost_sector_is_damage_only_if_a_later_commit_follows(tmp_path, skipped):
    log, commits = tmp_path / "log", list_commits_in_a_reused_log(tmp_path, skipped)
    for before, after in commits:
        for start in range(0, len(after), 512):
            if (lost := before[start : start + 512]) != after[start : start + 512]:
                log.write_bytes(after[:start] + lost + after[start + 512 :])
                log_frames.verify_log(log)
    for number, (_, after) in enumerate(commits[1:], start=1):
        end = 32 + (skipped + 4 * number) * (24 + 1024)  # of the previous commit
        log.write_bytes(after[: end - 8] + bytes(8) + after[end:])
        with pytest.raises(ValueError, match="wrong checksum"):
            log_frames.verify_log(log)


@pytest.fixture
def killed(tmp_path):
    """A killed node's directory, with the log and its index as they were before and after the last commit."""
    directory = data_directory.Directory(tmp_path / "running")
    directory.lock()
    with closing(directory.open("default", "a", 1)) as connection:
        states = []
        for text in ("earlier", "last"):
            connection.execute("BEGIN")
            write_confirmations(connection, text)
            connection.execute("COMMIT")
            states.append((directory.log.read_bytes(), connections.wal_path(directory.database, "-shm").read_bytes()))
        shutil.copytree(directory.path, tmp_path / "killed")
    directory.unlock()

    def arrange(log, index):
        connections.wal_path(tmp_path / "killed" / data_directory.DATABASE).write_bytes(log)
        connections.wal_path(tmp_path / "killed" / data_directory.DATABASE, "-shm").write_bytes(index)
        return tmp_path / "killed"

    return arrange, *states


async def test_damage_to_the_last_commit_of_a_log_is_reported(killed):
    arrange, (earlier, _), (log, index) = killed
    flips = [earlier + last for last in flipped(log[len(earlier) :], 20)]
    for damaged in (*flips, earlier, log[:-700], log[:-700] + bytes(700), bytes(len(log)), b""):
        with pytest.raises(ConfigError, match="has lost acknowledged writes"):
            await load(arrange(damaged, index))
    assert (await load(arrange(log, index)))[3] == "last"


async def test_reading_a_directory_neither_overlooks_nor_hides_a_lost_commit(killed, tmp_path):
    arrange, (earlier, _), (_, index) = killed
    directory, warnings = arrange(earlier, index), []
    backups.restore(directory / data_directory.DATABASE, tmp_path / "new", warn=warnings.append)
    assert "lacks its last writes" in warnings[0]
    assert (await load(tmp_path / "new"))[3] == "earlier"
    with pytest.raises(ConfigError, match="has lost acknowledged writes"):
        backups.check_directory(directory, "default", "a")
    with pytest.raises(ConfigError, match="has lost acknowledged writes"):
        backups.inspect(directory)


@pytest.mark.parametrize("left", [None, b""], ids=["deleted", "emptied"])
async def test_a_killed_node_does_not_start_without_its_log(stored, left):
    directory = stored / "killed"
    log = connections.wal_path(directory / data_directory.DATABASE)
    content = log.read_bytes()
    log.unlink() if left is None else log.write_bytes(left)
    with pytest.raises(ConfigError, match="lacks its last writes"):
        await load(directory)
    with pytest.raises(ConfigError, match="lacks its last writes"):
        backups.check_directory(directory, "default", "a")
    with pytest.raises(ConfigError, match="lacks its last writes"):
        backups.inspect(directory)
    backups.restore(directory / data_directory.DATABASE, stored / "new", allow_missing_log=True)
    for _ in range(2):
        await load(stored / "new")
    log.write_bytes(content)
    async with Node(config("a", data_dir=str(directory))) as node:
        assert (await node.kv.get("key/1")).value == "account 1"


async def test_a_start_that_fails_after_a_kill_during_a_checkpoint_can_be_repeated(stored):
    with closing(connections.connect(stored / "killed" / data_directory.DATABASE)) as connection:
        remove_log_marker(connection)
        copy_running_directory(stored / "killed", stored / "unmarked")
    await load(stored / "unmarked")
    assert not connections.wal_path(stored / "unmarked" / data_directory.DATABASE).exists()
    async with Node(config("a", data_dir=str(stored / "unmarked"))) as node:
        assert (await node.kv.get("key/1")).value == "account 1"


async def test_a_node_starts_after_a_torn_commit_with_any_index_that_a_crash_can_leave(killed):
    arrange, (_, earlier), (log, later) = killed
    of_another_log = later.replace(log[16:24], bytes(8))
    database = arrange(log, later) / data_directory.DATABASE
    content = database.read_bytes()
    for index in (earlier, later[:48] + earlier[48:], of_another_log, bytes(len(later)), later[:3], b""):
        database.write_bytes(content)
        assert (await load(arrange(log[:-700], index)))[3] == "earlier"


async def test_a_node_starts_after_a_crash_between_the_header_of_its_log_and_the_first_frame(stored):
    directory = stored / "stopped"
    database = directory / data_directory.DATABASE
    connections.wal_path(database).write_bytes(
        connections.wal_path(stored / "killed" / data_directory.DATABASE).read_bytes()[:32]
    )
    connections.wal_path(database, "-shm").write_bytes(bytes(32_768))
    backups.check_directory(directory, config("a").cluster, "a")
    backups.restore(database, stored / "restored")
    async with Node(config("a", data_dir=str(directory))) as node:
        assert (await node.kv.get("key/1")).value == "account 1"


@pytest.mark.parametrize("offset", [0, 3, 8])
async def test_a_log_with_a_damaged_header_is_reported_and_can_be_left_out(stored, offset):
    database = stored / "killed" / data_directory.DATABASE
    content = bytearray(connections.wal_path(database).read_bytes())
    content[offset] ^= 0x10
    connections.wal_path(database).write_bytes(content)
    connections.wal_path(database, "-shm").write_bytes(bytes(32_768))
    with pytest.raises(ConfigError, match="has a wrong checksum"):
        await load(stored / "killed")
    with pytest.raises(ConfigError, match="--without-log"):
        backups.inspect(stored / "killed")
    with pytest.raises(ConfigError, match="--without-log"):
        backups.restore(database, stored / "restored")
    backups.restore(database, stored / "restored", allow_missing_log=True)


ROLLBACK = """
REPLACE INTO records (origin, sequence, kind, area, clock, key, value)
    SELECT origin, sequence, kind, area, clock, key, 'rewritten' FROM records WHERE key = 'key/1';
UPDATE origins SET floor = floor + 1;
REPLACE INTO meta VALUES ('clock_reserve', 5), ('sequence_reserve', 1000), ('confirmations', '[[], []]');
"""
"""What a release without checksums does to a database that has them."""


async def test_rows_from_a_rollback_are_accepted_and_get_checksums(stored):
    directory = stored / "stopped"
    execute(directory, ROLLBACK)
    backups.restore(directory / data_directory.DATABASE, stored / "restored")
    for each in (directory, directory, stored / "restored"):
        assert "rewritten" in [record.content for record in (await load(each))[0].plain_values]
    execute(directory, "UPDATE records SET value = 'sewritten' WHERE key = 'key/1'")
    with pytest.raises(ConfigError, match="checksum of a record"):
        await load(directory)


async def test_rows_that_a_rollback_has_not_rewritten_are_still_verified(stored):
    execute(stored / "stopped", ROLLBACK)
    execute(stored / "stopped", "UPDATE records SET value = 'other' WHERE key = 'key/2'")
    with pytest.raises(ConfigError, match="checksum of a record"):
        backups.inspect(stored / "stopped")
    with pytest.raises(ConfigError, match="checksum of a record"):
        await load(stored / "stopped")


async def test_a_database_gets_its_checksums_in_several_commits(stored, monkeypatch):
    execute(stored / "stopped", "UPDATE records SET checksum = NULL; REPLACE INTO meta VALUES ('clock_reserve', 5)")
    monkeypatch.setattr(integrity, "BATCH_SIZE", 7)
    assert len((await load(stored / "stopped"))[0].plain_values) == 41


def test_the_checksums_of_stored_rows_never_change():
    columns = {"key": ["k", "é"], "value": [b"v", None], "timer_end": [1.5, 2], "first": [-1, b"\x01" * 16]}
    assert record_checksums({"origin": 1}, columns) == [1913217984, 1491042981]
    assert checksum_of(1, "é", "[]") == 784903820


def read_journal(path, rows=()):
    journal = Journal(path, max_bytes=1 << 20, retention=3600, position="same", node_id="a")
    try:
        for row in rows:
            journal.append(row)
        return journal.read(Selection("k", False, True, 0.0, ("", b""), b"\x00", 1_000, 1 << 30)).result(DEADLINE)
    finally:
        journal.close("same").result(DEADLINE)


@pytest.mark.real
@pytest.mark.parametrize("flips", FLIPS)
def test_a_journal_returns_its_exact_rows_or_reports_the_loss(tmp_path, flips):
    path = tmp_path / "history.db"
    rows = [Row("k", bytes([number]), time.time(), True, b"author", b"version", b"value" * 9) for number in range(30)]
    expected, reported = read_journal(path, rows), 0
    assert expected.rows == rows
    for content in flipped(path.read_bytes(), flips):
        path.write_bytes(content)
        try:
            assert read_journal(path) == expected
        except JournalError:
            reported += 1
    assert reported > flips // 3


@pytest.mark.real
def test_a_journal_notices_a_row_that_is_no_longer_marked_as_displaced(tmp_path):
    path = tmp_path / "history.db"
    read_journal(path, [Row("k", b"\0", time.time(), True, b"author", b"version", b"value")])
    types = b"\x0f\x0e\x07"  # of the columns before it. SQLite stores 1 as the type 9, and 0 as 8
    content = path.read_bytes()
    assert content.count(types + b"\x09") == 1
    path.write_bytes(content.replace(types + b"\x09", types + b"\x08"))
    with pytest.raises(JournalError):
        read_journal(path)


async def test_a_node_names_the_sqlite_that_it_needs(tmp_path, monkeypatch):
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 24, 0))
    for settings in ({"data_dir": str(tmp_path)}, {"history_prefixes": "*"}):
        with pytest.raises(ConfigError, match=r"needs SQLite 3\.25 or newer"):
            await Node(config(**settings)).start()
