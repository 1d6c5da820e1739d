"""Consumers get the current list, and lose no running instance while it registers again after a restart."""

import asyncio
import contextlib
import json
import socket
import time
import tracemalloc
from dataclasses import replace
from types import SimpleNamespace

import pytest
from dnslib import RCODE

from gossip_grpc import AsyncClient, BlockingNode, Client, Node, UnavailableError
from gossip_grpc.cli.template_sources import TemplateSources, _describe_watch, _TemplateSource
from gossip_grpc.client import Check
from gossip_grpc.client.operations import instance_lists as assembly
from gossip_grpc.client.operations.discovery import watch_service
from gossip_grpc.client.streaming.service_watches import CATCH_UP_PAUSE
from gossip_grpc.common import instance_lists
from gossip_grpc.core.liveness.sync_state import SyncStatus
from gossip_grpc.gen.gossip.v1 import common_pb2, discovery_pb2
from gossip_grpc.integrations.xds.catalog import EndpointCatalog
from gossip_grpc.node.discovery import instances
from gossip_grpc.node.discovery.completeness import is_awaiting_instances
from tests.node.discovery.test_dns import ask as ask_dns
from tests.node.discovery.test_dns import query
from tests.node.web.test_http import ask as ask_http
from tests.support.nodes import agree, config, until, wait_until
from tests.support.ports import free_ports
from tests.support.processes import DEADLINE
from tests.support.timing import lengthen, outlast, shorten


def ports(found):
    return sorted(one.port for one in found)


def respond(watch, *listed, age=0, status=common_pb2.SYNC_STATUS_IN_SYNC, removed=(), is_delta=False):
    response = discovery_pb2.DiscoveryServiceWatchResponse(
        instances=[{"port": port} for port in listed],
        removed=[{"port": port} for port in removed],
        is_delta=is_delta,
        sync={"status": status, "age": {"seconds": age}, "has_synced": status != common_pb2.SYNC_STATUS_GAVE_UP},
    )
    return watch.read(response)


def test_missing_instances_stay_for_ten_seconds_after_each_restart(monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: 0)
    monkeypatch.setattr(assembly, "time", clock)
    watch = watch_service()
    assert ports(respond(watch, 1, 2, 3, 9)) == [1, 2, 3, 9]
    assert ports(respond(watch, 1, 2, 3)) == [1, 2, 3]
    watch.on_interrupted()
    assert ports(respond(watch, 4, age=60, status=common_pb2.SYNC_STATUS_GAVE_UP)) == [1, 2, 3, 4]
    assert ports(respond(watch, 1, is_delta=True)) == [1, 2, 3, 4]
    before_second_restart = respond(watch, removed=[1], is_delta=True, age=4)
    assert (ports(before_second_restart), assembly.seconds_until_expiry(before_second_restart)) == ([2, 3, 4], 6)
    watch.on_interrupted()
    clock.monotonic = lambda: 100
    assert ports(assembly.current_list(before_second_restart)) == [2, 3, 4]
    last = respond(watch, 2)
    clock.monotonic = lambda: 110
    assert (ports(last), ports(assembly.current_list(last))) == ([2, 3, 4], [2])
    assert isinstance(respond(watch, is_delta=True), assembly.SkippedInstanceList)
    watch.on_interrupted()
    assert ports(respond(watch, age=10)) == []


