"""A permanent registration lasts until it is deregistered, and its heartbeats decide its health."""

import asyncio

import grpc
import pytest

from gossip_grpc import Node
from gossip_grpc.client import Check
from gossip_grpc.core.model.fence_keys import FENCE_PREFIX
from gossip_grpc.errors import InvalidArgumentError, UnavailableError
from gossip_grpc.gen.gossip.v1 import discovery_pb2, discovery_pb2_grpc
from gossip_grpc.node.discovery.fences import FENCE_TTL
from gossip_grpc.node.discovery.folding import CRITICAL, PASSING
from tests.cli.test_service import command
from tests.node.copies.test_copies import cut_off
from tests.node.discovery.test_discovery import seen
from tests.support.nodes import agree, cluster, config, copy_running_directory, until
from tests.support.ports import closed_port
from tests.support.processes import DEADLINE

HOST = {"address": "192.0.2.7"}


async def list_health(node):
    return [(one.health, one.cause) async for one in node.instances()]


def list_statuses(node):
    return [check.result.last.status for check in node.registry.state.table.checks.values()]


async def test_it_survives_a_restart_and_has_no_deadline(tmp_path):
    node = Node(config(data_dir=str(tmp_path)))
    async with node:
        await node.wait_ready()
        before = await node.register_permanently("db", 1, **HOST, id="main", weight=3, metadata={"v": "2"})
        assert (before.is_permanent, before.ttl_seconds) == (True, None)
    async with node:
        await node.wait_ready()
        assert await node.resolve("db") == [before]
        assert node.registry.state.table.deadline() == float("inf")
        assert await node.deregister("db", 1, **HOST)
    async with node:
        await node.wait_ready()
        assert await list_health(node) == []


async def test_its_deregistration_outlasts_a_long_outage_of_its_node(tmp_path):
    async with Node(config("a")) as a:
        async with Node(config("b", a, data_dir=str(tmp_path))) as b:
            await b.wait_ready()
            await b.register_permanently("db", 1, **HOST)
            await agree(a, b)
        assert await a.deregister("db", 1, **HOST)
        fences = map(a.engine.store.registers.get, a.engine.store.registers.keys.after(FENCE_PREFIX))
        assert [fence.lease.lifetime > 100 * FENCE_TTL for fence in fences] == [True, True]
        async with b:
            await until(lambda: b.engine.ready and not len(b.registry))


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


async def test_a_heartbeat_at_any_node_reaches_every_running_owner_and_moves_nothing():
    async with cluster(3) as (a, b, c):
        for node in a, b:
            await node.register_permanently("job", 1, **HOST, heartbeat=3600, id="one")
        await agree(a, b, c)
        assert await c.heartbeat("job", 1, **HOST)
        assert [(len(node.registry), list_statuses(node)) for node in (a, b, c)] == [
            (1, [PASSING]),
            (1, [PASSING]),
            (0, []),
        ]
        assert await a.heartbeat("job", 1, **HOST, problem="stuck")
        assert list_statuses(b) == [CRITICAL]
        await a.stop(), await b.stop()
        await until(lambda: len(c.engine.store.leases.down) == 2)
        assert not await c.heartbeat("job", 1, **HOST)


async def test_a_heartbeat_that_reaches_no_owner_fails():
    async with cluster(2) as (a, b):
        await a.register_permanently("job", 1, **HOST, heartbeat=3600)
        await agree(a, b)
        await cut_off(a, b)
        with pytest.raises(UnavailableError, match="the registration belongs to n0"):
            await b.heartbeat("job", 1, **HOST)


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
        await agree(a, b)
        assert await b.heartbeat("job", 1, problem="stuck")
        assert await list_health(a) == [("unhealthy", "stuck")]


async def test_an_id_names_one_registration_of_a_node(node):
    await node.register_permanently("web", 3, id="one"), await node.renew("web", 2, id="one")
    await node.register_permanently("web", 1, id="one"), await node.register_permanently("web", 1, id="other")
    assert ([one.port async for one in node.instances()], len(node.registry)) == ([1, 2], 3)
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
        ({"check": Check("tcp://", heartbeat=5)}, "a heartbeat check has no target"),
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


async def test_a_registration_at_a_second_node_gives_both_its_definition():
    async with cluster(2, failover_grace=1) as (a, b):
        for node in a, b:
            await node.register_permanently("db", 1, **HOST, tags=[node.config.node_id])
            await node.register_permanently("db", 2, **HOST, tags=[node.config.node_id], id=node.config.node_id)
            await agree(a, b)
        assert [sorted(one.tags) async for one in a.instances()] == [["n1"], ["n0", "n1"]]
        await b.stop()
        await asyncio.sleep(3)
        assert [(one.node_id, one.tags) for one in await a.resolve("db")] == [("n0", ("n1",)), ("n0", ("n0",))]


async def test_its_deregistration_is_on_disk_when_it_is_acknowledged(tmp_path):
    async with Node(config(data_dir=str(tmp_path / "running"))) as node:
        await node.wait_ready()
        await node.register_permanently("db", 1, **HOST)
        assert await node.deregister("db", 1, **HOST)
        copy_running_directory(tmp_path / "running", tmp_path / "crashed")
    async with Node(config(data_dir=str(tmp_path / "crashed"))) as node:
        await node.wait_ready()
        assert await list_health(node) == []


async def test_a_changed_check_is_on_disk_when_it_is_acknowledged(tmp_path):
    async with Node(config(data_dir=str(tmp_path / "running"))) as node:
        await node.wait_ready()
        for seconds in (3600, 2):  # other nodes do not see this change
            await node.register_permanently("db", 1, **HOST, heartbeat=seconds)
        copy_running_directory(tmp_path / "running", tmp_path / "crashed")
    async with Node(config(data_dir=str(tmp_path / "crashed"))) as node:
        await node.wait_ready()
        assert await node.heartbeat("db", 1, **HOST)
        await seen(node, "db", lambda found: [one.cause for one in found] == ["no heartbeat for 2 s"])
