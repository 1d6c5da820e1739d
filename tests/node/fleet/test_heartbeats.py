"""WatchNode tells a client about its node, and saturation is reported to the operator."""

import asyncio
import time

from gossip_grpc import Node
from gossip_grpc.gen.gossip.v1 import cluster_pb2, common_pb2, kv_pb2
from gossip_grpc.node.fleet import heartbeats
from gossip_grpc.node.server.diagnostics import saturation
from tests.node.fleet.streams import PARTITIONED, connect, read_reason, read_until
from tests.support.nodes import cluster, config, until
from tests.support.processes import DEADLINE
from tests.support.timing import shorten


def watch_node(stubs, **fields):
    return stubs.cluster.WatchNode(cluster_pb2.ClusterServiceWatchNodeRequest(**fields), timeout=DEADLINE)


async def test_an_idle_node_sends_heartbeats_without_a_watch_slot_until_it_stops():
    async with Node(config(max_watchers=0)) as node, connect(node) as stubs:
        await node.wait_ready()
        call = watch_node(stubs)
        first = await call.read()
        assert (first.node_id, first.is_ready, first.clients) == ("a", True, 1)
        assert await call.read() == first
        await node.stop()
        assert await read_reason(call) == "STOPPING"


async def test_a_new_sync_status_does_not_wait_for_a_heartbeat(monkeypatch, node):
    monkeypatch.setattr(heartbeats, "MIN_HEARTBEAT_INTERVAL", 3600)
    async with Node(config("b", **PARTITIONED)) as alone, connect(alone) as stubs:
        call = watch_node(stubs)
        await read_until(call, lambda beat: beat.sync_status == common_pb2.SYNC_STATUS_GAVE_UP)
        await stubs.cluster.Join(cluster_pb2.ClusterServiceJoinRequest(addresses=[node.peer_address]))
        assert (await read_until(call, lambda beat: beat.sync_status == common_pb2.SYNC_STATUS_IN_SYNC)).is_ready


async def test_a_node_with_many_clients_asks_for_more_patience(node):
    async with connect(node) as stubs:
        calls = [watch_node(stubs) for _ in range(200)]
        timeouts = [(await call.read()).timeout.ToMilliseconds() for call in calls]
        assert min(timeouts) == 2250 < max(timeouts)
    await until(lambda: not len(node.running.heartbeats))


async def test_a_client_is_told_to_replace_an_old_connection():
    async with Node(config(max_connection_age=1)) as node, connect(node) as stubs:
        call = watch_node(stubs)
        assert not (await call.read()).should_reconnect
        assert (await read_until(call, lambda beat: beat.should_reconnect)).is_ready


async def test_only_a_client_without_a_preference_is_asked_to_rebalance():
    async with cluster(2) as nodes, connect(nodes[0]) as stubs:
        fixed = [watch_node(stubs) for _ in range(12)]
        await read_until(watch_node(stubs, can_rebalance=True), lambda beat: beat.should_rebalance)
        assert not any([(await call.read()).should_rebalance for call in fixed * 3])


async def test_full_watch_slots_show_in_the_log_the_status_and_a_metric(caplog):
    async with Node(config(max_watchers=1)) as node:
        async with connect(node) as stubs:
            call = stubs.kv.Watch(kv_pb2.KeyValueServiceWatchRequest())
            await call.read()
            await until(lambda: "this node is saturated" in caplog.text)
            assert any("raise max_watchers" in problem for problem in (await node.status()).problems)
            assert 'gossip_saturated{resource="watchers"} 1' in node.running.metrics()
        await until(lambda: not node.running.saturation.problems)


async def test_a_busy_event_loop_is_saturation_only_with_many_watchers(monkeypatch, node):
    monkeypatch.setattr(time, "thread_time", time.monotonic)
    monitor = node.running.saturation
    for _ in range(saturation.CPU_SAMPLES):
        await asyncio.sleep(0.02)  # a share needs some elapsed time
        monitor.take_sample()
    assert not monitor.problems
    async with connect(node) as stubs:
        calls = [stubs.kv.Watch(kv_pb2.KeyValueServiceWatchRequest()) for _ in range(saturation.MIN_FLEET_WATCHERS)]
        await asyncio.gather(*(call.read() for call in calls))
        await until(lambda: monitor.take_sample() or monitor.problems)
        assert "Add nodes" in monitor.problems["cpu"]


async def test_heartbeats_become_rarer_with_many_clients_and_announce_that(monkeypatch, node):
    shorten(monkeypatch, heartbeats, "MIN_HEARTBEAT_INTERVAL", 0.01)
    monkeypatch.setattr(heartbeats, "HEARTBEATS_PER_SECOND", 1)
    async with connect(node) as stubs:
        calls = [watch_node(stubs) for _ in range(4)]
        await asyncio.gather(*(call.read() for call in calls))
        longest = heartbeats.MAX_HEARTBEAT_INTERVAL + heartbeats.MAX_TOLERATED_DELAY
        response = await read_until(calls[0], lambda response: response.timeout.ToMilliseconds() == 1000 * longest)
        assert response.clients == 4
