"""No acquisition waits for a hold of its own client without a message."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from gossip_grpc import AsyncClient, Client
from gossip_grpc.errors import LockHeldError
from tests.support.nodes import blocking_cluster, until
from tests.support.processes import DEADLINE


@pytest.fixture
def client():
    with blocking_cluster(1) as (node,), Client(node.client_address) as connected:
        yield connected


@pytest.mark.parametrize(("held", "asked"), [(1, 1), (1, 5), (5, 1)])
def test_a_thread_cannot_wait_for_itself(client, held, asked):
    with client.lock("job", limit=held) as hold:
        with pytest.raises(LockHeldError, match="this thread already holds the lock 'job'"):
            client.lock("job", limit=asked, wait=10)
        assert hold.is_held
    client.lock("job", wait=DEADLINE).release()


def test_a_thread_may_take_two_places_of_a_semaphore(client):
    with client.lock("job", limit=2) as first, client.lock("job", limit=2) as second:
        assert {first.place, second.place} == {0, 1}


def test_a_reader_cannot_wait_to_write_after_another_reader_has_come_and_gone(client):
    with client.lock("job", limit=5), ThreadPoolExecutor(1) as pool:
        pool.submit(client.lock, "job", limit=5).result().release()
        with pytest.raises(LockHeldError, match="this thread already holds"):
            client.lock("job", wait=2)


def test_a_hold_belongs_to_the_thread_that_has_entered_it(client):
    with ThreadPoolExecutor(1) as pool, pool.submit(client.lock, "job").result():
        with pytest.raises(LockHeldError, match="this thread already holds"):
            client.lock("job", wait=10)
        with pytest.raises(LockHeldError) as raised:
            pool.submit(client.lock, "job", wait=0.1).result()
        assert "this thread" not in str(raised.value)


@pytest.mark.real
async def test_tasks_that_share_a_thread_wait_for_each_other(client):
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
    hold = await asyncio.to_thread(client.lock, "job")
    with pytest.raises(LockHeldError) as raised:
        await asyncio.to_thread(client.lock, "job", wait=0.1)
    hold.release()
    assert "this thread" not in str(raised.value)


async def test_a_task_cannot_wait_for_itself_and_the_long_wait_of_another_is_logged(node, monkeypatch, caplog):
    monkeypatch.setattr("gossip_grpc.client.own_holds.LONG_WAIT", 0.0)
    monkeypatch.setattr("gossip_grpc.client.lock_steps.MAX_CALL_WAIT", 0.05)

    async def work(**options):
        async with client.lock("job", **options):
            pass

    async with AsyncClient(node.client_address) as client:
        async with client.lock("job"):
            with pytest.raises(LockHeldError, match="this task already holds the lock 'job'"):
                await work(wait=10)
            others = asyncio.gather(work(), work())
            await until(lambda: "which this client holds itself" in caplog.text)
        await others
    assert caplog.text.count("which this client holds itself") == 1
