"""Maintenance keeps instances out of every lookup, whatever happens to them, until an operator ends it."""

import asyncio
import json
import statistics
import time
from contextlib import aclosing
from functools import partial

import pytest
from click.testing import CliRunner

from gossip_grpc import AsyncClient, Node
from gossip_grpc.cli.root import root
from gossip_grpc.client.operations.discovery import watch_service
from gossip_grpc.client.operations.instance_lists import withdrawn_instances
from gossip_grpc.common import instance_lists
from gossip_grpc.errors import GossipError, InvalidArgumentError
from gossip_grpc.gen.gossip.v1.discovery_pb2 import Maintenance
from gossip_grpc.node.server.servicers import maintenance
from tests.node.discovery.test_consumers import ask_dns, ask_http, ports, query
from tests.support.nodes import agree, blocking_cluster, cluster, config, until
from tests.support.processes import DEADLINE
from tests.support.timing import lengthen
from tests.support.work import count_work

HOST = {"address": "192.0.2.7"}


async def test_an_instance_leaves_every_lookup_and_returns():
    async with cluster(2, dns_listen="127.0.0.1:0") as (a, b):

        async def look_up():
            records = await ask_dns(b, query("web.service.gossip", "SRV"))
            return ports(await watch.read(DEADLINE)), ports(await b.resolve("web")), len(records.rr)

        await a.renew("web", 1, **HOST), await a.renew("web", 2, **HOST)
        await agree(a, b)
        async with b.watch_service("web") as watch:
            assert await look_up() == ([1, 2], [1, 2], 2)
            assert await a.start_maintenance("web", 1, **HOST, reason="new disk") == 1
            await agree(a, b)
            assert await look_up() == ([2], [2], 1)
            first, _ = [one async for one in b.instances()]
            assert (first.health, first.cause) == ("maintenance", "new disk")
            assert first.maintenance.started_at == pytest.approx(time.time(), abs=60)
            labels = 'address="192.0.2.7:1",member="",'
            [line] = [one for one in (await ask_http(b.http_address, "/metrics")).text.splitlines() if labels in one]
            assert line.startswith(f'gossip_maintenance_age_seconds{{{labels}reason="new disk"')
            assert await b.end_maintenance("web", 1, **HOST)
            assert await look_up() == ([1, 2], [1, 2], 2)
        assert not await b.end_maintenance("web", 1, **HOST)


async def test_it_survives_a_move_a_new_registration_and_a_restart_of_all_nodes(tmp_path):
    a = Node(config("a", data_dir=str(tmp_path)))
    async with a, Node(config("b", a)) as b:
        await b.wait_ready()
        await b.renew("web", 1, **HOST)
        await b.start_maintenance("web", 1, **HOST, reason="first")
        [before] = [one async for one in b.list_maintenance()]
        await agree(a, b)
        assert await a.deregister("web", 1, **HOST)
        assert await a.start_maintenance("web", 1, **HOST, reason="second") == 0
    async with a:
        await a.wait_ready()
        await a.renew("web", 1, **HOST)
        [after] = [one async for one in a.list_maintenance("web")]
        assert (await a.resolve("web"), after.reason, after.started_at) == ([], "second", before.started_at)
        assert [one async for one in a.list_maintenance("other")] == []


@pytest.fixture
async def machines(monkeypatch):
    """The nodes a and b on two machines. a's also has the addresses 10.0.1.x."""
    async with Node(config("a")) as a, Node(config("b", a, advertise="other-host.invalid:7946")) as b:
        monkeypatch.setattr(a.registry, "has_address", lambda address: address.startswith("10.0.1."))
        await agree(a, b)
        yield a, b


