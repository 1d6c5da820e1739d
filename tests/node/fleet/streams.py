"""Streams as a stock gRPC client opens them."""

from contextlib import asynccontextmanager
from types import SimpleNamespace

import grpc

from gossip_grpc.gen.gossip.v1 import (
    cluster_pb2_grpc,
    counter_pb2_grpc,
    discovery_pb2_grpc,
    event_pb2_grpc,
    kv_pb2_grpc,
    set_pb2_grpc,
)
from tests.node.server.test_errors import told_by

PARTITIONED = {"join": ("127.0.0.1:1",), "bootstrap_window": 0.1, "bootstrap_alone": "on"}
"""The settings of a node that gives up on its seeds."""


@asynccontextmanager
async def connect(node):
    async with grpc.aio.insecure_channel(node.client_address, [("grpc.use_local_subchannel_pool", 1)]) as channel:
        yield SimpleNamespace(
            cluster=cluster_pb2_grpc.ClusterServiceStub(channel),
            counter=counter_pb2_grpc.CounterServiceStub(channel),
            discovery=discovery_pb2_grpc.DiscoveryServiceStub(channel),
            event=event_pb2_grpc.EventServiceStub(channel),
            kv=kv_pb2_grpc.KeyValueServiceStub(channel),
            set=set_pb2_grpc.SetServiceStub(channel),
        )


async def read_until(call, condition):
    while not condition(response := await call.read()):
        pass
    return response


async def read_reason(call):
    """Read a stream to its end, and return the reason of its error."""
    try:
        await read_until(call, lambda response: response is grpc.aio.EOF)
    except grpc.aio.AioRpcError as error:
        return told_by(error).reason
    return None
