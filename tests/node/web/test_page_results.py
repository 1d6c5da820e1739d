"""Each change in the web UI is checked against what was shown, changes only what was edited, and has a result."""

import re
import signal

import pytest

from gossip_grpc import Node
from gossip_grpc.process.security.access import Role, format_entry
from gossip_grpc.process.security.cluster_key import new_key
from gossip_grpc.process.security.sources import read_keys
from tests.node.web.test_page_edits import answer, click, open_dialog, wait_closed
from tests.process.security.test_security import quick_looks  # noqa: F401  a fixture
from tests.stock_clients.nginx import run_nginx
from tests.stock_clients.operations import replace_file
from tests.support.nodes import agree, cluster, config
from tests.support.ports import free_ports
from tests.support.processes import NodeProcess

pytestmark = pytest.mark.long

TOKEN = "t" * 40


async def expect_result(page, text):
    await page.locator("#result").get_by_text(text).wait_for()
    box = await page.locator("#result").bounding_box()
    assert 0 < box["y"] < page.viewport_size["height"] - box["height"]


async def sign_in(page, url, token):
    await page.goto(url)
    await page.get_by_label("Token").fill(token)
    await click(page, "Continue")


async def replace_in_value(page, old, new):
    field = page.get_by_label("Value")
    await field.fill((await field.input_value()).replace(old, new, 1))
    await click(page, "Save")
    await wait_closed(page)


async def test_a_restore_asks_before_it_replaces_an_unseen_value_and_keeps_the_expiry(page):
    async with Node(config(history_prefixes="*")) as node:
        await node.kv.put("flag", "first", ttl=600)
        first = await node.kv.get("flag")
        await node.kv.put("flag", "second")
        await open_dialog(page, node, "keys", "flag")
        await click(page, "History")
        restore = page.get_by_role("row").filter(has_text="first").get_by_role("button", name="Restore")
        await restore.wait_for()
        await node.kv.put("flag", "unseen")
        await restore.click()
        await answer(page, "Restore this value", "Restore")
        await page.get_by_role("alertdialog").get_by_text("unseen").wait_for()
        assert (await node.kv.get("flag")).value == "unseen"
        await answer(page, "has changed", "Restore anyway")
        await expect_result(page, "Restored “flag”")
        assert ((entry := await node.kv.get("flag")).value, entry.expires_at) == ("first", first.expires_at)
        await click(page, "Close")
        assert await page.get_by_label("Value").input_value() == "first"


async def test_a_delete_has_a_way_back_and_the_history_says_what_it_omits(page):
    async with Node(config(history_prefixes="flags/,users/")) as node:
        await node.kv.put_many({"users/7": "ann", "users/8": "bob", "cache/k": "v"})
        await open_dialog(page, node, "keys?q=users/", "users/7")
        await click(page, "Delete")
        await page.get_by_text("You can restore the value").wait_for()
        await answer(page, "Delete the key", "Delete")
        await page.get_by_role("button", name="Restore…").click()
        await page.get_by_role("row").filter(has_text="ann").wait_for()
        await click(page, "Close")

        await page.get_by_role("button", name="History", exact=True).click()  # of the folder
        changes = page.get_by_role("dialog", name="Changes")
        await changes.get_by_text("bob").wait_for()
        await page.get_by_label("Only deletes").check()
        await changes.get_by_text("bob").wait_for(state="detached")
        await changes.get_by_text("ann", exact=True).wait_for()
        await changes.get_by_label("Prefix").fill("")
        await click(page, "Show")
        await page.get_by_text("except those under “flags/”, “users/”").wait_for()
        await click(page, "Close")

        await open_dialog(page, node, "keys?q=cache/", "cache/k")
        await click(page, "History")
        await page.get_by_text("--history-prefixes 'flags/,users/,cache/'").wait_for()


async def test_a_hung_node_never_looks_healthy_and_a_cancelled_save_is_not_written(page):
    [address] = free_ports(1)
    node = await NodeProcess.start("--http-listen", address)
    try:
        async with node.client() as client:
            await client.kv.put("flag", "old")
            await page.goto(f"http://{address}/#keys")
            await page.get_by_role("button", name="flag").click()
            await page.locator("#sync.alive").wait_for()
            await page.get_by_label("Value").fill("cancelled")
            node.process.send_signal(signal.SIGSTOP)
            await click(page, "Save")
            await page.get_by_role("dialog").get_by_text("The outcome is unknown").wait_for()
            await page.locator("#sync.dead", has_text="not responding").wait_for()
            assert "alive" not in await page.locator("#node").inner_text()
            await click(page, "Cancel")
            await expect_result(page, "Nothing was changed")
            node.process.send_signal(signal.SIGCONT)
            await page.locator("#sync.alive").wait_for()
            assert (await client.kv.get("flag")).value == "old"
    finally:
        await node.close()


async def test_another_nodes_key_is_bound_to_this_node_only_after_a_question(page):
    async with cluster(2) as (node, owner):
        await owner.kv.put("presence", "here", node_bound=True)
        await agree(node, owner)
        await open_dialog(page, node, "keys", "presence")
        await click(page, "Save")
        await expect_result(page, "nothing was written")
        await page.get_by_role("button", name="presence").click()
        await page.get_by_label("Value").fill("edited")
        await click(page, "Save")
        await answer(page, "is bound to the node n1", "Cancel")
        assert (await node.kv.get("presence")).dot.origin.node_id == "n1"


