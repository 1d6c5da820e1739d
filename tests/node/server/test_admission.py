"""Calls that the voters cannot decide in time are rejected early, and the others succeed."""

import asyncio
from contextlib import AsyncExitStack, ExitStack

import pytest

from gossip_grpc import AsyncClient, Session
from gossip_grpc.errors import LimitError
from gossip_grpc.node.conditions.admission import MAX_UNCOUNTED_UPDATES, MIN_CALLS, Admission
from tests.support.nodes import agree, cluster, until
from tests.support.timing import CALL_TIMEOUT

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


async def test_only_a_bounded_number_of_updates_of_one_key_count_as_one_call():
    admission = Admission(lambda: 0.0)
    for _ in range(2):
        with ExitStack() as running:
            for _ in range(MIN_CALLS + MAX_UNCOUNTED_UPDATES):
                await admission.wait_for_room(0.0, "key")
                running.enter_context(admission.count_call("key"))
            with pytest.raises(LimitError):
                await admission.wait_for_room(0.0, "key")


@pytest.fixture
def _no_spare_room(monkeypatch):
    monkeypatch.setattr("gossip_grpc.node.conditions.admission.MAX_CALLS", 3)
    monkeypatch.setattr("gossip_grpc.node.conditions.admission.WAIT_SHARE", 0)


@pytest.mark.usefixtures("_no_spare_room")
async def test_clients_that_wait_for_their_turn_at_a_key_are_no_overload():
    async with cluster(2, has_voters=True) as nodes, AsyncExitStack() as stack:
        await nodes[0].kv.create("total", "0")
        await agree(*nodes)
        clients = [AsyncClient(nodes[1].client_address, timeout=CALL_TIMEOUT) for _ in range(8)]
        for client in clients:
            await stack.enter_async_context(client)
        await asyncio.gather(*(client.kv.update("total", lambda total: total + 1, default=0) for client in clients))
        assert (await nodes[0].kv.get("total", linearizable=True)).value == "8"


@pytest.mark.usefixtures("_no_spare_room")
async def test_calls_that_wait_for_their_session_keep_no_other_call_out():
    async with cluster(1) as (node,), AsyncClient(node.client_address) as writer:
        (dot,) = (await writer.kv.put("key", "1")).dots
        ahead = Session(0, (dot._replace(sequence=dot.sequence + 1_000),))
        async with AsyncClient(node.client_address, session=ahead, timeout=CALL_TIMEOUT) as behind:
            reads = [asyncio.ensure_future(behind.kv.get("key", linearizable=True)) for _ in range(3)]
            await until(lambda: node.running.sessions.waiting == len(reads))
            assert (await writer.kv.create("other", "1")).value == "1"
            for read in reads:
                read.cancel()
            await asyncio.wait(reads)
