"""An instance has an ID, metadata, a weight and any printable tags, and its address may be a host name."""

import asyncio
import json
from collections import Counter

import pytest

from gossip_grpc import Node
from gossip_grpc.client import Check
from gossip_grpc.client.operations.discovery import watch_service
from gossip_grpc.errors import ConfigError, GossipError, InvalidArgumentError, Reason
from gossip_grpc.gen.gossip.v1 import discovery_pb2
from gossip_grpc.node.discovery import host_lookups
from gossip_grpc.node.discovery.definitions import read_services
from tests.cli.test_service import command
from tests.node.discovery.test_consumers import ask_dns, ask_http, query
from tests.node.discovery.test_discovery import seen
from tests.node.discovery.test_dns import data
from tests.support.levels import announce_level
from tests.support.nodes import agree, cluster, config, until
from tests.support.timing import shorten

HOST = {"address": "192.0.2.7"}
ROUTING_TAGS = "traefik.http.routers.web.rule=Host(`a.example`)", "web.middlewares=auth,gzip", "urlprefix-/ strip=/é"


@pytest.fixture
def names(monkeypatch):
    """The IP addresses to which the node resolves each host name."""
    known = {}

    async def look_up(host, port):
        if host not in known:
            raise OSError("no such name")
        return [f"{address}:{port}" for address in known[host]]

    monkeypatch.setattr(host_lookups, "look_up", look_up)
    for name in "REFRESH_INTERVAL", "RETRY_INTERVAL":
        shorten(monkeypatch, host_lookups, name, 0.05)
    return known


async def test_the_labels_reach_every_node_and_prometheus():
    async with cluster(2) as (a, b), a.register("web", 1, id="web 1", metadata={"v": "2", "é": ""}, tags=ROUTING_TAGS):
        await agree(a, b)
        [found] = await b.resolve("web", tags=ROUTING_TAGS[:2])
        assert (found.id, found.metadata, found.weight, found.tags) == ("web 1", {"v": "2", "é": ""}, 100, ROUTING_TAGS)
        assert len({found, found}) == 1
        [target] = json.loads((await ask_http(b.http_address, "/sd/prometheus")).text)
        assert (target["labels"]["__meta_gossip_id"], target["labels"]["__meta_gossip_metadata_v"]) == ("web 1", "2")


async def test_a_canary_comes_first_by_its_weight():
    async with cluster(1, dns_listen="127.0.0.1:0") as (node,):
        await node.renew("web", 1, **HOST, ttl=3600), await node.renew("web", 2, **HOST, weight=10, ttl=3600)
        firsts = Counter([(await node.resolve("web"))[0].port for _ in range(400)])
        assert 12 < firsts[2] < 80  # 36 are expected, with a deviation of 6
        records = data(await ask_dns(node, query("web.service.gossip", "SRV")))
        assert sorted(records) == ["0 1 2 c0000207.addr.gossip.", "0 10 1 c0000207.addr.gossip."]
        await node.renew("web", 1, **HOST, weight=99_999), await node.renew("web", 2, **HOST, weight=1)
        records = data(await ask_dns(node, query("web.service.gossip", "SRV")))
        assert sorted(one.split()[1] for one in records) == ["1", "49999"]


def test_watches_put_a_canary_first_by_its_weight():
    listed = [{"port": 1}, {"port": 2, "weight": 10}]
    response = discovery_pb2.DiscoveryServiceWatchResponse(instances=listed, zone_ranks={"": 0})
    assert 12 < Counter(watch_service().read(response)[0].port for _ in range(400))[2] < 80


@pytest.mark.parametrize("place", [0, 1], ids=["same node", "other node"])
async def test_an_instance_has_the_tags_of_all_registrations_that_serve(place):
    async with cluster(2) as nodes, nodes[0].register("dns", 53, **HOST, tags=["tcp"]):
        await agree(*nodes)
        async with nodes[place].register("dns", 53, **HOST, tags=["udp"]) as second:
            await agree(*nodes)
            assert [len(await node.resolve("dns", tags=["tcp", "udp"])) for node in nodes] == [1, 1]
            await second.drain(0)
            await agree(*nodes)
            assert [one.tags for node in nodes for one in await node.resolve("dns")] == [("tcp",)] * 2


async def test_the_tags_of_an_ended_hold_are_not_listed(node):
    async with node.lock("primary") as hold:
        pass
    async with node.register("db", 1), node.register("db", 1, tags=["primary"], hold=hold):
        assert [one.tags for one in await node.resolve("db")] == [()]


async def test_a_registration_is_rejected_if_the_union_of_the_tags_is_too_large(node):
    async with node.register("web", 1, tags=[f"{number:04}" for number in range(2_048)]):
        with pytest.raises(InvalidArgumentError, match=r"union .* 8,196 bytes"):
            await node.renew("web", 1, tags=["more"])
        assert [len(one.tags) for one in await node.resolve("web")] == [2_048]


@pytest.mark.parametrize("method", ["renew", "register_permanently"])
@pytest.mark.parametrize(
    ("service", "port", "labels"),
    [("Web", 1, {}), ("my_app", 1, {}), ("web", 0, {}), ("web", 1, {"tags": list(map(str, range(65)))})],
)
async def test_the_last_release_gets_nothing_new_that_it_would_hide(node, method, service, port, labels):
    register = getattr(node, method)
    await register(service, port, address="192.0.2.1", **labels)
    announce_level(node, 13)
    with pytest.raises(GossipError, match="upgrade a first") as raised:
        await register(service, port, address="192.0.2.2", **labels)
    assert raised.value.reason == Reason.INCOMPATIBLE_PROTOCOL
    await register(service, port, address="192.0.2.1", **labels), await register("web", 3, id="one")


