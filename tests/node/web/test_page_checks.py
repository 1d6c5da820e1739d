"""The web UI checks a change against all that the operator saw, and stays usable in an outage."""

import re
import time
from contextlib import AsyncExitStack

import pytest

from gossip_grpc import Node, testing
from gossip_grpc.process.security.access import Role, format_entry
from tests.node.web.test_page_edits import answer, click, open_dialog, wait_closed
from tests.node.web.test_page_results import TOKEN, expect_result, sign_in
from tests.stock_clients.operations import replace_file
from tests.support.nodes import agree, blocking_cluster, cluster, config, until

pytestmark = pytest.mark.long

WRITES = re.compile("KeyValueService/(Apply|Put)")


async def test_a_changed_ttl_or_binding_is_not_replaced_without_a_question(page, node):
    await node.kv.put("flag", "on", ttl=3_600)
    await open_dialog(page, node, "keys", "flag")
    await page.get_by_label("TTL in seconds").fill("5")
    for change, shown in [
        ({}, "Now: it has no TTL"),
        ({"ttl": 7_200}, "Now: it expires"),
        ({"node_bound": True}, "is bound"),
    ]:
        await node.kv.put("flag", "on", **change)
        theirs = await node.kv.get("flag")
        await click(page, "Save")
        await page.get_by_role("alertdialog").get_by_text(shown).wait_for()
        await answer(page, "has changed", "Cancel")
        assert await node.kv.get("flag") == theirs


async def test_a_race_for_a_node_bound_key_is_noticed(page, node):
    async def write_first(route):
        await node.kv.put("presence", "theirs", node_bound=True)
        await route.continue_()

    await node.kv.put("presence", "old", node_bound=True)
    await open_dialog(page, node, "keys", "presence")
    await page.route(WRITES, write_first, times=1)
    await page.get_by_label("Value").fill("mine")
    await click(page, "Save")
    await page.get_by_role("alertdialog").get_by_text("theirs").wait_for()
    await answer(page, "has changed", "Overwrite")
    await wait_closed(page)
    assert ((entry := await node.kv.get("presence")).value, entry.node_bound) == ("mine", True)


async def test_a_flag_is_flipped_and_deleted_while_the_voters_are_down(page, tmp_path):
    async with AsyncExitStack() as stack:
        nodes = []
        for name in "abc":
            settings = config(name, *nodes[:1], data_dir=str(tmp_path / name), initial_voters=("a", "b", "c"))
            nodes.append(await stack.enter_async_context(Node(settings)))
        await until(lambda: all(node.engine.conditions.rules.has_vote() for node in nodes))
        *lost, node = nodes
        await node.kv.put("flag", "on")
        for one in lost:
            await one.stop()
        await open_dialog(page, node, "keys", "flag")
        await page.get_by_label("Value").fill("off")
        await click(page, "Save")
        await answer(page, "cannot be checked", "Write without the check")
        await wait_closed(page)
        assert (await node.kv.get("flag")).value == "off"
        await page.get_by_role("row", name="off").get_by_role("button").click()
        await click(page, "Delete")
        await answer(page, "Delete the key", "Delete")
        await answer(page, "cannot be checked", "Write without the check")
        await expect_result(page, "Deleted")
        assert await node.kv.get("flag", default=None) is None


async def test_a_save_whose_response_was_lost_is_no_conflict(page, node):
    async def lose_response(route):
        await route.fetch()
        await route.abort()

    await node.kv.put("flag", "old")
    await open_dialog(page, node, "keys", "flag")
    await page.route(WRITES, lose_response, times=1)
    await page.get_by_label("Value").fill("mine")
    await click(page, "Save")
    await page.get_by_role("dialog").get_by_text("The outcome is unknown").wait_for()
    await click(page, "Save")
    await expect_result(page, "Saved")


async def test_no_restore_is_promised_for_a_node_bound_key_and_no_field_of_the_api_is_named(page):
    async with Node(config(history_prefixes="*")) as node:
        await node.kv.put("presence", "here", node_bound=True)
        await open_dialog(page, node, "keys", "presence")
        await click(page, "Delete")
        await page.get_by_role("alertdialog").get_by_text("cannot be undone").wait_for()
        await answer(page, "Delete the key", "Cancel")
        await page.get_by_label("TTL in seconds").fill("1000000000")
        await click(page, "Save")
        await page.get_by_role("dialog").get_by_role("alert").get_by_text(re.compile("^the ttl ")).wait_for()


async def test_a_limited_token_is_not_told_that_there_is_nothing(page, tmp_path):
    access = replace_file(tmp_path / "access", format_entry("team", TOKEN, Role.READ, {"prefixes": ["flags/"]}))
    async with Node(config(access_file=access)) as node:
        await node.kv.put("secret", "v")
        await sign_in(page, f"http://{node.http_address}/#keys", TOKEN)
        await page.get_by_text("Your token shows only the keys").wait_for()
        await page.get_by_role("link", name="Events").click()
        await page.get_by_role("status").get_by_text("Your token").wait_for()


