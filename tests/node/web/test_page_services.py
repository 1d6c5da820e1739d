"""The services in the web UI: warnings, checks, the instances of a dead machine, and maintenance."""

import pytest

from gossip_grpc.client import Check
from tests.support.processes import NodeProcess

pytestmark = pytest.mark.long


def beat(name):
    return Check(id=name, heartbeat=3_600, initial_status="passing")


async def test_a_search_finds_services_by_health_and_spellings_are_one_service(page, node):
    await node.register_permanently("Web", 1, check=beat("slow"))
    await node.register_permanently("web", 2)
    await node.register_permanently("api", 3, check=beat("down"))
    await node.register_permanently("db", 0, address="192.0.2.1", external_node="hosted")
    await node.heartbeat("web", 1, warning="slow")
    await node.heartbeat("api", 3, problem="down")
    await page.goto(f"http://{node.http_address}/#services")
    await page.get_by_text("3 services, 4 instances, 1 unhealthy, 1 with a warning").wait_for()
    assert await page.locator("tbody .badge").evaluate_all("all => all.map((one) => one.classList[1])") == [
        "dead",
        "suspect",
        "alive",
    ]
    for query, names in {"unhealthy": ["api"], "healthy": ["Web", "db"], "warn": ["Web"], "external": ["db"]}.items():
        await page.get_by_label("Search by service").fill(query)
        await page.wait_for_function(
            "names => [...document.querySelectorAll('tbody th')].map((one) => one.innerText).join() === names",
            arg=",".join(names),
        )


async def test_an_instance_shows_the_output_of_its_checks_and_those_of_its_machine_as_text(page, node):
    await node.register_permanently("api", 1, id="first", checks=[beat("queue"), beat("db")])
    await node.register_machine_check(beat("disk"))
    await node.heartbeat(check_id="disk", warning="91% full")
    await page.goto(f"http://{node.http_address}/#services")
    await page.locator(".machines").get_by_text("91% full").wait_for()
    await page.get_by_role("link", name="api").click()
    await page.get_by_role("button", name="127.0.0.1:1").click()
    await page.get_by_role("dialog").get_by_text("91% full").wait_for()
    await node.heartbeat("api", 1, check_id="db", problem="<b>down</b>")
    await page.get_by_role("dialog").locator("pre", has_text="<b>down</b>").wait_for()
    assert sorted(await page.locator("dialog .badge").all_inner_texts()) == [
        "critical",
        "passing",
        "unhealthy",
        "warning",
    ]


@pytest.mark.parametrize("is_of_node", [False, True])
async def test_an_operator_starts_and_ends_maintenance(page, node, is_of_node):
    for port in 1, 2:
        await node.renew("web", port, ttl=3_600)
    await page.goto(f"http://{node.http_address}/#services?service=web")
    await page.get_by_role("button", name="Start maintenance").first.click()
    await page.get_by_label("Reason").fill("new disk")
    await page.get_by_label("Applies to").select_option(index=int(is_of_node))
    await page.get_by_role("button", name="Start", exact=True).click()
    await page.get_by_text(f"2 instances, {1 + is_of_node} in maintenance").wait_for()
    assert [one.port for one in await node.resolve("web")] == ([] if is_of_node else [2])

    await page.get_by_role("button", name="End maintenance").first.click()
    await page.get_by_role("button", name="End", exact=True).click()
    await page.get_by_text("2 instances", exact=True).wait_for()
    assert len(await node.resolve("web")) == 2


async def test_the_services_of_a_dead_machine_turn_red_without_another_change(page, node):
    other = await NodeProcess.start("--node-id", "b", "--join", node.peer_address, "--log-format", "json")
    try:
        async with other.client() as client:
            await client.register_permanently("billing", 80, address="192.0.2.1")  # elsewhere, so it has a long grace
        await page.goto(f"http://{node.http_address}/#services")
        await page.get_by_text("1 of 1 healthy").wait_for()
        other.kill()
        await page.get_by_role("link", name="Services 1 unhealthy").wait_for(timeout=60_000)
        await page.locator(".badge.dead", has_text="0 of 1 healthy").wait_for()
    finally:
        await other.close()
