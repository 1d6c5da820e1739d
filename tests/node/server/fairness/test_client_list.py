"""The operator can name each client of a node."""

import asyncio
import json
from contextlib import AsyncExitStack
from dataclasses import replace
from types import SimpleNamespace

import grpc
import pytest

from gossip_grpc import AsyncClient, Node, PermissionDeniedError
from gossip_grpc.common.client_names import format_client
from gossip_grpc.node.server.diagnostics import saturation
from gossip_grpc.node.server.fairness import clients, listing
from gossip_grpc.node.server.fairness.clients import FORGET_AFTER, RATE_WINDOW, ClientTable
from gossip_grpc.process.security import ClusterKeyFile
from gossip_grpc.process.security.access import Role, format_entry, new_token
from gossip_grpc.process.security.cluster_key import new_key
from tests.cli.test_debug import cli
from tests.process.security.test_security import Office
from tests.support.callers import Caller
from tests.support.nodes import cluster, config, until
from tests.support.processes import DEADLINE

KV = "/gossip.v1.KeyValueService/"


def connect(node):
    return grpc.aio.insecure_channel(node.client_address, [("grpc.use_local_subchannel_pool", 1)])


def named(name, **more):
    return (("gossip-client", format_client(name, "shop-lib/1.2")), *more.items())


async def call(node, metadata=()):
    async with connect(node) as channel:
        await channel.unary_unary(KV + "List")(b"", metadata=metadata, timeout=DEADLINE)


def entry(node, name):
    return next(client for client in node.running.clients.list_busiest() if client.identity.name == name)


@pytest.mark.real
async def test_a_client_is_one_row_with_all_of_its_connections_calls_and_streams(node):
    async with AsyncExitStack() as stack:
        watches = []
        for _ in range(3):
            channel = await stack.enter_async_context(connect(node))
            watches.append(channel.unary_stream(KV + "Watch")(b"", metadata=named("shop@pod-7")))
            await watches[-1].read()
        await call(node)
        entry(node, "shop@pod-7").flow.seconds += 1
        found = await node.clients()
    shop, stock = found.clients
    assert (found.node_id, found.omitted) == ("a", 0)
    assert (shop.name, shop.library, shop.address.rpartition(":")[0]) == ("shop@pod-7", "shop-lib/1.2", "127.0.0.1")
    assert (shop.connections, shop.streams, shop.calls, shop.rejections) == (3, 3, 3, 0)
    assert (stock.name, stock.library.partition("/")[0]) == ("", "grpc-python-asyncio")
    assert 0 < stock.time_share < shop.time_share
    assert stock.calls_per_second > 0
    await until(lambda: entry(node, "shop@pod-7").streams == 0)
    assert (await node.clients(limit=1)).omitted == 1


async def test_a_proxy_can_name_the_address_and_a_name_cannot_control_a_terminal(node):
    await call(node, (("gossip-client", "name=%1B[2J%0A" + "x" * 5000), ("x-forwarded-for", "192.0.2.7, 10.0.0.1")))
    [client] = (await node.clients()).clients
    assert (client.name, client.address) == ("?[2J?" + "x" * 95, "192.0.2.7")


async def test_the_list_names_tokens_counts_rejections_and_needs_the_admin_role(tmp_path):
    writer, access = new_token(), tmp_path / "access.toml"
    access.write_text(format_entry("web", writer, Role.WRITE, {}))
    async with Node(config(access_file=str(access))) as node:
        for guess in range(3):
            with pytest.raises(grpc.aio.AioRpcError):
                await call(node, named("guesser", authorization=f"Bearer wrong{guess}"))
        async with AsyncClient(node.client_address, token=writer) as client:
            with pytest.raises(PermissionDeniedError):
                await client.clients()
        found = (await node.clients()).clients
    assert {(each.credential, each.rejections) for each in found if each.rejections} == {
        ("invalid token", 3),
        ("web", 1),
    }
    assert not node.running.guard.is_admin(Caller(token=writer))
    assert writer not in repr(found)


