"""Real node processes on loopback: they form clusters, agree, survive kills, refuse strangers and leave in order."""

import asyncio
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from gossip_grpc.client.results import MemberStatus, Status
from gossip_grpc.core.crdt import leases
from gossip_grpc.errors import KeyNotFoundError
from gossip_grpc.node.embedding.node import Node
from tests.support.nodes import config, until
from tests.support.ports import closed_port, free_ports
from tests.support.processes import DEADLINE, NodeProcess, cluster

QUICK = ("--gossip-interval", "0.2")


async def test_a_node_whose_seeds_are_all_down_waits_and_then_starts_alone(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "gossip_grpc")
    started = time.monotonic()
    async with (
        Node(config(join=(closed_port(),), bootstrap_window=1, bootstrap_alone="on")) as node,
        asyncio.timeout(DEADLINE),
    ):
        await node.wait_ready()
        assert "no seed has answered" in caplog.text
        assert time.monotonic() - started > 0.9
        await node.kv.put("now", "x")


async def status_once(node: NodeProcess, condition: Callable[[Status], bool]) -> Status:
    """The status of a node, once a condition holds."""
    async with node.client() as client, asyncio.timeout(DEADLINE):
        while True:
            if condition(status := await client.status()):
                return status
            await asyncio.sleep(0.05)  # between two looks at a process: there is no event to wait for


@pytest.mark.long
async def test_a_node_that_a_seed_refuses_waits_and_says_why_until_another_one_takes_it() -> None:
    async with cluster(1, "--cluster", "red") as nodes:
        red, [away] = nodes[0], free_ports(1)
        flags = ("--cluster", "blue", "--join", red.peer_address, "--join", away)
        blue = await NodeProcess.start("--node-id", "b", *flags, env={"GOSSIP_BOOTSTRAP_WINDOW": "1h"})
        nodes.append(blue)
        refused = await red.wait_for_log("refused a peer's message")
        complained = await blue.wait_for_log("a peer refused the call, or sent an invalid response")
        told = await status_once(blue, lambda status: f"{red.peer_address} refuses it" in status.not_ready_reason)
        for said in (refused["error"], complained["error"], told.not_ready_reason):
            assert "'blue'" in said
            assert "'red'" in said
        command = [sys.executable, "-m", "gossip_grpc", "health", "--address", blue.client_address, "--timeout", "3m"]
        health = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, check=False)
        assert health.returncode == 3
        assert f"{red.peer_address} refuses it" in health.stderr
        seed = ("--node-id", "a", "--cluster", "blue", "--peer-listen", away, "--client-listen", "127.0.0.1:0")
        nodes.append(await NodeProcess.start(*seed, listen=False))
        assert (await blue.wait_for_log("ready"))["why"].startswith("synced with")


