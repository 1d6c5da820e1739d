"""A permanent registration lasts until it is deregistered, and its heartbeats decide its health."""

import asyncio
from contextlib import AsyncExitStack

import grpc
import pytest

from gossip_grpc import Node
from gossip_grpc.errors import InvalidArgumentError
from gossip_grpc.gen.gossip.v1 import discovery_pb2, discovery_pb2_grpc
from gossip_grpc.node.discovery.fences import FENCE_TTL
from tests.cli.test_service import command
from tests.node.discovery.test_discovery import seen
from tests.support.nodes import agree, cluster, config, copy_running_directory, until
from tests.support.ports import closed_port
from tests.support.processes import DEADLINE

HOST = {"address": "192.0.2.7"}


async def list_health(node):
    return [(one.health, one.cause) async for one in node.instances()]


async def test_it_survives_a_restart_and_has_no_deadline(tmp_path):
    node = Node(config(data_dir=str(tmp_path)))
    async with node:
        await node.wait_ready()
        before = await node.register_permanently("db", 1, **HOST, id="main", weight=3, metadata={"v": "2"})
        assert (before.is_permanent, before.ttl_seconds) == (True, None)
    async with node:
        await node.wait_ready()
        assert await node.resolve("db") == [before]
        assert node.registry._state.deadline() == float("inf")  # noqa: SLF001  no test can wait forever
        assert node.registry.find_key("main")
        assert await node.deregister("db", 1, **HOST)
        assert not node.registry.find_key("main")


async def test_its_deregistration_outlasts_a_long_outage_of_its_node():
    async with Node(config("a")) as a:
        async with Node(config("b", a)) as b:
            await b.wait_ready()
            await b.register_permanently("db", 1, **HOST)
            await agree(a, b)
        assert await a.deregister("db", 1, **HOST)
        [fence] = a.engine.store.leases.find_fences("\0service/db/192.0.2.7/1/b")
        assert fence.lease.lifetime > 100 * FENCE_TTL


@pytest.mark.long
async def test_heartbeats_decide_the_health_until_the_node_gives_up(node):
    await node.register_permanently("job", 1, heartbeat=1, deregister_after=2)
    assert await list_health(node) == [("unhealthy", "not checked yet")]
    assert await node.heartbeat("job", 1, problem="disk\nfull")
    assert await list_health(node) == [("unhealthy", "disk full")]
    await node.heartbeat("job", 1)
    written = node.engine.store.next_sequence
    for _ in range(10):
        await asyncio.sleep(0.25)
        await node.heartbeat("job", 1)
    assert (await list_health(node), node.engine.store.next_sequence) == ([("healthy", "")], written)
    await seen(node, "job", lambda found: found and found[0].cause == "no heartbeat for 1 s")
    await seen(node, "job", lambda found: not found)
    assert not await node.heartbeat("job", 1)


async def test_a_failing_probe_ends_it_too(node):
    await node.register_permanently("db", 1, check=f"tcp://{closed_port()}", deregister_after=1)
    await seen(node, "db", lambda found: not found)


async def test_a_heartbeat_at_another_node_moves_it_with_its_latest_definition():
    async with cluster(2) as (a, b):
        for weight, first, second in (2, a, b), (3, b, a), (4, b, a):
            await first.register_permanently("job", 1, **HOST, heartbeat=3600, id="one", weight=weight)
            await agree(a, b)
            assert await second.heartbeat("job", 1, **HOST)
            await agree(a, b)
            found = [(one.node_id, one.id, one.weight, one.is_permanent) for one in await first.resolve("job")]
            assert found == [(second.config.node_id, "one", weight, True)]
        await b.deregister("job", 1, **HOST)
        await agree(a, b)
        assert [await node.heartbeat("job", 1, **HOST) for node in (a, b)] == [False, False]


@pytest.mark.long
async def test_a_short_restart_keeps_its_health_for_one_more_period(tmp_path):
    node = Node(config(data_dir=str(tmp_path)))
    async with node:
        await node.wait_ready()
        await node.register_permanently("job", 1, heartbeat=4)
        await node.heartbeat("job", 1)
    async with node:
        await node.wait_ready()
        assert await list_health(node) == [("healthy", "")]
        await seen(node, "job", lambda found: found[0].health == "unhealthy")
        assert await node.heartbeat("job", 1)
        assert await list_health(node) == [("healthy", "")]


