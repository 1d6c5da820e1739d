"""External instances belong to no node, and a change of one never undoes another change."""

import asyncio

import pytest

from gossip_grpc import AsyncClient, GossipError, Node
from gossip_grpc.errors import LocalError
from gossip_grpc.gen.gossip.v1 import kv_pb2
from gossip_grpc.gen.gossip.v1.peer_pb2 import DecideRequest
from gossip_grpc.process.security.access import Role, format_entry, new_token
from tests.node.copies.test_copies import cut_off
from tests.node.web.consul.calls import get, put, send, wait_for
from tests.support.nodes import agree, cluster, config, servicers, until

ELSEWHERE, MOVED = "203.0.113.1", "203.0.113.2"
MACHINE = {"Node": "hosted", "Address": ELSEWHERE}


def describe(name="db", **fields):
    return MACHINE | {"Service": {"Service": name, "Port": 5432, **fields}}


def report(status):
    return MACHINE | {"Check": {"CheckID": "ping", "ServiceID": "db", "Status": status}}


async def list_machines(node):
    found = (await wait_for(node, "catalog/nodes")).document
    return {one["Node"]: one["Address"] for one in found if one["Node"] not in node.engine.store.members()}


async def list_ids(node):
    return sorted([one.id async for one in node.instances()])


async def test_an_external_instance_outlives_the_node_that_has_registered_it():
    async with cluster(2, failover_grace=0) as (a, b):
        assert await put(b, "catalog/register", describe() | report("passing") | {"NodeMeta": {"cloud": "yes"}})
        assert (await send(b, "PUT", "catalog/register", describe() | {"Node": "n0"})).status == 400
        await agree(a, b)
        await b.stop()
        await asyncio.sleep(2)
        assert len((await wait_for(a, "health/service/db?passing&node-meta=cloud:yes")).document) == 1
        assert [(one.address, one.port) for one in await a.resolve("db")] == [(ELSEWHERE, 5432)]
        await put(a, "catalog/register", describe() | {"Check": {"CheckID": "power"}})
        assert not await a.resolve("db")
        await put(a, "catalog/deregister", {"Node": "hosted"})
        assert await list_machines(a) == {}


async def test_concurrent_changes_of_a_check_and_of_a_tag_both_last():
    async with cluster(3, has_voters=True) as nodes:
        await put(nodes[0], "catalog/register", describe())
        for number, status in enumerate(["passing", "critical"] * 6):
            await asyncio.gather(
                put(nodes[number % 3], "catalog/register", report(status)),
                put(nodes[number % 3 - 1], "catalog/register", describe(Tags=[str(number)])),
                nodes[number % 3 - 2].register_permanently(f"cache{number}", 1, address=MOVED, external_node="hosted"),
            )
            await agree(*nodes)
            [found] = [one async for one in nodes[0].instances("db")]
            assert (found.tags, found.health == "healthy") == ((str(number),), status == "passing")


@pytest.mark.parametrize("has_voters", [True, False])
async def test_a_node_removes_what_another_has_just_registered(has_voters):
    async with cluster(3, has_voters=has_voters) as nodes:
        for number in range(12):
            await put(nodes[number % 3], "catalog/register", describe())
            await put(nodes[number % 3 - 1], "catalog/deregister", {"Node": "hosted"})
            await agree(*nodes)
            assert await list_ids(nodes[0]) == []


async def test_many_clients_register_on_one_machine_at_once():
    async with cluster(3, has_voters=True) as nodes:
        names = sorted(f"db{number}" for number in range(30))
        await asyncio.gather(*(put(nodes[at % 3], "catalog/register", describe(one)) for at, one in enumerate(names)))
        await agree(*nodes)
        assert await list_ids(nodes[0]) == names


async def test_a_minority_changes_nothing():
    async with cluster(3, has_voters=True) as (a, b, c):
        await put(a, "catalog/register", describe() | report("critical"))
        await cut_off(a, b, c)
        await until(lambda: not a.engine.sync_state.has_majority)
        assert (await send(a, "PUT", "catalog/register", report("passing"))).status == 500
        with pytest.raises(GossipError, match="majority"):
            await a.deregister("db", 5432, address=ELSEWHERE)
        assert [one.health async for one in a.instances("db")] == ["unhealthy"]


async def test_a_machine_moves_and_ends_with_more_than_fits_into_a_batch(node):
    count, metadata = 110, {f"k{at}": "x" * 500 for at in range(8)}
    for number in range(count):
        await put(node, "catalog/register", describe(f"db{number}", Meta=metadata))
    await put(node, "catalog/register", MACHINE | {"Address": MOVED})
    assert [one.address async for one in node.instances()] == [MOVED] * count
    await put(node, "catalog/deregister", {"Node": "hosted"})
    assert (await list_ids(node), await list_machines(node)) == ([], {})


async def test_a_machine_that_nobody_has_described_follows_its_instance(tmp_path):
    entry = format_entry("db", token := new_token(), Role.WRITE, {"prefixes": ["db"]})
    (access := tmp_path / "access.toml").write_text(entry)
    async with Node(config(access_file=str(access))) as node, AsyncClient(node.client_address, token=token) as client:
        await node.wait_ready()
        for address in ELSEWHERE, MOVED:
            await client.register_permanently("db", 5432, id="db", address=address, external_node="hosted")
            [found] = (await get(node, "catalog/service/db", x_consul_token=token)).document
            assert (found["Address"], found["ServiceAddress"]) == (address, address)
        assert await client.deregister("db", 5432, address=MOVED)
        assert not node.registry.catalog.list_external()


async def test_a_described_machine_outlasts_its_instances(node):
    await put(node, "catalog/register", describe())
    assert await node.deregister("db", 5432, address=ELSEWHERE)
    assert (await list_ids(node), await list_machines(node)) == ([], {"hosted": ELSEWHERE})


async def test_any_node_of_a_site_changes_external_instances_and_reads_consistently():
    def site(name, *join, **settings):
        return Node(config(name, *join, profile="wan", **settings))

    async with (
        site("office", zone="office", initial_voters=("office",), conditional_prefixes=("office/",)) as office,
        site("shop", office, zone="shop", initial_voters=("shop",), conditional_prefixes=("shop/",)) as shop,
        site("till", shop, zone="shop", initial_voters=("shop",)) as till,
    ):
        await agree(office, shop, till)
        await until(lambda: office.engine.conditions.rules.voters.clock and till.engine.conditions.rules.voters.clock)
        await put(office, "catalog/register", describe())
        await agree(office, shop, till)
        await put(till, "catalog/register", report("warning"))
        await wait_for(till, "catalog/services")
        assert [one["Status"] for one in (await get(till, "health/checks/db?consistent")).document] == ["warning"]


async def test_the_deciding_member_takes_only_external_records_as_such(node):
    request = kv_pb2.KeyValueServiceApplyRequest(deletes=["\0own/a/"])
    with pytest.raises(LocalError, match="no batch of an external machine"):
        await servicers(node).kv.conditional_writes.decide(DecideRequest(request=request, is_external=True), None)
