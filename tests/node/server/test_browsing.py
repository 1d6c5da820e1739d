"""Listings by level, of keys only and in reverse, compared with a plain sorted list."""

import itertools
import random

import pytest

from gossip_grpc import AsyncClient, Node
from gossip_grpc.core.crdt.lww_register import LWWRegisters
from gossip_grpc.core.model import sorted_keys
from gossip_grpc.gen.gossip.v1 import kv_pb2
from gossip_grpc.process.security.access import Role
from tests.process.security.test_access import TOKENS, access, of_role, serving
from tests.support.nodes import servicers

LETTERS = ["a", "b", "/", "/", ":", "\0", "\U0010ffff"]


def make_keys(count):
    rng = random.Random(1)
    return {"".join(rng.choices(LETTERS, k=rng.randint(1, 5))).lstrip("\0") or "a" for _ in range(count)}


def expect(keys, prefix, separator, reverse):
    names = set()
    for key in keys:
        if key.startswith(prefix):
            head, found, _ = key[len(prefix) :].partition(separator or "absent")
            names.add((prefix + head + found, bool(found)))
    return sorted(names, reverse=reverse)


async def browse(client, prefix="", **options):
    return [(one.key, one.is_folder) async for one in client.kv.browse(prefix, **options)]


@pytest.mark.no_cover
@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("separator", ["", "/", "//", "\0"])
async def test_pages_of_any_size_add_up_to_the_level(node: Node, separator, reverse, monkeypatch) -> None:
    monkeypatch.setattr(sorted_keys, "_BLOCK_SIZE", 2)
    await node.kv.put_many(dict.fromkeys(keys := make_keys(150), "v"))
    await node.renew("stored-under-a-reserved-key", 80, ttl=600)
    for prefix, page_size in itertools.product(["", "a", "a/", "/", "\0", "\U0010ffff", "none"], [1, 3, 0]):
        found = await browse(node, prefix, separator=separator, reverse=reverse, page_size=page_size)
        assert found == expect(keys, prefix, separator, reverse)


@pytest.mark.parametrize("allowed", [["a/b"], ["a/a", "a/b", "b:", "c/"], ["/", "b"]])
async def test_a_token_sees_only_folders_in_which_it_may_read_a_key(tmp_path, allowed) -> None:
    keys = make_keys(400) | {"c-foreign/key", "a/a/1", "a/b/1"}
    readable = {key for key in keys if key.startswith(tuple(allowed))}
    async with (
        serving(access_file=access(tmp_path / "access.toml", of_role(Role.READ, prefixes=allowed))) as node,
        AsyncClient(node.client_address, token=TOKENS[Role.READ]) as client,
    ):
        await node.kv.put_many(dict.fromkeys(keys, "v"))
        for prefix, reverse, size in itertools.product(["", allowed[0][:2]], [False, True], [2, 0]):
            found = await browse(client, prefix, separator="/", reverse=reverse, page_size=size)
            assert found == expect(readable, prefix, "/", reverse)


async def test_only_keys_have_values_and_only_without_keys_only(node: Node) -> None:
    await node.kv.put_many({"a/1": "x", "b": "", "c/1": "y", "d": b"z"})
    found = [one async for one in node.kv.browse(separator="/")]
    assert [one.entry and one.entry.value for one in found] == [None, "", None, b"z"]
    assert found[3].entry == await node.kv.get("d")
    assert [one.entry async for one in node.kv.browse(keys_only=True)] == [None] * 4


async def test_large_values_end_a_page_unless_only_keys_are_listed(node: Node) -> None:
    for key in "abcd":
        await node.kv.put(key, "x" * 600_000)
    assert await browse(node, reverse=True) == [(key, False) for key in "dcba"]
    page = await servicers(node).kv.List(kv_pb2.KeyValueServiceListRequest(keys_only=True), None)
    assert (list(page.entries), page.next_page_token) == ([kv_pb2.Entry(key=key) for key in "abcd"], "")


async def test_a_folder_ends_with_its_last_key(node: Node) -> None:
    await node.kv.put_many({"a/1": "v", "b/1": "v"})
    await node.kv.delete("a/1")
    assert await browse(node, separator="/") == [("b/", True)]


@pytest.mark.parametrize("reverse", [False, True])
async def test_a_level_reads_one_key_of_each_folder(node: Node, reverse, monkeypatch) -> None:
    await node.kv.put_many((f"{number % 10}/{number}", "v") for number in range(2_000))
    seen, read = [], LWWRegisters.read
    monkeypatch.setattr(LWWRegisters, "read", lambda self, key, now: seen.append(key) or read(self, key, now))
    assert len(await browse(node, separator="/", reverse=reverse)) == len(seen) == 10


async def test_a_token_is_valid_only_with_the_same_options(node: Node) -> None:
    await node.kv.put_many(dict.fromkeys("abc", "v"))
    request = kv_pb2.KeyValueServiceListRequest(page_size=1, reverse=True)
    token = (await servicers(node).kv.List(request, None)).next_page_token
    with pytest.raises(Exception, match="does not belong to this listing"):
        await servicers(node).kv.List(kv_pb2.KeyValueServiceListRequest(page_token=token), None)
