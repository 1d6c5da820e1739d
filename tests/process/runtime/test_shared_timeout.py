"""One timer limits the time of many tasks, and each learns whether its own time has run out."""

import asyncio

import pytest

from gossip_grpc.process.runtime.shared_timeout import SharedTimeout
from tests.support.processes import DEADLINE


async def wait_within(shared: SharedTimeout, event: asyncio.Event) -> None:
    task = shared.start()
    try:
        await event.wait()
    finally:
        if shared.finish(task):
            raise TimeoutError


async def test_tasks_that_start_at_different_times_each_get_the_whole_time() -> None:
    timeout, loop = SharedTimeout(0.05), asyncio.get_running_loop()

    async def measure_wait(after: float) -> float:
        await asyncio.sleep(after)
        start = loop.time()
        with pytest.raises(TimeoutError):
            await wait_within(timeout, asyncio.Event())
        return loop.time() - start

    async with asyncio.timeout(DEADLINE):
        assert min(await asyncio.gather(measure_wait(0), measure_wait(0.03), measure_wait(0.12))) >= 0.045


async def test_a_task_that_has_finished_in_time_is_not_cancelled_later() -> None:
    timeout, done = SharedTimeout(0.01), asyncio.Event()
    done.set()
    await wait_within(timeout, done)
    later = asyncio.create_task(wait_within(timeout, asyncio.Event()))
    await asyncio.wait([later], timeout=DEADLINE)
    assert isinstance(later.exception(), TimeoutError)


async def test_a_cancellation_is_not_turned_into_a_timeout() -> None:
    task = asyncio.create_task(wait_within(SharedTimeout(DEADLINE), asyncio.Event()))
    await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait([task], timeout=DEADLINE)
    assert task.cancelled()
