"""A node's listeners, as generic gRPC tools and clients in any language see them.

Covers per-service health, reflection, keepalive pings, dead clients, and the maximum connection age.
"""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from functools import partial
from typing import Any

import grpc
import grpc.aio
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from gossip_grpc.client import AsyncClient, KeyValueEventKind
from gossip_grpc.gen.gossip.v1 import pipeline_pb2, pipeline_pb2_grpc
from gossip_grpc.node import bare_node
from gossip_grpc.node.embedding.node import Node
from gossip_grpc.node.server.transport import listeners
from tests.client.balancer import balance
from tests.node.embedding.test_node import output
from tests.node.storage.test_failing_disk import broken_disk
from tests.support.nodes import config, until
from tests.support.ports import closed_port
from tests.support.processes import DEADLINE, NodeProcess
from tests.support.timing import CALL_TIMEOUT, lengthen, shorten

SERVICES = {
    "gossip.v1.ClusterService",
    "gossip.v1.CounterService",
    "gossip.v1.DiscoveryService",
    "gossip.v1.EventService",
    "gossip.v1.HistoryService",
    "gossip.v1.KeyValueService",
    "gossip.v1.LockService",
    "gossip.v1.PipelineService",
    "gossip.v1.QueryService",
    "gossip.v1.SetService",
}
TOOLS = {"grpc.health.v1.Health", "grpc.reflection.v1alpha.ServerReflection"}


# Reflection


async def test_grpcurl_lists_and_describes_all_services_of_both_listeners(grpcurl: str) -> None:
    node = await NodeProcess.start()
    try:
        for address, services, message in (
            (node.client_address, SERVICES | TOOLS, "gossip.v1.KeyValueServicePutRequest"),
            (
                node.peer_address,
                {"gossip.v1.PeerService", "gossip.v1.PeerHistoryService", "gossip.v1.PeerDiscoveryService"} | TOOLS,
                "gossip.v1.Digest",
            ),
        ):
            assert set((await output(grpcurl, "-plaintext", address, "list")).split()) == services
            for service in services:
                described = await output(grpcurl, "-plaintext", address, "describe", service)
                assert described.startswith(f"{service} is a service:\n")
                assert "rpc " in described
            assert (await output(grpcurl, "-plaintext", address, "describe", message)).startswith(
                f"{message} is a message:\n"
            )
    finally:
        await node.close()


async def test_grpcurl_gets_reflection_by_the_name_that_it_tries_first(node: Node, grpcurl: str) -> None:
    both = node._servers.standard_services  # noqa: SLF001  metrics leave out reflection
    for common, address in zip(both, (node.peer_address, node.client_address), strict=True):
        assert "ServerReflection" in await output(grpcurl, "-plaintext", address, "list")
        assert list(common.methods.calls) == ["/grpc.reflection.v1.ServerReflection/ServerReflectionInfo"]


async def test_grpcurl_describes_a_method_and_shows_comments(node: Node, grpcurl: str) -> None:
    describe = partial(output, grpcurl, "-plaintext", node.client_address, "describe")
    method = await describe("gossip.v1.CounterService.List")
    assert "// Lists permanent counters in order of their keys, a page at a time.\nrpc List" in method
    assert "// The amount to add." in await describe("gossip.v1.CounterServiceAddRequest")
    assert "is a method" in await describe("grpc.health.v1.Health.Check")


async def test_grpcurl_shows_the_reason_and_the_field_of_an_error(grpcurl: str) -> None:
    node = await NodeProcess.start()
    try:
        process = await asyncio.create_subprocess_exec(
            *(grpcurl, "-plaintext", "-format-error", node.client_address, "gossip.v1.KeyValueService/Get"),
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
        )
        async with asyncio.timeout(DEADLINE):
            _, stderr = await process.communicate()
        status = json.loads(stderr)
        assert [detail["@type"].rpartition(".")[2] for detail in status["details"]] == ["ErrorInfo", "BadRequest"]
        assert status["details"][0]["reason"] == "INVALID_ARGUMENT"
        assert status["details"][1]["field_violations"][0]["field"] == "key"
    finally:
        await node.close()


# Health

