"""A partitioned node sends away the clients that ask for it, and serves those that find no better node."""

import asyncio

import grpc
import pytest

from gossip_grpc import Node
from gossip_grpc.gen.gossip.v1 import discovery_pb2, kv_pb2
from gossip_grpc.node.discovery import registrations
from gossip_grpc.node.fleet import sync_preference
from tests.node.fleet.streams import PARTITIONED, connect, read_reason, read_until
from tests.support.nodes import config, until
from tests.support.processes import DEADLINE

WATCH = kv_pb2.KeyValueServiceWatchRequest()
HOLD = discovery_pb2.DiscoveryServiceHoldRequest(registration={"service": "web", "port": 80})


def preferring(name="pod"):
    return {"metadata": [("gossip-prefer-in-sync", name)], "timeout": DEADLINE}


async def reopen_until_served(method, request):
    async with asyncio.timeout(DEADLINE):
        while True:
            call = method(request, **preferring())
            try:
                await call.read()
            except grpc.aio.AioRpcError:
                await asyncio.sleep(0.1)
            else:
                return call


@pytest.fixture
async def partitioned():
    async with Node(config(**PARTITIONED)) as node, connect(node) as stubs:
        assert await read_reason(stubs.kv.Watch(WATCH, **preferring("early"))) == "OUT_OF_SYNC"
        yield node, stubs


@pytest.mark.long
async def test_a_client_that_keeps_returning_is_served_while_others_are_still_refused(partitioned):
    node, stubs = partitioned
    plain = stubs.kv.Watch(WATCH, timeout=DEADLINE)
    returned = await reopen_until_served(stubs.kv.Watch, WATCH)
    await node.kv.put("flag", "on")
    for call in plain, returned:
        await read_until(call, lambda event: event.key == "flag")
    with pytest.raises(grpc.aio.AioRpcError, match="open a new connection"):
        await stubs.kv.Watch(WATCH, **preferring("other")).read()
    assert await stubs.kv.Get(kv_pb2.KeyValueServiceGetRequest(key="flag"), **preferring("other"))


@pytest.mark.long
async def test_an_instance_stays_registered_for_a_while_when_its_client_is_sent_away_again(partitioned, monkeypatch):
    node, stubs = partitioned
    for name in ("MIN_STAY", "MAX_STAY", "REFUSAL_PERIOD"):
        monkeypatch.setattr(sync_preference, name, 0.5)
    assert await read_reason(await reopen_until_served(stubs.discovery.Hold, HOLD)) == "OUT_OF_SYNC"
    assert len(await node.resolve("web")) == 1
    monkeypatch.setattr(registrations, "RECONNECT_GRACE_PERIOD", 0.1)
    (await reopen_until_served(stubs.discovery.Hold, HOLD)).cancel()
    await until(lambda: not len(node.registry))
