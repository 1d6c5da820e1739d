"""The updates of one client do not compete with each other."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from gossip_grpc import AsyncClient, Client, Node
from tests.support.nodes import config
from tests.support.processes import DEADLINE


@pytest.fixture
async def client():
    async with Node(config()) as node, AsyncClient(node.client_address) as made:
        yield made


async def test_forty_tasks_need_forty_attempts_although_some_fail_or_are_cancelled(client):
    seen = []
    failing = asyncio.create_task(client.kv.update("n", lambda _: 1 / 0))
    cancelled = asyncio.create_task(client.kv.update("n", str))
    updates = asyncio.gather(*(client.kv.update("n", lambda n: seen.append(n) or n + 1, default=0) for _ in range(40)))
    await asyncio.sleep(0)
    cancelled.cancel()
    await updates
    assert seen == list(range(40))
    assert isinstance(failing.exception(), ZeroDivisionError)


async def test_forty_threads_need_at_most_eighty_attempts():
    seen = []

    def update_in_threads(address):
        with Client(address) as client, ThreadPoolExecutor(40) as pool:
            list(pool.map(lambda _: client.kv.update("n", lambda n: seen.append(n) or n + 1, default=0), range(40)))

    async with Node(config()) as node:
        await asyncio.to_thread(update_in_threads, node.client_address)
        assert (await node.kv.get("n")).value == "40"
    assert len(seen) <= 80


async def test_updates_inside_each_other_do_not_deadlock(client):
    both = asyncio.Barrier(2)

    async def update(outer, inner):
        async def change(value):
            if not value:
                await both.wait()
                await client.kv.update(inner, lambda n: n + 1, default=0, retry_for=3600)
            return value + 1

        await client.kv.update(outer, change, default=0)

    await asyncio.wait_for(asyncio.gather(update("a", "b"), update("b", "a")), DEADLINE)
    assert [entry.value async for entry in client.kv.list()] == ["2", "2"]


async def test_updates_behind_slow_failures_keep_time_for_a_conflict(client):
    async def decline(_):
        await asyncio.sleep(0.5)
        raise LookupError

    declined = asyncio.gather(*(client.kv.update("n", decline, retry_for=6) for _ in range(20)), return_exceptions=True)
    await asyncio.gather(declined, *(client.kv.update("n", lambda n: n + 1, default=0, retry_for=6) for _ in range(3)))
    assert (await client.kv.get("n")).value == "3"


async def test_updates_keep_their_turns_while_those_ahead_succeed(client):
    seen = []

    async def add_slowly(number):
        seen.append(number)
        return await asyncio.sleep(0.2, number + 1)  # all 40 take more than half of `retry_for`

    updates = (client.kv.update("n", add_slowly, default=0, retry_for=10) for _ in range(40))
    await asyncio.gather(*updates, return_exceptions=True)  # the last may run out of time
    assert 40 <= len(seen) <= 80


async def test_slow_functions_that_decline_to_write_run_concurrently(client):
    steps = []

    async def decline(_):
        steps.append("begin")
        await asyncio.sleep(0.3)  # only several functions together exceed the limit
        steps.append("end")
        raise LookupError

    await asyncio.gather(*(client.kv.update("n", decline) for _ in range(20)), return_exceptions=True)
    assert "begin begin" in " ".join(steps)