async def test_the_maintenance_of_a_node_shows_among_the_members_and_its_age_counts_on(page, node):
    await node.renew("web", 1, ttl=3_600)
    await node.start_maintenance(node_id=node.config.node_id, reason="new disk")
    for view in "members", "services", "services?service=web":
        await page.goto(f"http://{node.http_address}/#{view}")
        await page.reload()
        await (cell := page.get_by_role("cell").filter(has_text="new disk")).wait_for()
        await cell.locator("time").filter(has_not_text=await cell.locator("time").inner_text()).wait_for()


async def test_back_closes_a_dialog_but_asks_before_it_discards_an_edit(page, node):
    await node.kv.put("flags/sale", "on")
    await page.goto(f"http://{node.http_address}/#keys")
    for is_edited in False, True:
        await page.get_by_role("link", name="flags/").click()
        await page.get_by_role("button", name="flags/sale").click()
        await page.get_by_label("Value").fill("off" if is_edited else "on")
        await page.go_back()
        if is_edited:
            await answer(page, "Discard your changes?", "Discard")
        await wait_closed(page)


async def test_a_key_is_edited_with_the_keyboard_alone(page, node):
    await node.kv.put_many({"flag": "on", "other": "v"})
    await page.goto(f"http://{node.http_address}/#keys")
    await page.get_by_role("button", name="other").wait_for()
    await page.keyboard.type("/fl")
    await page.get_by_role("button", name="other").wait_for(state="detached")
    for name, typed in ("flag", "not "), ("Save", ""):
        for _ in range(20):
            if await page.evaluate("document.activeElement.textContent") != name:
                await page.keyboard.press("Tab")
        await page.keyboard.press("Enter")
        await page.keyboard.type(typed)
    await expect_result(page, "Saved")
    assert (await node.kv.get("flag")).value == "not on"


async def test_a_hidden_tab_makes_no_request_and_catches_up(page, node):
    hide = """(hidden) => {
      Object.defineProperty(document, "hidden", { value: hidden, configurable: true });
      document.dispatchEvent(new Event("visibilitychange"));
    }"""
    await page.clock.install()
    await page.goto(f"http://{node.http_address}/#keys")
    await page.locator("#sync.alive").wait_for()
    await page.wait_for_function("document.querySelector('.notice').textContent.includes('no keys')")
    await page.evaluate(hide, True)
    await page.clock.run_for(20_000)  # ends the work that had begun
    requests = []
    page.on("request", lambda request: requests.append(request.url))
    await node.kv.put("late", "v")
    await page.clock.run_for(60_000)
    assert requests == []
    await page.evaluate(hide, False)
    await page.get_by_role("button", name="late").wait_for()


async def test_membership_events_keep_their_order_despite_a_wrong_browser_clock(page):
    await page.clock.set_system_time(time.time() + 0.8)
    async with cluster(2) as (node, other):
        await page.goto(f"http://{node.http_address}/#cluster")
        await page.get_by_text("2 alive", exact=True).wait_for()
        await other.stop()
        await until(lambda: not node.engine.view.membership.directory.reachable_peers())
        await node.forget("n1")
        await page.get_by_text("was removed").wait_for()
        events = await page.locator(".happened li").all_inner_texts()
        assert ["was removed" in events[0], "has left" in events[1]] == [True, True]


async def test_a_displaced_write_is_restored_after_one_question_that_shows_the_winner(page):
    kept = {"history_prefixes": "*", "initial_voters": ("office",)}
    async with Node(config("office", **kept)) as office, Node(config("branch", **kept)) as branch:
        await branch.kv.put("flag", "lost")
        await office.kv.put("flag", "won")
        await branch.join(office.peer_address)
        await agree(branch, office)
        await open_dialog(page, office, "keys", "Displaced writes")
        await page.get_by_role("row").filter(has_text="lost").get_by_role("button", name="Restore").click()
        await page.get_by_role("alertdialog").get_by_text("won").wait_for()
        await answer(page, "Restore this value", "Restore")
        await expect_result(page, "Restored “flag”")


async def test_a_partitioned_node_says_so_and_its_unchecked_write_spreads_after_the_heal(page):
    with blocking_cluster(3, http_listen="127.0.0.1:0") as (alone, *others):
        alone.kv.put("flag", "on")
        with testing.partition([alone], others):
            await open_dialog(page, alone, "keys", "flag")
            await page.locator("#sync", has_text="isolated").wait_for()
            await page.get_by_label("Value").fill("off")
            await click(page, "Save")
            await answer(page, "cannot be checked", "Write without the check")
            await expect_result(page, "Saved")
        await page.locator("#sync.alive").wait_for()
        await until(lambda: others[0].kv.get("flag").value == "off")
