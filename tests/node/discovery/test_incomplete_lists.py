"""A consumer that starts together with its node does not take the node's first list for the whole service."""

import asyncio
import sys
from contextlib import aclosing, asynccontextmanager

import pytest

from gossip_grpc import AsyncClient, Node
from gossip_grpc.client import Check, MemberEvent, MemberEventKind
from gossip_grpc.client.membership import MemberTransitions
from gossip_grpc.client.operations.discovery import watch_service
from gossip_grpc.common import instance_lists
from gossip_grpc.errors import UnavailableError
from gossip_grpc.gen.gossip.v1.discovery_pb2 import DiscoveryServiceWatchResponse
from gossip_grpc.integrations.xds.catalog import EndpointCatalog
from gossip_grpc.node.discovery import completeness
from tests.node.discovery.test_consumers import RCODE, ask_dns, ask_http, ports, query
from tests.support.nodes import agree, config, until
from tests.support.processes import DEADLINE
from tests.support.timing import lengthen


@asynccontextmanager
async def restart_before_a_check(monkeypatch, tmp_path):
    """Yield a restarted node of an established cluster, its instance's port, and an event that lets the check pass."""
    lengthen(monkeypatch, instance_lists, "REREGISTRATION_PERIOD")
    may_respond = asyncio.Event()

    async def respond(_, writer):
        try:
            await may_respond.wait()
            writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")
        finally:
            writer.close()

    node = Node(config("a", data_dir=str(tmp_path / "a"), dns_listen="127.0.0.1:0"))
    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        async with node:
            await node.renew("web", port, ttl=3600, check=Check("http://", timeout=60))
        async with node:
            await node.wait_ready()
            node.engine.sync.record_cluster_uptime(7200, node.driver.now())
            assert not completeness.is_awaiting_instances(node.engine, node.driver.now())
            try:
                yield node, port, may_respond
            finally:
                may_respond.set()


@pytest.mark.real
async def test_lookups_wait_or_fail_until_the_instance_is_back(monkeypatch, tmp_path):
    async with (
        restart_before_a_check(monkeypatch, tmp_path) as (node, port, may_respond),
        AsyncClient(node.client_address) as client,
        aclosing(client.watch_service("web")) as watch,
    ):
        with pytest.raises(UnavailableError, match="is back yet"):
            await client.resolve("web", timeout=0.4)
        with pytest.raises(TimeoutError):
            await watch.read(0.2)
        assert (await ask_dns(node, query("web.service.gossip"))).header.rcode == RCODE.SERVFAIL
        assert await client.resolve("other") == await client.resolve("web", tags=["other"]) == []
        resolving = asyncio.create_task(client.resolve("web"))
        may_respond.set()
        assert ports(await resolving) == ports(await watch.read(DEADLINE)) == [port]


@pytest.mark.real
async def test_a_partial_list_says_so_until_the_period_ends(monkeypatch, tmp_path):
    async with (
        restart_before_a_check(monkeypatch, tmp_path) as (node, _, _),
        aclosing(node.watch_service("web")) as watch,
    ):
        await node.renew("web", 1)
        found = await node.resolve("web")
        assert (ports(found), found.is_incomplete, found.returning) == ([1], True, 1)
        reading = asyncio.create_task(watch.read(DEADLINE))
        await until(lambda: node._servicers.discovery._watches._lists)  # noqa: SLF001  the watch must begin first
        monkeypatch.setattr(instance_lists, "REREGISTRATION_PERIOD", 0.0)
        found = await reading
        assert (ports(found), found.is_incomplete) == ([1], False)


@pytest.mark.real
@pytest.mark.parametrize("options", [["--once"], []], ids=["once", "following"])
async def test_a_new_template_keeps_its_file_until_the_instance_is_back(monkeypatch, tmp_path, options):
    (source := tmp_path / "in").write_text('servers{% for one in service("web") %} {{ one.port }}{% endfor %}')
    (target := tmp_path / "out").write_text("earlier")
    async with restart_before_a_check(monkeypatch, tmp_path) as (node, port, may_respond):
        words = "-m", "gossip_grpc", "template", source, target, "--address", node.client_address, *options
        process = await asyncio.create_subprocess_exec(sys.executable, *words, stderr=asyncio.subprocess.PIPE)
        try:
            assert b"may still be returning" in await asyncio.wait_for(process.stderr.readline(), DEADLINE)
            assert target.read_text() == "earlier"
            may_respond.set()
            await until(lambda: target.read_text() != "earlier")
            assert target.read_text() == f"servers {port}"
        finally:
            if not options:
                process.terminate()
            await process.communicate()


async def test_a_new_xds_server_awaits_an_instance_whose_first_check_is_pending():
    catalog, watch = EndpointCatalog(lambda: None), watch_service()
    healthy = {"service": "web", "port": 1, "health": "INSTANCE_HEALTH_HEALTHY"}
    unchecked = healthy | {"port": 2, "health": "INSTANCE_HEALTH_UNHEALTHY", "cause": instance_lists.UNCHECKED}
    for other, is_awaited in (unchecked, True), (unchecked | {"cause": "refused"}, False):
        catalog.apply_report(watch.read(DiscoveryServiceWatchResponse(instances=[healthy, other])))
        assert catalog.is_awaiting_instances("web") is is_awaited
        assert catalog.take_changes() in (None, {"web"})


async def test_prometheus_gets_no_list_without_the_instances_of_a_node_that_is_not_back(monkeypatch, tmp_path):
    lengthen(monkeypatch, instance_lists, "REREGISTRATION_PERIOD")
    async with Node(config("b")) as b:
        a = Node(config("a", b, data_dir=str(tmp_path)))
        async with a, Node(config("c", b)) as c:
            await asyncio.gather(a.wait_ready(), c.wait_ready())
            await b.renew("web", 1, ttl=3600), await c.renew("web", 2, ttl=3600), await b.renew("db", 3, ttl=3600)
            await agree(a, b, c)
        async with a:
            await until(lambda: a.engine.sync_state.is_in_sync and a.engine.store.leases.down == {"c"})
            await until(lambda: len(list(a.engine.store.registers.keys.after("\0service/web"))) == 1)
            responses = [await ask_http(a.http_address, f"/sd/prometheus?service={name}") for name in ("web", "db")]
            assert [one.status for one in responses] == [503, 200]


async def test_a_member_that_has_restarted_from_its_disk_between_two_snapshots_has_departed_once(tmp_path):
    node, snapshots, transitions = Node(config("a", data_dir=str(tmp_path))), [], MemberTransitions({})
    for _ in range(2):
        async with node:
            for tag in "xy":  # raises the incarnation without a restart
                await node.set_tags({"tag": tag})
                snapshots += await node.members()
    found = [transitions.on_event(MemberEvent(MemberEventKind.SNAPSHOT, one, "", "")) for one in snapshots]
    assert [[kind for kind, _ in each] for each in found] == [[], [], ["dead"], []]
    assert len({one.generation for one in snapshots}) == 1