async def test_the_last_node_to_stop_warns_that_only_its_disk_has_its_writes(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with Node(config("a", data_dir=str(tmp_path / "a"))) as a:
        async with Node(config("b", a, data_dir=str(tmp_path / "b"))) as b:
            await b.wait_ready()
            await until(lambda: "b" in a.engine.store.members())
        caplog.clear()
        await a.kv.put("late", "x")
    assert "no peer has confirmed this node's last writes" in caplog.text


async def test_a_node_does_not_show_for_a_moment_what_ended_while_it_was_down(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Node(config(data_dir=str(tmp_path))) as node:
        await node.kv.put("lasting", "x")
        await node.kv.put("fleeting", "x", ttl=3600)
    monkeypatch.setattr(leases, "EXPIRY_BATCH_SIZE", 0)  # as if very many had to end before this one
    monkeypatch.setattr(time, "time", lambda real=time.time: real() + 7200)
    async with Node(config(data_dir=str(tmp_path))) as node:
        assert (await node.kv.get("lasting")).value == "x"
        with pytest.raises(KeyNotFoundError):
            await node.kv.get("fleeting")


async def seen_as(node: NodeProcess, member: str, status: MemberStatus) -> None:
    """Wait until a node takes a member for that."""
    async with asyncio.timeout(DEADLINE), node.client() as client:
        while True:
            if (member, status) in [(one.node_id, one.status) for one in await client.members()]:
                return
            await asyncio.sleep(0.05)  # between two looks at a process


@pytest.mark.parametrize("others", [0, 2])
@pytest.mark.long
async def test_a_process_stops_if_its_id_is_in_use_and_the_one_that_runs_is_not_disturbed(others: int) -> None:
    async with cluster(1 + others) as nodes:
        name = str((await nodes[-1].wait_for_log("node started"))["node_id"])
        twin = await NodeProcess.start("--node-id", name, "--join", nodes[0].peer_address)
        try:
            assert await twin.wait() == 4
            line = await twin.wait_for_log("stepping down")
            assert line["level"] == "error"
            assert f"another node runs as {name}, at {nodes[-1].peer_address}" in line["error"]
            if not others:  # they speak to each other, so both say so
                event = "another node runs under this node's id; stop one of them and give each its own --node-id"
                assert (await nodes[0].wait_for_log(event))["address"] == twin.peer_address
                assert (await twin.wait_for_log(event))["address"] == nodes[0].peer_address
        finally:
            await twin.close()
        for node in nodes:
            await seen_as(node, name, MemberStatus.ALIVE)
        async with nodes[-1].client() as client:
            await client.kv.put("still", "here")


@pytest.mark.long
async def test_sigterm_leaves_in_order_and_exits_0() -> None:
    async with cluster(3, *QUICK) as nodes:
        nodes[2].terminate()
        assert await nodes[2].wait() == 0
        assert nodes[2].other == []
        stopped = await nodes[2].wait_for_log("node stopped")
        assert stopped["told"] >= 2
        async with nodes[0].client() as client:
            left = next(member for member in await client.members() if member.node_id == "n2")
            assert left.status is MemberStatus.LEFT
            assert (await client.status()).members == 2


@pytest.mark.real
async def test_ctrl_c_of_a_node_alone_exits_0_without_a_traceback() -> None:
    async with cluster(1) as nodes:
        nodes[0].process.send_signal(2)
        assert await nodes[0].wait() == 0
        assert nodes[0].other == []


@pytest.mark.long
async def test_leave_by_the_api_stops_the_process() -> None:
    async with cluster(2, *QUICK) as nodes:
        async with nodes[1].client() as client:
            assert await client.leave() == 1
        assert await nodes[1].wait() == 0


@pytest.mark.long
async def test_nothing_is_logged_per_round_at_info() -> None:
    async with cluster(2, "--gossip-interval", "0.02") as nodes:
        before = len(nodes[0].log)
        start = (await status_once(nodes[0], lambda _: True)).gossip.rounds
        await status_once(nodes[0], lambda status: status.gossip.rounds >= start + 20)
        # Who has just joined may still be told.
        assert [line for line in nodes[0].log[before:] if line["event"] != "member joined"] == []


@pytest.mark.real
async def test_a_port_in_use_is_a_clear_error_and_exit_3() -> None:
    with socket.create_server(("127.0.0.1", 0)) as holder:
        port = holder.getsockname()[1]
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "gossip_grpc", "node", "--client-listen", f"127.0.0.1:{port}"),
            *("--peer-listen", "127.0.0.1:0"),
            stderr=asyncio.subprocess.PIPE,
        )
        async with asyncio.timeout(DEADLINE):
            _, stderr = await process.communicate()
    assert process.returncode == 3
    assert f"client_listen: cannot listen on 127.0.0.1:{port}: Address already in use" in stderr.decode()
    assert "Traceback" not in stderr.decode()


async def test_a_newcomer_tells_nothing_of_who_left_before(caplog: pytest.LogCaptureFixture) -> None:
    async with Node(config("a")) as first:
        async with Node(config("b", first)) as second:
            await second.wait_ready()
        caplog.clear()
        with caplog.at_level("INFO", "gossip_grpc"):
            async with Node(config("c", first)) as third:
                await third.wait_ready()
                gone = {member.node_id: member.status for member in await third.members()}
        assert gone == {"a": "alive", "b": "left", "c": "alive"}
        assert not [line for line in caplog.messages if "member=b" in line]


async def output(*command: str) -> str:
    process = await asyncio.create_subprocess_exec(
        *command, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE
    )
    async with asyncio.timeout(DEADLINE):
        stdout, stderr = await process.communicate()
    assert process.returncode == 0, stderr.decode()
    return stdout.decode()
