"""The marker that tells a database with its log from one without."""

import asyncio
import shutil
import sqlite3
from contextlib import closing

import pytest

from gossip_grpc import Node
from gossip_grpc.errors import ConfigError
from gossip_grpc.node.storage import backups, schema, writer
from gossip_grpc.node.storage.log_marker import has_log_marker
from tests.support.nodes import config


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
    with pytest.raises(ConfigError, match="from an earlier copy"):
        backups.restore(tmp_path / "state.db", tmp_path / "restored")
    (tmp_path / "state.db-wal").unlink()
    backups.restore(tmp_path / "state.db", tmp_path / "restored")
    assert [each.record.content for each in backups.read_stored_records(tmp_path / "restored", "k")] == ["Tuesday"]
