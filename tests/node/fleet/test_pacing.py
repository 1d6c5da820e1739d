"""The mechanisms that let a node serve a fleet of watchers. Each test counts, and fails without its mechanism."""

import asyncio
import time
from contextlib import aclosing

import pytest

from gossip_grpc.gen.gossip.v1 import discovery_pb2, kv_pb2
from gossip_grpc.node.fleet import service_lists
from gossip_grpc.node.watch import batches, wakeups
from tests.node.fleet.streams import connect
from tests.node.fleet.test_fan_out import register
from tests.support.nodes import agree, cluster, servicers, until


class Watchers:
    """Reads streams in this process, and keeps the messages of each."""

    def __init__(self, streams):
        self.messages = [[] for _ in streams]
        self._tasks = [asyncio.create_task(self._read(*each)) for each in zip(streams, self.messages, strict=True)]

    @staticmethod
    async def _read(stream, messages):
        async with aclosing(stream):
            async for message in stream:
                messages.append(message)

    async def wait_for(self, condition):
        """Wait until the last message of each watcher meets a condition."""
        await until(lambda: all(messages and condition(messages[-1]) for messages in self.messages))

    async def __aenter__(self):
        await self.wait_for(lambda _: True)
        for messages in self.messages:
            messages.clear()
        return self

    async def __aexit__(self, *_):
        for task in self._tasks:
            task.cancel()
        await asyncio.wait(self._tasks)


async def settle():
    """Run as many iterations of the event loop as a fan-out needs, which takes next to no time."""
    for _ in range(30):
        await asyncio.sleep(0)


def stretch(monkeypatch, module, *names):
    """Make delays outlast the test, unless they are switched off."""
    for name in names:
        monkeypatch.setattr(module, name, 1e6 * getattr(module, name))


@pytest.mark.parametrize(("count", "messages_each"), [(200, 1), (10, 20)])
async def test_only_many_watchers_pause_after_a_batch_and_they_share_it(node, monkeypatch, count, messages_each):
    stretch(monkeypatch, wakeups, "PAUSE_PER_WATCHER"), stretch(monkeypatch, batches, "MAX_BATCH_PAUSE")
    request = kv_pb2.KeyValueServiceWatchRequest(allow_batches=True)
    async with Watchers([servicers(node).kv.Watch(request, None) for _ in range(count)]) as watchers:
        for number in range(20):
            await node.kv.put_many({f"flag{number}": "on", f"other{number}": "on"})
            await settle()
    messages = [message for each in watchers.messages for message in each]
    assert (len(messages), len(set(map(id, messages)))) == (count * messages_each, messages_each)


async def test_a_lone_watcher_pauses_for_the_interval_that_it_has_asked_for(node):
    request = kv_pb2.KeyValueServiceWatchRequest(allow_batches=True, batch_interval_milliseconds=100)
    async with Watchers([servicers(node).kv.Watch(request, None)]) as watchers:
        started = time.monotonic()
        for key in "first", "second":
            await node.kv.put(key, "on")
            await watchers.wait_for(lambda message, key=key: f'"{key}"' in str(message))
        assert time.monotonic() - started > 0.09


def watch_web(node, count):
    request = discovery_pb2.DiscoveryServiceWatchRequest(service="web", allow_deltas=True)
    discovery = servicers(node).discovery
    return Watchers([discovery.Watch(request, None) for _ in range(count)])


async def test_a_service_list_pauses_after_a_delta_that_its_watchers_share(node, monkeypatch):
    stretch(monkeypatch, wakeups, "PAUSE_PER_WATCHER"), stretch(monkeypatch, service_lists, "MAX_PAUSE")
    async with watch_web(node, 200) as watchers, connect(node) as stubs:
        for port in range(1, 11):
            await register(stubs, port)
            await settle()
    messages = [message for each in watchers.messages for message in each]
    assert (len(messages), len(set(map(id, messages)))) == (200, 1)


async def test_an_instance_that_only_moves_to_another_node_waits_for_the_next_real_change(monkeypatch):
    stretch(monkeypatch, service_lists, "MOVE_DELAY_PER_WATCHER", "MAX_MOVE_DELAY")
    async with cluster(2) as nodes, connect(nodes[0]) as here, connect(nodes[1]) as there:
        await register(there, 1, address="192.0.2.1")
        await agree(*nodes)
        async with watch_web(nodes[0], 1) as watchers:
            await register(here, 1, address="192.0.2.1")
            await settle()
            await register(here, 2, address="192.0.2.1")
            await watchers.wait_for(lambda message: 2 in [instance.port for instance in message.instances])
    [[delta]] = watchers.messages
    assert {(instance.port, instance.node_id) for instance in delta.instances} == {(1, "n0"), (2, "n0")}


async def test_a_thousand_watchers_wake_over_many_iterations():
    group = wakeups.Wakeups()
    tasks = [asyncio.create_task(group.wait_after(0)) for _ in range(1000)]
    await asyncio.sleep(0)
    group.wake_all()
    iterations = 0
    while not tasks[-1].done():
        iterations += 1
        await asyncio.sleep(0)
    assert iterations >= 30