SERVING = health_pb2.HealthCheckResponse.SERVING
NOT_SERVING = health_pb2.HealthCheckResponse.NOT_SERVING


@asynccontextmanager
async def health(address: str) -> AsyncIterator[Any]:
    async with grpc.aio.insecure_channel(address) as channel:
        yield health_pb2_grpc.HealthStub(channel)  # its types know no methods


async def check(address: str, service: str) -> Any:
    async with health(address) as stub:
        return (await stub.Check(health_pb2.HealthCheckRequest(service=service), timeout=DEADLINE)).status


async def test_each_service_is_serving_from_the_first_sync_until_the_node_stops() -> None:
    joining = config(join=(closed_port(),), bootstrap_window=3600)
    async with Node(config("seed")) as other, Node(joining) as node, health(node.client_address) as stub:
        requests = [health_pb2.HealthCheckRequest(service=service) for service in ("", *SERVICES)]
        watches = [stub.Watch(request, timeout=DEADLINE) for request in requests]

        async def statuses() -> set[int]:
            """The next status of every health watch, and the results of the health checks that follow."""
            told = {(await watch.read()).status for watch in watches}
            return told | {await check(node.client_address, request.service) for request in requests}

        assert await statuses() == {NOT_SERVING}
        node.driver.step(partial(node.engine.set_seeds, [other.peer_address]))
        assert await statuses() == {SERVING}
        await node.leave()
        assert await statuses() == {NOT_SERVING}


@pytest.mark.parametrize("service", ["", "gossip.v1.PeerService"])
async def test_the_peer_listener_has_its_own_health_status_until_the_node_stops(service: str) -> None:
    joining = config(join=(closed_port(),), bootstrap_window=3600)
    async with Node(joining) as node, health(node.peer_address) as stub:
        watch = stub.Watch(health_pb2.HealthCheckRequest(service=service), timeout=DEADLINE)
        assert (await watch.read()).status == SERVING
        assert await check(node.peer_address, service) == SERVING
        assert await check(node.client_address, "") == NOT_SERVING
        await node.leave()
        assert (await watch.read()).status == NOT_SERVING


async def test_a_node_that_steps_down_is_not_serving_while_it_stops(node: Node) -> None:
    async with health(node.client_address) as stub:
        watch = stub.Watch(health_pb2.HealthCheckRequest(), timeout=DEADLINE)
        while (await watch.read()).status != SERVING:
            pass
        node.failure = "a newer node runs as a"
        stopping = asyncio.create_task(node.stop())
        assert (await watch.read()).status == NOT_SERVING
        await stopping


async def test_an_unknown_service_has_no_health(node: Node) -> None:
    for address, service in (
        (node.client_address, "gossip.v1.Nobody"),
        (node.client_address, "gossip.v1.PeerService"),
        (node.peer_address, "gossip.v1.KeyValueService"),
    ):
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await check(address, service)
        assert caught.value.code() is grpc.StatusCode.NOT_FOUND
        async with health(address) as stub:
            watch = stub.Watch(health_pb2.HealthCheckRequest(service=service), timeout=DEADLINE)
            assert (await watch.read()).status == health_pb2.HealthCheckResponse.SERVICE_UNKNOWN
            watch.cancel()


# Pings


@pytest.mark.long
async def test_both_listeners_allow_a_ping_per_second_with_or_without_an_open_call(node: Node) -> None:
    options = (
        ("grpc.keepalive_time_ms", 1000),
        ("grpc.keepalive_permit_without_calls", 1),
        ("grpc.http2.max_pings_without_data", 0),
        ("grpc.use_local_subchannel_pool", 1),
    )

    async def ping(address: str, method: str) -> None:
        async with grpc.aio.insecure_channel(address, options=options) as channel:
            call: Any = channel.unary_stream(f"/grpc.health.v1.Health/{method}")
            open_call = call(b"", timeout=DEADLINE)
            await open_call.read()
            assert channel.get_state() is grpc.ChannelConnectivity.READY
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(5):  # gRPC disconnects a client at its third excessive ping
                    await channel.wait_for_state_change(grpc.ChannelConnectivity.READY)

    addresses = (node.client_address, node.peer_address)
    await asyncio.gather(*(ping(address, method) for address in addresses for method in ("Check", "Watch")))


