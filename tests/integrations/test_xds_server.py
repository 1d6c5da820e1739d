"""The ADS protocol of the xDS server, and the endpoints that it serves during outages."""

import asyncio
import logging
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from typing import Any

import grpc
import pytest
from envoy_data_plane.envoy.config.core import v3 as core
from envoy_data_plane.envoy.service.discovery.v3 import DiscoveryRequest, DiscoveryResponse
from envoy_data_plane.google.rpc import Status

from gossip_grpc import AsyncClient, ConfigError, Node
from gossip_grpc.client import Instance, InstanceHealth, InstanceList, MemberStatus, SyncState, SyncStatus
from gossip_grpc.integrations.xds import catalog as catalog_module
from gossip_grpc.integrations.xds import server as xds
from gossip_grpc.integrations.xds.catalog import EndpointCatalog
from gossip_grpc.integrations.xds.resources import ENDPOINTS_TYPE, LISTENER_TYPE
from gossip_grpc.integrations.xds.server import ADS_SERVICE, MAX_SUBSCRIPTIONS, XdsServer
from tests.node.discovery.test_discovery import seen
from tests.node.server.http2 import frames
from tests.support import networks
from tests.support.nodes import until
from tests.support.processes import DEADLINE
from tests.support.timing import shorten
from tests.support.work import count_work


@asynccontextmanager
async def open_stream(address: str) -> AsyncIterator[Any]:
    """Run a server for the node at an address, and open an ADS stream to it."""
    server = XdsServer("127.0.0.1:0")
    async with AsyncClient(address) as client, grpc.aio.insecure_channel(f"127.0.0.1:{server.port}") as channel:
        serving = asyncio.create_task(server.serve_forever(client))
        method: Any = channel.stream_stream(f"/{ADS_SERVICE}/StreamAggregatedResources", bytes, DiscoveryResponse.parse)
        call = method(timeout=DEADLINE, wait_for_ready=True)
        try:
            yield call
        finally:
            call.cancel()
            serving.cancel()
            with suppress(asyncio.CancelledError):
                await serving


async def read_resources(call: Any) -> list[Any]:
    return [resource.unpack() for resource in (await call.read()).resources]


async def read_ports(call: Any) -> set[int]:
    [assignment] = await read_resources(call)
    endpoints = [each.endpoint for locality in assignment.endpoints for each in locality.lb_endpoints]
    return {endpoint.address.socket_address.port_value for endpoint in endpoints}


async def test_each_weight_is_a_locality_and_a_host_name_is_its_address(node: Node) -> None:
    await node.renew("web", 80, address="10.0.0.1", weight=5)
    for address, port in ("10.0.0.1", 81), ("127.0.0.1", 82), ("localhost", 82), ("localhost", 83):
        await node.renew("web", port, address=address)
    await seen(node, "web", lambda found: sum(bool(one.ip) for one in found) == 2)
    async with open_stream(node.client_address) as call:
        await call.write(DiscoveryRequest(type_url=ENDPOINTS_TYPE, resource_names=["web"]))
        [assignment] = await read_resources(call)
    light, heavy = assignment.endpoints
    assert (light.load_balancing_weight, heavy.load_balancing_weight, light.locality != heavy.locality) == (1, 60, True)
    found = [(one.endpoint.address.socket_address.address, one.load_balancing_weight) for one in heavy.lb_endpoints]
    assert found == [("10.0.0.1", 20), ("127.0.0.1", 20), ("127.0.0.1", 20)]


async def test_all_spellings_of_a_name_share_the_endpoints_that_have_a_port(
    node: Node, caplog: pytest.LogCaptureFixture
) -> None:
    for name, port in ("Order_Service.v2", 80), ("order_service.V2", 81), ("order_service.v2", 0):
        await node.renew(name, port)
    async with open_stream(node.client_address) as call:
        await call.write(DiscoveryRequest(type_url=LISTENER_TYPE, resource_names=["ORDER_SERVICE.v2", "web:80"]))
        listener, _ = await read_resources(call)
        [route] = listener.api_listener.api_listener.unpack().route_config.virtual_hosts[0].routes
        await call.write(DiscoveryRequest(type_url=ENDPOINTS_TYPE, resource_names=[route.route.cluster]))
        assert (listener.name, await read_ports(call)) == ("ORDER_SERVICE.v2", {80, 81})
    assert "'web:80', which is probably not a service name" in caplog.text


async def test_a_rejected_update_is_logged_and_not_sent_again(node: Node, caplog: pytest.LogCaptureFixture) -> None:
    subscription: dict[str, Any] = {"type_url": ENDPOINTS_TYPE, "resource_names": ["web"]}
    async with open_stream(node.client_address) as call:
        await call.write(DiscoveryRequest(**subscription, node=core.Node(id="shop")))
        nonce = (await call.read()).nonce
        await call.write(DiscoveryRequest(**subscription, response_nonce=nonce, error_detail=Status(message="no\nway")))
        await until(lambda: "rejected" in caplog.text)
        await node.renew("web", 80)
        assert await read_ports(call) == {80}
    [record] = [record for record in caplog.records if "rejected" in record.message]
    assert record.levelno == logging.WARNING
    assert record.message.startswith("client 'shop' at ")
    assert record.message.endswith(r"rejected an update of 'ClusterLoadAssignment': 'no\nway'")