@pytest.mark.parametrize(
    ("status", "ages", "stays"),
    [
        pytest.param(common_pb2.SYNC_STATUS_IN_SYNC, [3], 7, id="in sync"),
        pytest.param(common_pb2.SYNC_STATUS_ISOLATED, [3600], 10, id="isolated"),
        pytest.param(common_pb2.SYNC_STATUS_MINORITY, [15], 10, id="minority"),
        pytest.param(common_pb2.SYNC_STATUS_GAVE_UP, [10], 10, id="started alone"),
        pytest.param(common_pb2.SYNC_STATUS_ISOLATED, [60, 64, 68], 2, id="flapping connection"),
        pytest.param(common_pb2.SYNC_STATUS_GAVE_UP, [1, 1], 10, id="second restart"),
    ],
)
def test_a_missing_instance_expires_in_every_sync_state(monkeypatch, status, ages, stays):
    """The watch reconnects every 4 s, to a node whose sync state has the next of `ages`."""
    clock = SimpleNamespace(monotonic=lambda: now)
    monkeypatch.setattr(assembly, "time", clock)
    now, watch = 0, watch_service()
    respond(watch, 1, 2)
    for age in ages:
        now += 4
        watch.on_interrupted()
        found = respond(watch, 2, status=status, age=age)
    assert (ports(found), assembly.seconds_until_expiry(found)) == ([1, 2], stays)
    now += 1
    found = respond(watch, 3, is_delta=True, status=status, age=ages[-1] + 1)
    now += stays - 1
    assert ports(assembly.current_list(found)) == [2, 3]


@pytest.mark.parametrize(("in_sync_at", "expires_at"), [(2, 12), (9, 14)])
def test_a_late_sync_extends_the_period_to_at_most_14_seconds(monkeypatch, in_sync_at, expires_at):
    monkeypatch.setattr(assembly, "time", SimpleNamespace(monotonic=lambda: now))
    now, watch = 0, watch_service()
    respond(watch, 1)
    watch.on_interrupted()
    respond(watch, status=common_pb2.SYNC_STATUS_MINORITY)
    now = in_sync_at
    assert now + assembly.seconds_until_expiry(respond(watch, is_delta=True)) == expires_at


def test_the_watch_of_a_template_starts_its_period_when_the_node_has_synced(monkeypatch):
    monkeypatch.setattr(assembly, "time", SimpleNamespace(monotonic=lambda: now))
    now, watch = 0, _describe_watch(_TemplateSource("service", "web"))
    respond(watch, 1)
    watch.on_interrupted()
    found = respond(watch, status=common_pb2.SYNC_STATUS_GAVE_UP)
    now = 3600
    assert ports(assembly.current_list(found)) == [1]
    found = respond(watch, is_delta=True, status=common_pb2.SYNC_STATUS_MINORITY, age=3600)
    assert (ports(found), assembly.seconds_until_expiry(found)) == ([1], 10)


UNVERIFIED_CAUSES = [
    {"cause": "in other words", "cause_code": discovery_pb2.INSTANCE_CAUSE_UNVERIFIED},
]


@pytest.mark.parametrize("cause", UNVERIFIED_CAUSES)
def test_an_instance_that_only_a_restart_has_made_unhealthy_stays_after_a_reconnect(cause):
    watch = watch_service()
    respond(watch, 1, 2)
    watch.on_interrupted()
    delta = discovery_pb2.DiscoveryServiceWatchResponse(
        is_delta=True,
        removed=[{"port": 1, **cause}, {"port": 2}],
        sync={"status": common_pb2.SYNC_STATUS_IN_SYNC},
    )
    assert (ports(respond(watch, 1, 2)), ports(watch.read(delta))) == ([1, 2], [1])


