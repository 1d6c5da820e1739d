"""The page in a real browser: what happens in the cluster is seen there, without a reload."""

import json
import re
import sys
import time
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from gossip_grpc import Node
from gossip_grpc.core.model.records import Origin
from gossip_grpc.node.web.page import ASSETS
from gossip_grpc.process.security.cluster_key import new_key
from gossip_grpc.process.security.sources import read_keys
from tests.node.web.test_calls import run
from tests.node.web.test_http import ask
from tests.support.nodes import config, silence, until
from tests.support.processes import DEADLINE, NodeProcess, agree
from tests.support.samples import member

MILLISECONDS = DEADLINE * 1000
WHOLE_BYTES = 160_000
MANY_GONE = 500


async def test_the_page_is_small_and_asks_no_other_host() -> None:
    assert sum(path.stat().st_size for path in ASSETS.iterdir()) <= WHOLE_BYTES
    async with Node(config()) as node:
        page = await ask(node.http_address, "/")
        assert page.headers["content-type"] == "text/html; charset=utf-8"
        assert "default-src 'none'" in page.headers["content-security-policy"]
        again = await ask(node.http_address, "/", headers={"if-none-match": page.headers["etag"]})
        assert (again.status, again.text) == (304, "")


def test_the_page_has_no_absolute_path_so_that_it_works_below_a_prefix() -> None:
    assert [found for path in ASSETS.iterdir() for found in re.findall(r"""["'`(]/\w+""", path.read_text())] == []


async def test_the_overview_has_the_status_who_monitors_whom_and_new_samples_only(node: Node) -> None:
    async def overview(body: str) -> Any:
        headers = {"content-type": "application/json"}
        return await ask(node.http_address, "/overview", method="POST", body=body.encode(), headers=headers)

    found = json.loads((await overview('{"since": 0, "monitors": ""}')).text)
    assert (found["status"]["nodeId"], found["monitors"]) == ("a", {"a": []})
    assert found["trends"][0]["alive"] == 1
    last = found["trends"][-1]["at"]
    again = (await overview(f'{{"since": {last}, "monitors": "{found["version"]}"}}')).text
    assert '"monitors"' not in again
    assert (await overview("[]")).status == 400


