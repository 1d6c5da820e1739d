"""The tasks that await the current one."""

import asyncio

from gossip_grpc.client.tasks import list_awaiting_tasks


async def test_tasks_that_await_each_other_cause_no_error():
    async def look():
        await asyncio.gather(first_waits.wait(), second_waits.wait())
        return list_awaiting_tasks()

    async def wait_for_any(waits, *list_tasks):
        waits.set()
        await asyncio.wait([one() for one in list_tasks], return_when=asyncio.FIRST_COMPLETED)

    first_waits, second_waits = asyncio.Event(), asyncio.Event()
    looking = asyncio.create_task(look())
    first = asyncio.create_task(wait_for_any(first_waits, lambda: looking, lambda: second))
    second = asyncio.create_task(wait_for_any(second_waits, lambda: first))
    await asyncio.wait([first, second])
    assert looking.result() == []
