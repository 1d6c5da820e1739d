"""The web UI shows who holds which lock, and changes keys in a cluster without voters."""

import asyncio
import contextlib
from datetime import datetime

import pytest

from gossip_grpc import AsyncClient, Node
from gossip_grpc.process.security.access import Role, format_entry
from tests.node.web.consul.calls import get, put
from tests.node.web.test_page_edits import answer, click, open_dialog, wait_closed
from tests.node.web.test_page_results import TOKEN, expect_result, sign_in
from tests.stock_clients.operations import replace_file
from tests.support.nodes import agree, config

pytestmark = pytest.mark.long


async def test_the_locks_are_listed_with_their_holders_until_they_end(page, node):
    await page.goto(f"http://{node.http_address}/")
    await page.get_by_role("link", name="Locks").click()
    await page.get_by_text("No lock is held.").wait_for()
    async with AsyncClient(node.client_address, client_name="billing") as client, node.lock("jobs/report", ttl=60):
        async with client.lock("leader", value="<b>10.0.0.7:8080</b>") as hold:
            leader = page.get_by_role("row").filter(has_text="leader")
            await page.get_by_text("2 locks").wait_for()
            name, holder, value, _, *rest = await leader.locator("th, td").all_inner_texts()
            assert (name, "billing" in holder, value) == ("leader", True, "<b>10.0.0.7:8080</b>")
            assert rest == ["0 waiting", str(hold.token), "15 s", ""]
        await leader.wait_for(state="detached")
        await page.get_by_role("row").filter(has_text="jobs/report").get_by_text("an embedded node").wait_for()
        await page.get_by_role("searchbox").fill("other/")
        await page.get_by_text("No lock begins with “other/”.").wait_for()


async def test_a_semaphore_shows_each_holder_with_its_start_and_the_waiters(page, node):
    async with node.lock("jobs", limit=2), node.lock("jobs", limit=2):
        waiter = asyncio.create_task(node.lock("jobs", limit=2).__aenter__())
        await page.goto(f"http://{node.http_address}/#locks")
        await page.get_by_text("2 holders, 1 waiting").wait_for()
        row = page.get_by_role("row").filter(has_text="place 1, limit 2")
        assert await page.get_by_role("cell", name="1 waiting").count() == 1
        since = datetime.fromisoformat(await row.locator("time").get_attribute("datetime"))
        assert since.timestamp() == pytest.approx((await node.locks())[1].acquired_at, abs=0.01)
        waiter.cancel()
        await asyncio.wait([waiter])


async def test_a_session_is_shown_with_its_keys_and_can_be_ended(page, node):
    one = (await put(node, "session/create", {"Name": "<i>db</i>", "TTL": "60s"}))["ID"]
    await put(node, f"kv/service/db/leader?acquire={one}")
    await page.goto(f"http://{node.http_address}/#locks")
    await page.get_by_text("1 lock, 1 session").wait_for()
    row = page.get_by_role("row").filter(has_text="Session <i>db</i>")
    await row.get_by_text("holds service/db/leader").wait_for()
    await row.get_by_role("button", name="End <i>db</i>").click()
    await page.get_by_role("alertdialog").get_by_role("button", name="End session").click()
    await page.get_by_text("ended, in its lock delay").wait_for()
    assert (await get(node, "session/list")).document == []


async def test_a_phone_shows_the_whole_holder_and_value(page, node):
    await page.set_viewport_size({"width": 390, "height": 800})
    client, value = "billing-worker-eu-west-7", "postgres-primary-0.postgres.databases.svc.cluster.local:5432"
    async with AsyncClient(node.client_address, client_name=client) as holder, holder.lock("leader", value=value):
        await page.goto(f"http://{node.http_address}/#locks")
        await page.get_by_text("1 lock").wait_for()
        is_cut = "one => one.scrollWidth > one.clientWidth || one.getBoundingClientRect().right > innerWidth"
        assert [await one.evaluate(is_cut) for one in await page.locator("tbody bdi").all()] == [False] * 3


async def test_a_limited_token_is_told_that_it_may_not_see_all_locks(page, tmp_path):
    access = replace_file(tmp_path / "access", format_entry("flags", TOKEN, Role.READ, {"kv": ["flags/"]}))
    async with Node(config(access_file=access)) as node, node.lock("leader"):
        await sign_in(page, f"http://{node.http_address}/#locks", TOKEN)
        await page.get_by_text("No lock is held. Your token shows only").wait_for()


async def test_a_long_list_of_locks_has_pages(page, node):
    async with contextlib.AsyncExitStack() as holds:
        for number in range(130):
            await holds.enter_async_context(node.lock(f"shards/{number:03}", ttl=60))
        await page.goto(f"http://{node.http_address}/#locks")
        await page.get_by_text("100 of 130 locks").wait_for()
        await page.get_by_role("button", name="Show more").click()
        await page.get_by_text("shards/129").wait_for()
        assert await page.locator("tbody th").all_inner_texts() == [f"shards/{number:03}" for number in range(130)]


async def test_without_voters_a_key_is_changed_only_after_the_operator_waives_the_check(page):
    async def waive(button, choice):
        await click(page, button)
        await page.get_by_role("alertdialog").get_by_text("--initial-voters").wait_for()
        await answer(page, "cannot be checked", choice)

    async with Node(config()) as node, Node(config(node_id="second", join=(node.peer_address,))) as second:
        await agree(node, second)
        await node.kv.put("flag", "old", ttl=600)
        before = await node.kv.get("flag")
        await open_dialog(page, node, "keys", "flag")
        await page.get_by_label("Value").fill("new")
        await waive("Save", "Cancel")
        await page.get_by_role("dialog").get_by_role("alert").get_by_text("nothing was changed").wait_for()
        assert await node.kv.get("flag") == before

        await waive("Save", "Write without the check")
        await wait_closed(page)
        await expect_result(page, "Saved “flag”")
        after = await node.kv.get("flag")
        assert (after.value, after.expires_at) == ("new", pytest.approx(before.expires_at, abs=5))

        await open_dialog(page, node, "keys", "flag")
        await click(page, "Delete")
        await answer(page, "Delete the key", "Delete")
        await page.get_by_role("alertdialog", name="cannot be checked").wait_for()
        await node.kv.put("flag", "unseen")
        await answer(page, "cannot be checked", "Write without the check")
        await page.get_by_role("alertdialog").get_by_text("unseen").wait_for()
        await answer(page, "has changed", "Delete anyway")
        await expect_result(page, "Deleted “flag”")
        assert await node.kv.get("flag", default=None) is None
