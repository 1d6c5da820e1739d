"""The web UI shows who holds which lock, and changes keys in a cluster without voters."""

import contextlib

import pytest

from gossip_grpc import AsyncClient, Node
from tests.node.web.test_page_edits import answer, click, open_dialog, wait_closed
from tests.node.web.test_page_results import expect_result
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
            name, holder, *rest = await leader.locator("th, td").all_inner_texts()
            assert (name, "billing" in holder, rest) == (
                "leader",
                True,
                ["<b>10.0.0.7:8080</b>", str(hold.token), "15 s"],
            )
        await leader.wait_for(state="detached")
        await page.get_by_role("row").filter(has_text="jobs/report").get_by_text("an embedded node").wait_for()
        await page.get_by_role("searchbox").fill("other/")
        await page.get_by_text("No lock begins with “other/”.").wait_for()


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
