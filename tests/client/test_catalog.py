"""Permanent registrations, their checks and those of a machine, through the Python client."""

import asyncio
from contextlib import aclosing

import pytest

from gossip_grpc import AsyncClient
from gossip_grpc.client import Check, CheckResult, CheckStatus, MachineCheck
from gossip_grpc.errors import InvalidArgumentError
from tests.support.processes import DEADLINE

HOUR = 3_600


@pytest.fixture
async def client(node):
    async with AsyncClient(node.client_address) as opened:
        yield opened


def beat(name, /, **options):
    return Check(id=name, heartbeat=HOUR, initial_status="passing", **options)


async def wait_for_list(client, is_wanted):
    async with asyncio.timeout(DEADLINE), aclosing(client.watch_service(include_unhealthy=True)) as lists:
        while not is_wanted(await anext(lists)):
            pass


async def list_registrations(client, service=None):
    return [one async for each in client.instances(service, include_registrations=True) for one in each.registrations]


async def test_the_worst_check_decides_and_a_warning_serves_with_its_own_weight(client):
    checks = [beat("queue"), beat("db", name="Database", notes="the replica")]
    assert (await client.register_permanently("api", 80, checks=checks, warning_weight=5)).weight == 100

    assert await client.heartbeat("api", 80, check_id="db", warning="slow")
    [found] = await client.resolve("api")
    assert (found.has_warning, found.weight, found.cause, found.registrations) == (True, 5, "Database: slow", ())

    await client.heartbeat("api", 80, check_id="queue", problem="full")
    assert await client.resolve("api") == []
    [registration] = await list_registrations(client)
    assert (registration.id, registration.health, registration.is_permanent) == ("api-127.0.0.1-80", "unhealthy", True)
    assert set(registration.checks) == {
        CheckResult("queue", "", "heartbeat", CheckStatus.CRITICAL, "full", ""),
        CheckResult("db", "Database", "heartbeat", CheckStatus.WARNING, "slow", "the replica"),
    }


@pytest.mark.real
async def test_an_http_check_sends_its_method_headers_and_body(client):
    async def respond(reader, writer):
        request.set_result(await reader.readuntil(b"ping"))
        writer.write(b"HTTP/1.1 429 Too Many Requests\r\nContent-Length: 0\r\n\r\n")
        writer.close()

    request = asyncio.Future()
    headers = {"Authorization": "Bearer secret", "Accept": ["a/b", "c/d"]}
    check = Check("http:///health", interval=HOUR, method="POST", headers=headers, body="ping", has_warnings=True)
    assert "secret" not in repr(check)
    async with await asyncio.start_server(respond, "127.0.0.1") as server:
        await client.register_permanently("api", server.sockets[0].getsockname()[1], check=check)
        await wait_for_list(client, lambda found: found and found[0].has_warning)
    lines = request.result().decode().lower().splitlines()
    assert {"post /health http/1.1", "authorization: bearer secret", "accept: a/b", "accept: c/d"} <= set(lines)


async def test_a_probe_and_a_heartbeat_are_two_checks(client):
    await client.register_permanently("api", 1, check=Check("tcp://", interval=HOUR), heartbeat=HOUR)
    [registration] = await list_registrations(client)
    assert sorted(one.kind for one in registration.checks) == ["heartbeat", "tcp"]
    assert [one.status for one in registration.checks if one.kind == "heartbeat"] == ["pending"]


@pytest.mark.long
async def test_deregister_after_applies_to_each_check_without_its_own(client):
    for port, own in (1, HOUR), (2, 0):
        checks = [beat(f"first-{port}"), beat(f"second-{port}", deregister_after=own)]
        await client.register_permanently("api", port, checks=checks, deregister_after=1)
        await client.heartbeat("api", port, check_id=f"second-{port}", problem="down")
    await wait_for_list(client, lambda found: [one.port for one in found] == [1])


async def test_an_id_selects_one_of_two_roles_on_a_port(client):
    for role in "read", "write":
        await client.register_permanently("db", 5432, id=role, tags=[role], check=beat(role))
    await client.heartbeat("db", 5432, id="write", problem="demoted")
    assert [one.tags for one in await client.resolve("db")] == [("read",)]
    assert await client.deregister("db", 5432, id="read") is True
    assert [one.id for one in await list_registrations(client)] == ["write"]


async def test_a_check_of_the_machine_applies_to_registrations_of_every_kind(client):
    await client.register_permanently("api", 1)
    await client.renew("api", 2)
    await client.register_machine_check(beat("disk"))
    assert await client.heartbeat(check_id="disk", problem="full")
    assert await client.resolve("api") == []
    result = CheckResult("disk", "", "heartbeat", CheckStatus.CRITICAL, "full", "")
    assert [one async for one in client.list_machine_checks()] == [MachineCheck("a", result)]
    assert [await client.deregister_machine_check("disk") for _ in range(2)] == [True, False]
    assert len(await client.resolve("api")) == 2
    assert not await client.heartbeat(check_id="disk")


async def test_an_external_instance_may_have_no_port_and_any_case(client):
    await client.register_permanently("Billing_DB", 0, address="2001:db8::1", external_node="hosted")
    [found] = await client.resolve("billing_db")
    assert (found.service, str(found), found.node_id, found.is_external) == (
        "Billing_DB",
        "[2001:db8::1]",
        "hosted",
        True,
    )
    assert await client.resolve("no name") == []
    assert await client.deregister("BILLING_DB", 0, address="2001:db8::1")


async def test_a_watch_replaces_an_instance_whose_name_changes_its_case(client):
    await client.register_permanently("web", 1)
    async with asyncio.timeout(DEADLINE), aclosing(client.watch_service("WEB")) as lists:
        for name in "web", "Web":
            await client.register_permanently(name, 2, id="second")
            found = []
            while (name, 2) not in [(one.service, one.port) for one in found]:
                found = await anext(lists)
            assert sorted(one.port for one in found) == [1, 2]


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda client: client.heartbeat("api", 1, problem="down", warning="slow"), "cannot be combined"),
        (lambda client: client.register_permanently("api", 1, checks=["tcp://", 5]), r"checks\[1\]"),
        (lambda client: client.register_permanently("api", 1, check=Check(initial_status="ok")), "initial_status"),
        (lambda client: client.register_permanently("api", 1, check=Check(headers=["a: b"])), "check.headers"),
        (lambda client: client.renew("api", 1, check=Check("http://", method="HEAD")), "needs a permanent"),
        (lambda client: client.channel("no name"), "letters, digits"),
    ],
)
async def test_a_mistake_is_rejected_with_its_place(client, call, message):
    with pytest.raises(InvalidArgumentError, match=message):
        await call(client)
