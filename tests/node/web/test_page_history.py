"""The web UI shows the history of a key, the changes and the displaced writes, and restores a value."""

import pytest

from gossip_grpc import Node
from tests.node.web.test_page_edits import answer, click, open_dialog
from tests.support.nodes import agree, config

pytestmark = pytest.mark.long


async def test_a_lost_write_is_found_through_another_node_and_restored(page):
    kept = {"history_prefixes": "users/"}
    async with Node(config("branch", **kept)) as branch, Node(config("office", **kept)) as office:
        await branch.kv.put("users/7", "<b>lost</b>")
        await office.kv.put_many({"users/7": "won", "flag": "on"})
        await branch.join(office.peer_address)
        await agree(branch, office)

        await open_dialog(page, office, "keys", "Displaced writes")
        await page.get_by_text("From branch, office, recorded since").wait_for()
        await click(page, "users/7")
        history = page.get_by_role("dialog", name="History")
        await history.get_by_role("row").filter(has_text="<b>lost</b>").get_by_role("button", name="Restore").click()
        await answer(page, "users/7", "Restore")
        await answer(page, "cannot be checked", "Write without the check")
        await history.get_by_role("row").filter(has_text="current").filter(has_text="web UI").wait_for()
        assert (await office.kv.get("users/7")).value == "<b>lost</b>"

        await office.kv.delete("users/7")
        await page.reload()
        await page.get_by_role("button", name="Changes").click()
        await page.get_by_label("Period").select_option("Last 10 minutes")
        await page.get_by_role("row").filter(has_text="deleted at office").get_by_role("button", name="Restore").click()
        await answer(page, "users/7", "Restore")
        await answer(page, "cannot be checked", "Write without the check")
        await page.get_by_role("row").filter(has_text="current").filter(has_text="<b>lost</b>").wait_for()

        await page.reload()
        await page.get_by_role("button", name="flag").click()
        await click(page, "History")
        await page.get_by_text("The history is off for “flag”.").wait_for()


@pytest.mark.parametrize("view", ["History", "Changes", "Displaced writes"])
async def test_without_a_history_each_view_explains_how_to_turn_it_on(page, node, view):
    await open_dialog(page, node, "keys", view)
    await page.get_by_text("--history-prefixes '*'").wait_for()
    assert await page.locator("dialog .trouble").inner_text() == ""


async def test_changes_show_the_time_zone_and_keep_restore_in_view_beside_a_long_key(browser):
    async with Node(config("gossip-grpc-0", history_prefixes="*")) as node:
        await node.kv.put(key := "users/" + "long" * 100, "a value of some length", ttl=600)
        await node.kv.delete(key)
        page = await browser.new_page(timezone_id="Asia/Kolkata")
        await open_dialog(page, node, "keys", "Changes")
        row = page.get_by_role("row").filter(has_text="a value").filter(has_text="+05:30")
        button = row.get_by_role("button", name="Restore")
        assert (await row.locator(".value").bounding_box())["width"] > 150
        assert (await button.bounding_box())["x"] < page.viewport_size["width"] - 140
        await button.click()
        await page.get_by_text("It expires at").wait_for()
