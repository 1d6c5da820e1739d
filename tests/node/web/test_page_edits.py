"""The dialogs of the web UI lose no data: they ask before a delete, keep a TTL, and warn of another client's write."""

import re
import time

import pytest

from tests.support.nodes import cluster

pytestmark = pytest.mark.long


async def open_dialog(page, node, view, name):
    await page.goto(f"http://{node.http_address}/#{view}")
    await page.get_by_role("button", name=name, exact=True).click()


async def click(page, name):
    await page.get_by_role("dialog").get_by_role("button", name=name, exact=True).click()


async def answer(page, question, name):
    await page.get_by_role("alertdialog", name=question).get_by_role("button", name=name, exact=True).click()


async def wait_closed(page):
    await page.get_by_role("dialog").wait_for(state="detached")


async def test_nothing_is_deleted_until_the_user_confirms(page, node):
    await node.kv.put("flag", "on")
    await node.counter.add("visits", 5)
    await node.set.add("fruit", "apple")

    async def read():
        return [
            len([_ async for _ in node.kv.list()]),
            await node.counter.get("visits"),
            len(await node.set.get("fruit")),
        ]

    for view, name, button, verb, after in (
        ("keys", "flag", "Delete", "Delete", [0, 5, 1]),
        ("counters", "visits", "Reset to 0", "Reset", [0, 0, 1]),
        ("sets", "fruit", "Remove apple", "Remove", [0, 0, 0]),
    ):
        before = await read()
        await open_dialog(page, node, view, name)
        await click(page, button)
        await page.get_by_role("alertdialog", name=name).wait_for()
        await page.keyboard.press("Enter")  # cancels
        await page.get_by_role("alertdialog").wait_for(state="detached")
        assert await read() == before
        await click(page, button)
        await answer(page, name, verb)
        await page.get_by_role("button", name=button).wait_for(state="detached")
        assert await read() == after


async def test_a_member_is_removed_only_after_a_confirmation(page):
    async with cluster(2) as (node, other):
        await other.stop()
        await page.goto(f"http://{node.http_address}/#cluster?member=n1")
        await page.get_by_role("button", name="n1, left").wait_for()
        await page.get_by_role("button", name="Remove member").click()
        await page.get_by_role("alertdialog").wait_for()
        assert len(await node.members()) == 2
        await answer(page, "n1", "Remove")
        await page.get_by_role("button", name="n1, left").wait_for(state="detached")


async def test_save_keeps_the_expiry_the_binding_and_the_line_endings_despite_a_wrong_browser_clock(page, node):
    await page.clock.set_system_time(time.time() + 1_800)
    await node.kv.put("a\nb", "x\r\ny", ttl=3_600, node_bound=True)
    await open_dialog(page, node, "keys", r'"a\nb"')
    await node.kv.put("a\nb", "x\r\ny", ttl=7_200, node_bound=True)  # a renewal is no conflict
    renewed = await node.kv.get("a\nb")
    await page.get_by_label("Value").fill("x\nz")
    await click(page, "Save")
    await wait_closed(page)

    [saved] = [entry async for entry in node.kv.list()]
    assert (saved.key, saved.value, saved.node_bound) == ("a\nb", "x\r\nz", True)
    assert saved.expires_at == pytest.approx(renewed.expires_at, abs=60)

    await page.get_by_role("row", name="x z").get_by_role("button").click()
    await page.get_by_label("TTL in seconds").fill("")
    await click(page, "Save")
    await wait_closed(page)
    assert (await node.kv.get("a\nb")).expires_at is None


async def test_a_value_that_the_user_has_not_seen_is_replaced_only_after_a_warning(page, node):
    await node.kv.put("flag", "old")
    await open_dialog(page, node, "keys", "flag")
    await page.get_by_label("Value").fill("mine")
    await node.kv.put("flag", "theirs")
    await click(page, "Save")
    await page.get_by_role("alertdialog").get_by_text("theirs").wait_for()
    await answer(page, "has changed", "Cancel")

    await click(page, "Delete")
    await answer(page, "Delete the key", "Delete")
    await answer(page, "has changed", "Cancel")

    await click(page, "Save")
    await page.get_by_role("alertdialog").get_by_text("theirs").wait_for()
    assert (await node.kv.get("flag")).value == "theirs"
    await node.kv.delete("flag")  # while the warning is open
    await answer(page, "has changed", "Overwrite")
    await page.get_by_role("alertdialog").get_by_text("It was deleted").wait_for()
    await answer(page, "has changed", "Overwrite")
    await wait_closed(page)
    assert (await node.kv.get("flag")).value == "mine"

    await page.get_by_role("button", name="New key").click()
    await page.get_by_role("dialog").get_by_label("Key").fill("flag")
    await click(page, "Save")
    await answer(page, "already exists", "Cancel")
    assert (await node.kv.get("flag")).value == "mine"


async def test_a_write_just_before_the_save_is_not_replaced_without_a_warning(page, node):
    async def write_first(route):
        await node.kv.put("flag", "theirs")
        await route.continue_()

    await node.kv.put("flag", "old")
    await open_dialog(page, node, "keys", "flag")
    await page.route(re.compile("KeyValueService/(Apply|Put)"), write_first, times=1)
    await page.get_by_label("Value").fill("mine")
    await click(page, "Save")
    await page.get_by_role("alertdialog").get_by_text("theirs").wait_for()
    assert (await node.kv.get("flag")).value == "theirs"
