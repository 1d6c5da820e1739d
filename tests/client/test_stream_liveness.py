"""A stream notices its own node's failure, and a mirror its own delay. tests/stock_clients has the real proxy."""

import asyncio
import math

from gossip_grpc import Node
from gossip_grpc.client.streaming import callback_delay
from gossip_grpc.client.transport.stream_liveness import StreamLiveness
from gossip_grpc.gen.gossip.v1.discovery_pb2 import DiscoveryServiceHoldRequest
from gossip_grpc.gen.gossip.v1.kv_pb2 import KeyValueServiceWatchRequest, KeyValueServiceWatchResponse
from tests.support.nodes import config, until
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


def test_a_silent_registration_stays():
    liveness = StreamLiveness(DiscoveryServiceHoldRequest())
    liveness.on_open(0)
    assert liveness.find_deadline(0) == math.inf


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