@pytest.mark.long
async def test_a_listener_response_has_all_subscriptions_and_a_resubscription_is_served_again(
    node: Node, caplog: pytest.LogCaptureFixture
) -> None:
    async with open_stream(node.client_address) as call:
        for names in (["web"], ["web", "api", "web/80"], [], ["web"]):
            await call.write(DiscoveryRequest(type_url=LISTENER_TYPE, resource_names=names))
            if names:
                assert [listener.name for listener in await read_resources(call)] == names[:2]
    assert "'web/80', which is not a service name" in caplog.text


@pytest.mark.parametrize(("version", "served"), [("7", ["api"]), ("", ["api", "web"])])
async def test_a_new_server_does_not_empty_the_endpoints_of_a_reconnecting_client(
    node: Node, version: str, served: list[str]
) -> None:
    await node.renew("api", 81)
    async with open_stream(node.client_address) as call:
        await call.write(DiscoveryRequest(type_url=ENDPOINTS_TYPE, resource_names=["api", "web"], version_info=version))
        assert [each.cluster_name for each in await read_resources(call)] == served
        await node.renew("web", 80)
        assert await read_ports(call) == {80}


async def test_a_reconnecting_client_learns_of_an_empty_service_after_the_grace_period(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    shorten(monkeypatch, catalog_module, "RECOVERY_GRACE_PERIOD", 0.5)
    async with open_stream(node.client_address) as call:
        await call.write(DiscoveryRequest(type_url=ENDPOINTS_TYPE, resource_names=["web"], version_info="7"))
        assert await read_ports(call) == set()


async def test_too_many_subscriptions_end_the_stream(node: Node) -> None:
    async with open_stream(node.client_address) as call:
        names = [f"s{number}" for number in range(MAX_SUBSCRIPTIONS + 1)]
        await call.write(DiscoveryRequest(type_url=LISTENER_TYPE, resource_names=names))
        assert await call.code() is grpc.StatusCode.INVALID_ARGUMENT
        assert "at most 1,000 services" in await call.details()


async def test_a_stopping_server_ends_its_streams_without_logging_errors(
    node: Node, caplog: pytest.LogCaptureFixture
) -> None:
    server = XdsServer("127.0.0.1:0")
    async with AsyncClient(node.client_address) as client, grpc.aio.insecure_channel(f"127.0.0.1:{server.port}") as ads:
        serving = asyncio.create_task(server.serve_forever(client))
        method: Any = ads.stream_stream(f"/{ADS_SERVICE}/StreamAggregatedResources", bytes, DiscoveryResponse.parse)
        call = method(timeout=DEADLINE, wait_for_ready=True)
        await call.write(DiscoveryRequest(type_url=ENDPOINTS_TYPE, resource_names=["web"]))
        await call.read()
        serving.cancel()
        await asyncio.wait([serving])
        assert (await call.code(), await call.details()) == (grpc.StatusCode.UNAVAILABLE, "the xDS server is stopping")
    assert not [record for record in caplog.records if record.levelno >= logging.ERROR]


async def test_a_port_in_use_is_an_error(node: Node) -> None:
    with pytest.raises(ConfigError, match="cannot listen on"):
        XdsServer(node.client_address)


@pytest.mark.long
async def test_a_partitioned_node_keeps_the_endpoints_of_the_other_side(network: networks.Network) -> None:
    async with networks.cluster(network, 3) as nodes:
        near, *far = nodes.processes
        for port, name in enumerate(far, 1):
            await nodes.client(name).renew("web", port, address=nodes.hosts[name].address, ttl=3_600)
        async with open_stream(nodes.processes[near].client_address) as call:
            await call.write(DiscoveryRequest(type_url=ENDPOINTS_TYPE, resource_names=["web"]))
            while await read_ports(call) != {1, 2}:
                pass

            network.split([nodes.hosts[near]], [nodes.hosts[name] for name in far])
            await nodes.wait_for_status(MemberStatus.DEAD, far, at=[near])
            await nodes.client(near).renew("web", 3, address=nodes.hosts[near].address)
            while 3 not in (ports := await read_ports(call)):
                pass
            assert ports == {1, 2, 3}


def make_report(status: SyncStatus, reachable: int, *healthy: int, draining: int = 0) -> InstanceList:
    """A response of the watch in a cluster of five, with instances of `web` at these ports."""
    health = dict.fromkeys(healthy, InstanceHealth.HEALTHY) | ({draining: InstanceHealth.DRAINING} if draining else {})
    report = InstanceList(
        Instance("web", "10.0.0.1", port, tags=(), health=state, cause="", ttl_seconds=None, node_id="n", zone="")
        for port, state in health.items()
    )
    has_synced = status is not SyncStatus.GAVE_UP
    report.sync = SyncState(status, has_synced, reachable > 2, reachable == 1, 0, reachable, 5, "")
    return report


def served_ports(catalog: EndpointCatalog) -> set[int] | None:
    endpoints = catalog.endpoints_of("web")
    return None if endpoints is None else {endpoint.port for endpoint in endpoints}


async def test_out_of_sync_missing_instances_stay_while_new_and_draining_ones_are_applied(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    shorten(monkeypatch, catalog_module, "RECOVERY_GRACE_PERIOD", 0.01)
    catalog = EndpointCatalog(lambda: None)
    for report, expected in (
        (make_report(SyncStatus.IN_SYNC, 5, 1, 2, 3, 4), {1, 2, 3, 4}),
        (make_report(SyncStatus.IN_SYNC, 5, 1, 2, 3), {1, 2, 3}),  # 4 has deregistered
        (make_report(SyncStatus.IN_SYNC, 4, 1, 2), {1, 2}),  # the node of 3 is the first to be declared dead
        (make_report(SyncStatus.MINORITY, 2, 1, 5), {1, 2, 3, 5}),
        (make_report(SyncStatus.MINORITY, 2, 5, draining=1), {2, 3, 5}),
        (make_report(SyncStatus.MINORITY, 2, 5), {2, 3, 5}),
        (make_report(SyncStatus.IN_SYNC, 5, 2, 5), {2, 3, 5}),
    ):
        catalog.apply_report(report)
        assert served_ports(catalog) == expected
    await until(lambda: served_ports(catalog) == {2, 5})


async def test_an_update_rebuilds_only_the_service_that_has_changed() -> None:
    def count(others):
        catalog, first, second = (
            EndpointCatalog(lambda: None),
            *(make_report(SyncStatus.IN_SYNC, 5, port) for port in (1, 2)),
        )
        unchanged = [replace(first[0], service=f"other{number}") for number in range(others)]
        for report in first, second:
            report.extend(unchanged)
            catalog.take_changes()
            with count_work() as work:
                catalog.apply_report(report)
        assert (served_ports(catalog), catalog.take_changes()) == ({2}, {"web"})
        return work.lines

    assert count(1_000) < 1.2 * count(10)


async def test_the_instances_of_a_long_dead_member_do_not_return(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(catalog_module, "PARTITION_DETECTION_WINDOW", 0.0)
    catalog = EndpointCatalog(lambda: None)
    catalog.apply_report(make_report(SyncStatus.IN_SYNC, 5, 1, 2))
    catalog.apply_report(make_report(SyncStatus.IN_SYNC, 4, 1))
    catalog.apply_report(make_report(SyncStatus.ISOLATED, 1))
    assert served_ports(catalog) == {1}


async def test_a_node_that_restarted_empty_does_not_remove_endpoints_immediately() -> None:
    catalog = EndpointCatalog(lambda: None)
    catalog.apply_report(make_report(SyncStatus.IN_SYNC, 5, 1))
    catalog.on_disconnect()
    catalog.apply_report(make_report(SyncStatus.IN_SYNC, 5))
    assert served_ports(catalog) == {1}


async def test_a_service_is_unknown_rather_than_empty_until_the_node_has_synced() -> None:
    catalog = EndpointCatalog(lambda: None)
    assert served_ports(catalog) is None
    catalog.apply_report(make_report(SyncStatus.GAVE_UP, 1))
    assert served_ports(catalog) is None
    catalog.apply_report(make_report(SyncStatus.IN_SYNC, 5))
    assert served_ports(catalog) == set()


@pytest.mark.real
@pytest.mark.skipif(sys.platform == "win32", reason="Windows cannot list its sockets")
async def test_the_server_stops_although_a_frozen_client_has_unread_responses(node: Node, monkeypatch) -> None:
    # Linux would end the connection at the default keepalive timeout of 20 s.
    monkeypatch.setattr(xds, "_SERVER_OPTIONS", (*xds._SERVER_OPTIONS, ("grpc.keepalive_timeout_ms", 3_600_000)))  # noqa: SLF001
    monkeypatch.setattr(xds.resources, "encode_listener", lambda _: bytes(16 << 20))
    server = XdsServer("localhost:0")
    async with AsyncClient(node.client_address) as client:
        serving = asyncio.create_task(server.serve_forever(client))
        async with frames.connect(f"127.0.0.1:{server.port}", window=frames.MAX_WINDOW) as frozen:
            request = bytes(DiscoveryRequest(type_url=LISTENER_TYPE, resource_names=["web"]))
            frozen.send(frames.headers(1, f"/{ADS_SERVICE}/StreamAggregatedResources"))
            frozen.send(frames.data(1, frames.message(request), is_last=False))
            await until(lambda: not frozen.writer.transport.is_reading())
            serving.cancel()
            stopped, _ = await asyncio.wait([serving], timeout=DEADLINE)
    assert stopped