@pytest.mark.real
async def test_watches_templates_and_channels_keep_their_instances_through_a_restart(monkeypatch):
    lengthen(monkeypatch, instance_lists, "REREGISTRATION_PERIOD")
    [address] = free_ports(1)
    node = Node(config(client_listen=address))
    async with AsyncClient(address, sessions=False) as client:
        with Client(address, sessions=False) as blocking:
            async with node:
                await node.renew("web", 1), await node.renew("web", 2)
                watch, blocking_watch = client.watch_service("web"), blocking.watch_service("web")
                sources, channel = TemplateSources(blocking), await asyncio.to_thread(blocking.channel, "web")
                sources.service("web")
                await asyncio.gather(watch.read(), asyncio.to_thread(next, blocking_watch))
                await asyncio.gather(asyncio.to_thread(sources.update_watches), until(lambda: channel.target))

            async def expect(*wanted):
                """All consumers reach a list, and none passes one without instance 1."""

                def follow():
                    while ports(found := blocking_watch.read(DEADLINE)) != list(wanted):
                        assert 1 in ports(found)
                    while ports(sources.service("web")) != list(wanted):
                        assert 1 in ports(sources.service("web"))
                        sources.wait(0, retry=True)
                    wait_until(lambda: channel.target == "ipv4:" + ",".join(f"127.0.0.1:{one}" for one in wanted))

                await asyncio.wait_for(asyncio.to_thread(follow), DEADLINE)
                while ports(found := await watch.read(DEADLINE)) != list(wanted):
                    assert 1 in ports(found)

            async with node:
                await node.renew("web", 3, ttl=3600)
                await expect(1, 2, 3)
                age = (await node.status()).sync.age
                monkeypatch.setattr(instance_lists, "REREGISTRATION_PERIOD", age + 1)
                await node.renew("web", 1, ttl=3600)
                await expect(1, 3)
                for close in (channel.close, blocking_watch.close, sources.update_watches, sources.update_watches):
                    await asyncio.to_thread(close)
                await watch.aclose()


async def test_xds_keeps_an_endpoint_that_awaits_its_first_check_after_a_restart(node):
    catalog = EndpointCatalog(lambda: None)
    watch = watch_service()
    catalog.apply_report(
        watch.read(discovery_pb2.DiscoveryServiceWatchResponse(instances=[{"health": 1, "address": "::1", "port": 1}]))
    )
    catalog.on_disconnect()
    for cause, count in (*((one, 1) for one in UNVERIFIED_CAUSES), ({"cause": "connection refused"}, 0)):
        response = discovery_pb2.DiscoveryServiceWatchResponse(
            instances=[{"health": 2, "address": "::1", "port": 1, **cause}]
        )
        catalog.apply_report(watch.read(response))
        assert len(catalog.endpoints_of("")) == count


@pytest.mark.parametrize(
    ("stored", "is_unverified"),
    [
        *((cause, True) for cause in UNVERIFIED_CAUSES),
        ({"cause": "connection refused"}, False),
        ({"cause_code": discovery_pb2.INSTANCE_CAUSE_VANISHED}, False),
        ({"health": instances.HEALTHY, "cause_code": discovery_pb2.INSTANCE_CAUSE_UNVERIFIED}, False),
    ],
)
async def test_a_node_sends_the_cause_code_whichever_release_wrote_the_record(node, stored, is_unverified):
    instance = discovery_pb2.Instance(service="web", address="10.0.0.1", port=80, health=instances.UNHEALTHY)
    instance.MergeFrom(discovery_pb2.Instance(**stored))
    key = instances.key_of(instance, node.config.node_id)
    node.driver.step(lambda now: node.engine.writes.put(key, instance.SerializeToString(), now, node_bound=True))
    found = node.registry.catalog.find_entry(key).instance
    assert (found.cause, found.cause_code) == (instance.cause, instances.UNVERIFIED if is_unverified else 0)


async def test_the_record_of_an_unchecked_instance_has_the_code_and_the_text(node):
    with socket.create_server(("127.0.0.1", 0)) as silent:  # its check never gets a response
        instance = await node.renew("web", silent.getsockname()[1], check=Check("http://", timeout=60))
        record = node.engine.store.registers.get(instances.key_of(instance, instance.node_id))
    stored = instances.parse_instance(record.lease.value)
    assert (stored.cause, stored.cause_code) == ("not checked yet", instances.UNVERIFIED)


