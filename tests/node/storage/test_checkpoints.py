"""The marker that tells a database with its log from one without."""

import asyncio
import shutil
import sqlite3
from contextlib import closing

import pytest

from gossip_grpc import Node
from gossip_grpc.errors import ConfigError
from gossip_grpc.node.storage import backups, checkpoints, schema, writer
from gossip_grpc.node.storage.log_marker import has_log_marker
from tests.support.nodes import config, copy_running_directory


async def test_the_marker_lasts_until_an_older_release_starts_on_the_database(tmp_path, monkeypatch):
    with closing(sqlite3.connect(":memory:")) as copy:
        async with Node(config(data_dir=str(tmp_path))) as node:
            monkeypatch.setattr(writer, "SEQUENCE_RESERVE", 3 * writer.SEQUENCE_RESERVE)  # the next commit raises it
            await node.kv.put("k", "v")
            with closing(sqlite3.connect(tmp_path / "state.db")) as database:
                database.backup(copy)
        assert has_log_marker(copy)
        head = schema.read_head(copy)
        schema.write_head(copy, head._replace(sequence_reserve=head.sequence_reserve + 20))  # as 0.9.0 starts
        assert not has_log_marker(copy)


def looks_complete_without_log(database):
    with closing(sqlite3.connect(f"{database.as_uri()}?immutable=1", uri=True)) as bare:
        return has_log_marker(bare)


@pytest.mark.parametrize("has_reader", [False, True])
@pytest.mark.parametrize("mode", ["PASSIVE", "TRUNCATE"])
async def test_another_programs_checkpoint_leaves_no_marker_in_a_database_that_lacks_writes(tmp_path, mode, has_reader):
    async with Node(config(data_dir=str(tmp_path))) as node:
        with closing(sqlite3.connect(database := tmp_path / "state.db", isolation_level=None)) as other:
            for number in range(3):
                other.execute(f"PRAGMA wal_checkpoint({mode})").fetchall()
                if has_reader:
                    other.execute("BEGIN")
                    has_log_marker(other)
                    await node.kv.put("during the read", "v")
                    other.execute("COMMIT")
                await node.kv.put(f"later/{number}", "v")
                assert (looks_complete_without_log(database), has_log_marker(other)) == (False, True)


async def test_a_log_that_an_earlier_copy_has_left_is_rejected(tmp_path):
    async with Node(config(data_dir=str(source := tmp_path / "node"))) as node:
        await node.kv.put("k", "Monday")
        shutil.copy(source / "state.db-wal", tmp_path)
        await asyncio.sleep(0.01)  # a commit has its time in milliseconds
        await node.kv.put("k", "Tuesday")
    shutil.copy(source / "state.db", tmp_path)  # a stopped node has no log
    with pytest.raises(ConfigError, match="from another copy"):
        backups.restore(tmp_path / "state.db", tmp_path / "restored")
    (tmp_path / "state.db-wal").unlink()
    backups.restore(tmp_path / "state.db", tmp_path / "restored")
    assert [each.record.content for each in backups.read_stored_records(tmp_path / "restored", "k")] == ["Tuesday"]


async def expect_a_foreign_log(directory, value):
    """Everything rejects the directory and leaves it unchanged, and the advice recovers the database's value."""
    settings = config(node_id="a", data_dir=str(directory))
    before = {path.name: path.read_bytes() for path in directory.glob("state.db*")}
    with pytest.raises(ConfigError, match="from another copy"):
        backups.check_directory(directory, settings.cluster, "a")
    with pytest.raises(ConfigError, match="from another copy"):
        backups.inspect(directory)
    with pytest.raises(ConfigError, match="from another copy"):
        async with Node(settings):
            pass
    assert {path.name: path.read_bytes() for path in directory.glob("state.db*")} == before
    (directory / "state.db-wal").unlink()
    async with Node(settings) as node:
        assert (await node.kv.get("k")).value == value


@pytest.mark.parametrize("other_keys", [0, 100])
async def test_a_node_does_not_start_with_the_log_of_an_earlier_copy(tmp_path, other_keys):
    source, target = tmp_path / "source", tmp_path / "target"
    async with Node(config(node_id="a", data_dir=str(source))) as node:
        await node.kv.put("k", "Monday")
        shutil.copytree(source, target)  # to shorten the outage of a move
        await asyncio.sleep(0.01)
        for key in ("k", *map(str, range(other_keys))):
            await node.kv.put(key, "Tuesday")
    shutil.copytree(source, target, dirs_exist_ok=True)
    await expect_a_foreign_log(target, "Tuesday")


async def test_a_node_does_not_start_with_the_log_of_a_later_copy(tmp_path):
    source, saved, killed = tmp_path / "source", tmp_path / "saved", tmp_path / "killed"
    for day, copy in (("Monday", saved), ("Tuesday", tmp_path / "unused")):
        async with Node(config(node_id="a", data_dir=str(source))) as node:
            await asyncio.sleep(0.01)
            await node.kv.put("k", day)
        shutil.copytree(source, copy)
    async with Node(config(node_id="a", data_dir=str(source))):
        shutil.copytree(source, killed)
    shutil.copytree(saved, killed, dirs_exist_ok=True)
    await expect_a_foreign_log(killed, "Monday")


async def test_a_node_starts_after_a_kill_while_a_reader_has_held_its_checkpoints_back(tmp_path, monkeypatch):
    monkeypatch.setattr(checkpoints, "CHECKPOINT_BYTES", 1)
    source, killed = tmp_path / "source", tmp_path / "killed"
    async with Node(config(node_id="a", data_dir=str(source))) as node:
        await asyncio.sleep(0.01)
        await node.kv.put("k", "Monday")
        with closing(sqlite3.connect(source / "state.db", isolation_level=None)) as reader:
            reader.execute("BEGIN")
            has_log_marker(reader)
            await asyncio.sleep(0.01)
            await node.kv.put("k", "Tuesday")
            copy_running_directory(source, killed)
    async with Node(config(node_id="a", data_dir=str(killed))) as node:
        assert (await node.kv.get("k")).value == "Tuesday"
