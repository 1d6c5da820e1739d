"""What an embedded node saves and reports when it ends. tests/compatibility/ covers exits."""

import asyncio
import os
import signal

import pytest

from gossip_grpc import BlockingNode, Node, testing
from gossip_grpc.node.embedding import node as node_module
from tests.support.nodes import config, until, wait_until
from tests.support.processes import NodeProcess
from tests.support.timing import lengthen


async def test_a_stopped_node_its_mirror_and_its_limiter_say_so_until_it_restarts():
    async with Node(config()) as node:
        await node.kv.put("flag", "on")
        async with node.kv.mirror() as mirror:
            limiter = node.counter.limiter()
            await node.stop()
            sync = (await node.status()).sync
            assert (sync.status, sync.has_majority, sync.problem) == ("stopped", False, "has stopped")
            assert ((await node.kv.get("flag")).value, limiter.problem) == ("on", "the node has stopped")
            assert "stop" in mirror.problem
            await node.start()
            await until(lambda: mirror.problem is None)
            assert ((await node.status()).sync.status, limiter.problem) == ("in_sync", None)


def test_the_mirror_and_the_limiter_of_a_stopped_blocking_node_say_so():
    with BlockingNode(config()) as node, node.kv.mirror() as mirror, node.counter.limiter() as limiter:
        node.stop()
        assert limiter.problem == "the node has stopped"
        wait_until(lambda: mirror.problem)


async def test_a_node_sends_its_buffered_increments_when_its_tasks_are_cancelled(monkeypatch):
    lengthen(monkeypatch, node_module, "EXIT_TIMEOUT")
    with testing.cluster(1) as (peer,):
        async with Node(config("job", join=(peer.peer_address,))) as node:
            await node.wait_ready()
            for _ in range(500):
                await node.counter.add("n")
            await asyncio.wait(
                [one for one in asyncio.all_tasks() if f"gossip_grpc{os.sep}" in repr(one) and one.cancel()]
            )
            assert peer.counter.get("n") == 500


@pytest.mark.long
@pytest.mark.parametrize("has_written", [False, True])
async def test_a_node_warns_if_no_peer_has_confirmed_its_writes(caplog, has_written):
    peer = await NodeProcess.start("--node-id", "a")
    try:
        async with Node(config("job", join=((await peer.wait_for_log("node started"))["peer_address"],))) as node:
            await node.wait_ready()
            await node.counter.add("replicated long ago")
            start = node.driver.now()
            await until(lambda: node.engine.scheduler.replicated_at > start + 1)
            peer.process.send_signal(signal.SIGSTOP)
            await asyncio.to_thread(os.waitid, os.P_PID, peer.process.pid, os.WSTOPPED | os.WNOWAIT)
            if has_written:
                await node.counter.add("n")
    finally:
        await peer.close()
    assert ("last writes may be lost" in caplog.text) == has_written