async def test_dns_and_prometheus_deny_no_service_while_instances_may_register_again(monkeypatch):
    lengthen(monkeypatch, instance_lists, "REREGISTRATION_PERIOD")

    async def answers(node, service):
        records = await ask_dns(node, query(f"{service}.service.gossip"))
        return records.header.rcode, (await ask_http(node.http_address, f"/sd/prometheus?service={service}")).status

    async with Node(config(dns_listen="127.0.0.1:0")) as first, Node(config("b", first, dns_listen="127.0.0.1:0")) as b:
        await b.wait_ready()
        await b.renew("web", 1)
        assert await answers(first, "other") == (RCODE.NXDOMAIN, 200)
        assert [await answers(b, "web"), await answers(b, "other")] == [(RCODE.NOERROR, 200), (RCODE.SERVFAIL, 503)]
        assert (await ask_http(b.http_address, "/sd/prometheus?service=web,other")).status == 200
        await outlast(monkeypatch, instance_lists, "REREGISTRATION_PERIOD")
        assert await answers(b, "other") == (RCODE.NXDOMAIN, 200)


async def test_a_node_that_joins_an_established_cluster_denies_a_service_at_once(monkeypatch):
    lengthen(monkeypatch, instance_lists, "REREGISTRATION_PERIOD")
    now = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: now() - 7200 * 10**9)
    async with Node(config()) as first:
        await first.wait_ready()
        monkeypatch.setattr(time, "time_ns", now)
        async with Node(config("b", first, dns_listen="127.0.0.1:0")) as b:
            await b.wait_ready()
            assert (await ask_dns(b, query("other.service.gossip"))).header.rcode == RCODE.NXDOMAIN


async def test_a_rolling_restart_of_an_established_cluster_gives_no_servfail(monkeypatch, tmp_path):
    lengthen(monkeypatch, instance_lists, "REREGISTRATION_PERIOD")
    a_address, b_address = free_ports(2)
    settings = {
        "join": (a_address, b_address),
        "dns_listen": "127.0.0.1:0",
        "bootstrap_window": 0.1,
        "bootstrap_alone": "on",
    }
    a = Node(config("a", peer_listen=a_address, data_dir=str(tmp_path / "a"), **settings))
    b = Node(config("b", peer_listen=b_address, data_dir=str(tmp_path / "b"), **settings))

    async def restart(node):
        await node.stop()
        await node.start()
        await until(
            lambda: node.engine.sync_state.is_in_sync and not is_awaiting_instances(node.engine, node.driver.now())
        )
        assert (await ask_dns(node, query("other.service.gossip"))).header.rcode == RCODE.NXDOMAIN

    async with a, b:
        await agree(a, b)
        a.engine.sync.record_cluster_uptime(7200, a.driver.now())
        await restart(b)
        await restart(a)
    async with a, b:
        await until(lambda: a.engine.sync_state.is_in_sync and b.engine.sync_state.is_in_sync)
        await agree(a, b)
        assert (await ask_dns(a, query("other.service.gossip"))).header.rcode == RCODE.SERVFAIL


async def test_a_restarted_node_gives_prometheus_no_partial_list_while_members_are_down(monkeypatch, tmp_path):
    lengthen(monkeypatch, instance_lists, "REREGISTRATION_PERIOD")
    a = Node(config(data_dir=str(tmp_path), bootstrap_window=0.1))
    async with a:
        async with Node(config("b", a, data_dir=str(tmp_path / "b"))):
            await until(lambda: a.engine.quorum.committed == {"a", "b"})
        await until(lambda: a.engine.quorum.committed == {"a"})  # or b could be running with newer data
        await a.renew("web", 1, ttl=3600)
    async with a:
        await a.wait_ready()
        assert (await ask_http(a.http_address, "/sd/prometheus")).status == 503
        await outlast(monkeypatch, instance_lists, "REREGISTRATION_PERIOD")
        assert len(json.loads((await ask_http(a.http_address, "/sd/prometheus")).text)) == 1