@pytest.mark.parametrize("method", ["renew", "register_permanently"])
async def test_a_second_id_at_one_port_needs_upgraded_members(node, method):
    register = getattr(node, method)
    await register("db", 1, id="primary"), await register("db", 1, id="replica")
    announce_level(node, 13)
    await register("db", 1, id="replica")
    with pytest.raises(GossipError, match="a second ID at one port"):
        await register("db", 1, id="third")


async def test_a_host_name_is_listed_as_it_is_and_dns_follows_its_address(names):
    async with cluster(2, dns_listen="127.0.0.1:0") as (a, b):
        await a.renew("db", 5432, address="DB.example.", ttl=3600)
        await agree(a, b)
        assert list(map(str, await b.resolve("db"))) == ["db.example:5432"]
        assert data(await ask_dns(b, query("db.service.gossip", "SRV"))) == ["0 1 5432 db.example."]
        assert data(await ask_dns(b, query("db.service.gossip", "A"))) == []
        for address in "192.0.2.1", "192.0.2.2":
            names["db.example"] = [address]
            await seen(b, "db", lambda found, address=address: found[0].ip == address)
            assert data(await ask_dns(b, query("db.service.gossip", "A"))) == [address]
        assert await b.deregister("db", 5432, address="db.example")


async def test_a_check_connects_to_the_address_of_a_host_name(node, names):
    async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0) as server:
        await node.renew("db", server.sockets[0].getsockname()[1], address="localhost", check=Check("tcp://", 0.1))
        await seen(node, "db", lambda found: "no usable IP address for localhost" in found[0].cause)
        names["localhost"] = ["127.0.0.1"]
        await seen(node, "db", lambda found: found[0].health == "healthy")


async def test_a_name_of_another_machine_never_stands_for_a_forbidden_address(node, names):
    """The instance has no check, so nothing connects to these addresses."""
    names["db.example"] = ["127.0.0.1", "169.254.0.1", "192.0.2.1"]
    body = json.dumps({"registration": {"service": "db", "address": "db.example", "port": 1}}).encode()
    headers = {"x-forwarded-for": "192.0.2.9", "content-type": "application/json"}
    path = "/gossip.v1.DiscoveryService/Register"
    assert (await ask_http(node.http_address, path, method="POST", body=body, headers=headers)).status == 200
    await seen(node, "db", lambda found: found[0].ip)
    assert (await node.resolve("db"))[0].ip == "192.0.2.1"


@pytest.mark.usefixtures("names")
async def test_a_probe_waits_for_the_first_lookup_of_its_host_name(tmp_path, monkeypatch):
    is_asked, may_answer = asyncio.Event(), asyncio.Event()

    async def look_up(host, port):
        is_asked.set()
        await may_answer.wait()
        return [f"127.0.0.1:{port}"]

    monkeypatch.setattr(host_lookups, "look_up", look_up)
    async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0) as server:
        file, port = tmp_path / "services.toml", server.sockets[0].getsockname()[1]
        file.write_text(f'[[service]]\nname = "db"\nport = {port}\naddress = "localhost"\ncheck.target = "tcp://"\n')
        async with Node(config(services_file=str(file))) as node:
            await is_asked.wait()
            await asyncio.sleep(0.1)
            [check] = node.registry.state.table.checks.values()
            assert not check.has_result
            may_answer.set()
            await until(lambda: check.has_result)
            assert check.result.last.output == f"connected to 127.0.0.1:{port}"


async def test_a_services_file_has_the_labels(tmp_path):
    table = '[[service]]\nname = "db"\naddress = "db.example"\nid = "main"\nweight = 5\nmetadata = {v = "15"}\nport = '
    (file := tmp_path / "services.toml").write_text(f"{table}1\n")
    async with Node(config(services_file=str(file))) as node:
        await node.wait_ready()
        for port in 1, 2:
            file.write_text(f"{table}{port}\n")
            await seen(node, "db", lambda found, port=port: [one.port for one in found] == [port])
        assert [(one.id, one.weight, one.metadata) for one in await node.resolve("db")] == [("main", 5, {"v": "15"})]
    for text, why in (
        (f"{table}1\n{table}2\n", "has the same id"),
        (f"{table}1\n".replace("5\n", "0\n"), "weight is 0"),
        (f"{table}1\n".replace('"15"', "15"), "table of strings"),
    ):
        file.write_text(text)
        with pytest.raises(ConfigError, match=why):
            read_services(str(file), "127.0.0.1")


@pytest.mark.real
async def test_the_commands_set_and_show_the_labels(node):
    tags = [word for tag in (*ROUTING_TAGS, "v2,team=web", "a=1, b=2") for word in ("--tag", tag)]
    labels = "--id", "one", "--weight", "5", "--metadata", "query=a=b"
    await command(node, "register", "web", "80", "--ttl", "1h", *tags, *labels)
    assert (await node.resolve("web"))[0].tags == (*ROUTING_TAGS, "v2", "team=web", "a=1", "b=2")
    header, row = (await command(node, "list")).stdout.splitlines()
    assert (header.split()[-3:], row.split()[-3:]) == (["WEIGHT", "ID", "METADATA"], ["5", "one", "query=a=b"])
