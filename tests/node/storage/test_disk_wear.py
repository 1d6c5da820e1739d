"""When changes are committed, and the page size that keeps a commit small."""

import asyncio
import contextlib
import sqlite3
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from gossip_grpc import Node
from gossip_grpc.core.model.records import Kind
from gossip_grpc.node.storage import connections, data_directory, schema, writer
from tests.node.storage.test_storage import followed
from tests.support.nodes import agree, config, settle, silence, until
from tests.support.processes import DEADLINE


@contextlib.asynccontextmanager
async def linked_pair(path: Path) -> AsyncIterator[tuple[Node, Node]]:
    """Two nodes with nothing left to commit, and no anti-entropy."""
    async with (
        Node(config("a", data_dir=str(path / "a"))) as a,
        Node(config("b", a, data_dir=str(path / "b"))) as b,
    ):
        await settle(a, b)
        await silence(a, b)
        for node in a, b:
            await node.storage.wait_saved(node.storage.ticket)
        yield a, b


async def test_a_replica_collects_changes_until_a_writer_waits(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writer, "COMMIT_DELAY", 3600.0)
    async with linked_pair(tmp_path) as (a, b):
        before = b.storage.commits
        for number in range(5):
            await a.kv.put(f"k{number}", "v")
            await agree(a, b)
        await b.kv.put("own", "v")
        assert (b.storage.commits - before, b.storage.pending) == (1, 0)


async def test_a_write_that_nothing_waits_for_still_reaches_the_disk(tmp_path: Path) -> None:
    async with Node(config(data_dir=str(tmp_path))) as node:
        await node.kv.put("first", "v")
        await node.kv.put("second", "v", durability="memory")
        with contextlib.closing(connections.connect_to_read(tmp_path / data_directory.DATABASE)) as reader:
            await until(lambda: reader.execute("SELECT 1 FROM records WHERE key = 'second'").fetchall())


@pytest.mark.parametrize("release", ["event", "many writes"])
async def test_memory_writes_share_a_commit_after_a_burst_and_replicate_only_once_saved(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, release: str
) -> None:
    async with linked_pair(tmp_path) as (a, b):
        monkeypatch.setattr(writer, "COMMIT_DELAY", 3600.0)
        monkeypatch.setattr(writer, "PACED_COMMIT_INTERVAL", 3600.0)
        monkeypatch.setattr(writer, "PACED_COMMIT_BURST", 2.5)
        for number in range(2):
            await a.kv.put(f"burst{number}", "v", durability="memory")
            await agree(a, b)
        await a.kv.put("held", "v", durability="memory")
        await asyncio.sleep(0.1)
        assert not a.storage.is_own_saved
        assert b.engine.store.registers.get("held") is None
        if release == "event":
            await a.event.publish("topic", "payload")
        else:
            for number in range(writer.MAX_PACED_SEQUENCES):
                await a.kv.put(f"k{number}", "v", durability="memory")
        await until(lambda: b.engine.store.registers.get("held"))


def submit_write(node):
    node.store.write(Kind.REGISTER, "key", "v", 0)
    return node.submit()


async def test_later_writes_do_not_postpone_a_commit(tmp_path):
    async with followed(tmp_path / "d") as node, asyncio.timeout(DEADLINE):
        await node.storage.wait_saved(submit_write(node))
        first = submit_write(node)
        while node.storage.saved_ticket < first:
            submit_write(node)
            await asyncio.sleep(writer.COMMIT_DELAY / 3)  # each write arrives within the last one's delay


@pytest.mark.timings(range(1))
async def test_many_memory_writes_are_committed_without_waiting_for_the_pace(tmp_path):
    async with followed(tmp_path / "d") as node:
        await node.storage.wait_saved(submit_write(node))
        tickets = [submit_write(node) for _ in range(writer.MAX_PACED_SEQUENCES + 1)]
        node.storage.flush_paced()
        await asyncio.wait_for(node.storage.wait_saved(tickets[-1], flush=False), writer.PACED_COMMIT_INTERVAL / 2)


async def test_an_ordinary_commit_does_not_raise_the_reserve(tmp_path):
    async with followed(tmp_path / "d") as node:
        reserves = set()
        for _ in range(3):
            await node.storage.wait_saved(submit_write(node))
            reserves.add(node.storage.reserve_of(node.store.origin))
        assert len(reserves) == 1


@pytest.mark.parametrize("has_reader", [False, True])
async def test_a_database_with_large_pages_is_rewritten_unless_it_is_open(tmp_path: Path, has_reader: bool) -> None:
    settings, path = config(data_dir=str(tmp_path)), tmp_path / data_directory.DATABASE
    with pytest.MonkeyPatch.context() as earlier_release:
        for module in (connections, data_directory):
            earlier_release.setattr(module, "PAGE_BYTES", 4096)
        async with Node(settings) as node:
            await node.kv.put("k", "v")
    path.chmod(0o640)
    with contextlib.closing(sqlite3.connect(path)) as reader:
        if has_reader:
            reader.execute("SELECT * FROM meta").fetchall()
        async with Node(settings) as node:
            assert node.engine.store.registers.get("k").content == "v"
    with contextlib.closing(connections.connect_to_read(path)) as reader:
        assert reader.execute("PRAGMA page_size").fetchone() == (4096 if has_reader else connections.PAGE_BYTES,)
    assert path.stat().st_mode & 0o777 == 0o640
    assert not list(path.parent.glob(".gossip-grpc-*"))


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize("has_row_ids", [True, False], ids=["new", "converted"])
async def test_small_writes_do_not_read_large_values(tmp_path, has_row_ids):
    def count_read_bytes():
        return int(Path("/proc/self/io").read_text(encoding="utf-8").split()[1])

    settings = config(data_dir=str(tmp_path))
    with pytest.MonkeyPatch.context() as earlier_release:
        if not has_row_ids:
            tables = schema._TABLES.removesuffix(";\n")  # noqa: SLF001  the layout of earlier releases
            earlier_release.setattr(schema, "_TABLES", f"{tables} WITHOUT ROWID")
            earlier_release.setattr(data_directory, "_MAX_REWRITTEN_BYTES", 0)
        async with Node(settings) as node:
            for number in range(12):
                await node.kv.put(f"large/{number}", bytes(1 << 20))
    async with Node(settings) as node:
        before = count_read_bytes()
        await node.kv.put_many({f"small/{number}": "v" for number in range(200)})
        assert count_read_bytes() - before < 1 << 20
        assert (await node.kv.get("large/7")).value == bytes(1 << 20)
