"""The token of a reset or a removal has dots only if the call has written, as the schema says."""

import grpc.aio
import pytest

from gossip_grpc import Node
from gossip_grpc.core.model.records import Kind
from gossip_grpc.gen.gossip.v1 import counter_pb2, counter_pb2_grpc, set_pb2, set_pb2_grpc
from tests.support.nodes import config

REMOVE = set_pb2.SetServiceRemoveRequest(key="key", elements=[{"text": "element"}])


async def test_a_repeated_reset_or_removal_has_no_dots_and_covers_the_first_one():
    async with Node(config()) as node, grpc.aio.insecure_channel(node.client_address) as channel:
        counters, sets = counter_pb2_grpc.CounterServiceStub(channel), set_pb2_grpc.SetServiceStub(channel)
        await node.set.add("key", "element")
        for key in "reset", "deleted":
            await node.counter.add(key)
        window = {"key": "window", "window": {"seconds": 7 * 86400}}
        await counters.AddWindow(counter_pb2.CounterServiceAddWindowRequest(amount=1, **window))
        for remove, request in [
            (counters.Reset, counter_pb2.CounterServiceResetRequest(key="reset")),
            (counters.Delete, counter_pb2.CounterServiceDeleteRequest(key="deleted")),
            (counters.ResetWindow, counter_pb2.CounterServiceResetWindowRequest(**window)),
            (sets.Remove, REMOVE),
        ]:
            first, second = [(await remove(request)).session for _ in range(2)]
            assert (len(first.dots), list(second.dots), second.complete) == (1, [], first.dots)
            assert second.clock >= first.clock


async def test_a_batch_of_counters_is_deleted_whole_or_not_at_all_and_its_token_covers_a_repetition():
    async with Node(config()) as node, grpc.aio.insecure_channel(node.client_address) as channel:

        def delete(*keys):
            request = counter_pb2.CounterServiceDeleteManyRequest(entries=[{"key": key} for key in keys])
            return counter_pb2_grpc.CounterServiceStub(channel).DeleteMany(request)

        for key in "a", "b", "c":
            await node.counter.add(key)
        for keys, problem in (("a", ""), r"entries\[1\].key is empty"), ((), "has 0 items"), ("a" * 101, "has 101"):
            with pytest.raises(grpc.RpcError, match=problem):
                await delete(*keys)
        first, second = [await delete("a", "absent", "a", "b") for _ in range(2)]
        assert (first.found, second.found) == ([True, False, False, True], [False] * 4)
        assert [counter.key async for counter in node.counter.list()] == ["c"]
        store = node.engine.store
        last = store.coverage.highest_sequence(store.origin)
        assert [[dot.sequence for dot in each.session.complete] for each in (first, second)] == [[last], [last]]


async def test_the_token_of_many_elements_is_short_and_covers_them_all():
    elements = [{"text": str(number)} for number in range(1000)]
    async with Node(config()) as node, grpc.aio.insecure_channel(node.client_address) as channel:
        sets, store = set_pb2_grpc.SetServiceStub(channel), node.engine.store
        for write, request in [
            (sets.Add, set_pb2.SetServiceAddRequest(key="key", elements=elements)),
            (sets.AddEphemeral, set_pb2.SetServiceAddEphemeralRequest(key="key", elements=elements, node_bound=True)),
            (sets.Remove, set_pb2.SetServiceRemoveRequest(key="key", elements=elements)),
        ]:
            session = (await write(request)).session
            last = store.get(Kind.SET_ELEMENT, ("key", "999", store.origin)).sequence
            assert [dot.sequence for dot in session.complete] == [last - 4]
            assert [dot.sequence for dot in session.dots] == [last - 3, last - 2, last - 1, last]


async def test_an_earlier_removal_above_a_gap_stays_a_dot():
    async with Node(config("crashed")) as crashed:
        await crashed.set.add("key", "element")
        await crashed.set.remove("key", "element")
        removal = crashed.engine.store.get(Kind.SET_ELEMENT, ("key", "element", crashed.engine.store.origin))
    async with Node(config()) as node, grpc.aio.insecure_channel(node.client_address) as channel:
        node.driver.step(lambda now: node.engine.store.merge([removal], now))
        session = (await set_pb2_grpc.SetServiceStub(channel).Remove(REMOVE)).session
        assert ([dot.sequence for dot in session.dots], list(session.complete)) == ([removal.sequence], [])
