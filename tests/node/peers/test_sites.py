"""Real nodes at three sites. None can be dialled at its advertised address, but the hub has a forwarded port."""

import asyncio
import json
import socket
from contextlib import AsyncExitStack
from dataclasses import replace
from urllib.request import urlopen

import pytest
from click.testing import CliRunner

from gossip_grpc import AsyncClient, GossipError, Node
from gossip_grpc.cli.root import root
from gossip_grpc.common.queries import MAX_PAYLOAD_BYTES
from gossip_grpc.core.members.membership import MemberState
from gossip_grpc.node.queries.asking import NO_PATH_ERROR
from gossip_grpc.node.server.diagnostics.majority import describe_lost_majority
from gossip_grpc.node.server.diagnostics.problems import list_problems
from tests.node.queries.test_queries import respond_everywhere
from tests.support.nodes import agree, config, settle, until
from tests.support.ports import closed_port, free_ports
from tests.support.processes import DEADLINE
from tests.support.timing import CALL_TIMEOUT


@pytest.fixture
async def sites():
    (forwarded,) = free_ports(1)
    async with AsyncExitStack() as stack:
        nodes = []
        for name in ("hub", "left", "right"):
            settings = config(name, profile="wan", zone=name, advertise=closed_port())
            settings = (
                replace(settings, peer_listen=forwarded) if name == "hub" else replace(settings, join=(forwarded,))
            )
            nodes.append(await stack.enter_async_context(Node(settings)))
            await nodes[-1].wait_ready()
        await until(lambda: all(len(node.engine.view.quorum.list_remaining_voters()) == 3 for node in nodes))
        await settle(*nodes)
        yield nodes


async def test_branches_without_a_path_exchange_writes_pings_and_queries(sites, monkeypatch):
    _, left, right = sites
    await left.kv.put("catalogue", bytes(500_000))
    await agree(*sites)
    async with AsyncExitStack() as stack:
        runs = await respond_everywhere(stack, sites)
        client = await stack.enter_async_context(AsyncClient(left.client_address, timeout=CALL_TIMEOUT))
        assert (await client.ping("right")).milliseconds > 0
        payload = bytes(MAX_PAYLOAD_BYTES)
        assert [
            answer.payload for answer in await left.query.ask("echo", payload, nodes=["right"], timeout=DEADLINE)
        ] == [payload]
        assert runs == {"right": 1}
        assert len(list(await right.query.ask("echo", "hello", timeout=DEADLINE))) == runs.total() - 1 == 3
        monkeypatch.setattr(left.driver.streams, "write_query", lambda *_: False)
        assert [answer.error for answer in await left.query.ask("echo", nodes=["right"], timeout=DEADLINE)] == [
            NO_PATH_ERROR
        ]


async def test_a_failed_ping_and_a_lost_majority_point_to_the_other_site(sites, monkeypatch):
    _, left, _ = sites
    monkeypatch.setattr(left.engine.sites.relay, "_on_request", lambda *_: None)
    async with AsyncClient(left.client_address) as client:
        with pytest.raises(GossipError, match="right did not respond to a probe over the links"):
            await client.ping("right")
    monkeypatch.setattr(type(left.engine), "sync_state", replace(left.engine.sync_state, has_quorum=False))
    monkeypatch.setattr(left.engine.view.quorum, "list_absent_voters", lambda: ["hub", "right"])
    assert "(hub, right) at other sites; check them" in describe_lost_majority(left.engine)


@pytest.mark.long
async def test_a_lost_site_needs_attention_and_so_does_the_end_of_a_retention():
    async with AsyncExitStack() as stack:
        office = await stack.enter_async_context(Node(config("hub", profile="wan", zone="office", reap_after=3600)))
        shop = Node(config("till", profile="wan", zone="shop", voter="off", join=(office.peer_address,)))
        await (await stack.enter_async_context(shop)).wait_ready()
        await until(lambda: [site.is_reached for site in office.engine.view.sites.describe_sites()] == [True])
        assert not [problem for problem in list_problems(office.running) if "shop" in problem]
        office.driver.redirect_peers({shop.peer_address: closed_port()})
        shop.driver.redirect_peers({office.peer_address: closed_port()})
        await until(lambda: office.engine.membership.status("till") is MemberState.DEAD)
        assert [problem for problem in list_problems(office.running) if "shop" in problem] == [
            "1 site is unreachable: shop."
        ]
        office.engine.membership.member_info("till").gone_at -= 1801
        assert "The absence of shop has lasted over half of" in " ".join(list_problems(office.running))
        await until(lambda: describe_lost_majority(shop.engine))
        shop.driver.step(lambda _: shop.engine.failure_detection.reaper.drop_member("hub"))
        await until(lambda: not shop.engine.membership.has_sites)
        assert "(hub) at other sites; check them" in describe_lost_majority(shop.engine)


