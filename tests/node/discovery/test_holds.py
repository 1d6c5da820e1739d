"""An instance that is registered with a hold is listed only while that hold lasts."""

import contextlib
from unittest.mock import Mock

import grpc
import pytest

from gossip_grpc import Node
from gossip_grpc.client.operations import discovery, registrations
from gossip_grpc.client.streaming.balancing.balancer import Balancer
from gossip_grpc.client.streaming.balancing.service_config import ServiceConfig
from gossip_grpc.client.streaming.balancing.subchannels import Subchannel
from gossip_grpc.client.streaming.registrations import AsyncRegistration
from gossip_grpc.errors import InvalidArgumentError
from gossip_grpc.gen.gossip.v1 import common_pb2, discovery_pb2, discovery_pb2_grpc, lock_pb2, lock_pb2_grpc
from gossip_grpc.integrations.xds.catalog import EndpointCatalog
from gossip_grpc.node.discovery import instances
from tests.node.discovery.test_consumers import ask_dns, ports, query
from tests.support.nodes import agree, cluster, config
from tests.support.processes import DEADLINE


def register(client, port, hold):
    request = registrations.build_registration("db", port, "192.0.2.7", (), None, hold=hold)
    return AsyncRegistration(client, request, lambda _: None)


async def acquire_without_renewals(node, ttl):
    """Hold the lock as a process does that is then paused."""
    request = lock_pb2.LockServiceLockRequest(name="primary", holder="paused", ttl={"seconds": ttl})
    async with grpc.aio.insecure_channel(node.client_address) as channel:
        return (await lock_pb2_grpc.LockServiceStub(channel).Lock(request, timeout=DEADLINE)).hold


async def test_a_paused_primary_leaves_every_lookup_when_its_successor_begins():
    async with cluster(3, has_voters=True, dns_listen="127.0.0.1:0") as (a, b, c), c.watch_service("db") as watch:

        async def look_up():
            await agree(a, b, c)
            records = await ask_dns(c, query("db.service.gossip", "SRV"))
            return ports(await c.resolve("db")), [record.rdata.port for record in records.rr]

        async def read_until(expected):
            while (found := ports(await watch.read(DEADLINE))) != expected:
                assert len(found) < 2

        async with register(a, 1, await acquire_without_renewals(a, 3)):
            assert await look_up() == ([1], [1])
            await read_until([1])
            await read_until([])
            async with b.lock("primary") as hold:
                assert await look_up() == ([], [])
                async with register(b, 2, hold):
                    assert await look_up() == ([2], [2])
                    await read_until([2])


async def test_xds_does_not_keep_a_former_primary_after_an_outage():
    catalog = EndpointCatalog(lambda: None)

    async def read_until(expected):
        while (found := {one.port for one in catalog.endpoints_of("db") or ()}) != expected:
            assert len(found) < 2
            catalog.apply_report(await watch.read(DEADLINE))

    async with cluster(1) as (a,), a.watch_service("db", include_unhealthy=True, report_sync=True) as watch:
        async with a.lock("primary") as hold:
            former = await register(a, 1, hold).__aenter__()
            await read_until({1})
            catalog.on_disconnect()
        async with a.lock("primary") as hold, register(a, 2, hold):
            await read_until({2})
        await former.close()


async def test_a_release_ends_the_listing_although_the_registration_is_open():
    async with cluster(1) as (a,), contextlib.AsyncExitStack() as stack:
        async with a.lock("primary") as hold:
            await stack.enter_async_context(register(a, 1, hold))
            watch = await stack.enter_async_context(a.watch_service("db", include_unhealthy=True))
            assert ports(await watch.read(DEADLINE)) == [1]
        assert (ports(await watch.read(DEADLINE)), [one async for one in a.instances()]) == ([], [])


@pytest.mark.parametrize("place", [0, 1], ids=["same node", "other node"])
async def test_a_former_primary_does_not_hide_its_successor_at_the_same_address(place):
    async with cluster(2, has_voters=True) as nodes:
        async with nodes[0].lock("primary") as former:
            pass
        async with nodes[0].lock("primary") as hold, register(nodes[0], 1, hold), register(nodes[place], 1, former):
            await agree(*nodes)
            assert [ports(await node.resolve("db")) for node in nodes] == [[1], [1]]


