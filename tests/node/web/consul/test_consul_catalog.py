"""A registration belongs to its node, has several checks, and stays listed when it fails."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from gossip_grpc import Node
from gossip_grpc.errors import LocalError
from gossip_grpc.process.security.access import Role, format_entry, new_token
from tests.node.web.consul.calls import block, get, put, register, send, wait_for, wait_for_health
from tests.support.levels import announce_level
from tests.support.nodes import agree, cluster, config, copy_running_directory
from tests.support.ports import stop_listening

PASSING = {"TTL": "1h", "Status": "passing"}
ELSEWHERE = "203.0.113.1"
HOSTED = {"Node": "hosted", "Address": ELSEWHERE, "Service": {"Service": "db", "Port": 5432}}


async def list_ids(node, path):
    return [(one["Node"]["Node"], one["Service"]["ID"]) for one in (await wait_for(node, path)).document]


async def list_checks(node, path="health/state/any"):
    return {one["CheckID"]: one["Status"] for one in (await get(node, path)).document}


async def test_one_nodes_registration_never_changes_anothers():
    async with cluster(2) as (a, b):
        await register(a, ID="one", Tags=["primary"], Check={"TTL": "1h"})
        await register(b, ID="two", Tags=["replica"], Check=PASSING)
        await register(b, ID="one", port=81)
        await put(b, "agent/service/deregister/one")
        await agree(a, b)
        assert await list_ids(b, "health/service/web") == [("n0", "one"), ("n1", "two")]
        assert [(one.id, one.tags) for one in await a.resolve("web")] == [("two", ("replica",))]
        wrong_node = await send(b, "PUT", "agent/check/pass/service:one")
        assert (wrong_node.status, b"registered: n0" in wrong_node.body) == (404, True)


async def test_the_worst_check_decides_and_a_warning_serves_with_its_own_weight(node):
    checks = [{"CheckID": name, "Name": name.title(), **PASSING} for name in ("disk", "load")]
    await register(node, Checks=checks, Weights={"Passing": 10, "Warning": 1})
    await put(node, "agent/check/warn/load?note=high")
    assert [(one.weight, one.cause) for one in await node.resolve("web")] == [(100, "Load: high")]
    assert await list_ids(node, "health/service/web?passing") == []
    await put(node, "agent/check/fail/disk?note=full")
    assert [(one.health, one.cause) async for one in node.instances()] == [("unhealthy", "Disk: full")]
    await register(node, Tags=["changed"])
    assert await list_checks(node, "health/checks/web") == {"disk": "critical", "load": "warning"}
    await put(node, "agent/service/register?replace-existing-checks", {"Name": "web", "Checks": checks[1:]})
    assert await list_checks(node, "health/checks/web") == {"load": "warning"}


async def test_a_check_of_the_machine_applies_to_all_its_registrations_and_survives_a_restart(tmp_path):
    node = Node(config(data_dir=str(tmp_path)))
    async with node:
        await node.wait_ready()
        await register(node)
        await put(node, "agent/check/register", {"Name": "memory", **PASSING})
        await put(node, "agent/maintenance?enable=true&reason=kernel")
    async with node:
        await wait_for_health(node, {"web": "critical"})
        assert [(one.health, one.cause) async for one in node.instances()] == [("maintenance", "kernel")]
        await put(node, "agent/maintenance?enable=false")
        assert len(await node.resolve("web")) == 1
        await put(node, "agent/check/fail/memory")
        assert not await node.resolve("web")
        await put(node, "agent/check/deregister/memory")
        assert len(await node.resolve("web")) == 1
        await put(node, "agent/check/deregister/memory")


async def test_the_instances_of_a_stopped_node_stay_listed_as_failed(tmp_path):
    async with Node(config("a", failover_grace=4)) as a:
        async with Node(config("b", a, data_dir=str(tmp_path))) as b:
            await b.wait_ready()
            await register(b, ID="here", Check=PASSING)
            await register(b, ID="there", Address=ELSEWHERE, Check=PASSING)
            await wait_for_health(a, {"here": "passing", "there": "passing"})
        await wait_for_health(a, {"here": "critical", "there": "passing"})
        assert (await list_checks(a, "health/node/b"))["serfHealth"] == "passing"
        await wait_for_health(a, {"here": "critical", "there": "critical"})
        assert (await list_checks(a, "health/node/b"))["serfHealth"] == "critical"
        assert [(one.health, one.cause) async for one in a.instances()] == [("unhealthy", "its node b is down")] * 2
        assert not await a.resolve("web")


@asynccontextmanager
async def serving(respond):
    """Yield the URL of an HTTP server. `respond` gets the head of a request, and returns a status and headers."""

    async def handle(reader, writer):
        head = (await reader.readuntil(b"\r\n\r\n")).decode()
        writer.write(f"HTTP/1.1 {await respond(head)}\r\nContent-Length: 4\r\n\r\nbody".encode())
        writer.close()

    server = await asyncio.start_server(handle, "127.0.0.1", 0)
    try:
        yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    finally:
        await stop_listening(server)


async def test_a_restart_keeps_the_last_verdict_until_the_probe_has_a_new_one(tmp_path):
    statuses, is_asked = asyncio.Queue(), asyncio.Event()

    async def respond(_):
        is_asked.set()
        return await statuses.get()

    async with Node(config("a")) as a, serving(respond) as url:
        async with (b := Node(config("b", a, data_dir=str(tmp_path)))):
            await b.wait_ready()
            statuses.put_nowait("200 OK")
            await register(b, Address=ELSEWHERE, Check={"HTTP": url, "Interval": "1h"})
            await wait_for_health(a, {"web": "passing"})
            waiting = await block(a, "health/service/web?", await get(a, "health/service/web"))
            is_asked.clear()
        async with b:
            await is_asked.wait()
            await agree(a, b)
            assert not waiting.done()
            assert (await get(b, "health/service/web?passing")).status == 500
            statuses.put_nowait("503 Busy")
            [entry] = (await waiting).document
            assert entry["Checks"][1]["Output"] == "HTTP status 503: body"


async def test_a_probe_sends_its_method_and_headers_and_follows_redirects(node):
    heads = []

    async def respond(head):
        heads.append(head.lower())
        return "429 Later" if " /moved " in head else "307 Moved\r\nLocation: /moved"

    async with serving(respond) as url:
        request = {"Method": "OPTIONS", "Header": {"X-Key": ["secret"]}}
        await register(node, Check={"HTTP": url, "Interval": "1h", **request})
        await wait_for_health(node, {"web": "warning"})
    assert [(head.split()[:2], "x-key: secret" in head) for head in heads] == [
        (["options", "/"], True),
        (["options", "/moved"], True),
    ]


async def test_what_the_last_release_cannot_express_waits_for_its_upgrade(node):
    await register(node, ID="first")
    announce_level(node, 13)
    second = {"Name": "web", "ID": "second", "Address": "127.0.0.1", "Port": 80}
    for path, body in (("catalog/register", HOSTED), ("agent/service/register", second)):
        assert b"upgrade a first" in (await send(node, "PUT", path, body)).body


@pytest.mark.parametrize("name", ["OrderService", "my_app", "user.rpc"])
async def test_a_name_keeps_its_spelling_and_lookups_ignore_its_case(node, name):
    await register(node, name, port=0)
    assert list((await get(node, "catalog/services")).document) == [name]
    assert await list_ids(node, f"health/service/{name.upper()}") == [("a", name)]
    assert [(one.service, one.port) for one in await node.resolve(name.lower())] == [(name, 0)]


async def test_the_index_of_the_services_follows_their_instances(node):
    await register(node, ID="one")
    waiting = await block(node, "catalog/services?", last := await get(node, "catalog/services"))
    await register(node, ID="two", port=81)
    assert ((await waiting).document, (await waiting).version > last.version) == (last.document, True)


async def test_a_filter_selects_and_a_consistent_read_needs_a_majority():
    async with cluster(3, has_voters=True) as nodes:
        for port in (1, 2):
            await register(nodes[0], ID=f"web{port}", port=port)
        path = "health/service/web?consistent&filter=Service.Port==2"
        assert [one["Service"]["ID"] for one in (await wait_for(nodes[0], path)).document] == ["web2"]
        assert [node for node, _ in await list_ids(nodes[0], "health/service/consul")] == ["n0", "n1", "n2"]
        assert len((await get(nodes[0], "status/peers")).document) == 3


async def test_a_token_cannot_take_the_check_or_the_id_of_another_service(tmp_path):
    tokens = {name: new_token() for name in ("db", "web")}
    entries = (format_entry(name, token, Role.WRITE, {"prefixes": [name]}) for name, token in tokens.items())
    (access := tmp_path / "access.toml").write_text("".join(entries))
    async with Node(config(access_file=str(access))) as node:
        await node.wait_ready()
        check = {"CheckID": "beat", **PASSING}
        calls = [
            ("agent/service/register", {"Name": "web", "Check": check}),
            ("agent/service/register", {"Name": "web", "ID": "DB"}),
            ("agent/check/register", {"Name": "machine", "TTL": "1h"}),
            ("agent/check/fail/beat", b""),
            ("agent/check/deregister/beat", b""),
            ("agent/maintenance?enable=true", b""),
            ("catalog/register", HOSTED),
        ]
        body = {"Name": "DB", "Check": check}
        assert (await send(node, "PUT", "agent/service/register", body, x_consul_token=tokens["db"])).status == 200
        found = [(await send(node, "PUT", *call, x_consul_token=tokens["web"])).status for call in calls]
        assert (found, len(await node.resolve("db"))) == ([403] * len(calls), 1)


async def test_each_rejection_and_removal_is_logged(node, caplog):
    caplog.set_level("INFO")
    await send(node, "PUT", "agent/service/register", {"Name": "orders", "Check": {"HTTP": "http://127.0.0.1/"}})
    await send(node, "PUT", "agent/service/register?ns=team", {"Name": "orders"})
    await register(node, ID="leaving")
    await put(node, "agent/service/deregister/leaving")
    rejected, unknown, removed = (line for line in caplog.text.splitlines() if " a registration" in line)
    assert all(("orders" in rejected, "Interval is missing" in rejected, "'ns'" in unknown or " ns " in unknown))
    assert all(("leaving" in removed, "it was deregistered" in removed))


async def test_a_node_does_not_leave_with_the_only_registration_of_another_machine():
    async with cluster(2) as (a, b):
        await register(b, ID="here")
        await register(b, "db", Address=ELSEWHERE)
        with pytest.raises(LocalError, match=f"only this node has the permanent registration of db at {ELSEWHERE}:80,"):
            b.registry.state.require_shared_registrations()
        await register(a, "db", Address=ELSEWHERE)
        await agree(a, b)
        b.registry.state.require_shared_registrations()


async def test_maintenance_of_the_machine_also_covers_instances_with_a_connection_or_a_ttl(node):
    await node.renew("web", 1)
    async with node.register("web", 2):
        await put(node, "agent/maintenance?enable=true")
        assert not await node.resolve("web")
        await put(node, "agent/maintenance?enable=false")
        assert len(await node.resolve("web")) == 2


async def test_a_reported_failure_is_on_disk_when_it_is_acknowledged(tmp_path):
    async with Node(config(data_dir=str(tmp_path / "running"))) as node:
        await node.wait_ready()
        await register(node, Check=PASSING)
        await node.heartbeat("web", 80, problem="broken")
        copy_running_directory(tmp_path / "running", tmp_path / "crashed")
    async with Node(config(data_dir=str(tmp_path / "crashed"))) as node:
        await node.wait_ready()
        assert (await get(node, "agent/checks")).document["service:web"]["Status"] == "critical"
