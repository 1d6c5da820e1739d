"""Registrations, the catalog and health through Consul's API."""

import asyncio
from pathlib import Path
from unittest.mock import ANY

import pytest

from gossip_grpc import Node, ResourceExhaustedError
from gossip_grpc.errors import LocalError
from gossip_grpc.node.discovery import consul_definitions
from gossip_grpc.node.web.consul.definitions import parse_registration
from tests.node.copies.test_copies import cut_off
from tests.node.web.consul.calls import block, get, put, register, send, wait_for, wait_for_health
from tests.support.nodes import agree, cluster, config, until


async def test_a_definition_comes_back_in_every_listing(node: Node) -> None:
    labels = {"Tags": ["v2", "rule=Host(`a`)"], "Meta": {"build": "7 (rc)"}, "Weights": {"Passing": 5, "Warning": 2}}
    check = {"CheckID": "beat", "Name": "Beat", "Notes": "n", "TTL": "10m", "Status": "passing"}
    await register(node, ID="web-1", Check=check, **labels)
    [entry] = (await get(node, "health/service/web?tag=v2&passing=1&dc=dc1")).document
    service = {"ID": "web-1", "Service": "web", "Address": "127.0.0.1", "Port": 80, "EnableTagOverride": False}
    tagged = {name: {"Address": "127.0.0.1", "Port": 80} for name in ("lan_ipv4", "wan_ipv4")}
    assert entry["Service"] == service | labels | {"TaggedAddresses": tagged}
    assert (entry["Node"]["Node"], entry["Node"]["Address"]) == ("a", "127.0.0.1")
    liveness, own = entry["Checks"]
    assert own.items() >= {"CheckID": "beat", "Name": "Beat", "Notes": "n", "Status": "passing", "Type": "ttl"}.items()
    assert (liveness["CheckID"], liveness["Status"]) == ("serfHealth", "passing")
    assert (await get(node, "health/checks/web")).document == [own]
    for path in ("health/state/any", "health/state/passing", "health/node/a"):
        assert (await get(node, path)).document == [own, liveness]
    for path in ("health/state/critical", "health/service/web?tag=v2&tag=v3", "catalog/service/other"):
        assert (await get(node, path)).document == []
    [flat] = (await get(node, "catalog/service/web")).document
    assert (flat["Node"], flat["ServiceName"], flat["ServicePort"], flat["NodeMeta"]) == ("a", "web", 80, {})
    assert (await get(node, "catalog/services")).document == {"web": ["rule=Host(`a`)", "v2"]}
    assert (await get(node, "catalog/nodes")).document == [entry["Node"]]
    assert (await get(node, "agent/services")).document == {"web-1": entry["Service"]}
    assert (await get(node, "agent/service/web-1")).document == entry["Service"] | {"ContentHash": ANY}
    assert (await get(node, "agent/checks")).document == {"beat": own}
    found = (await get(node, "catalog/node/a")).document
    assert (found["Node"], list(found["Services"]), found["Services"]["web-1"]) == (
        entry["Node"],
        ["web-1"],
        entry["Service"],
    )
    assert (await get(node, "catalog/node-services/a")).document["Services"] == list(found["Services"].values())
    assert (await get(node, "status/peers")).document == [node.peer_address]
    assert [(await get(node, f"{kind}/node/b")).document for kind in ("health", "catalog")] == [[], None]
    assert [(one["Name"], one["Status"]) for one in (await get(node, "agent/members")).document] == [("a", 1)]
    assert (await get(node, "agent/self")).document["Config"] == {"Datacenter": "dc1", "NodeName": "a"}
    assert (await get(node, "status/leader")).document == node.peer_address
    assert [one.weight for one in await node.resolve("web")] == [500]


async def test_the_weights_of_both_apis_keep_their_ratios(node: Node) -> None:
    async def list_weights(query: str = "") -> list[int]:
        return [one["ServiceWeights"]["Passing"] for one in (await get(node, f"catalog/service/web?{query}")).document]

    await register(node, port=1, ID="usual", Tags=["v1"])
    await register(node, port=2, ID="large", Weights={"Passing": 3, "Warning": 1})
    await node.renew("web", 3, address="127.0.0.1")
    assert await list_weights() == [3, 1, 1]
    await node.renew("web", 4, address="127.0.0.1", weight=5)
    assert (await list_weights(), await list_weights("tag=v1")) == ([60, 20, 20, 1], [20])
    assert [one.weight async for one in node.instances()] == [100, 300, 100, 5]


