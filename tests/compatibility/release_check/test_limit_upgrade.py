"""A cluster counts every rate limit hit while it is upgraded from the last release, and after a rollback."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack

import pytest

from gossip_grpc import Client
from tests.integrations.app_servers import eventually
from tests.support.ports import free_ports
from tests.support.processes import DEADLINE, NodeProcess
from tests.support.releases import LAST, unpack

YEAR = 366 * 86_400


@pytest.mark.long
@pytest.mark.usefixtures("batch_early")
async def test_a_rolling_upgrade_under_rate_limit_traffic_loses_no_hit(tmp_path):
    unpack(LAST, tmp_path, "gossip_grpc")
    peers, nodes, admitted = free_ports(3), {}, Counter()

    async def start_node(number, *, is_old):
        if number in nodes:
            nodes[number].terminate()
            assert await nodes[number].wait() == 0
        flags = [f"--node-id=n{number}", f"--data-dir={tmp_path}/n{number}", f"--peer-listen={peers[number]}"]
        flags += ["--client-listen=127.0.0.1:0", *(f"--join={peers[other]}" for other in nodes if other != number)]
        old_command = "env", "-C", str(tmp_path)
        node = await NodeProcess.start(*flags, listen=False, command=old_command if is_old else ())
        stack.push_async_callback(node.close)
        if nodes:
            await node.wait_for_log("ready")
        nodes[number] = node

    async def hit_until(restart, node):
        with Client(node.client_address).counter.limiter(on_outage="raise", timeout=DEADLINE) as limiter:
            while not restart.done():
                for key in map(str, range(50)):
                    assert await limiter.hit_async(key, 10**6, YEAR)
                    admitted[key] += 1
                await asyncio.wait([restart], timeout=0.02)

    async def have_all_hits():
        for node in nodes.values():
            async with node.client() as client:
                if {one.key: one.value async for one in client.counter.list(window=YEAR)} != admitted:
                    return False
        return True

    async with AsyncExitStack() as stack:
        for number in range(3):
            await start_node(number, is_old=True)
        for number, is_old in [(0, False), (1, False), (2, False), (0, True)]:
            restart = asyncio.create_task(start_node(number, is_old=is_old))
            await asyncio.gather(restart, *(hit_until(restart, nodes[other]) for other in nodes if other != number))
            await eventually(have_all_hits)
    assert admitted.total() >= 400
