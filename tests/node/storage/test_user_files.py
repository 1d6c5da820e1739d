"""Nodes and commands change only files that they created, and follow symbolic links as SQLite does."""

import asyncio
import os
import shutil
import stat
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from gossip_grpc import Node
from gossip_grpc.cli.root import root
from gossip_grpc.errors import ConfigError
from gossip_grpc.node.storage import backups
from tests.support.nodes import config

KEYS = [f"key/{number}" for number in range(20)]


@pytest.fixture
async def running(tmp_path: Path) -> AsyncIterator[Node]:
    """A node whose acknowledged writes are still in the write-ahead log."""
    async with Node(config(data_dir=str(tmp_path / "data"))) as node:
        for key in KEYS:
            await node.kv.put(key, "value")
        yield node


@pytest.fixture
def synced(monkeypatch: pytest.MonkeyPatch) -> dict[Path, set[str]]:
    """Each directory that was synced, with its entries at that time."""
    found: dict[Path, set[str]] = {}
    fsync = os.fsync

    def record(number: int) -> None:
        if (path := Path(f"/proc/self/fd/{number}").readlink()).is_dir():
            found[path] = {entry.name for entry in path.iterdir()}
        fsync(number)

    monkeypatch.setattr(os, "fsync", record)
    return found


async def run(*args: object) -> Result:
    return await asyncio.to_thread(CliRunner().invoke, root, list(map(str, args)))


async def stored_keys(directory: Path) -> set[str]:
    async with Node(config(data_dir=str(directory))) as node:
        return {entry.key async for entry in node.kv.list()}


async def test_a_start_leaves_the_files_of_the_user_unchanged(tmp_path: Path) -> None:
    names = ["cluster.key.new", "backup.new.db", "backup-20261226.new", "state.db.new", "lock", ".gossip-grpc-a.tmp"]
    for name in names:
        (tmp_path / name).write_text("mine")
    (tmp_path / "certs.new").mkdir()
    await stored_keys(tmp_path)
    assert {name: (tmp_path / name).read_text() for name in names} == dict.fromkeys(names, "mine")
    assert (tmp_path / "certs.new").is_dir()


async def test_a_start_deletes_the_copy_of_an_interrupted_backup(tmp_path: Path) -> None:
    await stored_keys(tmp_path)
    copy = backups.copy_database(tmp_path / "state.db")
    await stored_keys(tmp_path)
    assert not copy.exists()


async def test_a_link_to_a_missing_database_is_not_replaced(tmp_path: Path) -> None:
    (tmp_path / "state.db").symlink_to(tmp_path / "unmounted" / "state.db")
    with pytest.raises(ConfigError, match="symbolic link"):
        await stored_keys(tmp_path)
    assert (tmp_path / "state.db").is_symlink()


async def test_a_node_writes_to_a_database_behind_a_link(tmp_path: Path) -> None:
    await stored_keys(tmp_path / "volume")
    (tmp_path / "state.db").symlink_to(tmp_path / "volume" / "state.db")
    async with Node(config(data_dir=str(tmp_path))) as node:
        await node.kv.put("key", "value")
    assert await stored_keys(tmp_path / "volume") == {"key"}


@pytest.mark.usefixtures("running")
async def test_restore_and_inspect_read_the_write_ahead_log_through_a_link(tmp_path: Path) -> None:
    link = tmp_path / "latest.db"
    link.symlink_to("data/state.db")
    assert (await run("inspect", link, "--prefix", "key/")).output.count("key/") == len(KEYS)
    assert (await run("restore", link, "--data-dir", tmp_path / "new", "--cluster", "other")).exit_code == 0
    assert (await run("inspect", tmp_path / "new", "--prefix", "key/")).output.count("key/") == len(KEYS)


async def test_backup_and_restore_sync_the_names_that_they_create(
    running: Node, tmp_path: Path, synced: dict[Path, set[str]]
) -> None:
    await run("backup", tmp_path / "monday.db", "--address", running.client_address)
    assert "monday.db" in synced[tmp_path]
    await run("restore", tmp_path / "monday.db", "--data-dir", tmp_path / "a" / "b")
    assert "a" in synced[tmp_path]
    assert synced[tmp_path / "a"] == {"b"}
    assert synced[tmp_path / "a" / "b"] == {"state.db"}