async def test_a_service_that_is_read_and_registered_again_keeps_its_weights(node: Node) -> None:
    await register(node, port=1, ID="usual", Weights={"Passing": 90, "Warning": 2})
    await node.register_permanently("web", 2, address="127.0.0.1", weight=5)
    before = (await get(node, "agent/services")).document
    for service in before.values():
        await register(node, service["Service"], **{name: service[name] for name in ("ID", "Port", "Meta", "Weights")})
    assert [one.weight async for one in node.instances()] == [9_000, 5]
    assert (await get(node, "agent/services")).document == before


async def test_a_native_instance_gets_an_id(node: Node) -> None:
    async with node.register("web", 80, address="127.0.0.1"):
        await wait_for_health(node, {"web-127.0.0.1-80": "passing"})
        await put(node, "agent/service/maintenance/web-127.0.0.1-80?enable=true")
        await wait_for_health(node, {"web-127.0.0.1-80": "critical"})


async def test_a_ttl_check_is_critical_at_first_and_after_it_expires(node: Node) -> None:
    await put(node, "agent/service/register", {"name": "web", "port": 80, "checks": [{"ttl": "3s", "http": None}]})
    await wait_for_health(node, {"web": "critical"})
    assert (await get(node, "health/service/web?passing")).document == []
    await put(node, "agent/check/pass/service:web")
    await wait_for_health(node, {"web": "passing"})
    await wait_for_health(node, {"web": "critical"})
    await put(node, "agent/check/update/service:web", {"Status": "passing", "Output": "fine"})
    await put(node, "agent/check/fail/service:web?note=disk%20full")
    assert (await get(node, "health/state/critical")).document[0]["Output"] == "disk full"
    assert (await send(node, "PUT", "agent/check/update/service:web", {"Status": "fine"})).status == 400
    for unknown in ("check/pass/web", "check/pass/service:", "service/deregister/"):
        assert (await send(node, "PUT", f"agent/{unknown}")).status == 404
    await put(node, "agent/service/deregister/db")


async def test_a_full_node_publishes_changes_of_health_but_no_larger_definition() -> None:
    async with cluster(1, max_data_bytes=1 << 20) as (node,):
        check = {"TTL": "1h", "Status": "passing"}
        await register(node, Check=check)
        for name, size in (("large", 20), ("small", 0)):  # more than the reserve of instances
            for port in range(1, 1_000):
                filler = {"ID": f"{name}-{port}", "Name": name, "Port": port, "Tags": ["x" * 200]}
                filler["Meta"] = {f"k{number}": "x" * 200 for number in range(size)}
                if (await send(node, "PUT", "agent/service/register", filler)).status == 429:
                    break
        with pytest.raises(ResourceExhaustedError):  # noqa: PT012  any write may be the last
            for length in range(0, 10_000, 10):
                await node.kv.put("rest", "x" * length)
        for verdict, count in ((f"fail/service:web?note={'x' * 200}", 0), ("pass/service:web", 1)):
            await put(node, f"agent/check/{verdict}")
            assert len(await node.resolve("web")) == count
        larger = {"Name": "web", "Address": "127.0.0.1", "Port": 80, "Check": check, "Tags": ["x" * 200]}
        for port in (80, 81):
            assert (await send(node, "PUT", "agent/service/register", larger | {"Port": port})).status == 429
            assert (await get(node, "agent/service/web")).document["Port"] == 80


