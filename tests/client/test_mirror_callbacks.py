"""Mirror callbacks and status: exceptions in callbacks, closing from a callback, and the reason for staleness."""

import asyncio
import sys
from contextlib import aclosing

import pytest

from gossip_grpc import AsyncClient, Node
from tests.support.nodes import config, until
from tests.support.ports import free_ports
from tests.support.processes import DEADLINE

FAILING_CALLBACK = """
import logging, sys, threading
from gossip_grpc import Client

if sys.argv[2] == "True":
    logging.basicConfig()
done = threading.Event()
with Client(sys.argv[1]) as client, client.kv.mirror(on_change=lambda key, _: done.set() if key == "b" else 1 / 0):
    client.kv.put("a", "1")
    client.kv.put("b", "1")
    done.wait()
"""


@pytest.mark.real
@pytest.mark.parametrize("has_logging", [False, True])
async def test_an_exception_in_a_callback_is_printed_once(has_logging: bool) -> None:
    async with Node(config()) as node, asyncio.timeout(DEADLINE):
        program = await asyncio.create_subprocess_exec(
            sys.executable,
            "-c",
            FAILING_CALLBACK,
            node.client_address,
            str(has_logging),
            stderr=asyncio.subprocess.PIPE,
        )
        _, errors = await program.communicate()
    assert errors.count(b"on_change failed for a") == errors.count(b"ZeroDivisionError") == 1


@pytest.mark.parametrize("in_task", [False, True])
@pytest.mark.parametrize("is_embedded", [False, True])
async def test_a_callback_that_closes_its_mirror_runs_to_completion(is_embedded: bool, in_task: bool) -> None:
    finished: list[str] = []

    async def close(key: str, _: object) -> None:
        await (asyncio.create_task(mirror.close()) if in_task else mirror.close())
        await node.kv.put("flags/later", "1")
        finished.append(key)

    async with Node(config()) as node, AsyncClient(node.client_address) as client:
        async with (node if is_embedded else client).kv.mirror("flags/", on_change=close) as mirror:
            await node.kv.put("flags/first", "1")
            await until(lambda: finished and not node.watchers.count)
        assert (finished, mirror.problem) == (["flags/first"], "it is closed")


async def test_a_mirror_works_with_aclosing() -> None:
    async with Node(config()) as node:
        async with aclosing(node.kv.mirror()) as mirror:
            await mirror.start()
        assert mirror.problem == "it is closed"


async def test_a_mirror_says_that_its_node_waits_for_the_session() -> None:
    addresses = free_ports(2)
    async with AsyncClient(addresses, shuffle=False) as client, aclosing(client.kv.mirror()) as mirror:
        async with Node(config("a", client_listen=addresses[0])):
            await mirror.start()
            await client.kv.put("lost", "1")
        await until(lambda: "refused" in str(mirror.problem))
        async with Node(config("a", client_listen=addresses[0])):
            await until(lambda: "writes of this client's session" in str(mirror.problem))
            await until(lambda: mirror.problem is None)