async def test_a_nodes_maintenance_covers_its_machine_and_not_its_clients(machines):
    a, b = machines
    own, far = {"address": "10.0.1.1", "ttl": 3600}, {**HOST, "ttl": 3600}
    await a.renew("web", 1, **own), await a.renew("web", 2, **far), await b.renew("web", 3, **far)
    await agree(a, b)
    async with b.watch_service("web") as watch:
        await watch.read(DEADLINE)
        assert await b.start_maintenance(node_id="a", reason="kernel") == 1
        assert ports(await watch.read(DEADLINE)) == [2, 3]
    await b.renew("web", 1, **own), await b.renew("web", 4, **own), await a.renew("web", 3, **far)
    await a.renew("web", 5, address="10.0.1.2", ttl=3600)
    await b.start_maintenance("web", 2, **HOST, reason="own")
    await agree(a, b)
    assert [ports(await node.resolve("web")) for node in machines] == [[3], [3]]
    assert not await a.end_maintenance("web", 1, address="10.0.1.1")
    assert await a.end_maintenance(node_id="a")
    assert ports(await a.resolve("web")) == [1, 3, 4, 5]


async def test_a_repeated_call_adds_the_new_addresses_of_a_machine(machines):
    a, b = machines
    assert await a.start_maintenance(node_id="a", reason="kernel") == 0
    for count in 1, 2:
        await a.renew("web", 1, address=f"10.0.1.{count}", ttl=3600)
        assert await a.start_maintenance(node_id="a", reason="kernel") == count
        await agree(a, b)
        await b.renew("web", 1, address=f"10.0.1.{count}", ttl=3600)
        await agree(a, b)
    assert await b.resolve("web") == []


async def test_a_virtual_address_leaves_the_maintenance_with_its_machine(machines, monkeypatch):
    a, b = machines
    await a.renew("db", 1, address="10.0.1.100", ttl=3600)
    assert await a.start_maintenance(node_id="a", reason="kernel") == 1
    await agree(a, b)
    monkeypatch.setattr(b.registry, "has_address", lambda _: True)
    await b.renew("db", 1, address="10.0.1.100", ttl=3600)
    assert ports(await b.resolve("db")) == [1]


async def test_without_a_failover_grace_a_machine_includes_the_containers_of_its_node():
    async with cluster(1, failover_grace=0) as (node,), AsyncClient(node.client_address) as container:
        await container.renew("web", 1, **HOST)
        assert await node.start_maintenance(node_id="n0", reason="kernel") == 1


async def test_an_order_costs_the_same_beside_many_others(node):
    def start(port):
        asked = Maintenance(service="web", port=port, reason="why", **HOST)
        node.driver.step(partial(maintenance.start_maintenance, node.engine, node.registry.catalog, asked))

    costs = []
    for port in range(1, 101):
        await node.renew("web", port, **HOST, ttl=3600)
        with count_work() as work:
            start(port)
        costs.append(work.lines)
    assert statistics.median(costs[-5:]) < 1.2 * statistics.median(costs[:5])


@pytest.mark.parametrize("target", [{"node_id": "b"}, {"service": "agent", "port": 80, "address": "127.0.0.1"}])
async def test_it_stays_on_its_machine_after_the_node_is_forgotten(target):
    async with Node(config("a")) as a:
        async with Node(config("b", a, advertise="other-host.invalid:7946")) as b:
            await b.wait_ready()
            for node in (a, b):
                await node.renew("agent", 80, address="127.0.0.1", ttl=3600)
            await agree(a, b)
            assert await (a if "node_id" in target else b).start_maintenance(**target, reason="retired") == 1
            await agree(a, b)
        await until(lambda: a.registry.catalog.presence.has_failed("b"))
        await a.forget("b")
        assert len(await a.resolve("agent")) == 1


async def test_it_follows_an_instance_on_its_machine_after_the_node_is_forgotten():
    async with Node(config("a")) as a:
        async with Node(config("b", a, zone="other")) as b:
            await b.wait_ready()
            for address in "127.0.0.1", "10.0.0.7":
                await b.start_maintenance("agent", 80, address=address, reason="why")
            await agree(a, b)
        await until(lambda: "b" in a.engine.store.leases.down)
        await a.forget("b")
        for address in "127.0.0.1", "10.0.0.7":
            await a.renew("agent", 80, address=address)
        assert await a.resolve("agent") == []


