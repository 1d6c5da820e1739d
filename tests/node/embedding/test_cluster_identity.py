"""Real nodes that restart, or that share an id: which one survives, and what they report meanwhile."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from gossip_grpc import Node, UnavailableError
from gossip_grpc.core.node.identity import SENIORITY_MARGIN
from gossip_grpc.node.storage import backups
from tests.support.nodes import agree, config, copy_running_directory, until
from tests.support.ports import closed_port, free_ports
from tests.support.processes import DEADLINE, NodeProcess


async def save_backup(node: Node, path: Path) -> None:
    backup = b"".join([data async for data in node.backup()])
    await asyncio.to_thread(path.write_bytes, backup)


async def test_a_clone_of_a_running_node_stops_before_it_accepts_a_write(tmp_path: Path) -> None:
    async with Node(config("b")) as b, Node(config("a", b, data_dir=str(tmp_path / "a"))) as original:
        await original.wait_ready()
        await original.counter.add("jobs")
        await agree(original, b)
        copy_running_directory(tmp_path / "a", tmp_path / "clone")
        async with Node(config("a", b, data_dir=str(tmp_path / "clone"))) as clone, asyncio.timeout(DEADLINE):
            with pytest.raises(UnavailableError, match=f"another node runs as a, at {original.peer_address}"):
                await clone.wait_ready()
        assert await original.counter.add("jobs") == 2


@pytest.mark.long
async def test_a_restored_copy_that_began_alone_does_not_stop_its_original(tmp_path: Path) -> None:
    seed = closed_port()
    async with Node(config("a", data_dir=str(tmp_path / "a"))) as original:
        await original.kv.put("bound", "1", node_bound=True)
        await save_backup(original, tmp_path / "backup")
    backups.restore(tmp_path / "backup", tmp_path / "copy")
    async with Node(config("a", data_dir=str(tmp_path / "copy"), join=(seed,), bootstrap_window=0.2)) as copy:
        await copy.wait_ready()
        async with original:
            await until(lambda: original.engine.sync.in_sync_seconds(original.driver.now()) > 2 * SENIORITY_MARGIN)
            async with Node(config("b", original, peer_listen=seed)) as b:
                await until(lambda: copy.failure or original.failure)
                assert original.failure is None
                await copy.stop()
                await agree(original, b)
                assert b.engine.membership.directory.address("a") == original.peer_address
                assert (await b.kv.get("bound")).value == "1"


@pytest.mark.parametrize("has_disk", [False, True], ids=["memory", "disk"])
@pytest.mark.long
async def test_a_rolling_restart_of_three_nodes_reports_no_problem(tmp_path: Path, has_disk: bool) -> None:
    seeds = free_ports(3)
    async with AsyncExitStack() as stack:
        runs: list[NodeProcess] = []

        async def start(number: int) -> NodeProcess:
            flags = ["--node-id", f"n{number}", "--peer-listen", seeds[number], "--join", ",".join(seeds)]
            flags += ["--data-dir", str(tmp_path / str(number))] if has_disk else []
            node = await NodeProcess.start(*flags, "--client-listen", "127.0.0.1:0", listen=False)
            stack.push_async_callback(node.close)
            runs.append(node)
            await node.wait_for_log("ready")
            return node

        async def wait_for_all_three(nodes: list[NodeProcess]) -> None:
            for node in nodes:
                async with node.client() as client, asyncio.timeout(DEADLINE):
                    while (status := await client.status()).sync is None or status.sync.reachable < 3:  # noqa: ASYNC110  a poll of another process
                        await asyncio.sleep(0.02)
                    assert (status.sync.status, status.sync.problem) == ("in_sync", "")

        nodes = list(await asyncio.gather(*map(start, range(3))))
        await wait_for_all_three(nodes)
        for number, stop in enumerate((NodeProcess.terminate, NodeProcess.kill, NodeProcess.terminate)):
            stop(nodes[number])
            await nodes[number].wait()
            nodes[number] = await start(number)
            await wait_for_all_three(nodes)
        assert [
            line for node in runs for line in node.log if " sync" in line["event"] and "node is" in line["event"]
        ] == []
        assert all(line["level"] == "info" for node in runs for line in node.log if line["event"] == "ready")


@pytest.mark.parametrize("is_restored", [False, True], ids=["clone", "restored"])
async def test_a_copy_of_a_single_node_cluster_stops_beside_its_original(tmp_path: Path, is_restored: bool) -> None:
    async with Node(config("a", data_dir=str(tmp_path / "a"))) as original:
        await original.counter.add("jobs")
        if is_restored:
            await save_backup(original, tmp_path / "backup")
            backups.restore(tmp_path / "backup", tmp_path / "copy")
        else:
            copy_running_directory(tmp_path / "a", tmp_path / "copy")
        async with Node(config("a", data_dir=str(tmp_path / "copy"))) as copy:
            assert copy.engine.store.origin != original.engine.store.origin
            await until(lambda: copy.failure)
            assert f"another node runs as a, at {original.peer_address}" in str(copy.failure)
        assert await original.counter.add("jobs") == 2


async def test_a_copy_in_another_cluster_has_the_keys_but_no_maintenance(tmp_path: Path) -> None:
    async with Node(config("a", data_dir=str(tmp_path / "old"))) as node:
        await node.kv.put("flag", "on")
        await node.start_maintenance(node_id="a", reason="new disk")
    backups.restore(tmp_path / "old" / "state.db", tmp_path / "new", cluster="staging")
    async with Node(config("a", cluster="staging", data_dir=str(tmp_path / "new"))) as node:
        await node.renew("web", 80)
        assert (len(await node.resolve("web")), (await node.kv.get("flag")).value) == (1, "on")
