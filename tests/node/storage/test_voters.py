"""A node keeps the voters through a restart, unless they may be outdated."""

import sqlite3
from contextlib import closing

import pytest

from gossip_grpc import Config, Node
from gossip_grpc.core.model.records import Origin
from gossip_grpc.core.model.voters import VoterSet

OLDER_RELEASE_RAN = "UPDATE meta SET value = value + 1 WHERE name = 'running_milliseconds'"
RESTORED = "UPDATE meta SET value = 1 WHERE name = 'restored'"
UNSEAL = "INSERT INTO meta VALUES ('clock_reserve', 0)"  # as in each commit of a release without checksums


@pytest.mark.parametrize("change", ["", OLDER_RELEASE_RAN, RESTORED], ids=["restart", "rollback", "restore"])
async def test_absent_voters_count_after_a_restart(tmp_path, change):
    settings = {"node_id": "a", "peer_listen": "127.0.0.1:0", "client_listen": "127.0.0.1:0", "data_dir": str(tmp_path)}
    voters = (VoterSet(1, tuple(Origin(name, 1) for name in "abc")),)
    async with Node(Config(**settings)) as node:
        node.driver.step(lambda _: node.engine.quorum.merge_voters(voters))
    database = next(path for path in tmp_path.iterdir() if path.read_bytes().startswith(b"SQLite"))
    with closing(sqlite3.connect(database, isolation_level=None)) as connection:
        connection.execute(change)
        connection.execute(UNSEAL)
    for _ in range(2):
        async with Node(Config(**settings)) as node:
            assert (await node.status()).sync.has_majority == bool(change)