@pytest.mark.real
@pytest.mark.parametrize("has_access_file", [False, True])
async def test_the_list_shows_who_still_uses_the_old_key(tmp_path, has_access_file):
    old, new = new_key(), new_key()
    files = {"node": f"{new}\n{old}", "moved": f"{new}\n{old}", "behind": f"{old}\n{new}"}
    for name, keys in files.items():
        (tmp_path / name).touch(0o600)
        (tmp_path / name).write_text(keys)
    (access := tmp_path / "access.toml").write_text(format_entry("web", new_token(), Role.READ, {}))
    settings = {"access_file": str(access)} if has_access_file else {}
    async with Node(config(cluster_key_file=str(tmp_path / "node"), **settings)) as node:
        for name in "moved", "behind":
            async with AsyncClient(node.client_address, security=ClusterKeyFile(str(tmp_path / name))) as client:
                await client.status()
        found = {(each.key_position, each.key_id, each.credential) for each in (await node.clients()).clients}
    new_id, old_id = (await cli("key", "list", "--cluster-key-file", str(tmp_path / "node"))).split()
    assert found == {(1, new_id, "cluster key"), (2, old_id, "cluster key")}


async def test_the_table_and_the_response_are_bounded(monkeypatch):
    monkeypatch.setattr(clients, "MAX_CLIENTS", 10)
    monkeypatch.setattr(clients, "MAX_CONNECTIONS", 20)
    monkeypatch.setattr(listing, "MAX_LIST_BYTES", 100)
    table = ClientTable()
    for number in range(100):
        table.find_client(Caller(host=f"192.0.2.{number}"))
    assert (len(table.list_busiest()), len(table._connections)) == (11, 20)  # noqa: SLF001  it has no other sign
    response = await listing.list_clients(table, "a", (), 0)
    assert 0 < len(response.clients) < 11 == len(response.clients) + response.omitted


async def test_rates_are_recent_and_only_idle_clients_are_forgotten(monkeypatch):
    now = 0.0
    monkeypatch.setattr(clients, "time", SimpleNamespace(monotonic=lambda: now))
    table = ClientTable()
    idle = table.find_client(Caller(host="192.0.2.1"))
    idle.calls, idle.flow.seconds = 50, RATE_WINDOW / 2
    with table.open_call(Caller(host="192.0.2.2"), "watch") as watch:
        rates = []
        while now <= FORGET_AFTER:
            assert idle in table.list_busiest()
            now += RATE_WINDOW
            table.sweep()
            rates.append(idle.measure_rates(now))
        assert rates[:2] == [(0.5, 50 / RATE_WINDOW), (0, 0)]
        assert table.list_busiest() == [watch.client]


async def test_the_saturation_warning_names_the_busiest_client_once_others_are_affected(node, monkeypatch, caplog):
    monitor = node.running.saturation
    monkeypatch.setattr(monitor, "_measure_cpu_share", lambda: 1.0)
    await call(node, named("shop@pod-7"))
    entry(node, "shop@pod-7").flow.seconds += DEADLINE * saturation.MIN_CLIENT_SHARE
    monitor.take_sample()
    assert not monitor.problems, "a bulk job may use the whole node"
    await call(node, named("good"))
    monitor.take_sample()
    assert "busiest client is 'shop@pod-7' at 127.0.0.1" in (await node.status()).problems[0]
    assert "shop@pod-7" in caplog.text
    monkeypatch.setattr(node.running.guard, "is_admin", lambda _: False)
    assert "shop@pod-7" not in (await node.status()).problems[0]
    assert "shop@pod-7" not in node.running.metrics()


@pytest.mark.long
async def test_the_command_and_top_show_the_clients_of_the_whole_cluster():
    async with cluster(2) as (a, b):
        await call(b, named("shop@pod-7"))
        entry(b, "shop@pod-7").flow.seconds += DEADLINE
        entry(b, "shop@pod-7").start_window = lambda _: None
        at_a = ("--timeout", "60s", "--address", a.client_address)
        own, every, top = await asyncio.gather(
            cli("clients", "--output", "json", *at_a),
            cli("clients", "--all", "--limit", "1", *at_a),
            cli("top", "--count", "1", *at_a),
        )
    assert {row["node_id"] for row in json.loads(own)} == {"n0"}
    assert [line.split()[:2] for line in every.splitlines()] == [["NODE", "NAME"], ["n1", "shop@pod-7"]]
    assert "shop@pod-7" in top


@pytest.mark.real
async def test_the_list_names_a_clients_certificate_without_an_access_file(tmp_path):
    office = Office(tmp_path)
    ann = replace(office.issue("ann", "ann.test"), name="nodes.test")
    async with Node(config("a", **office.settings("a"))) as node:
        async with AsyncClient(node.client_address, security=ann) as client:
            await client.status()
        assert [each.credential for each in (await node.clients()).clients] == ["ann.test"]
