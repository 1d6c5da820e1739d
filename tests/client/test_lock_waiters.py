"""A client's waiters leave room on its connection, and still get their locks."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack
from functools import partial
from itertools import islice

import pytest

from gossip_grpc import AsyncClient, Client, LockHeldError, ResourceExhaustedError
from gossip_grpc.client import lock_waiters
from gossip_grpc.errors import LocalError, Reason
from gossip_grpc.node.conditions.admission import Admission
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
        with ThreadPoolExecutor(6) as pool, client.lock("job"):
            patient = [pool.submit(lambda: client.lock("job").release()) for _ in range(5)]
            wait_until(lambda: client.locks("job")[0].waiters == LIMIT)
            begun_at = time.monotonic()
            with pytest.raises(LockHeldError, match="is held by"):
                pool.submit(client.lock, "job", wait=1).result()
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


def test_a_waiter_that_has_its_turn_is_not_woken_again_and_again():
    woken = []
    with lock_waiters.Waiter("client", "job", partial(woken.append, None)) as first:
        assert first.take_turn(60)
        for _ in range(10):
            with lock_waiters.Waiter("client", "job", list):
                pass
    assert len(woken) <= 1


class SlowSite:
    """Makes each acquisition take a tenth of a second, and notes how many were open at once."""

    def __init__(self, monkeypatch):
        self.open = self.most = 0
        monkeypatch.setattr(lock_waiters, "BUSY_CALLS", LIMIT)
        monkeypatch.setattr(lock_waiters, "MAX_FIRST_TRIES", LIMIT)
        monkeypatch.setattr(Admission, "wait_for_room", self.delay)

    async def delay(self, *_):
        self.open += 1
        self.most = max(self.most, self.open)
        await asyncio.sleep(0.1)
        self.open -= 1


async def take_lock(client, name, wait=None):
    async with client.lock(name, wait=wait):
        pass


async def test_a_burst_of_acquisitions_reaches_the_site_a_few_at_a_time(monkeypatch):
    site = SlowSite(monkeypatch)
    async with cluster(1, has_voters=True) as [node], AsyncClient(node.client_address) as client:
        await asyncio.gather(*[take_lock(client, f"order/{number}") for number in range(20)])
        assert LIMIT <= site.most <= 2 * LIMIT


def test_a_burst_of_threads_reaches_the_site_a_few_at_a_time(monkeypatch):
    site = SlowSite(monkeypatch)
    with blocking_cluster(1) as [node], Client(node.client_address) as client, ThreadPoolExecutor(20) as pool:
        list(pool.map(lambda number: client.lock(f"order/{number}").release(), range(20)))
        assert site.most < 10  # threads can pass the check together


async def test_an_overloaded_client_rejects_the_late_acquisitions_while_the_others_have_time_left(monkeypatch):
    SlowSite(monkeypatch)
    async with cluster(1, has_voters=True) as [node], AsyncClient(node.client_address) as client:
        begun_at = time.monotonic()
        takers = [take_lock(client, f"order/{number}", wait=3) for number in range(200)]
        errors = [error for error in await asyncio.gather(*takers, return_exceptions=True) if error]
        assert 2 <= time.monotonic() - begun_at < 2.9
        assert 100 < len(errors) < 200 - 2 * LIMIT
        assert {(type(error), error.may_have_taken_effect) for error in errors} == {(ResourceExhaustedError, False)}


async def test_queued_acquisitions_outlast_an_outage_that_takes_most_of_their_wait(monkeypatch):
    monkeypatch.setattr(lock_waiters, "BUSY_CALLS", LIMIT)
    monkeypatch.setattr(lock_waiters, "MAX_FIRST_TRIES", LIMIT)

    async def reject_during_outage(*_):
        if time.monotonic() < outage_end:
            raise LocalError("too few voters are reachable", reason=Reason.NO_MAJORITY)

    async with cluster(1, has_voters=True) as [node], AsyncClient(node.client_address) as client:
        outage_end = time.monotonic() + 8.1
        monkeypatch.setattr(Admission, "wait_for_room", reject_during_outage)
        await asyncio.gather(*[take_lock(client, f"order/{number}", wait=12) for number in range(10)])


async def test_a_first_try_that_finds_its_lock_held_joins_the_queue_and_blocks_no_free_lock(monkeypatch):
    monkeypatch.setattr(lock_waiters, "BUSY_CALLS", 0)
    monkeypatch.setattr(lock_waiters, "MAX_FIRST_TRIES", 1)
    async with (
        cluster(1, has_voters=True) as [node],
        AsyncClient(node.client_address) as client,
        asyncio.TaskGroup() as tasks,
        node.lock("job"),
    ):
        tasks.create_task(take_lock(client, "job"))
        await until(lambda: count_waiters(node, "job") == 1)
        await take_lock(client, "free", wait=2)