@pytest.mark.long
async def test_two_nodes_are_compared_by_the_writes_that_each_lacks(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Node(config()) as a, Node(config("b", a)) as b:
        await b.wait_ready()
        await until(lambda: len(a.engine.store.members()) == len(b.engine.store.members()) == 2)

        async def compare(name: str) -> Any:
            body = json.dumps({"nodeId": name}).encode()
            headers = {"content-type": "application/json"}
            return await ask(a.http_address, "/comparison", method="POST", body=body, headers=headers)

        await until(lambda: a.engine.store.coverage == b.engine.store.coverage)
        assert json.loads((await compare("b")).text) == {"agrees": True, "has": 0, "lacks": 0}
        await silence(a)  # a's next round would pull the write
        await b.driver.stop()  # b would push it
        b.engine.writes.put("k", "v", b.driver.now())
        assert json.loads((await compare("b")).text) == {"agrees": False, "has": 1, "lacks": 0}
        assert (await compare("c")).status == 404
        monkeypatch.setattr(type(b.engine.store.coverage), "recent_origins", lambda _: {b.engine.store.origin})
        assert json.loads((await compare("b")).text) == {"agrees": False, "has": 1, "lacks": 0, "partial": True}


@pytest.mark.long
async def test_a_death_and_a_write_are_seen_without_a_reload(browser: Any) -> None:
    nodes: list[NodeProcess] = []
    try:
        for name in ("n1", "n2", "n3", "n4"):
            join = ("--join", nodes[0].peer_address) if nodes else ("--http-listen", "127.0.0.1:0")
            nodes.append(
                await NodeProcess.start("--node-id", name, "--profile", "local", "--initial-voters", "n1,n2,n3", *join)
            )
        address = (await nodes[0].wait_for_log("node started"))["http_address"]
        page = await browser.new_page()
        page.set_default_timeout(MILLISECONDS)
        asked, errors = set[str](), list[str]()
        page.on("request", lambda request: asked.add(request.url.split("/")[2]))
        page.on("pageerror", lambda error: errors.append(str(error)))
        page.on("console", lambda message: errors.append(message.text) if message.type == "error" else None)
        await page.goto(f"http://{address}/")
        await page.get_by_text("4 of 4 members alive").wait_for()

        nodes[3].kill()
        await page.get_by_role("button", name="n4, dead").wait_for()
        await page.get_by_role("button", name="n1, this node, alive").focus()
        await page.keyboard.press("ArrowLeft")  # along the ring to n4
        await page.keyboard.press("Enter")
        await page.get_by_text("cannot reach it").first.wait_for()

        await page.get_by_role("link", name="Keys").click()
        await page.get_by_text("There are no keys yet.").wait_for()
        command = (sys.executable, "-m", "gossip_grpc", "kv", "put", "greeting", "hello from afar")
        await run(*command, "--address", nodes[1].client_address, cwd=Path.cwd())
        await page.get_by_role("row", name=re.compile(r"greeting hello from afar n2 \d{4}-\d\d-\d\d \d\d:")).wait_for()

        await page.get_by_role("button", name="greeting").click()
        await page.get_by_label("Value").fill("edited <b>here</b>")
        await page.get_by_role("button", name="Save").click()
        await page.get_by_role("row", name="greeting edited <b>here</b> n1").wait_for()
        await agree(nodes[:3])
        async with nodes[2].client() as client:
            assert (await client.kv.get("greeting")).value == "edited <b>here</b>"
        assert (asked, errors) == ({address}, [])
    finally:
        for node in nodes:
            await node.close()


@pytest.mark.long
async def test_the_web_ui_prompts_for_a_token_once_and_hides_departed_members(browser: Any, tmp_path: Path) -> None:
    key = tmp_path / "cluster.key"
    key.write_text(new_key())
    key.chmod(0o600)
    [authority] = read_keys(str(key))
    async with Node(config(cluster_key_file=str(key))) as node:
        gone = [
            member(Origin(f"worker-{number}", 1), left=True, left_at=time.time() - 100) for number in range(MANY_GONE)
        ]
        node.driver.step(lambda now: node.engine.on_push(Origin("b", 1), "b:1", gone, None, now))
        page = await browser.new_page()
        page.set_default_timeout(MILLISECONDS)
        await page.goto(f"http://{node.http_address}/")
        await page.get_by_label("Token").fill("wrong")
        await page.get_by_role("button", name="Continue").click()
        await page.get_by_role("dialog").get_by_role("alert").filter(has_text="token").wait_for()
        await page.get_by_role("button", name="Cancel").click()
        await page.get_by_role("button", name="Enter a token").click()  # it does not ask by itself again
        await page.get_by_label("Token").fill(authority.token)
        await page.get_by_role("button", name="Continue").click()

        await page.get_by_role("button", name="a, this node, alive").wait_for()
        await page.get_by_role("button", name=f"Show {MANY_GONE} departed").wait_for()
        assert await page.locator(".member").count() == 1
        assert await page.get_by_text("has left").count() == 0
        await page.get_by_role("button", name=f"Show {MANY_GONE} departed").click()
        await page.get_by_role("button", name="worker-7, left").wait_for()

        await page.get_by_role("button", name="Sign out").click()
        await page.get_by_label("Token").wait_for()
        assert (await page.locator(".member").count(), await page.evaluate("sessionStorage.length")) == (0, 0)


@pytest.mark.long
async def test_short_lived_data_is_managed_in_the_browser(browser: Any) -> None:
    async with Node(config()) as node:
        await node.counter.add("visits", 5)
        page = await browser.new_page()
        page.set_default_timeout(MILLISECONDS)
        errors: list[str] = []
        page.on("pageerror", lambda error: errors.append(str(error)))
        await page.goto(f"http://{node.http_address}/")
        await page.locator(".usage").filter(has_text="counters").wait_for()
        await page.locator("#sync").filter(has_text="in sync").wait_for()

        await page.get_by_role("link", name="Counters").click()
        await page.get_by_role("button", name="visits", exact=True).click()
        await page.get_by_role("button", name="Delete").click()
        await page.get_by_role("alertdialog").get_by_role("button", name="Delete").click()
        await page.get_by_text("There are no counters yet.").wait_for()

        year = 365 * 86_400
        await page.get_by_label("Window in seconds").fill(str(year))
        await page.get_by_role("button", name="New counter").click()
        await page.get_by_role("dialog").get_by_label("Counter").fill("hits")
        await page.get_by_label("Seconds to keep").fill("60")
        await page.get_by_role("button", name="Add", exact=True).click()
        await page.get_by_role("row", name="hits 1").wait_for()
        await page.get_by_role("button", name="Check a limit").click()
        await page.get_by_role("dialog").get_by_label("Counter").fill("hits")
        await page.get_by_label("Hits per window").fill("2")
        for result in ("Allowed: 0 remaining", "Rejected: 0 remaining"):
            await page.get_by_role("button", name="Check", exact=True).click()
            await page.get_by_text(result).wait_for()
        await page.get_by_role("button", name="Cancel").click()
        await page.get_by_label("Windows ago").fill("1")
        await page.get_by_text("There are no counters in this window.").wait_for()
        await page.get_by_label("Windows ago").fill("0")
        await page.get_by_role("button", name="hits", exact=True).click()
        await page.get_by_role("button", name="Reset to 0").click()
        await page.get_by_role("alertdialog").get_by_role("button", name="Reset").click()
        await page.get_by_role("dialog").wait_for(state="detached")
        assert await node.counter.get("hits", window=year) == 0

        await page.get_by_role("link", name="Sets").click()
        await page.get_by_role("button", name="New set").click()
        await page.get_by_role("dialog").get_by_label("Set", exact=True).fill("online")
        await page.get_by_label("Element").fill("ada")
        await page.get_by_label("TTL in seconds").fill("3")
        await page.get_by_label("Hide it while this node is down").check()
        await page.get_by_role("button", name="Add", exact=True).click()
        await page.get_by_role("row", name="online 1").wait_for()
        await page.get_by_text("There are no sets yet.").wait_for()
        assert errors == []


@pytest.mark.long
async def test_the_ring_labels_similar_members_with_the_part_that_differs(browser: Any, node: Node) -> None:
    labels = {
        "checkout-worker-7d9f8b6c5-x2k4p": "checkout…x2k4p",
        "checkout-worker-7d9f8b6c5-x2m9q": "checkout…x2m9q",
        "ip-10-0-1-12.compute.internal": "ip-10-0-1-12.…",
        "inventory-server-1.shop.example": "inven…1.shop.…",
        "inventory-server-2.shop.example": "inven…2.shop.…",
    }
    async with AsyncExitStack() as stack:
        for name in labels:
            await stack.enter_async_context(Node(config(name, node)))
        page = await browser.new_page()
        page.set_default_timeout(MILLISECONDS)
        await page.goto(f"http://{node.http_address}/")
        await page.get_by_text("6 of 6 members alive").wait_for()
        assert {name: await page.locator(f'[data-name="{name}"] text').text_content() for name in labels} == labels

        ambiguous = [f"notifications-{kind}-{number}" for kind in ("mail", "push") for number in (0, 1)]
        shorten = "async (names) => [...(await import('./labels.js')).shortenNames(names).values()]"
        assert await page.evaluate(shorten, ambiguous) == ambiguous


@pytest.mark.long
async def test_the_search_finds_a_service_beyond_the_first_page(browser: Any, node: Node) -> None:
    for port in range(1, 1_100):
        await node.renew("api", port, ttl=3_600)
    await node.renew("zebra", 80, ttl=3_600)
    page = await browser.new_page()
    page.set_default_timeout(MILLISECONDS)
    await page.goto(f"http://{node.http_address}/")
    await page.get_by_role("link", name="Services").click()
    await page.get_by_label("Search by service").fill("z")
    await page.get_by_text("1 service, 1 instance").wait_for()
    await page.get_by_text("zebra").wait_for()


@pytest.mark.long
async def test_show_more_reaches_keys_beyond_the_byte_limit_of_a_page(browser: Any, node: Node) -> None:
    for number in range(8):
        await node.kv.put(f"large/{number}", "x" * 300_000)
    page = await browser.new_page()
    page.set_default_timeout(MILLISECONDS)
    await page.goto(f"http://{node.http_address}/")
    await page.get_by_role("link", name="Keys").click()
    await page.get_by_role("link", name="large/").click()
    await page.get_by_role("button", name="Show more").click()
    await page.get_by_role("button", name="Show more").wait_for(state="hidden")
    assert await page.get_by_role("button", name="large/").count() == 8
