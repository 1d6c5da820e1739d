"""Regenerates docs/images/page.png: the web UI of a real cluster with one killed node. Needs Chromium.

Run it with `.venv/bin/python -m scripts.docs.screenshot`.
"""

import asyncio
import os
from pathlib import Path

from playwright.async_api import async_playwright

from tests.support.processes import NodeProcess

PICTURE = Path(__file__).parents[2] / "docs" / "images" / "page.png"
NODES = ("cache-1", "cache-2", "cache-3", "web-1", "web-2", "web-3", "web-4")
KILLED, WRITER = "web-3", 1


HOLDABLE = """
const next = requestAnimationFrame;
window.requestAnimationFrame = (draw) => next((now) => window.held || draw(now));
"""
"""Allows freezing the animation, so that the screenshot does not depend on the machine's speed."""

HOLD = """async () => {
  const wait = (milliseconds) => new Promise((done) => setTimeout(done, milliseconds));
  while (!document.querySelector(".ring[data-moving]")) await wait(5);
  await wait(330);
  window.held = true;
}"""
"""Freezes the animation halfway through a write."""


async def main() -> None:
    """Start the nodes, kill one, and take the screenshot while a write propagates."""
    nodes: list[NodeProcess] = []
    try:
        for name in NODES:
            join = ("--join", nodes[0].peer_address) if nodes else ("--http-listen", "127.0.0.1:0")
            flags = ("--in-memory", "--cluster", "shop", "--profile", "local")
            nodes.append(await NodeProcess.start("--node-id", name, *flags, *join))
        async with nodes[0].client() as client, nodes[WRITER].client() as writer, async_playwright() as playwright:
            for number in range(40):
                await client.kv.put(f"services/web-{number}", "10.0.0.1:80")
            options = ["--no-sandbox"] if os.geteuid() == 0 else []
            browser = await playwright.chromium.launch(executable_path="/usr/bin/chromium", args=options)
            page = await browser.new_page(viewport={"width": 1280, "height": 700})
            await page.add_init_script(HOLDABLE)
            await page.goto(f"http://{(await nodes[0].wait_for_log('node started'))['http_address']}/")
            await page.get_by_text(f"{len(NODES)} of {len(NODES)} members alive").wait_for()
            nodes[NODES.index(KILLED)].kill()
            await page.get_by_role("button", name=f"{KILLED}, dead").click()
            for number in range(60):  # a minute of data for the charts
                await client.kv.put(f"visits/{number % 7}", str(number))
                await asyncio.sleep(1)
            await page.wait_for_selector(".ring:not([data-moving])")
            holding = asyncio.create_task(page.evaluate(HOLD))
            await asyncio.sleep(0.5)
            await writer.kv.put("flags/sale", "on")
            await holding
            await page.screenshot(path=PICTURE)
            await browser.close()
    finally:
        for node in nodes:
            await node.close()


if __name__ == "__main__":
    asyncio.run(main())
