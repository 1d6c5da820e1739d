"""`gossip-grpc service` with permanent registrations: their checks, external ones, and those of a dead machine."""

import asyncio
import json
import re

import pytest
from click.testing import CliRunner

from gossip_grpc.cli.root import root
from tests.cli.test_service import started
from tests.support.processes import DEADLINE, NodeProcess

pytestmark = pytest.mark.real


async def run(node, *words, code=0):
    """Return the cells of each line of the output."""
    result = await asyncio.to_thread(CliRunner().invoke, root, ["service", *words, "--address", node.client_address])
    assert result.exit_code == code, result.output
    return [re.split(" {2,}", line) for line in result.output.splitlines()]


def beat(name):
    return "--check", f'{{id = "{name}", heartbeat = "1h", initial_status = "passing"}}'


async def test_listings_show_each_check_with_its_output_and_a_warning(node):
    await run(node, "register", "Api", "80", "--permanent", *beat("queue"), *beat("db"), "--warning-weight", "5")
    await run(node, "register", "api", "81", "--permanent")
    await run(node, "heartbeat", "api", "80", "--check-id", "db", "--warning", "slow\x1b[2J")
    assert (await run(node, "check", "list"))[1:] == [
        ["Api", "127.0.0.1:80", "a", "db", "heartbeat", "warning", r"slow\x1b[2J"],
        ["Api", "127.0.0.1:80", "a", "queue", "heartbeat", "passing", "-"],
    ]
    assert (await run(node, "list"))[1] == ["Api", "127.0.0.1:80", "warning", "-", "a", "-", "db: slow [2J", "5"]
    assert (await run(node, "overview"))[1:] == [
        ["Api", "warning", "2 of 2 healthy, 1 with a warning", "127.0.0.1:80: db: slow [2J"]
    ]
    found, _ = json.loads("".join(map("".join, await run(node, "list", "--output", "json"))))
    assert {one["id"]: one["status"] for one in found["registrations"][0]["checks"]} == {
        "queue": "passing",
        "db": "warning",
    }


async def test_an_id_selects_one_of_two_roles_on_a_port(node):
    for role in "read", "write":
        await run(node, "register", "db", "5432", "--permanent", "--id", role, "--tag", role, *beat(role))
    await run(node, "heartbeat", "db", "5432", "--id", "write", "--problem", "demoted")
    assert (await run(node, "list"))[1][2:] == ["healthy", "read", "a", "-", "-", "read", "1 of 2 healthy"]
    await run(node, "deregister", "db", "5432", "--id", "read")
    assert (await run(node, "list"))[1][2:] == ["unhealthy", "write", "a", "-", "demoted", "write"]
    assert "with the ID 'read'" in (await run(node, "deregister", "db", "5432", "--id", "read", code=1))[0][0]


async def test_a_check_of_the_machine_is_added_reported_listed_and_removed(node):
    await run(node, "register", "api", "80", "--permanent")
    await run(node, "check", "register", "disk", "--heartbeat", "1h")
    await run(node, "heartbeat", "--check-id", "disk", "--problem", "full")
    await run(node, "resolve", "api", code=1)
    assert (await run(node, "check", "list", "api"))[1:] == [
        ["(machine)", "-", "a", "disk", "heartbeat", "critical", "full"]
    ]
    assert (await run(node, "check", "list", "other"))[1:] == []
    await run(node, "check", "deregister", "disk")
    await run(node, "resolve", "api")
    await run(node, "check", "deregister", "disk", code=1)
    await run(node, "heartbeat", "--check-id", "disk", code=1)


async def test_an_external_instance_may_have_no_port(node):
    [[printed]] = await run(node, "register", "billing.db", "0", "--external", "rds", "--host", "192.0.2.1")
    assert printed == "registered billing.db at 192.0.2.1, under the external name rds, until it is deregistered"
    assert (await run(node, "list"))[1][:5] == ["billing.db", "192.0.2.1", "healthy", "-", "rds (external)"]
    await run(node, "deregister", "billing.db", "0", "--host", "192.0.2.1")


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("register web 80 --check tcp:// --check http://", "require --permanent"),
        ("register web 80 --external rds", "requires --host"),
        ("register web 80 --permanent --check {intervl=1}", "the nearest is 'interval'"),
        ("register web 80 --permanent --check {interval=true}", "expected a duration"),
        ("register web 80 --permanent --check {failures='many'}", "check.failures"),
        ("register web 80 --permanent --check {command=['true']}", "only a services file"),
        ("register web 80 --permanent --check {target", "expected a table"),
        ("heartbeat web", "NAME and PORT"),
        ("heartbeat web 80 --problem down --warning slow", "cannot be combined"),
        ("check register disk", "either --check or --heartbeat"),
    ],
)
async def test_a_mistake_is_a_usage_error(node, words, message):
    assert message in str(await run(node, *words.split(), code=2))


@pytest.mark.long
async def test_the_services_of_a_dead_machine_are_failed_in_every_listing_until_they_are_deregistered(node):
    async def read_change(watch):
        async with asyncio.timeout(4 * DEADLINE):
            return (await watch.stdout.readline()).decode().split()[1:3]

    other = await NodeProcess.start("--node-id", "b", "--join", node.peer_address, "--log-format", "json")
    try:
        async with started(node, "watch") as watch:
            await run(other, "register", "billing", "80", "--permanent", *beat("alive"))
            assert await read_change(watch) == ["healthy", "billing"]
            other.kill()
            assert await read_change(watch) == ["unhealthy", "billing"]
            [_, [*_, cause]] = listed = await run(node, "list")
            assert (listed[1][2], "b" in cause.split()) == ("unhealthy", True)
            assert (await run(node, "overview"))[1] == [
                "billing",
                "unhealthy",
                "0 of 1 healthy",
                f"127.0.0.1:80: {cause}",
            ]
            assert (await run(node, "check", "list"))[1][-3:] == ["node", "critical", cause]
            async with started(node, "watch") as later:
                assert await read_change(later) == ["unhealthy", "billing"]
            await run(node, "deregister", "billing", "80")
            assert await read_change(watch) == ["gone", "billing"]
    finally:
        await other.close()
