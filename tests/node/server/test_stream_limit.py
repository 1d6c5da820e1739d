"""A stock client cannot block its own calls with streams."""

import grpc.aio
import pytest

from gossip_grpc import AsyncClient, Node
from gossip_grpc.gen.gossip.v1 import kv_pb2, kv_pb2_grpc
from gossip_grpc.node.server.access import stream_limit
from tests.node.server.http2.frames import call, connect
from tests.support.nodes import config, until
from tests.support.processes import DEADLINE


async def test_a_full_connection_rejects_streams_unless_its_client_limits_them_itself(monkeypatch):
    monkeypatch.setattr(stream_limit, "MAX_STREAMS", 1)
    async with Node(config()) as node, grpc.aio.insecure_channel(node.client_address) as channel:
        kv = kv_pb2_grpc.KeyValueServiceStub(channel)

        async def watch(*metadata):
            call = kv.Watch(kv_pb2.KeyValueServiceWatchRequest(), metadata=metadata, timeout=DEADLINE)
            await call.read()
            return call

        first = await watch()
        with pytest.raises(grpc.aio.AioRpcError, match="open another connection"):
            await watch()
        await kv.List(kv_pb2.KeyValueServiceListRequest(), timeout=DEADLINE)
        (await watch(("x-forwarded-proto", "http"))).cancel()
        async with AsyncClient(node.client_address) as client, client.kv.mirror("a"), client.kv.mirror("b"):
            pass
        first.cancel()
        await until(lambda: not node.running.watchers.count)
        await watch()


@pytest.mark.real
@pytest.mark.parametrize(
    ("agent", "is_limited"),
    [("grpc-go/1.70.0", True), ("grpc-java-netty/1.70.0", True), ("grpc-go-connect/1.18.1", False), (None, False)],
)
async def test_a_client_that_may_open_another_connection_can_fill_its_first(monkeypatch, node, agent, is_limited):
    monkeypatch.setattr(stream_limit, "MAX_STREAMS", 0)
    async with connect(node.client_address) as client:
        client.send(call(1, "Watch", b"", {"user-agent": agent}))
        await client.read_until(lambda: client.outcomes or client.bodies)
        assert client.outcomes == ({1: "RESOURCE_EXHAUSTED"} if is_limited else {})
