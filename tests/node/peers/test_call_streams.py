"""Votes and forwarded calls share one stream to each member."""

import asyncio

import grpc
import pytest

from gossip_grpc import AsyncClient, GossipError
from gossip_grpc.errors import Reason
from gossip_grpc.gen.gossip.v1.lock_pb2 import LockServiceLockRequest
from gossip_grpc.gen.gossip.v1.peer_pb2 import StreamedCall
from gossip_grpc.node.memory_budget import Use
from gossip_grpc.node.peers.call_streams import MAX_STREAMED_BYTES, CallQueue
from gossip_grpc.node.server.transport import streamed_calls
from tests.support.nodes import agree, cluster
from tests.support.timing import CALL_TIMEOUT


async def test_a_message_takes_the_queued_calls_up_to_its_size_but_none_that_was_cancelled():
    queue = CallQueue()
    for number, size in enumerate([1, 1, MAX_STREAMED_BYTES, 1], 1):
        queue.add(StreamedCall(id=number, body=b"x" * size))
    assert queue.remove(2)
    queue.close()
    assert [[call.id for call in await queue.take()] for _ in range(3)] == [[1, 3], [4], []]
    assert (queue.remove(1), queue.size) == (False, 0)


async def test_concurrent_calls_travel_in_few_messages_and_a_large_one_alone(monkeypatch):
    async def count_calls(self):
        calls = await take(self)
        sizes.append(sum(call.method.endswith("Decide") for call in calls))
        return calls

    sizes, take = [], CallQueue.take
    monkeypatch.setattr(CallQueue, "take", count_calls)
    async with cluster(2, has_voters=True) as (deciding, caller):
        await agree(deciding, caller)
        await caller.kv.create("first", "1")
        await asyncio.gather(*(caller.kv.create(f"k{number}", "v", timeout=CALL_TIMEOUT) for number in range(8)))
        count = sum(sizes)
        await caller.kv.create("large", "v" * MAX_STREAMED_BYTES)
    assert (max(sizes), sum(sizes)) == (8, count)


async def test_the_deciding_member_refuses_only_waiters_for_which_it_has_no_memory():
    async with cluster(2, has_voters=True) as (deciding, caller), AsyncClient(caller.client_address) as client:
        await agree(deciding, caller)
        await caller.kv.create("first", "1")
        deciding.running.budget.add_bytes(Use.WAITS, deciding.running.budget.capacity)
        async with client.lock("free", wait=0), grpc.aio.insecure_channel(caller.client_address) as channel:
            waiter = LockServiceLockRequest(name="free", holder="second", wait={"seconds": 1})
            with pytest.raises(grpc.aio.AioRpcError, match="no room for another waiter"):
                await channel.unary_unary("/gossip.v1.LockService/Lock")(waiter.SerializeToString())


async def test_a_node_rejects_calls_beyond_the_limit_of_a_stream_without_any_effect(monkeypatch):
    async with cluster(2, has_voters=True) as (deciding, caller):
        await agree(deciding, caller)
        await caller.kv.create("first", "1")
        monkeypatch.setattr(streamed_calls, "MAX_OPEN_CALLS", 0)
        with pytest.raises(GossipError) as caught:
            await caller.kv.create("second", "1")
    assert (caught.value.reason, caught.value.may_have_taken_effect) == (Reason.DECISION_LIMIT, False)
