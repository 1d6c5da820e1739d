"""The web UI shows keys in folders, finds a word in their names, and edits JSON without changing it."""

import json

import pytest

from tests.node.web.test_page_edits import answer, click, open_dialog, wait_closed

pytestmark = pytest.mark.long

COMPACT = r'{"id":12345678901234567890,"2":1.0,"1":[{},[ ]],"1":"\u00e9\",:{\\"}'
INDENTED = r"""{
  "id": 12345678901234567890,
  "2": 1.0,
  "1": [
    {},
    [ ]
  ],
  "1": "\u00e9\",:{\\"
}"""


async def test_folders_lead_down_and_the_path_leads_up(page, node):
    await node.kv.put_many({f"cache/{number}": "v" for number in range(300)} | {"a&b #/x:y/z": "deep", "top": "v"})
    await page.goto(f"http://{node.http_address}/#keys")
    await page.get_by_text("2 folders and 1 key").wait_for()
    await page.get_by_role("link", name="a&b #/").click()
    await page.get_by_role("link", name="a&b #/x:y/").click()
    await page.get_by_role("row", name="deep").wait_for()
    path = page.get_by_role("navigation", name="Path").get_by_role("link")
    assert await path.all_inner_texts() == ["All keys", "a&b #/", "x:y/"]
    await path.nth(1).click()
    await page.get_by_text("1 folder", exact=True).wait_for()
    await page.get_by_label("Folders").select_option(":")
    await page.get_by_role("link", name="a&b #/x:", exact=True).click()
    await page.get_by_role("row", name="deep").wait_for()
    await page.go_back()
    await page.get_by_text("1 folder", exact=True).wait_for()


async def test_a_word_is_found_in_every_folder_and_in_a_later_key(page, node):
    await node.kv.put_many({f"cache/{number}": "v" for number in range(3_000)} | {"flags/Dark-mode": "on"})
    await page.goto(f"http://{node.http_address}/#keys")
    await page.get_by_label("Find a word").fill("dark")
    await page.get_by_text("“dark” is in 1 of 3,001 keys").wait_for()
    await page.reload()
    await page.get_by_role("button", name="flags/Dark-mode").click()
    assert await page.get_by_label("Value").input_value() == "on"
    await click(page, "Cancel")
    await node.kv.put("themes/darker", "v")
    await page.get_by_text("“dark” is in 2 of 3,002 keys").wait_for()
    await page.get_by_label("Find a word").fill("")
    await page.get_by_text("3 folders").wait_for()


async def test_json_is_validated_and_indented_only_on_request(page, node):
    await node.kv.put("settings", COMPACT)
    await open_dialog(page, node, "keys", "settings")
    assert await page.get_by_label("Value").input_value() == COMPACT
    await click(page, "Indent")
    assert await page.get_by_label("Value").input_value() == INDENTED
    await page.get_by_label("Value").fill(COMPACT)
    await page.get_by_label("TTL in seconds").fill("3600")
    await click(page, "Save")
    await wait_closed(page)
    saved = await node.kv.get("settings")
    assert (saved.value, saved.expires_at is not None) == (COMPACT, True)

    await page.get_by_role("row", name="in 60 min").get_by_role("button").click()
    await page.get_by_label("Value").fill('{"a":1,}')
    await page.get_by_text("Not valid JSON:").wait_for()
    await click(page, "Save")
    await answer(page, "not valid JSON", "Cancel")
    assert (await node.kv.get("settings")).value == COMPACT
    await page.get_by_label("Value").fill('{"a":[1]}')
    await click(page, "Indent")
    await click(page, "Save")
    await wait_closed(page)
    assert (await node.kv.get("settings")).value == json.dumps({"a": [1]}, indent=2)