async def test_it_spares_the_same_address_on_another_machine():
    async with Node(config("a")) as a, Node(config("b", a, advertise="other-host.invalid:7946")) as b:
        await b.wait_ready()
        for node in (a, b):
            await node.renew("agent", 80, address="127.0.0.1", ttl=3600)
        await agree(a, b)
        await b.start_maintenance("agent", 80, address="127.0.0.1", reason="why")
        await agree(a, b)
        assert not await a.end_maintenance("agent", 80, address="127.0.0.1")
        assert [len(await node.resolve("agent")) for node in (a, b)] == [1, 0]
        await a.start_maintenance("agent", 80, address="127.0.0.1", reason="why")
        assert (await ask_http(a.http_address, "/metrics")).text.count("gossip_maintenance_age_seconds{") == 1


@pytest.mark.parametrize("is_registered_first", [True, False])
async def test_a_reconnected_watch_does_not_keep_an_instance_in_maintenance(node, monkeypatch, is_registered_first):
    lengthen(monkeypatch, instance_lists, "REREGISTRATION_PERIOD")
    watch = watch_service("web", reconnect=0)
    for port in 1, 2:
        await node.renew("web", port, **HOST, ttl=3600)
    async with AsyncClient(node.client_address) as client:
        async with aclosing(client.stream(watch)) as lists:
            assert ports(await anext(lists)) == [1, 2]
        watch.on_interrupted()
        for port in 1, 2:
            await node.deregister("web", port, **HOST)
        await node.start_maintenance("web", 1, **HOST, reason="why")
        if is_registered_first:
            await node.renew("web", 1, **HOST)
        async with aclosing(client.stream(watch)) as lists, asyncio.timeout(DEADLINE):
            if not is_registered_first:
                assert ports(await anext(lists)) == [1, 2]
                await node.renew("web", 1, **HOST)
            found = await anext(lists)
    assert (ports(found), ports(withdrawn_instances(found))) == ([2], [1])


async def test_a_failing_check_raises_no_alert_during_maintenance(node):
    await node.renew("web", 1, check="tcp://")
    assert list(node.registry.unhealthy_instances())
    await node.start_maintenance("web", 1, reason="stopped")
    assert not list(node.registry.unhealthy_instances())


async def test_an_order_that_cannot_work_is_rejected(node, monkeypatch):
    for arguments in {"reason": ""}, {"reason": "a\nb"}, {"reason": "a" * 201}, {"reason": "why", "node_id": "a"}:
        with pytest.raises(InvalidArgumentError):
            await node.start_maintenance("web", 1, **arguments)
    with pytest.raises(GossipError, match="no member 'nobody'"):
        await node.start_maintenance(node_id="nobody", reason="why")
    monkeypatch.setattr(maintenance, "MAX_ORDERS", 1)
    for reason in "first", "replaced":
        await node.start_maintenance("web", 1, reason=reason)
    with pytest.raises(GossipError, match="are in maintenance"):
        await node.start_maintenance("web", 2, reason="why")


def test_the_commands_show_the_reason_and_its_age():
    with blocking_cluster(1) as [node]:

        def run(*words):
            result = CliRunner().invoke(root, ["--address", node.client_address, "service", *words])
            return result.exit_code, result.output

        node.renew("web", 80)
        assert "affects 1 instance" in run("maintenance", "start", "web", "80", "--reason", "new disk")[1]
        assert "no such instance" in run("maintenance", "start", "web", "81", "--reason", "typo")[1]
        assert "new disk (for " in run("list")[1]
        assert "0 of 1 healthy, 1 in maintenance" in run("overview")[1]
        assert "web at 127.0.0.1:81" in run("maintenance", "list")[1]
        assert json.loads(run("list", "--output", "json")[1])[0]["maintenance"]["reason"] == "new disk"
        assert [run("resolve", "web")[0], run("maintenance", "end", "web")[0]] == [1, 2]
        assert [run("maintenance", "end", "web", "80")[0] for _ in range(2)] == [0, 1]
        assert run("resolve", "web")[0] == 0