async def test_the_node_probes_an_instance_and_gives_up_on_it(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(consul_definitions, "MIN_DEREGISTER_AFTER", 1)
    async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        check = {"TCP": f"127.0.0.1:{port}", "Interval": 200_000_000, "DeregisterCriticalServiceAfter": "3s"}
        await register(node, port=port, Check=check)
        await wait_for_health(node, {"web": "passing"})
    await wait_for_health(node, {})


async def test_an_id_moves_to_another_port_unless_the_new_definition_is_invalid(node: Node) -> None:
    await register(node, port=1, ID="one")
    await register(node, port=2, ID="two")
    waiting = await block(node, "health/state/any?", await get(node, "health/state/any"))
    for fields in ({"Port": 3, "Check": {"TTL": "0.1s"}}, {"Port": 3, "Tags": ["a\nb"]}):
        assert (await send(node, "PUT", "agent/service/register", {"ID": "one", "Name": "web", **fields})).status == 400
    assert not waiting.done()
    await register(node, port=3, ID="two")
    await waiting
    assert {name: one["Port"] for name, one in (await get(node, "agent/services")).document.items()} == {
        "one": 1,
        "two": 3,
    }


async def test_an_id_is_listed_throughout_its_move(tmp_path: Path) -> None:
    async with Node(config(data_dir=str(tmp_path))) as node:
        await node.wait_ready()
        await register(node, port=1)
        moving, counts = asyncio.create_task(register(node, port=2)), set()
        while not moving.done():
            counts.add(len(list(node.registry.catalog.iter_instances())))
            await asyncio.sleep(0)
        assert (counts, [one.port for one in await node.resolve("web")]) == ({1}, [2])


async def test_maintenance_follows_an_id_to_another_port(node: Node) -> None:
    await register(node, port=1)
    await put(node, "agent/service/maintenance/web?enable=true&reason=disk")
    await register(node, port=2)
    [entry] = (await get(node, "health/service/web")).document
    assert (entry["Service"]["Port"], entry["Checks"][1]["Status"], entry["Checks"][1]["Notes"]) == (
        2,
        "critical",
        "disk",
    )


async def test_maintenance_ends_on_request_or_with_the_registration(node: Node) -> None:
    await register(node)
    for end in ("maintenance/web?enable=false", "deregister/web"):
        await put(node, "agent/service/maintenance/web?enable=true&reason=disk")
        [check] = (await get(node, "health/state/critical")).document
        assert (check["CheckID"], check["Notes"]) == ("_service_maintenance:web", "disk")
        await put(node, f"agent/service/{end}")
        await register(node)
        assert len((await get(node, "health/service/web?passing")).document) == 1


async def list_reasons(node: Node) -> list[str]:
    return [one.reason async for one in node.list_maintenance()]


async def test_maintenance_ends_when_the_node_gives_up_on_the_instance(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(consul_definitions, "MIN_DEREGISTER_AFTER", 1)
    await register(node, Check={"TTL": "1h", "Status": "passing", "DeregisterCriticalServiceAfter": "1s"})
    await put(node, "agent/service/maintenance/web?enable=true")
    await put(node, "agent/check/fail/service:web")
    await wait_for_health(node, {})
    await register(node)
    assert len((await get(node, "health/service/web?passing")).document) == 1


async def test_a_native_maintenance_outlasts_a_deregistration(node: Node) -> None:
    await register(node)
    await node.start_maintenance("web", 80, address="127.0.0.1", reason="disk")
    for path in ("deregister/web", "deregister/web"):
        await put(node, f"agent/service/{path}")
        await register(node)
        assert await list_reasons(node) == ["disk"]
    assert list((await get(node, "agent/checks")).document) == ["_service_maintenance:web"]
    await put(node, "agent/service/maintenance/web?enable=false")
    assert await list_reasons(node) == []


@pytest.mark.parametrize("is_forgotten", [False, True])
async def test_an_instance_returns_in_maintenance_with_its_node(tmp_path: Path, *, is_forgotten: bool) -> None:
    async with cluster(2) as (one, other):
        settings = config("c", one, data_dir=str(tmp_path))
        async with Node(settings) as node:
            await node.wait_ready()
            await register(node)
            await put(node, "agent/service/maintenance/web?enable=true&reason=disk")
            await agree(one, other, node)
        await until(lambda: one.registry.catalog.presence.has_failed("c"))
        if is_forgotten:
            await one.forget("c")
            await wait_for_health(one, {})
        async with Node(settings) as node:
            await node.wait_ready()
            await register(node)
            await agree(one, other, node)
            assert await list_reasons(one) == ["disk"]
            await wait_for_health(one, {"web": "critical"})


async def test_a_new_instance_inherits_no_maintenance_from_a_forgotten_one() -> None:
    async with cluster(3, failover_grace=0) as (one, other, lost):
        await register(lost, Address="192.0.2.7")
        await put(lost, "agent/service/maintenance/web?enable=true")
        await agree(one, other, lost)
        await lost.stop()
        await wait_for_health(one, {})
        await one.forget("n2")
        await register(one, Address="192.0.2.7")
        assert len(await one.resolve("web")) == 1


@pytest.mark.parametrize(
    ("check", "target"),
    [
        ('"HTTP": "http://web.test/up?a=b", "Header": {}', "http://web.test/up?a=b"),
        ('"http": "https://localhost:8443/", "tls_skip_verify": true, "Method": "GET"', "https://localhost:8443/"),
        ('"GRPC": "web.test:9/shop", "GRPCUseTLS": false', "grpc://web.test:9/shop"),
    ],
)
def test_one_result_of_a_probe_decides(check: str, target: str) -> None:
    body = f'{{"Name": "web", "Address": "web.test", "Port": 1, "Check": {{{check}, "Interval": "1m0s"}}}}'
    [found] = parse_registration(body.encode(), None)[1]
    assert (found.target, found.interval.seconds, found.timeout.seconds) == (target, 60, 10)
    assert (found.failures, found.successes) == (1, 1)


@pytest.mark.parametrize(
    ("fields", "complaint"),
    [
        ('"Check": {"Args": ["true"], "Interval": "1s"}', "a script"),
        ('"Check": {"HTTP": "localhost/", "Interval": "1s"}', "must be a URL"),
        ('"Check": {"TCP": "localhost:1"}', "Interval is missing"),
        ('"Check": {"TTL": "1s", "TCP": "localhost:1"}', "exactly one"),
        ('"Check": {"TTL": "1s", "Status": "fine"}', "expected passing"),
        ('"Check": {"TTL": "soon"}', "expected a duration"),
        ('"Checks": [7]', "JSON object"),
        ('"Connect": {"SidecarService": {}}', "Connect"),
        ('"Port": "80"', "an integer"),
        ('"Port": -1', "out of range"),
        ('"Tags": [1]', "only strings"),
        ('"Tags": ["\\ud800"]', "not valid JSON"),
    ],
)
def test_a_definition_that_cannot_be_honoured_is_rejected(fields: str, complaint: str) -> None:
    with pytest.raises(LocalError, match=complaint):
        parse_registration(f'{{"Name": "web", {fields}}}'.encode(), None)


async def test_an_index_is_valid_at_every_node_and_a_minority_serves_only_stale_lists() -> None:
    async with cluster(3) as (one, other, alone):
        assert (await get(other, "catalog/services")).status == 500  # instances may be registering again
        last = await wait_for(alone, "health/service/web")
        for port, node in enumerate((other, alone, one), 1):
            await wait_for_health(node, {f"web-{earlier}": "passing" for earlier in range(1, port)})
            waiting = await block(node, "health/service/web?", last)
            await register(one, port=port, ID=f"web-{port}")
            reply = await waiting
            assert (len(reply.document), reply.version > last.version) == (port, True)
            last = reply
        waiting = await block(alone, "catalog/service/db?", await get(alone, "catalog/service/db"))
        await cut_off(alone, one, other)
        assert (await waiting).status == 500
        assert (await get(alone, "catalog/nodes")).status == 500
        assert (await get(alone, "status/leader")).document == ""
        stale = await get(alone, "catalog/services?stale")
        assert (stale.status, stale.headers["x-consul-knownleader"]) == (200, "false")


async def test_a_query_of_the_nodes_returns_when_one_joins(node: Node) -> None:
    waiting = await block(node, "catalog/nodes?stale&", await get(node, "catalog/nodes"))
    async with Node(config("b", node)):
        assert [one["Node"] for one in (await waiting).document] == ["a", "b"]


async def test_a_registration_and_an_index_survive_a_restart(tmp_path: Path) -> None:
    settings, path = config(data_dir=str(tmp_path)), "health/service/web?"
    async with Node(settings) as node:
        await node.wait_ready()
        await register(node, ID="web-1", Check={"CheckID": "beat", "TTL": "1h"})
        await put(node, "agent/check/pass/beat")
        waiting = await block(node, "kv/a?", await get(node, "kv/a"))
        last = await get(node, path)
    assert (await waiting).status == 500
    async with Node(settings) as node:
        await until(lambda: node.engine.ready)
        assert (await wait_for(node, path)).body == last.body
        waiting = await block(node, path, last)
        await put(node, "agent/check/fail/beat")
        assert (await waiting).version > last.version
        await put(node, "agent/service/deregister/web-1")
        await wait_for_health(node, {})


async def test_a_tag_matches_in_any_case(node: Node) -> None:
    await register(node, Tags=["Primary"])
    for path in ("health/service/web?tag=primary", "catalog/service/web?tag=PRIMARY"):
        assert len((await get(node, path)).document) == 1


def test_a_critical_instance_stays_for_at_least_a_minute() -> None:
    for given, seconds in ("1s", 60), ("2m", 120):
        body = f'{{"Name": "web", "Check": {{"TTL": "30s", "DeregisterCriticalServiceAfter": "{given}"}}}}'
        assert parse_registration(body.encode(), None)[1][0].deregister_after.seconds == seconds


async def test_each_of_two_nodes_shows_its_own_id_of_an_instance() -> None:
    async with cluster(2) as nodes:
        for node in nodes:
            await register(node, ID=node.config.node_id, Address="192.0.2.7")
            await agree(*nodes)
        await put(nodes[1], "agent/service/maintenance/n1?enable=true")
        await agree(*nodes)
        for node in nodes:
            name = node.config.node_id
            assert list((await get(node, "agent/services")).document) == [name]
            assert (await get(node, f"agent/service/{name}")).document["ID"] == name
            assert list((await get(node, "agent/checks")).document) == ["_service_maintenance:n1"] * (name == "n1")


async def test_a_query_of_one_node_returns_when_it_joins(node: Node) -> None:
    waiting = await block(node, "catalog/node/b?stale&", await get(node, "catalog/node/b"))
    async with Node(config("b", node)) as other:
        joined = await waiting
        assert joined.document["Node"]["Node"] == "b"
        await other.wait_ready()
        waiting = await block(node, "catalog/node/b?stale&", joined)
        await register(other)
        assert list((await waiting).document["Services"]) == ["web"]
