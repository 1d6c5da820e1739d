"""The output of `kv list` with the options for browsing."""

import json

from gossip_grpc import Node
from tests.cli.test_bulk import command


async def test_keys_only_prints_each_key_on_one_line(node: Node) -> None:
    await node.kv.put_many({"users/a\nconfig/db": "x", "users/b\rc": "x", "users/d\N{NO-BREAK SPACE}e": "x"})
    listed = await command(node, "list", "users/", "--keys-only")
    assert listed.stdout.splitlines() == [r"users/a\nconfig/db", r"users/b\rc", "users/d\N{NO-BREAK SPACE}e"]


async def test_one_level_in_reverse_marks_its_folders(node: Node) -> None:
    await node.kv.put_many({"users/a\nb": "x", "users/c/d": "x", "users/c/e": "x"})
    listed = await command(node, "list", "users/", "--separator=/", "--keys-only", "--reverse", "--output=json")
    assert json.loads(listed.stdout) == [
        {"key": "users/c/", "is_folder": True},
        {"key": "users/a\nb", "is_folder": False},
    ]
