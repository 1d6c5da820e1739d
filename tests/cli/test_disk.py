"""The storage commands, with a real node: backup, restore, inspect, and --durability."""

import asyncio
import io
import json
import sqlite3
import sys
import tarfile
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import closing
from pathlib import Path
from unittest.mock import ANY

import pytest
from click.testing import CliRunner, Result

from gossip_grpc import Node
from gossip_grpc.cli.root import root
from tests.support.nodes import config
from tests.support.processes import DEADLINE

Run = Callable[..., Awaitable[Result]]


@pytest.fixture
async def disk(tmp_path: Path) -> AsyncIterator[Node]:
    """A node with a data directory, `data`, and some content."""
    async with Node(config(data_dir=str(tmp_path / "data"))) as node:
        await node.kv.put("greeting", "hello")
        await node.kv.put("logo", b"\x00\xff")
        await node.kv.put("gone", "1")
        await node.kv.delete("gone")
        await node.counter.add("hits", 5)
        await node.set.add("fruit", "apple")
        yield node


@pytest.fixture
async def memory() -> AsyncIterator[Node]:
    """A node without a data directory."""
    async with Node(config("m")) as node:
        yield node


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Run:
    monkeypatch.chdir(tmp_path)

    async def run(*args: str, at: Node | None = None, code: int = 0) -> Result:
        env = {"GOSSIP_ADDRESS": at.client_address if at else None}
        result = await asyncio.to_thread(CliRunner().invoke, root, args, env=env)
        assert result.exit_code == code, result.output
        return result

    return run


def _names(directory: Path) -> set[str]:
    return {path.name for path in directory.iterdir()}


async def test_restore_expands_a_tilde_like_a_node(
    run: Run, disk: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    await run("backup", "b", at=disk)
    await run("restore", "b", "--data-dir=~/x")
    assert (tmp_path / "home" / "x" / "state.db").exists()
    assert "no home directory" in (await run("restore", "b", "--data-dir=~nobody-of-that-name/x", code=2)).output


async def test_a_backup_is_restored_and_a_node_starts_on_it(disk: Node, run: Run, tmp_path: Path) -> None:
    assert "bytes written to b.db" in (await run("backup", "b.db", at=disk)).output
    await run("backup", "b.db", at=disk, code=2)
    written = json.loads((await run("backup", "b.db", "--force", "--output", "json", at=disk)).output)
    assert written == {"file": "b.db", "bytes": (tmp_path / "b.db").stat().st_size}
    assert _names(tmp_path) == {"b.db", "data"}  # nothing unfinished is left
    restored = await run("restore", "b.db", "--data-dir", "new", "--node-id", "c")
    assert restored.output == "new is ready for node c of cluster default\n"
    assert "is not empty" in (await run("restore", "b.db", "--data-dir", "new", code=2)).output
    assert (
        "--node-id is 'no name'"
        in (await run("restore", "b.db", "--data-dir", "x", "--node-id", "no name", code=2)).output
    )
    async with Node(config("c", data_dir="new")) as node, asyncio.timeout(DEADLINE):
        await node.wait_ready()
        assert (await node.kv.get("greeting")).value == "hello"
        assert await node.counter.get("hits") == 5


async def test_another_cluster_begins_with_the_data_of_a_backup_and_without_its_members(
    disk: Node, run: Run, tmp_path: Path
) -> None:
    await disk.kv.put("bound", "to a", node_bound=True)
    await run("backup", "b.db", at=disk)
    assert (
        "--cluster is 'no name'"
        in (await run("restore", "b.db", "--data-dir", "new", "--cluster", "no name", code=2)).output
    )
    restored = await run("restore", "b.db", "--data-dir", "new", "--node-id", "s", "--cluster", "staging")
    assert restored.output == "new is ready for node s of cluster staging\n"
    async with Node(config("s", cluster="staging", data_dir="new")) as node:
        assert [member.node_id for member in await node.members()] == ["s"]
        assert {entry.key async for entry in node.kv.list()} == {"greeting", "logo"}
        assert await node.counter.add("hits", 1) == 6


async def test_a_node_without_a_disk_can_be_backed_up_too(memory: Node, run: Run) -> None:
    await memory.kv.put("x", "1")
    await memory.kv.put("y", "2", durability="memory")
    await run("backup", "b.db", at=memory)
    found = json.loads((await run("inspect", "b.db", "--output", "json")).output)
    assert found["node_id"] == "m"
    assert found["records"]["register"] == 2
    await run("restore", "b.db", "--data-dir", "new", "--output", "json")
    await memory.kv.put("z", "3")  # no journal is left behind


@pytest.mark.real
async def test_a_dash_means_standard_output(disk: Node, tmp_path: Path) -> None:
    async def printed(command: str) -> bytes:
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "gossip_grpc", command, "-", "--address", disk.client_address,
            cwd=tmp_path, stdout=asyncio.subprocess.PIPE,
        )  # fmt: skip
        return (await process.communicate())[0]

    (tmp_path / "packed.db").write_bytes(await printed("backup"))
    with closing(sqlite3.connect(tmp_path / "packed.db")) as database:
        assert database.execute("PRAGMA integrity_check").fetchone() == ("ok",)
    with tarfile.open(fileobj=io.BytesIO(await printed("debug"))) as archive:
        assert any(name.endswith("/status.json") for name in archive.getnames()), archive.getnames()
    assert not (tmp_path / "-").exists()