@pytest.mark.parametrize(
    ("value", "old", "new"),
    [
        ('{"a":1,"b": [2,3]}', "2", "7"),
        ("a\r\nb\nc\rd\r\n", "c", "x"),
        ("a\nb\r\nc\r\n", "b", "new\nb"),
        ("[section]\nname = 1", "1", "2"),
        ("\ufeffgröße 1\r\n".encode(), "1", "2"),
    ],
)
async def test_an_edit_changes_nothing_else(page, node, value, old, new):
    await node.kv.put("key", value, ttl=600)
    before = await node.kv.get("key")
    await open_dialog(page, node, "keys", "key")
    assert not await page.get_by_text("Not valid JSON").is_visible()
    await replace_in_value(page, old, new)
    expected = value.replace(old, new) if isinstance(value, str) else value.replace(old.encode(), new.encode())
    assert ((after := await node.kv.get("key")).value, after.expires_at) == (expected, before.expires_at)


async def test_invalid_json_in_a_new_key_and_a_discarded_edit_need_a_confirmation(page, node):
    await open_dialog(page, node, "keys", "New key")
    await page.get_by_role("dialog").get_by_label("Key").fill("key")
    await page.get_by_label("Value").fill('{"a": }')
    await click(page, "Save")
    await answer(page, "not valid JSON", "Cancel")
    await page.get_by_label("Value").press("Escape")
    await answer(page, "Discard", "Discard")
    await wait_closed(page)
    assert await node.kv.get("key", default=None) is None


@pytest.mark.usefixtures("quick_looks")
async def test_a_reader_sees_why_a_change_fails_and_loses_the_rows_with_the_token(page, tmp_path):
    other = format_entry("other", "o" * 40, Role.ADMIN, {})
    access = replace_file(tmp_path / "access", other, format_entry("reader", TOKEN, Role.READ, {}))
    async with Node(config(access_file=access)) as node:
        for number in range(60):
            await node.counter.add(f"c{number:02}")
        await sign_in(page, f"http://{node.http_address}/#counters", "pässword")
        await page.get_by_text("one word of ASCII").wait_for()
        await page.get_by_label("Token").fill(f"“{TOKEN}”")
        await click(page, "Continue")
        await page.get_by_role("button", name="Add one to c59").click()
        await expect_result(page, "read-only")
        await node.counter.add("c59")
        await page.get_by_role("row", name=re.compile("c59 2")).wait_for()  # a refresh leaves the message
        await expect_result(page, "read-only")
        replace_file(tmp_path / "access", other)
        await page.get_by_text("c59", exact=True).wait_for(state="detached")


async def test_similar_names_differ_and_all_elements_of_a_set_can_be_read(page, node):
    await node.kv.put_many(dict.fromkeys(["a", "a ", "a\n", "a\u202eb", '"a "', "a  b", "👩\u200d💻"], ""))
    await page.goto(f"http://{node.http_address}/#keys")
    await page.get_by_text("7 keys").wait_for()
    shown = {"a", '"a "', r'"a\n"', r'"a\u202eb"', r'"\"a \""', r'"a \u0020b"', "👩\u200d💻"}
    assert set(await page.get_by_role("rowheader").all_inner_texts()) == shown

    elements = [f"{'long' * 50}{number:03}" for number in range(700)]
    await node.set.add("set", *elements)
    await open_dialog(page, node, "sets", "set")
    await click(page, "Show more (500 of 700)")
    await page.get_by_text(elements[-1]).wait_for()
    assert await page.locator(".elements span").all_inner_texts() == elements


async def test_a_ttl_counts_down_and_the_position_survives_a_folder_and_a_reload(page, node):
    await node.kv.put("a", "v", ttl=90)
    await node.kv.put_many({f"f{number:03}/key": "v" for number in range(200)})
    await page.goto(f"http://{node.http_address}/#keys")
    left = await page.locator("tbody time").inner_text()
    await page.locator("tbody time").filter(has_not_text=left).wait_for()
    await page.get_by_role("button", name="Show more").click()
    await page.get_by_role("link", name="f150/").scroll_into_view_if_needed()
    top = await page.evaluate("scrollY")
    await page.get_by_role("link", name="f150/").click()
    await page.get_by_role("button", name="f150/key").wait_for()
    for move in (page.go_back, page.reload):
        await move()
        await page.wait_for_function("(top) => top > 0 && Math.abs(scrollY - top) < 2", arg=top)


async def test_the_page_works_over_tls_and_behind_a_proxy_with_a_prefix(browser, tmp_path):
    key, [proxy] = replace_file(tmp_path / "cluster.key", new_key()), free_ports(1)
    async with Node(config(cluster_key_file=key)) as node:
        token = read_keys(key)[0].token
        upstream = f"proxy_pass https://{node.http_address}/; proxy_set_header Host $http_host; proxy_buffering off;"
        server = f"server {{ listen {proxy}; location /ops/gossip/ {{ proxy_http_version 1.1; {upstream} }} }}"
        async with run_nginx(tmp_path, server):
            for url in (f"https://{node.http_address}/", f"http://{proxy}/ops/gossip/"):
                page = await browser.new_page(ignore_https_errors=True)
                await node.kv.put("flag", "old")
                await sign_in(page, f"{url}#keys", token)
                await page.get_by_role("button", name="flag").click()
                await replace_in_value(page, "old", "new")
                assert (await node.kv.get("flag")).value == "new"
                await page.get_by_role("link", name="Events").click()
                await node.event.publish("news", url)
                await page.get_by_text(url).wait_for()
                await page.close()