async def test_each_holder_of_a_semaphore_is_listed_until_its_own_hold_ends():
    async with cluster(1) as (a,), a.lock("pool", limit=2) as first, contextlib.AsyncExitStack() as stack:
        async with a.lock("pool", limit=2) as second:
            await stack.enter_async_context(register(a, 1, first))
            await stack.enter_async_context(register(a, 2, second))
            watch = await stack.enter_async_context(a.watch_service("db"))
            assert ports(await watch.read(DEADLINE)) == [1, 2]
        assert ports(await watch.read(DEADLINE)) == [1]


async def test_an_instance_with_several_holds_is_listed_until_the_last_one_ends():
    async with cluster(1) as (a,), contextlib.AsyncExitStack() as stack:
        async with a.lock("first") as first:
            async with a.lock("second") as second:
                await stack.enter_async_context(register(a, 1, first))
                await stack.enter_async_context(register(a, 1, second))
            watch = await stack.enter_async_context(a.watch_service("db"))
            assert ports(await watch.read(DEADLINE)) == [1]
        assert ports(await watch.read(DEADLINE)) == []


async def test_the_instance_can_drain():
    async with cluster(1) as (a,), a.lock("primary") as hold, register(a, 1, hold) as registration:
        await registration.drain(0)
        assert [one.health async for one in a.instances()] == ["draining"]


async def test_a_restored_instance_still_depends_on_its_hold(tmp_path):
    async with Node(config("a", data_dir=str(tmp_path))) as a:
        await a.wait_ready()
        hold = await acquire_without_renewals(a, 5)
        request = registrations.build_registration("db", 1, "192.0.2.7", (), None, hold=hold)
        async with grpc.aio.insecure_channel(a.client_address) as channel:
            asked = discovery_pb2.DiscoveryServiceRegisterRequest(registration=request, ttl={"seconds": 600})
            await discovery_pb2_grpc.DiscoveryServiceStub(channel).Register(asked, timeout=DEADLINE)
    async with a:
        await a.wait_ready()
        assert [one.port async for one in a.instances()] == [1]
        async with a.lock("primary"):
            assert [one async for one in a.instances()] == []


def test_the_last_release_finds_no_valid_health_in_the_record():
    instance = discovery_pb2.Instance(health=instances.HEALTHY, hold={"name": "primary", "token": 7})
    assert not discovery_pb2.Instance.FromString(instances.encode_instance(instance)).health


async def test_a_hold_that_was_never_acquired_is_rejected():
    async with cluster(1) as (a,):
        with pytest.raises(InvalidArgumentError, match="has been acquired"):
            register(a, 1, a.lock("primary"))
        with pytest.raises(InvalidArgumentError, match=r"registration\.hold\.name"):
            await register(a, 1, lock_pb2.Hold(token=5)).start()


@pytest.mark.parametrize(("hold", "kept"), [(None, 1), ({"name": "primary", "token": 5}, 0)])
def test_a_channel_keeps_no_connection_to_a_former_primary(hold, kept):
    primary = discovery_pb2.Instance(service="db", address="192.0.2.7", port=1, health=instances.HEALTHY, hold=hold)
    doubted = discovery_pb2.Instance(service="db", address="192.0.2.7", port=1, cause_code=instances.UNVERIFIED)
    balancer = Balancer("db", ServiceConfig((), has_tls=False), lambda address, _: Subchannel(address, Mock()), bool)
    read = discovery.watch_service("db").read
    for response in {"instances": [primary]}, {"removed": [doubted], "is_delta": True}:
        balancer.update(read(discovery_pb2.DiscoveryServiceWatchResponse(**response)))
    assert len(balancer.list_subchannels()) == kept


def test_a_watch_that_reconnects_to_restarted_nodes_keeps_no_former_primary():
    def respond(*found):
        sync = common_pb2.SyncState(status=common_pb2.SYNC_STATUS_IN_SYNC, has_synced=True)
        return ports(read(discovery_pb2.DiscoveryServiceWatchResponse(instances=found, sync=sync)))

    def describe(port, **more):
        return discovery_pb2.Instance(service="db", address="192.0.2.7", port=port, health=instances.HEALTHY, **more)

    stream = discovery.watch_service("db")
    read = stream.read
    assert respond(describe(1, hold={"name": "primary", "token": 5}), describe(9)) == [1, 9]
    stream.on_interrupted()
    assert respond(describe(2, hold={"name": "primary", "token": 6})) == [2, 9]
