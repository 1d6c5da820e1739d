"""A deleted value is in no later backup, and leaves the database."""

import sqlite3
from contextlib import AsyncExitStack, closing
from pathlib import Path

from gossip_grpc import Node
from gossip_grpc.node.storage import backups, data_directory
from tests.support.nodes import config, settle, until

SECRET = "a line of a private key\n"  # noqa: S105  made up


def has_secret(path: Path) -> bool:
    return SECRET.encode() in path.read_bytes()


async def test_a_deleted_value_leaves_the_database(tmp_path: Path) -> None:
    for step in ("put", "delete"):
        async with Node(config("a", data_dir=str(tmp_path))) as node:
            await (node.kv.put("key", SECRET * 200) if step == "put" else node.kv.delete("key"))
        assert has_secret(tmp_path / data_directory.DATABASE) is (step == "put")


async def test_a_backup_lacks_what_an_older_release_left_in_free_pages(tmp_path: Path) -> None:
    async with Node(config("a", data_dir=str(tmp_path))) as node:
        await node.kv.put("key", "value")
    with closing(sqlite3.connect(database := tmp_path / data_directory.DATABASE, isolation_level=None)) as connection:
        connection.execute("PRAGMA secure_delete = OFF")
        connection.execute("INSERT INTO meta VALUES ('old', ?)", [SECRET * 200])
        connection.execute("DELETE FROM meta WHERE name = 'old'")
    assert has_secret(database)
    assert not has_secret(backups.copy_database(database))


async def test_no_backup_has_a_value_that_another_node_has_deleted(tmp_path: Path) -> None:
    async with AsyncExitStack() as stack:
        nodes: list[Node] = []
        for name in "abc":
            settings = config(name, *nodes[:1], data_dir=str(tmp_path / name), initial_voters=("a", "b", "c"))
            nodes.append(await stack.enter_async_context(Node(settings)))
        await until(lambda: all(node.engine.conditions.rules.has_vote() for node in nodes))
        await nodes[0].kv.put("plain", SECRET * 200)
        await nodes[0].kv.put("expiring", SECRET * 200, ttl=3600)
        await nodes[0].kv.create("conditional", SECRET * 200)
        await settle(*nodes)
        for key in "plain", "expiring", "conditional":
            await nodes[1].kv.delete(key)
        await settle(*nodes)
        store = nodes[2].engine.store
        snapshot = backups.write_snapshot("default", store.snapshot()(), store.wall_offset)
        assert not has_secret(snapshot.move_into(tmp_path))
    for name in "abc":
        backup = backups.copy_database(tmp_path / name / data_directory.DATABASE)
        assert not has_secret(backup)
        backups.restore(backup, tmp_path / f"restored-{name}")
        async with Node(config(name, data_dir=str(tmp_path / f"restored-{name}"), bootstrap_window=0)) as node:
            assert await node.kv.get("expiring", default=None) is None


async def test_an_emptied_record_of_a_backup_keeps_its_rank(tmp_path: Path) -> None:
    async with Node(config("a")) as node:
        await node.kv.put("session", "0", ttl=1800)
        await node.kv.update("session", lambda value: value + 1, default=0)
        await node.kv.touch("session", ttl=2000)
        store = node.engine.store
        backup = backups.write_snapshot("default", store.snapshot()(), store.wall_offset).move_into(tmp_path)
    backups.restore(backup, tmp_path / "restored")
    async with Node(config("a", data_dir=str(tmp_path / "restored"))) as node:
        await node.kv.update("session", lambda value: value + 1, default=0)
        assert (await node.kv.get("session")).value == "2"
