"""The marker that tells a database with its log from one without."""

import sqlite3
from contextlib import closing

from gossip_grpc import Node
from gossip_grpc.storage import schema, writer
from gossip_grpc.storage.checkpoints import has_log_marker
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