async def test_a_partitioned_watcher_releases_its_slot(monkeypatch: pytest.MonkeyPatch) -> None:
    shorten(monkeypatch, listeners, "KEEPALIVE_TIME", 0.2)
    shorten(monkeypatch, listeners, "KEEPALIVE_TIMEOUT", 0.2)
    async with (
        Node(config(max_watchers=1)) as node,
        balance(node) as relay,
        grpc.aio.insecure_channel(relay.address) as lost,  # our own client would notice the silence, and disconnect
        AsyncClient(node.client_address) as client,
        aclosing(client.kv.watch()) as others,
    ):
        events = lost.unary_stream("/gossip.v1.KeyValueService/Watch")(b"")
        await events.read()
        assert node.watchers.count == 1
        relay.frozen.add(node)
        await until(lambda: node.watchers.count == 0)
        await anext(others)


# Maximum connection age


@pytest.mark.long
async def test_calls_succeed_while_connections_are_renewed_at_their_maximum_age() -> None:
    async with (
        Node(config(max_connection_age=0.3)) as node,
        balance(node) as relay,
        AsyncClient(relay.address, timeout=CALL_TIMEOUT) as client,
        asyncio.timeout(DEADLINE),
    ):
        calls = 0
        while relay.connections < 4:
            calls += 1
            assert await client.counter.add("calls", 1) == calls


async def test_without_a_maximum_age_a_connection_stays_open() -> None:
    options = dict(listeners.client_options(config(max_connection_age=0)))
    assert not [name for name in options if "age" in name.split(".")[-1].split("_")]


@pytest.mark.long
async def test_a_watch_outlives_the_age_of_its_connection() -> None:
    async with (
        Node(config(max_connection_age=0.2)) as node,
        balance(node) as relay,
        AsyncClient(relay.address) as client,
        aclosing(client.kv.watch()) as events,
        asyncio.timeout(DEADLINE),
    ):
        assert (await anext(events)).kind is KeyValueEventKind.CURRENT
        while relay.connections < 4:  # the watcher keeps the first connection after it has reached its maximum age
            await client.status()
        await node.kv.put("k", "v")
        assert (await anext(events)).kind is KeyValueEventKind.PUT


async def test_a_stopping_node_answers_the_calls_that_were_on_their_way_in_a_pipeline(monkeypatch) -> None:
    lengthen(monkeypatch, bare_node, "BUSY_STOP_GRACE")
    async with Node(config()) as node, grpc.aio.insecure_channel(node.client_address) as channel:
        stream = pipeline_pb2_grpc.PipelineServiceStub(channel).Call(timeout=CALL_TIMEOUT)
        await stream.read()
        stopping = asyncio.create_task(node.stop())
        assert (await stream.read()).closing
        await asyncio.wait([stopping], timeout=2 * listeners.STOP_GRACE)
        call = pipeline_pb2.PipelinedCall(id=1, method="/gossip.v1.KeyValueService/Get")
        await stream.write(pipeline_pb2.PipelineServiceCallRequest(calls=[call]))
        await stream.done_writing()
        assert [answer.id for answer in (await stream.read()).answers] == [1]
        await stopping


async def test_a_stopping_node_answers_a_write_that_waits_for_a_slow_disk(tmp_path, monkeypatch) -> None:
    lengthen(monkeypatch, bare_node, "BUSY_STOP_GRACE")
    async with (
        Node(config(data_dir=str(tmp_path))) as node,
        AsyncClient(node.client_address, timeout=CALL_TIMEOUT) as client,
    ):
        await client.kv.put("first", "1")
        async with broken_disk(node, "stalled") as repair:
            writing = asyncio.create_task(client.kv.put("slow", "1"))
            await until(lambda: node.engine.store.registers.get("slow"))
            stopping = asyncio.create_task(node.stop())
            await until(lambda: node.key_log.log.closed)
            await asyncio.wait([writing], timeout=2 * listeners.STOP_GRACE)
            repair()
            await stopping
            await asyncio.wait([writing])
        assert writing.exception() is None
