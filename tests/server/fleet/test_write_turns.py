"""Many busy streams leave the event loop free for new calls."""

import asyncio

from gossip_grpc.server.transport.write_turns import WriteTurns
from gossip_grpc.watch.wakeups import MAX_WAKEUPS_PER_STEP


async def test_streams_write_in_order_and_a_few_in_each_iteration_despite_a_cancelled_one():
    turns, written = WriteTurns(), []

    async def write(number):
        await turns.take_turn()
        written.append(number)

    tasks = [asyncio.create_task(write(number)) for number in range(100)]
    for _ in range(20):
        before = len(written)
        await asyncio.sleep(0)
        tasks[50].cancel()
        assert len(written) - before <= MAX_WAKEUPS_PER_STEP
    assert written == [*range(50), *range(51, 100)]