async def test_backup_replaces_no_pipe_open_database_or_dangling_link(running: Node, tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "link").symlink_to("nowhere")
    inode = (tmp_path / "data/state.db").stat().st_ino
    for name, *flags in (("pipe", "--force"), ("data/state.db", "--force"), ("link",)):
        assert (await run("backup", tmp_path / name, *flags, "--address", running.client_address)).exit_code == 2
    assert stat.S_ISFIFO((tmp_path / "pipe").stat().st_mode)
    assert (tmp_path / "link").is_symlink()
    assert (tmp_path / "data/state.db").stat().st_ino == inode


async def test_a_forced_backup_replaces_the_target_of_a_link(running: Node, tmp_path: Path) -> None:
    (tmp_path / "monday.db").write_text("old")
    for name, target, code in (("latest", "monday.db", 0), ("live", "data/state.db", 2)):
        (tmp_path / name).symlink_to(target)
        assert (await run("backup", tmp_path / name, "--force", "--address", running.client_address)).exit_code == code
        assert (tmp_path / name).is_symlink()
    assert backups.inspect(tmp_path / "monday.db").head.node_id == "a"


async def test_the_advice_for_a_truncated_backup_is_to_use_another(running: Node, tmp_path: Path) -> None:
    backup = tmp_path / "monday.db"
    await run("backup", backup, "--address", running.client_address)
    os.truncate(backup, 5000)
    for result in (await run("restore", backup, "--data-dir", tmp_path / "new"), await run("inspect", backup)):
        assert result.output.endswith("; copy the backup again, or use another one\n")


@pytest.mark.usefixtures("running")
async def test_config_check_rejects_a_database_that_the_node_would_reject(tmp_path: Path) -> None:
    (tmp_path / "state.db").write_text("junk" * 999)
    for directory, node_id, code, expected in (
        (tmp_path, "a", 2, "is not a gossip-grpc database"),
        (tmp_path / "data", "b", 2, "belongs to node_id 'a'"),
        (tmp_path / "data", "a", 0, "OK"),
        (tmp_path / "new", "a", 0, "OK"),
    ):
        result = await run("config", "check", "--data-dir", directory, "--node-id", node_id)
        assert (result.exit_code, expected in result.output) == (code, True), result.output
    assert not (tmp_path / "new").exists()


async def test_config_check_warns_if_the_live_data_fills_the_memory_limit(running: Node, tmp_path: Path) -> None:
    async def check(limit: int) -> str:
        (file := tmp_path / "node.toml").write_text(f"max_data_bytes = {limit}")
        result = await run("config", "check", "--config", file, "--data-dir", tmp_path / "data", "--node-id", "a")
        assert (result.exit_code, result.stdout) == (0, "OK\n"), result.output  # a full node starts
        return result.stderr

    large = {f"large/{number}": "v" * 1_000 for number in range(1_000)}
    await running.kv.put_many(large)
    await running.set.add("set", *map(str, range(100)))
    await running.counter.add("counter")
    used = (await running.status()).limits["max_data_bytes"].used
    assert used is not None
    assert f"takes about {used / 2**20:.1f} MiB of memory, and max_data_bytes is 1.0 MiB" in await check(1 << 20)
    assert not await check(2 * used)
    await asyncio.gather(*map(running.kv.delete, large))
    assert not await check(used // 4)  # tombstones yield


@pytest.mark.parametrize(
    ("free", "free_elsewhere", "is_beside"),
    [(10**12, 10**13, True), (10**6, 10**13, False), (10**6, 0, True), (1, 0, False)],
)
async def test_a_backup_is_prepared_where_it_leaves_room_for_writes(
    tmp_path, monkeypatch, free, free_elsewhere, is_beside
):
    await stored_keys(tmp_path)
    usage = shutil.disk_usage(tmp_path)
    monkeypatch.setattr(
        shutil, "disk_usage", lambda path: usage._replace(free=free if path == tmp_path else free_elsewhere)
    )
    copy = backups.copy_database(tmp_path / "state.db")
    copy.unlink()
    assert (copy.parent == tmp_path) == is_beside