async def test_a_restarted_node_answers_while_a_minority_is_down_and_after_it_is_isolated(monkeypatch, tmp_path):
    lengthen(monkeypatch, instance_lists, "REREGISTRATION_PERIOD")
    async with Node(config("b")) as b:
        a = Node(config("a", b, data_dir=str(tmp_path), dns_listen="127.0.0.1:0"))
        async with a, Node(config("c", b)) as c:
            await asyncio.gather(a.wait_ready(), c.wait_ready())
            await b.renew("web", 1, ttl=3600)
        async with a:
            await until(lambda: a.engine.sync_state.is_in_sync and a.engine.store.leases.down == {"c"})
            assert (await ask_http(a.http_address, "/sd/prometheus")).status == 200
            assert is_awaiting_instances(a.engine, a.driver.now())
            isolated = replace(a.engine.sync_state, status=SyncStatus.ISOLATED)
            monkeypatch.setattr(type(a.engine), "sync_state", isolated)
            assert not is_awaiting_instances(a.engine, a.driver.now())


def deploy(node, count=8):
    """Add instances one by one, each in a response of its own."""
    with node.watch_service("web") as watch:
        for port in range(1, count + 1):
            node.renew("web", port)
            while len(watch.read(DEADLINE)) < port:
                pass


def test_a_slow_watcher_gets_the_current_list_and_then_the_error():
    with BlockingNode(config()) as node, Client(node.client_address) as client:
        watch = client.watch_service("web", reconnect=0)
        assert watch.read(DEADLINE) == []
        deploy(node)
        node.stop()
        wait_until(lambda: watch._buffer.is_finished)  # noqa: SLF001  a read would take the list
        assert len(watch.read()) == 8
        with pytest.raises(UnavailableError):
            watch.read()


async def test_a_watcher_that_blocks_its_event_loop_skips_outdated_lists(monkeypatch):
    shorten(monkeypatch, "gossip_grpc.client.streaming.service_watches.CATCH_UP_PAUSE", 0.2)
    with BlockingNode(config()) as node:
        async with AsyncClient(node.client_address) as client, client.watch_service("web") as watch:
            assert await watch.read(DEADLINE) == []
            deploy(node)
            time.sleep(0.2)  # noqa: ASYNC251  blocking the loop is the point
            outdated = 0
            while len(await watch.read(DEADLINE)) < 8:
                outdated += 1
            assert outdated <= 2


def test_a_busy_template_keeps_one_copy_of_its_keys():
    with BlockingNode(config()) as node, Client(node.client_address) as client:
        node.kv.put_many({f"k{number}": "" for number in range(2000)})
        sources = TemplateSources(client)
        sources.keys()
        sources.update_watches()
        [watch] = sources._watches.values()  # noqa: SLF001  `wait` would take the changes
        tracemalloc.start()
        try:
            node.kv.put_many({f"k{number}": "new" for number in range(500)})
            wait_until(lambda: watch.state[0].values["k499"] == "new")
            grown = tracemalloc.get_traced_memory()[0]
        finally:
            tracemalloc.stop()
        assert grown < 5 << 20  # a copy for each change takes 25 MiB
        sources.wait(0, retry=True)
        assert list(sources.keys().values()).count("new") == 500
        watch.ending.cancel()


async def test_a_reader_that_cancels_each_read_early_gets_a_change(node):
    async with AsyncClient(node.client_address) as client:
        watch = client.watch_service("web")
        assert ports(await anext(watch)) == []
        await client.renew("web", 1, address="127.0.0.1", ttl=100)
        found = None
        async with asyncio.timeout(DEADLINE):
            while not found:
                await asyncio.sleep(2 * CATCH_UP_PAUSE)
                with contextlib.suppress(TimeoutError):
                    found = await asyncio.wait_for(anext(watch), CATCH_UP_PAUSE / 2)
        assert ports(found) == [1]


def test_a_read_times_out_under_a_frozen_clock(monkeypatch):
    with BlockingNode(config()) as node, Client(node.client_address) as client:
        watch = client.watch_service("web")
        next(watch)
        monkeypatch.setattr("gossip_grpc.client.streaming.service_watches.time", SimpleNamespace(monotonic=lambda: 0))
        with pytest.raises(TimeoutError):
            watch.read(timeout=0.05)
