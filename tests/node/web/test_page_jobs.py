"""The web UI reports stopped voters, guards an edit, and works with a keyboard and on a phone."""

import time
from contextlib import AsyncExitStack

import pytest

from gossip_grpc import Node
from tests.node.web.test_page_edits import answer, click, open_dialog, wait_closed
from tests.support.nodes import config, settle, until

pytestmark = pytest.mark.long

FOCUSED = "document.activeElement.getAttribute('aria-label') ?? document.activeElement.textContent"

LOWEST_CONTRAST = """() => {
  const canvas = document.createElement("canvas").getContext("2d", { willReadFrequently: true });
  const luminance = (...layers) => {
    for (const layer of layers) { canvas.fillStyle = layer; canvas.fillRect(0, 0, 1, 1); }
    const linear = [...canvas.getImageData(0, 0, 1, 1).data].map((part) => ((part / 255 + 0.055) / 1.055) ** 2.4);
    return 0.2126 * linear[0] + 0.7152 * linear[1] + 0.0722 * linear[2] + 0.05;
  };
  const page = getComputedStyle(document.documentElement).backgroundColor;
  return Math.min(...["alive", "suspect", "dead", "stopped", "left"].map((tone) => {
    const badge = Object.assign(document.createElement("span"), { className: `badge ${tone}` });
    document.body.append(badge);
    const { color, backgroundColor } = getComputedStyle(badge);
    const ratio = luminance(color) / luminance(page, backgroundColor);
    return Math.max(ratio, 1 / ratio);
  }));
}"""


async def test_stopped_voters_are_named_and_nothing_is_green(page, tmp_path):
    nodes = []
    async with AsyncExitStack() as stack:
        for name in "abc":
            settings = config(name, *nodes[:1], data_dir=str(tmp_path / name), initial_voters=tuple("abc"))
            nodes.append(await stack.enter_async_context(Node(settings)))
        await settle(*nodes)
        await until(lambda: all(node.engine.conditions.rules.has_vote() for node in nodes))
        await page.goto(f"http://{nodes[0].http_address}/")
        await page.locator("#sync.alive").wait_for()
        for node in nodes[1:]:
            await node.stop()
        await page.locator("#sync.suspect", has_text="2 of 3 voters down").wait_for()
        assert "sees 1 of 3 members alive" in await page.locator("#node").inner_text()
        problems = await page.locator("#problems").inner_text()
        assert problems.startswith("2 of 3 voters are down: b, c. Conditional writes")
        assert "disk" not in problems
        await page.get_by_role("button", name="b, stopped").wait_for()


async def test_a_ttl_has_a_unit_and_an_edit_is_discarded_only_after_a_question(page, node):
    await open_dialog(page, node, "keys", "New key")
    await page.get_by_role("dialog").get_by_label("Key").fill("flag")
    await page.get_by_label("Value").fill("on")
    await click(page, "Cancel")
    await answer(page, "Discard your changes?", "Cancel")
    assert not await page.evaluate("dispatchEvent(new Event('beforeunload', { cancelable: true }))")
    await page.get_by_label("TTL").fill("5 moons")
    await click(page, "Save")
    assert "5m" in await page.get_by_label("TTL").evaluate("field => field.validationMessage")
    await page.get_by_label("TTL").fill("5m")
    await click(page, "Save")
    await wait_closed(page)
    assert (await node.kv.get("flag")).expires_at == pytest.approx(time.time() + 300, abs=60)
    assert await page.evaluate("dispatchEvent(new Event('beforeunload', { cancelable: true }))")


async def test_a_ttl_that_changes_during_the_question_gets_another_one(page, node):
    await node.kv.put("flag", "on", ttl=600)
    await open_dialog(page, node, "keys", "flag")
    await page.get_by_label("TTL").fill("1h")
    await node.kv.put("flag", "on", ttl=3 * 3_600)
    await click(page, "Save")
    await page.get_by_role("alertdialog").get_by_text("Now: it expires in 3 h").wait_for()
    await node.kv.put("flag", "on", ttl=9 * 3_600)
    await answer(page, "has changed", "Overwrite")
    await page.get_by_role("alertdialog").get_by_text("Now: it expires in 9 h").wait_for()
    await node.kv.put("flag", "on", ttl=9 * 3_600)  # a mere renewal
    await answer(page, "has changed", "Overwrite")
    await wait_closed(page)
    assert (await node.kv.get("flag")).expires_at == pytest.approx(time.time() + 3_600, abs=60)


async def test_the_keyboard_keeps_its_focus(page, node):
    await node.counter.add("visits", 41)
    await node.kv.put_many({"first": "v", "second": "v"})
    await node.event.publish("news", "text")

    await page.goto(f"http://{node.http_address}/#counters")
    await page.get_by_role("button", name="Add one to visits").press("Enter")
    await page.get_by_role("cell", name="42").wait_for()
    assert await page.evaluate(FOCUSED) == "Add one to visits"

    await page.get_by_role("link", name="Keys").click()
    await page.get_by_role("button", name="second").press("Enter")
    await click(page, "Delete")
    await answer(page, "Delete the key", "Delete")
    await wait_closed(page)
    await page.get_by_role("button", name="second").wait_for(state="detached")
    assert await page.evaluate("document.activeElement.matches('#view :is(button, a, input)')")

    await page.get_by_role("link", name="Events").click()
    await page.get_by_role("button", name="news").press("Enter")
    await page.get_by_role("button", name="news", pressed=True).wait_for()
    assert await page.evaluate(FOCUSED) == "news1"


async def test_a_phone_shows_labels_and_no_wide_table(page, node):
    await node.kv.put("long", "word" * 100, ttl=600)
    await page.set_viewport_size({"width": 375, "height": 700})
    await page.goto(f"http://{node.http_address}/#keys")
    writer = page.locator("td", has=page.locator(".writer"))
    assert await writer.evaluate("cell => getComputedStyle(cell, '::before').content") != "none"
    assert await writer.get_attribute("data-label") == "Written by"
    assert await page.locator(".scroll").evaluate("list => list.scrollWidth") <= 375


@pytest.mark.parametrize("scheme", ["light", "dark"])
async def test_badges_have_enough_contrast(page, node, scheme):
    await page.goto(f"http://{node.http_address}/")
    await page.locator("html").evaluate("(root, scheme) => { root.style.colorScheme = scheme; }", scheme)
    assert await page.evaluate(LOWEST_CONTRAST) >= 4.5
