"""Batches and deltas carry exactly what other watchers receive, in fewer or smaller messages."""

import random

import pytest

from gossip_grpc import Node
from gossip_grpc.gen.gossip.v1 import counter_pb2, discovery_pb2, event_pb2, kv_pb2, set_pb2
from tests.node.fleet.streams import connect, read_reason, read_until
from tests.support.nodes import agree, cluster, config, until
from tests.support.processes import DEADLINE
from tests.support.timing import CALL_TIMEOUT

KINDS = {
    "kv": (kv_pb2.KeyValueServiceWatchRequest(), lambda node, key: node.kv.put(key, "v")),
    "counter": (counter_pb2.CounterServiceWatchRequest(), lambda node, key: node.counter.add(key, 1)),
    "set": (set_pb2.SetServiceWatchRequest(), lambda node, key: node.set.add(key, "e")),
    "event": (
        event_pb2.EventServiceSubscribeRequest(topics=["*"], start="SUBSCRIPTION_START_RETAINED"),
        lambda node, key: node.event.publish(key, "v"),
    ),
}


async def read_responses(call, count):
    """Return some responses, and the number of messages that carried them."""
    responses, messages = [], 0
    while len(responses) < count:
        message = await call.read()
        message.ClearField("sync")  # its age differs
        responses += message.batch or [message]
        messages += 1
    return responses, messages


@pytest.mark.parametrize("kind", KINDS)
async def test_many_batching_watchers_get_the_same_responses_as_a_plain_one(node, kind):
    request, write = KINDS[kind]
    batching = type(request)(allow_batches=True)
    batching.MergeFrom(request)
    for number in range(20):
        await write(node, f"old{number}")
    async with connect(node) as stubs:
        watch = stubs.event.Subscribe if kind == "event" else getattr(stubs, kind).Watch
        plain, *others = [watch(each, timeout=DEADLINE) for each in [request] + [batching] * 60]
        for burst, count in enumerate((21, 20, 20)):  # the snapshot ends with CURRENT
            expected, messages = await read_responses(plain, count)
            assert messages == count
            for call in others:
                responses, messages = await read_responses(call, count)
                assert responses == expected
                assert messages < count
            for number in range(20):
                await write(node, f"new{burst}{number}")


async def test_a_batch_never_exceeds_the_message_limit_of_a_stock_client():
    async with Node(config(max_value_bytes=2 << 20)) as node, connect(node) as stubs:
        for key, size in ("a", 10), ("b", 2 << 20), ("c", 2 << 20):
            await node.kv.put(key, "x" * size)
        call = stubs.kv.Watch(kv_pb2.KeyValueServiceWatchRequest(allow_batches=True), timeout=CALL_TIMEOUT)
        assert [event.key for event in (await read_responses(call, 3))[0]] == ["a", "b", "c"]


def watch_web(stubs, **fields):
    return stubs.discovery.Watch(discovery_pb2.DiscoveryServiceWatchRequest(service="web", **fields), timeout=DEADLINE)


async def register(stubs, port, **fields):
    registration = {"service": "web", "port": port, **fields}
    await stubs.discovery.Register(
        discovery_pb2.DiscoveryServiceRegisterRequest(registration=registration, ttl={"seconds": 3600})
    )


@pytest.mark.parametrize("selection", [{}, {"tags": ["blue"], "include_unhealthy": True}])
async def test_deltas_and_whole_lists_follow_resolve_through_moves_drains_and_removals(selection):
    dice, watchers = random.Random(1), []
    async with cluster(2) as nodes, connect(nodes[0]) as here, connect(nodes[1]) as there:
        for step in range(12):
            watchers.append((watch_web(here, allow_deltas=step % 3 > 0, **selection), {}))
            for _ in range(dice.randint(1, 6)):
                stubs, port = dice.choice((here, there)), dice.randint(8, 12)
                if dice.random() < 0.3:
                    request = discovery_pb2.DiscoveryServiceDeregisterRequest(service="web", port=port)
                    await stubs.discovery.Deregister(request)
                else:
                    await register(stubs, port, tags=[dice.choice(("blue", "red"))], draining=dice.random() < 0.2)
            await agree(*nodes)
            found = await here.discovery.Resolve(
                discovery_pb2.DiscoveryServiceResolveRequest(service="web", **selection)
            )
            for number, (call, known) in enumerate(watchers):
                while known != {one.port: one for one in found.instances}:
                    response = await call.read()
                    assert number % 3 or not response.is_delta
                    if not response.is_delta:
                        known.clear()
                    for removed in response.removed:
                        del known[removed.port]
                    known.update({one.port: one for one in response.instances})


async def test_a_delta_has_only_the_change_and_ranks_the_zones(node):
    async with Node(config("far", node, zone="far")) as far, connect(node) as here, connect(far) as there:
        await far.wait_ready()
        await register(here, 1)
        call = watch_web(here, allow_deltas=True)
        assert not (await call.read()).is_delta
        await register(there, 2)
        delta = await call.read()
        assert (delta.is_delta, [one.port for one in delta.instances]) == (True, [2])
        assert delta.zone_ranks == {"": 0, "far": 1}


async def test_watchers_that_share_a_list_keep_their_own_orders_and_all_end_with_the_node(node):
    async with connect(node) as stubs:
        for port in range(1, 21):
            await register(stubs, port)
        calls = [watch_web(stubs) for _ in range(3)]
        orders = [tuple(one.port for one in (await call.read()).instances) for call in calls]
        assert len(set(orders)) == 3
        calls[0].cancel()
        await until(lambda: node.watchers.count == 2)
        await register(stubs, 99)
        assert tuple(one.port for one in (await calls[1].read()).instances if one.port != 99) == orders[1]
        await node.stop()
        assert [await read_reason(call) for call in calls[1:]] == ["STOPPING"] * 2


@pytest.mark.parametrize(("grace", "survivors"), [(3600, [2]), (0, [])])
async def test_only_an_instance_on_another_machine_outlives_its_node(grace, survivors):
    async with cluster(2, failover_grace=grace) as nodes, connect(nodes[0]) as here, connect(nodes[1]) as there:
        await register(there, 1)
        await register(there, 2, address="192.0.2.1")
        call = watch_web(here)
        await read_until(call, lambda response: len(response.instances) == 2)
        await nodes[1].stop()
        assert [one.port for one in (await call.read()).instances] == survivors


@pytest.mark.long
async def test_a_restarted_node_keeps_a_remote_instance_until_its_client_has_moved(node, tmp_path, monkeypatch):
    monkeypatch.setattr("gossip_grpc.node.discovery.registrations.RECONNECT_GRACE_PERIOD", 0)
    settings = config("b", node, data_dir=str(tmp_path), failover_grace=3600)
    hold = discovery_pb2.DiscoveryServiceHoldRequest(registration={"service": "web", "address": "192.0.2.1", "port": 1})
    async with Node(settings) as first, connect(first) as there:
        await first.wait_ready()
        call = there.discovery.Hold(hold)
        await call.read()
        await first.stop()
    async with Node(settings) as restarted, connect(node) as here:
        await agree(node, restarted)
        assert [one.node_id for one in await node.resolve("web")] == ["b"]
        call = here.discovery.Hold(hold)
        await call.read()
        await agree(node, restarted)
        assert [one.node_id for one in await restarted.resolve("web")] == [node.config.node_id]
        call.cancel()
        await until(lambda: not len(restarted.registry))
