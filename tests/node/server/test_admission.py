"""Calls that the voters cannot decide in time are rejected early, and the others succeed."""

import asyncio

import pytest

from gossip_grpc.errors import LimitError
from gossip_grpc.node.server.conditions.admission import Admission

RATE = 100
"""The calls a second that the voters decide."""


async def offer(start_times, seconds):
    """Return the seconds that each call has taken: first the successful ones, then the rejected ones."""
    succeeded, rejected, clock = [], [], asyncio.get_running_loop().time
    admission, voters = Admission(clock), asyncio.Lock()

    async def call(start):
        await asyncio.sleep(start)
        begun = clock()
        try:
            await admission.wait_for_room(begun + seconds)
        except LimitError:
            rejected.append(clock() - begun)
            return
        with admission.count_call():
            async with voters:
                await asyncio.sleep(1 / RATE)
        succeeded.append(clock() - begun)

    await asyncio.gather(*map(call, start_times))
    return succeeded, rejected


@pytest.mark.parametrize("seconds", [0.3, 1, 5])
@pytest.mark.timings([0])
async def test_four_times_the_rate_keeps_the_rate_and_no_call_misses_its_deadline(seconds):
    succeeded, rejected = await offer([number / (4 * RATE) for number in range(4 * RATE * 10)], seconds)
    assert len(succeeded) >= 0.95 * RATE * 10
    assert max(succeeded) < seconds
    assert max(rejected) < seconds / 2


@pytest.mark.timings([0])
async def test_a_burst_that_has_enough_time_is_not_rejected():
    assert (await offer([0] * 500, 10))[1] == []
