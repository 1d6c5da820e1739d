"""A client's waiters leave room on its connection, and still get their locks."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack
from functools import partial
from itertools import islice

import pytest

from gossip_grpc import AsyncClient, Client, LockHeldError
from gossip_grpc.client import lock_waiters
from tests.support.nodes import blocking_cluster, cluster, until, wait_until

LIMIT = 2


@pytest.fixture(autouse=True)
def _few_calls(monkeypatch):
    monkeypatch.setattr(lock_waiters, "MAX_CALLS_PER_LOCK", LIMIT)
    monkeypatch.setattr(lock_waiters, "MAX_WAITING_CALLS", LIMIT + 1)


def count_waiters(node, *names):
    return sum(node.engine.conditions.count_waiters(names).values())


async def test_waiters_beyond_the_first_few_make_no_calls_and_keep_their_turn_among_other_clients():
    served = []

    async def work(number, caller):
        async with caller.lock("job"):
            served.append(number)

    async with cluster(1, has_voters=True) as [node], AsyncClient(node.client_address) as client:
        async with asyncio.TaskGroup() as tasks, node.lock("job"):
            started = []
            for number, caller in enumerate([client] * 6 + [node, client]):
                started.append(tasks.create_task(work(number, caller)))
                await asyncio.sleep(0.2)
            assert count_waiters(node, "job") == LIMIT + 1
            started[3].cancel()
        assert [number for number in served if number != 6] == [0, 1, 2, 4, 5, 7]
        assert served.index(6) < served.index(7)
        assert not lock_waiters._clients  # noqa: SLF001  nothing stays of a waiter


def test_threads_behind_the_first_few_give_up_in_time_or_get_the_lock():
    with blocking_cluster(1) as [node], Client(node.client_address) as client:
        with ThreadPoolExecutor(5) as pool, client.lock("job"):
            patient = [pool.submit(lambda: client.lock("job").release()) for _ in range(5)]
            wait_until(lambda: client.locks("job")[0].waiters == LIMIT)
            begun_at = time.monotonic()
            with pytest.raises(LockHeldError, match="is held by"):
                client.lock("job", wait=1)
            assert 1 <= time.monotonic() - begun_at < 2
            assert client.locks("job")[0].waiters == LIMIT
        assert [one.result() for one in patient] == [None] * 5


async def test_a_client_that_waits_for_too_many_locks_polls_for_the_others_and_takes_a_free_one_at_once():
    names = [f"shard/{number}" for number in range(6)]

    async def work(name):
        async with client.lock(name):
            pass

    async with (
        cluster(1, has_voters=True) as [node],
        AsyncClient(node.client_address) as client,
        asyncio.TaskGroup() as tasks,
        AsyncExitStack() as others,
    ):
        for name in names:
            await others.enter_async_context(node.lock(name))
            tasks.create_task(work(name))
        await asyncio.sleep(1)
        await until(lambda: count_waiters(node, *names) == LIMIT + 1)
        await asyncio.wait_for(work("free"), 0.9)


async def test_long_lines_for_some_locks_cost_the_waiters_of_another_lock_no_turn(monkeypatch):
    for name, calls in {"MAX_CALLS_PER_LOCK": 4, "SHARED_CALLS": 4, "MAX_WAITING_CALLS": 8}.items():
        monkeypatch.setattr(lock_waiters, name, calls)
    served = []

    async def work(caller, name):
        async with caller.lock(name):
            served.append(caller)

    async with (
        cluster(1, has_voters=True) as [node],
        AsyncClient(node.client_address) as client,
        asyncio.TaskGroup() as tasks,
        node.lock("a"),
        node.lock("b"),
    ):
        async with node.lock("job"):
            for caller, name in [*[(client, "a"), (client, "b")] * 4, (client, "job"), (node, "job")]:
                tasks.create_task(work(caller, name))
                await asyncio.sleep(0.2)
        await until(lambda: len(served) == 2)
        assert served == [client, node]


def test_a_waiter_may_join_while_another_thread_reads_the_line(monkeypatch):
    woken = []
    waiters = [lock_waiters.Waiter("client", "job", partial(woken.append, number)) for number in range(3)]

    def switch_threads(*arguments):
        monkeypatch.setattr(lock_waiters, "islice", islice)
        first = islice(*arguments)
        others.enter_context(waiters[2])
        return first

    with ExitStack() as others, waiters[0]:
        others.enter_context(waiters[1])
        monkeypatch.setattr(lock_waiters, "islice", switch_threads)
    assert woken[:2] == [1, 2]
