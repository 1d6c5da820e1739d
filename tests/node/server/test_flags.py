"""An entry keeps the flags that were written with its value."""

import asyncio
import json

import pytest
from click.testing import CliRunner

from gossip_grpc import AsyncClient, Node
from gossip_grpc.cli.root import root
from gossip_grpc.client import Item
from gossip_grpc.errors import InvalidArgumentError
from tests.support.nodes import agree, cluster, config

LARGEST = 2**64 - 1
WRITTEN = {"applied": 3, "many": 2, "none": 0, "put": LARGEST, "touched": 4, "updated": 5}


async def write_all(client):
    await client.kv.put("put", "v", flags=LARGEST)
    await client.kv.put_many([Item("many", b"v", flags=2), ("none", "v"), ("updated", "v")])
    await client.kv.put("touched", "v", ttl=3600, flags=4), await client.kv.touch("touched", 7200)
    puts = [Item("applied", "v", flags=3), Item("updated", "w", flags=5)]
    await client.kv.apply(conditions={"updated": await client.kv.get("updated")}, put=puts)


async def list_flags(client):
    return {entry.key: entry.flags async for entry in client.kv.list()}


async def test_every_write_keeps_its_flags_at_all_nodes_until_the_next_one():
    async with cluster(2, has_voters=True) as (a, b), AsyncClient(b.client_address) as client:
        await write_all(client)
        await agree(a, b)
        assert [await list_flags(one) for one in (a, b, client)] == [WRITTEN] * 3
        assert {key: (await a.kv.get(key)).flags for key in WRITTEN} == WRITTEN
        assert (await client.kv.get("applied", linearizable=True)).flags == 3
        await a.kv.put("put", "later")
        await agree(a, b)
        assert ((entry := await b.kv.get("put")).value, entry.flags) == ("later", 0)


async def test_the_flags_survive_a_restart_and_reach_a_new_node(tmp_path):
    node = Node(config("a", data_dir=str(tmp_path)))
    async with node:
        await node.wait_ready()
        await write_all(node)
    async with node, Node(config("b", node)) as late:
        await agree(node, late)
        assert [await list_flags(one) for one in (node, late)] == [WRITTEN] * 2


@pytest.mark.real
async def test_the_commands_write_and_show_the_flags(node):
    async def run(*words):
        return (
            await asyncio.to_thread(CliRunner().invoke, root, ["--address", node.client_address, "kv", *words])
        ).stdout

    await run("put", "key", "v", "--flags", "7")
    assert [one["flags"] for one in json.loads(await run("list", "--linearizable", "--output", "json"))] == [7]


@pytest.fixture
async def with_history():
    async with Node(config(history_prefixes="*")) as node:
        await node.wait_ready()
        yield node


async def test_an_update_and_a_restored_version_keep_the_flags(with_history):
    node = with_history
    await node.kv.put("key", "1", flags=7)
    assert (await node.kv.update("key", lambda _: "2")).flags == (await node.kv.get("key")).flags == 7
    await node.kv.put("key", "3")
    await node.kv.restore((await node.kv.history("key"))[1])
    assert ((entry := await node.kv.get("key")).value, entry.flags) == ("2", 7)


@pytest.mark.real
@pytest.mark.parametrize("words", ["key", "--prefix k --since 1h", "--prefix k --since 1h --unchecked"])
async def test_the_restore_command_keeps_the_flags(with_history, words):
    node = with_history
    await node.kv.put("key", "v", flags=7), await node.kv.delete("key")
    await asyncio.to_thread(
        CliRunner().invoke, root, ["--address", node.client_address, "kv", "restore", *words.split()]
    )
    assert await list_flags(node) == {"key": 7}


async def test_flags_beyond_64_bits_are_rejected(node):
    for flags in -1, 2**64:
        with pytest.raises(InvalidArgumentError, match="flags"):
            await node.kv.put("key", "v", flags=flags)
    assert await list_flags(node) == {}
