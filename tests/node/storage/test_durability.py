"""Real nodes with disks, restored from backups or all stopped together. tests/field/ kills them under load."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from gossip_grpc.client import Dot
from gossip_grpc.node.storage import backups
from tests.support.ports import free_ports
from tests.support.processes import NodeProcess, agree


class Fleet:
    """Nodes n0, n1, ..., each with its own directory and a fixed address."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.nodes: dict[str, NodeProcess] = {}
        self.flags: dict[str, tuple[str, ...]] = {}

    async def start(self, name: str, *flags: str) -> NodeProcess:
        """Start or restart a node at its address."""
        if name in self.nodes:
            await self.nodes[name].close()
        directory = ("--node-id", name, "--data-dir", str(self.path / name))
        if name not in self.flags:
            peer_address, client_address = free_ports(2)
            self.flags[name] = ("--peer-listen", peer_address, "--client-listen", client_address)
        node = await NodeProcess.start(*directory, *self.flags[name], *flags, listen=False)
        self.nodes[name] = node
        return node

    async def agree(self, *, members: int | None = None) -> None:
        """Wait until all nodes have converged."""
        await agree(list(self.nodes.values()), members=members)


@asynccontextmanager
async def fleet(path: Path, count: int) -> AsyncIterator[Fleet]:
    """A cluster of nodes with disks. They first join through n0, and later find each other without a seed."""
    made = Fleet(path)
    try:
        first = await made.start("n0")
        await asyncio.gather(*(made.start(f"n{i}", "--join", first.peer_address) for i in range(1, count)))
        await made.agree(members=count)
        yield made
    finally:
        await asyncio.gather(*(node.close() for node in made.nodes.values()))


@pytest.mark.long
async def test_a_cluster_that_was_stopped_forms_again_from_its_disks_without_seeds(tmp_path: Path) -> None:
    async with fleet(tmp_path, 3) as nodes:
        async with nodes.nodes["n1"].client() as client:
            await client.kv.put("x", "1")
        await nodes.agree()
        for node in nodes.nodes.values():
            node.terminate()
        assert [await node.wait() for node in nodes.nodes.values()] == [0, 0, 0]
        await asyncio.gather(*(nodes.start(name) for name in nodes.nodes))
        await nodes.agree(members=3)
        async with nodes.nodes["n2"].client() as client:
            assert (await client.kv.get("x")).value == "1"


@pytest.mark.real
async def test_a_gracefully_stopped_node_resumes_where_it_was(tmp_path: Path) -> None:
    async with fleet(tmp_path, 1) as nodes:
        async with nodes.nodes["n0"].client() as client:
            first = await client.kv.put("x", "1")
        nodes.nodes["n0"].terminate()
        await nodes.nodes["n0"].wait()
        node = await nodes.start("n0")
        assert "as it was left" in (await node.wait_for_log("node started"))["storage"]
        async with node.client() as client:
            second = await client.kv.put("x", "2")
        # In between, it has written its leave and its return.
        assert second.dots == (Dot(first.dots[0].origin, first.dots[0].sequence + 3),)


@pytest.mark.long
@pytest.mark.parametrize("marked", [True, False], ids=["by the command", "by copying files"])
async def test_a_restored_node_starts_a_new_generation_and_loses_no_data_of_its_peers(
    tmp_path: Path, marked: bool
) -> None:
    async with fleet(tmp_path, 2) as nodes:
        async with nodes.nodes["n0"].client() as client:
            await client.kv.put("old", "1")
            with (tmp_path / "backup").open("wb") as file:
                async for data in client.backup():
                    file.write(data)
            await client.kv.put("old", "2")
            await client.kv.put("new", "3")
            await client.counter.add("n", 5)
        await nodes.agree()
        nodes.nodes["n0"].terminate()
        await nodes.nodes["n0"].wait()
        (tmp_path / "n0").rename(tmp_path / "gone")
        if marked:
            backups.restore(tmp_path / "backup", tmp_path / "n0")
        else:
            (tmp_path / "n0").mkdir()
            (tmp_path / "backup").rename(tmp_path / "n0" / "state.db")
        node = await nodes.start("n0")
        await node.wait_for_log("ready")
        async with node.client() as client:
            await client.kv.put("mine", "4")
            await client.counter.add("n", 2)
        await nodes.agree(members=2)
        for node in nodes.nodes.values():
            async with node.client() as client:
                found = {entry.key: entry.value async for entry in client.kv.list()}
                assert found == {"old": "2", "new": "3", "mine": "4"}
                assert await client.counter.get("n") == 7
                status = await client.status()
                assert len([origin for origin in status.coverage if origin.node_id == "n0"]) == 2