async def test_an_operator_sees_the_route_and_the_traffic_of_each_site(sites):
    hub, left, _ = sites
    await hub.kv.put("catalogue", bytes(500_000))
    await agree(*sites)
    await until(lambda: left.engine.view.sites.describe_sites()[0].round_trip)

    def run_status(node, *arguments):
        return CliRunner().invoke(root, ["status", "--address", node.client_address, *arguments]).stdout

    direct, relayed = json.loads(await asyncio.to_thread(run_status, left, "--output", "json"))["zones"]
    assert (direct["zone"], direct["via"], direct["gateway"], relayed["via"]) == ("hub", None, "left", "hub")
    assert direct["round_trip_seconds"] > 0
    assert 500_000 < direct["bytes_received"] < 650_000
    assert "via hub" in await asyncio.to_thread(run_status, left)
    metrics = await asyncio.to_thread(lambda: urlopen(f"http://{hub.http_address}/metrics").read().decode())
    assert 'gossip_zone_reached{via="",zone="left"} 1.0' in metrics
    assert float(metrics.split('gossip_zone_sent_bytes_total{zone="left"} ')[1].split()[0]) > 500_000


async def test_branches_keep_their_instances_at_the_same_private_address_apart(sites):
    async def find_zones(node):
        await agree(*sites)
        return [instance.zone for instance in await node.resolve("printer")]

    hub, left, right = sites
    printer = {"service": "printer", "port": 631, "address": "192.168.1.10"}
    for branch in (left, right):
        await branch.renew(**printer, ttl=3600)
        await agree(*sites)
    assert [await find_zones(node) for node in sites] == [[], ["left"], ["right"]]
    await right.deregister(**printer)
    await right.deregister(**printer)
    assert [await find_zones(node) for node in sites] == [[], ["left"], []]
    assert [instance.zone async for instance in hub.instances()] == ["left"]


async def test_maintenance_spares_the_same_private_address_at_another_branch(sites):
    _, left, right = sites
    printer = {"service": "printer", "port": 631, "address": "192.168.1.10"}
    await right.renew(**printer, ttl=3600)
    await agree(*sites)
    assert await left.start_maintenance(**printer, reason="toner") == 0
    await left.renew(**printer, ttl=3600)
    await agree(*sites)
    assert [len(await node.resolve("printer")) for node in (left, right)] == [0, 1]
    assert [await node.end_maintenance(**printer) for node in (right, left)] == [False, True]


async def test_the_maintenance_of_a_forgotten_branch_spares_the_others(sites):
    hub, left, right = sites
    printer = {"service": "printer", "port": 631, "address": "192.168.1.10"}
    for node in sites:
        await node.renew(**printer, ttl=3600)
    await left.start_maintenance(node_id="left", reason="closed")
    await agree(*sites)
    await left.stop()
    await until(lambda: all(any(node.engine.store.leases.hidden_keys.after("")) for node in (hub, right)))
    await hub.forget("left")
    await agree(hub, right)
    assert [len(await node.resolve("printer")) for node in (hub, right)] == [1, 1]


async def test_a_public_address_is_one_instance_at_all_sites(sites):
    _, left, right = sites
    await left.renew("web", 443, address="8.8.8.8", ttl=3600)  # it has no check, so nothing dials it
    await agree(*sites)
    await right.deregister("web", 443, address="8.8.8.8")
    await until(lambda: not list(left.registry.catalog.iter_instances()))


async def test_a_query_calls_a_reachable_site_to_which_no_bridge_is_open_yet(monkeypatch):
    async with AsyncExitStack() as stack:
        office = await stack.enter_async_context(Node(config("office", profile="wan", zone="office")))
        job = Node(config("job", profile="wan", zone="jobs", join=(office.peer_address,)))
        await stack.enter_async_context(job)
        await job.wait_ready()
        await respond_everywhere(stack, [office])
        monkeypatch.setattr(job.driver.streams, "write_query", lambda *_: False)
        monkeypatch.setattr(job.engine.membership.topology, "may_have_path", lambda _: False)
        answers = await job.query.ask("echo", "hello", nodes=["office"], timeout=DEADLINE)
        assert [answer.status for answer in answers] == ["ok"]


@pytest.mark.long
async def test_a_join_and_a_ping_report_a_hung_peer_within_the_deadline_of_their_caller():
    async with AsyncExitStack() as stack:
        node = await stack.enter_async_context(Node(config("a", profile="wan")))
        hung = "{}:{}".format(*stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname())
        (seed,) = free_ports(1)
        await stack.enter_async_context(Node(replace(config("b", profile="wan", advertise=hung), peer_listen=seed)))
        client = await stack.enter_async_context(AsyncClient(node.client_address))
        joined, failed = await client.join(seed, hung)
        assert (joined.node_id, failed.address, bool(failed.error)) == ("b", hung, True)
        await until(lambda: "b" in node.engine.store.members())
        with pytest.raises(GossipError, match="b did not respond to a probe"):
            await client.ping("b")
