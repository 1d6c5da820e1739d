"""The tables of the web UI with much data: totals, searches in the URL, and the rows that need attention first."""

import re
from urllib.parse import urlencode

import pytest

from gossip_grpc import Node
from tests.node.peers.test_sites import sites
from tests.node.web.test_http import ask
from tests.sites.lost_shop import cut_link, open_office_and_shop
from tests.support.nodes import config
from tests.support.ports import closed_port

__all__ = ["sites"]

pytestmark = pytest.mark.long

LONG_KEY = "config/payments-gateway/production/eu-west/retry-limit"


async def test_keys_have_a_total_and_a_search_that_survives_a_reload_and_fit_on_one_line(page, node):
    await node.kv.put_many({LONG_KEY: "word " * 100, **{f"user/{number:04}": "v" for number in range(1_200)}})
    await page.goto(f"http://{node.http_address}/#keys?folders=none")
    await page.get_by_text("100 of 1,201 keys").wait_for()
    heights = await page.locator("tbody tr").evaluate_all("rows => rows.map((row) => row.offsetHeight)")
    assert max(heights) < min(heights) + 5
    assert await page.locator(".scroll").evaluate("box => box.scrollWidth <= box.clientWidth")

    await page.get_by_label("Keys that begin with").fill("user/1")
    await page.get_by_text("100 of 200 keys").wait_for()
    assert page.url.endswith("#keys?folders=none&q=user/1")
    await page.reload()
    await page.get_by_text("100 of 200 keys").wait_for()
    await node.kv.put("user/1new", "v")
    await page.get_by_text("100 of 201 keys").wait_for()


async def test_unhealthy_services_come_first_and_show_in_every_view(page, node):
    for name in ("api", "payments-gateway", "web"):
        for port in range(1, 9):
            await node.renew(name, port, ttl=3_600)
    await page.goto(f"http://{node.http_address}/")
    await page.get_by_text("1 of 1 members alive").wait_for()
    for name, port in (("web", 9), ("web", 10), ("zebra", 9)):
        await node.renew(name, port, address="127.0.0.1", ttl=3_600, check=f"tcp://{closed_port()}")
    await page.get_by_role("link", name="Services 3 unhealthy").click()
    await page.get_by_text("4 services, 27 instances, 3 unhealthy").wait_for()
    assert await page.locator("tbody th, tbody .badge").all_inner_texts() == [
        *("zebra", "0 of 1 healthy", "web", "8 of 10 healthy"),
        *("api", "8 of 8 healthy", "payments-gateway", "8 of 8 healthy"),
    ]

    await page.get_by_label("Search by service").fill("Gateway")
    await page.get_by_text("1 service, 8 instances").wait_for()
    await page.get_by_label("Search by service").fill("eb")
    await page.get_by_role("link", name="web", exact=True).click()
    await page.get_by_text("10 instances, 2 unhealthy").wait_for()
    assert await page.locator("tbody .badge").all_inner_texts() == ["unhealthy"] * 2 + ["healthy"] * 8
    await page.go_back()
    await page.get_by_text("2 services, 11 instances").wait_for()


async def test_an_instance_in_maintenance_shows_the_reason_and_its_age(page, node):
    await node.renew("web", 1, ttl=3_600)
    await node.start_maintenance("web", 1, reason="new disk")
    await page.goto(f"http://{node.http_address}/#services")
    await page.get_by_text("1 service, 1 instance, 1 in maintenance").wait_for()
    await page.get_by_role("link", name="web", exact=True).click()
    await page.get_by_role("cell", name="maintenance", exact=True).wait_for()
    assert (await page.locator("tbody td.long").first.inner_text()).startswith("new disk (for ")


async def test_members_are_grouped_by_zone_and_found_by_a_substring(page):
    async with (
        Node(config("db-1", zone="west")) as node,
        Node(config("db-2", node, zone="east")),
        Node(config("web-db-3", node, zone="west")),
    ):
        await page.goto(f"http://{node.http_address}/#members")
        await page.get_by_text("2 of 2 alive").wait_for()
        await page.get_by_text("3 members", exact=True).wait_for()
        names = await page.locator("tbody :is(strong, a)").all_inner_texts()
        assert names == ["west", "db-1", "web-db-3", "east", "db-2"]

        await page.get_by_label("Search by member").fill("b-3")
        await page.get_by_text("1 of 3 members", exact=True).wait_for()
        await page.get_by_role("link", name="web-db-3").click()
        await page.get_by_role("heading", name="web-db-3").wait_for()


async def test_clients_are_listed_with_their_names_as_text(page, node):
    name = "<img src=x onerror=alert(1)>" + "x" * 70
    await page.goto(f"http://{node.http_address}/#clients")
    await page.get_by_role("rowheader", name="web UI").wait_for()
    headers = {"content-type": "application/json", "gossip-client": urlencode({"name": name, "library": "L" * 100})}
    await ask(node.http_address, "/gossip.v1.KeyValueService/List", method="POST", body=b"{}", headers=headers)
    await page.get_by_role("rowheader", name=name).wait_for()
    assert await page.locator("tbody img").count() == 0
    assert await page.locator(".scroll").evaluate("box => box.scrollWidth <= box.clientWidth")
    await page.get_by_label("Search by name").fill("onerror")
    await page.get_by_text(re.compile(r"1 of \d clients")).wait_for()


async def test_each_other_site_has_its_path_and_traffic(page, sites):
    hub, left, _ = sites
    await page.goto(f"http://{left.http_address}/#members")
    direct = r"hub 1 of 1 alive.*reached directly.*gateway left · \d+ .?s round trip · [1-9].*B sent.* 0 writes missing"
    await page.locator(".group").filter(has_text=re.compile(direct)).wait_for()
    await page.locator(".group").filter(has_text=re.compile("right.*reached through hub")).wait_for()
    await hub.stop()
    await page.locator(".group").filter(has_text=re.compile("right.*not reached")).wait_for()


async def test_the_total_appears_although_the_network_has_dropped_its_first_request(page, node):
    await node.kv.put_many({f"user/{number:04}": "v" for number in range(150)} | {"other": "v"})
    await page.goto(f"http://{node.http_address}/#keys?folders=none")
    await page.get_by_text("100 of 151 keys").wait_for()
    await page.get_by_text("1 of 1 members alive").wait_for()  # the first poll refreshes the table too
    dropped = []

    async def drop_first_count(route):
        if not dropped and route.request.post_data_json["pageSize"] > 100:
            dropped.append(route)
            await route.abort()
        else:
            await route.continue_()

    await page.route("**/gossip.v1.KeyValueService/List", drop_first_count)
    await page.get_by_label("Keys that begin with").fill("user/")
    await page.get_by_text("100 of 150 keys").wait_for()
    assert dropped


async def test_a_service_with_instances_at_a_lost_site_does_not_turn_green(page):
    async with open_office_and_shop() as (office, shop):
        await page.goto(f"http://{office.http_address}/#services")
        await page.get_by_text("2 services, 4 instances", exact=True).wait_for()
        cut_link(office, shop)
        await page.get_by_text("2 services, 4 instances, 3 unreachable").wait_for()
        assert await page.locator("tbody .badge.dead, tbody .badge.suspect").all_inner_texts() == [
            "0 of 2 healthy",
            "1 of 2 healthy",
        ]