async def test_a_service_of_a_file_can_have_a_heartbeat(tmp_path):
    (file := tmp_path / "services.toml").write_text('[[service]]\nname = "job"\nport = 1\ncheck.heartbeat = "1h"\n')
    async with Node(config("a", services_file=str(file))) as a, Node(config("b", a)) as b:
        await until(lambda: len(a.registry))
        await agree(a, b)
        assert await a.heartbeat("job", 1)
        assert await list_health(a) == [("healthy", "")]
        with pytest.raises(InvalidArgumentError, match="call the node whose services file has it"):
            await b.heartbeat("job", 1)


async def test_an_id_names_one_instance_of_a_node(node):
    await node.register_permanently("web", 1, id="one"), await node.renew("web", 2, id="one")
    for port, name, why in (3, "one", "another instance at this node"), (1, "two", "already have the ID 'one'"):
        with pytest.raises(InvalidArgumentError, match=why):
            await node.register_permanently("web", port, id=name)
    async with grpc.aio.insecure_channel(node.client_address) as channel:
        stub = discovery_pb2_grpc.DiscoveryServiceStub(channel)
        for asked, ports in ({}, [1]), ({"service": "other"}, []), ({"local_id": "two"}, []):
            request = discovery_pb2.DiscoveryServiceListRequest(**{"local_id": "one"} | asked)
            assert [one.port for one in (await stub.List(request, timeout=DEADLINE)).instances] == ports
        for wrong in {"is_permanent": True, "ttl": {"seconds": 5}}, {}:
            registration = {"service": "web", "port": 4, "check": {"heartbeat": {"seconds": 5}}}
            with pytest.raises(grpc.RpcError, match="a permanent registration"):
                await stub.Register(discovery_pb2.DiscoveryServiceRegisterRequest(registration=registration, **wrong))


@pytest.mark.parametrize(
    ("wrong", "why"),
    [
        ({"heartbeat": 0}, "check.heartbeat is 0 s"),
        ({"heartbeat": 5, "check": "tcp://"}, "a heartbeat check has no target"),
        ({"deregister_after": 5}, "requires a check or a heartbeat"),
    ],
)
async def test_a_check_that_cannot_work_is_rejected(node, wrong, why):
    with pytest.raises(InvalidArgumentError, match=why):
        await node.register_permanently("job", 1, **wrong)


@pytest.mark.real
async def test_the_commands_register_and_send_heartbeats(node):
    await command(node, "register", "job", "1", "--permanent", "--heartbeat", "1h", "--deregister-after", "2h")
    for words, health in ((), ("healthy", "")), (("--problem", "stuck"), ("unhealthy", "stuck")):
        await command(node, "heartbeat", "job", "1", *words)
        assert await list_health(node) == [health]
    assert (await command(node, "heartbeat", "job", "2")).exit_code == 1
    assert (await command(node, "register", "job", "1", "--heartbeat", "1h")).exit_code == 2


async def test_a_new_registration_gets_the_whole_time_to_become_healthy(node):
    for _ in range(3):
        await node.register_permanently("job", 1, heartbeat=60, deregister_after=3)
        await asyncio.sleep(2)
        assert await node.heartbeat("job", 1, problem="starting")
    async with asyncio.timeout(DEADLINE):
        while await node.heartbeat("job", 1, problem="stuck"):  # noqa: ASYNC110  these must not extend the time
            await asyncio.sleep(0.25)


async def test_equal_registrations_at_two_nodes_both_last_and_a_different_one_replaces_the_earlier(tmp_path):
    async with AsyncExitStack() as running:
        b = await running.enter_async_context(Node(config("b")))
        a = Node(config("a", b, data_dir=str(tmp_path)))
        async with a:
            await a.wait_ready()
            for node in a, b:
                await node.register_permanently("db", 1, **HOST, id=node.config.node_id)
                await node.register_permanently("db", 2, **HOST, tags=[node.config.node_id])
                await agree(a, b)
            await until(lambda: len(a.registry) < 2)
            await asyncio.sleep(1)
            assert len(a.registry) == 1
        async with a:
            await agree(a, b)
            await running.aclose()
            await seen(a, "db", lambda found: [(one.port, one.id) for one in found] == [(1, "a")])


async def test_its_deregistration_is_on_disk_when_it_is_acknowledged(tmp_path):
    async with Node(config(data_dir=str(tmp_path / "running"))) as node:
        await node.wait_ready()
        await node.register_permanently("db", 1, **HOST)
        assert await node.deregister("db", 1, **HOST)
        copy_running_directory(tmp_path / "running", tmp_path / "crashed")
    async with Node(config(data_dir=str(tmp_path / "crashed"))) as node:
        await node.wait_ready()
        assert await list_health(node) == []