async def test_a_backup_of_an_unreachable_node_leaves_no_file(run: Run, tmp_path: Path) -> None:
    await run("backup", "b.db", "--address", "127.0.0.1:1", code=3)
    assert _names(tmp_path) == set()


async def test_a_backup_that_cannot_be_written_says_so_and_why(memory: Node, run: Run, tmp_path: Path) -> None:
    missing = tmp_path / "nowhere" / "b.db"
    failed = await run("backup", str(missing), "--address", memory.client_address, code=4)
    assert failed.output == f"Error: {missing} cannot be written: no such file or directory\n"


async def test_inspect_describes_the_contents(disk: Node, run: Run) -> None:
    shown = [line.split(maxsplit=1) for line in (await run("inspect", "data")).output.splitlines()]
    assert ["node", ANY] in shown
    assert ["state", "running, or was killed"] in shown
    assert ["registers", "2"] in shown
    assert ["tombstones", "1"] in shown
    found = json.loads((await run("inspect", "data", "--output", "json")).output)
    assert found["cluster"] == "default"
    assert [member["node_id"] for member in found["members"]] == ["a"]
    listed = json.loads((await run("inspect", "data", "--records", "--output", "json")).output)
    contents = {(one["kind"], str(one["slot"])): one["content"] for one in listed}
    assert contents["register", "greeting"] == "hello"
    assert contents["register", "logo"] == {"base64": "AP8="}
    assert contents["register", "gone"] is None
    table = (await run("inspect", "data", "--prefix", "lo")).output
    assert "base64:AP8=" in table
    assert "greeting" not in table
    await disk.stop()
    assert "stopped gracefully" in (await run("inspect", "data")).output
    assert "no gossip-grpc database" in (await run("inspect", "nowhere", code=2)).output


async def test_status_includes_the_disk(disk: Node, memory: Node, run: Run) -> None:
    assert "bytes on disk" in (await run("status", at=disk)).output
    assert "memory only" in (await run("status", at=memory)).output
    found = json.loads((await run("status", "--output", "json", at=disk)).output)["storage"]
    assert found["default_durability"] == "disk"
    assert found["commits"] > 0
    assert found["error"] == ""


@pytest.mark.parametrize(
    "command",
    [
        ("kv", "put", "k", "v"),
        ("kv", "delete", "k"),
        ("counter", "add", "k"),
        ("counter", "reset", "k"),
        ("set", "add", "k", "e"),
        ("set", "remove", "k", "e"),
    ],
    ids=" ".join,
)
async def test_every_write_accepts_disk_durability_and_is_rejected_without_a_disk(
    command: tuple[str, ...], disk: Node, memory: Node, run: Run
) -> None:
    await run(*command, "--durability", "disk", at=disk)
    await run(*command, "--durability", "memory", at=disk)
    await run(*command, "--durability", "memory", at=memory)
    refused = await run(*command, "--durability", "disk", at=memory, code=4)
    assert "start it with --data-dir, or request MEMORY" in refused.output
    await run(*command, "--durability", "tape", at=disk, code=2)


async def test_a_lost_session_suggests_retrying_without_it(run: Run) -> None:
    async with Node(config()) as node:
        session = await node.kv.put("key", "value")
    async with Node(config()) as node:
        result = await run("kv", "get", "key", "--session", str(session), at=node, code=4)
    assert "Retry without --session" in result.output
