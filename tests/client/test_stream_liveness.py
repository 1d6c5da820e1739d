"""A stream notices its own node's failure, and a mirror its own delay. tests/stock_clients has the real proxy."""

import asyncio
import math

import grpc.aio

from gossip_grpc import AsyncClient, Node
from gossip_grpc.client.streaming import callback_delay
from gossip_grpc.client.transport.stream_liveness import StreamLiveness
from gossip_grpc.gen.gossip.v1 import common_pb2
from gossip_grpc.gen.gossip.v1.discovery_pb2 import DiscoveryServiceHoldRequest, DiscoveryServiceHoldResponse
from gossip_grpc.gen.gossip.v1.discovery_pb2_grpc import DiscoveryServiceStub
from gossip_grpc.gen.gossip.v1.kv_pb2 import KeyValueServiceWatchRequest, KeyValueServiceWatchResponse
from tests.support.nodes import cluster, config, until
from tests.support.ports import free_ports
from tests.support.processes import DEADLINE
from tests.support.timing import shorten


def test_silence_counts_only_while_the_reader_waits_and_a_slow_link_gets_more_time():
    liveness = StreamLiveness(KeyValueServiceWatchRequest())
    for deadline in (110, 115, 125):
        liveness.on_open(100)
        assert liveness.find_deadline(0) == deadline
        assert "does not respond" in liveness.give_up(deadline)
    liveness.on_open(200)
    liveness.on_response(KeyValueServiceWatchResponse(sync={"status": "SYNC_STATUS_IN_SYNC"}), 200)
    assert liveness.find_deadline(0) == math.inf
    liveness.on_wait(300)
    assert liveness.find_deadline(0) == 310


def test_a_partition_must_outlast_that_of_the_heartbeats():
    liveness = StreamLiveness(KeyValueServiceWatchRequest(report_sync=True))
    liveness.on_response(KeyValueServiceWatchResponse(sync={"status": "SYNC_STATUS_ISOLATED"}), 100)
    assert [liveness.find_deadline(0), liveness.find_deadline(200)] == [101.5, 201.5]


def test_a_keepalive_does_not_change_the_node_of_a_registration():
    liveness = StreamLiveness(DiscoveryServiceHoldRequest())
    for response in (DiscoveryServiceHoldResponse(instance={"node_id": "a"}), DiscoveryServiceHoldResponse()):
        liveness.on_response(response, 0)
    liveness.on_wait(0)
    assert (liveness.registered_at, liveness.find_deadline(0)) == ("a", 25)


async def test_a_partition_is_reported_only_to_the_callers_that_have_asked():
    async with (
        cluster(2) as (node, other),
        grpc.aio.insecure_channel(node.client_address) as channel,
        AsyncClient(node.client_address) as client,
        client.kv.watch("key") as watch,
    ):
        request = DiscoveryServiceHoldRequest(registration={"service": "shop", "port": 80}, report_sync=True)
        hold = DiscoveryServiceStub(channel).Hold(request, timeout=DEADLINE)
        first = await hold.read()
        assert (first.instance.node_id, first.sync.status) == (node.config.node_id, common_pb2.SYNC_STATUS_IN_SYNC)
        for one, peer in ((node, other), (other, node)):
            one.running.driver.redirect_peers({peer.peer_address: free_ports(1)[0]})
        assert (await hold.read()).sync.status == common_pb2.SYNC_STATUS_ISOLATED
        await node.kv.put("key", "value")
        assert [(await watch.read(DEADLINE)).kind for _ in range(2)] == ["current", "put"]


async def test_a_mirror_is_stale_while_its_callback_blocks_and_survives_any_exception(monkeypatch):
    shorten(monkeypatch, callback_delay, "MAX_DELAY", 0.05)
    released = asyncio.Event()

    async def on_change(*_):
        await released.wait()
        raise BaseExceptionGroup("no Exception", [asyncio.CancelledError()])

    async with Node(config()) as node, node.kv.mirror("", on_change) as mirror:
        await node.kv.put("key", "value", ttl=0.2)
        await until(lambda: mirror.problem and mirror.age)
        released.set()
        await until(lambda: not mirror.problem and not mirror)
