"""A mirror reports a key as absent only if it knows that, and as present only until it expires."""

import asyncio
import time

import pytest

from gossip_grpc import AsyncClient, Node, UnavailableError
from tests.support.nodes import config, until
from tests.support.ports import closed_port

READS = [lambda one: one["a"], lambda one: one.get("a"), lambda one: "a" in one, len, list, lambda one: one.items()]


async def test_a_mirror_that_was_not_started_cannot_be_read(node):
    for wait in (None, 1):
        mirror = node.kv.mirror(wait=wait)
        for read in (*READS, lambda one: one.get("a", "default")):
            with pytest.raises(UnavailableError, match="async with"):
                read(mirror)
        await mirror.close()


async def test_a_mirror_that_has_started_without_a_node_gives_only_defaults():
    async with AsyncClient(closed_port()) as client, client.kv.mirror(wait=0) as mirror:
        assert (mirror.get("a", "default"), mirror.get("a", None)) == ("default", None)
        for read in READS:
            with pytest.raises(UnavailableError, match="is not loaded"):
                read(mirror)


async def test_keys_expire_in_an_outage_and_in_the_cache_file(tmp_path):
    cache = tmp_path / "cache.json"
    async with Node(config()) as node, AsyncClient(node.client_address) as client:
        await node.kv.put("in-snapshot", "v", ttl=3)
        await node.kv.put_many({"permanent": "v", "limited-later": "v"})
        await node.kv.put("renewed", "v", ttl=3)
        async with client.kv.mirror(cache_file=cache, wait=30) as mirror:
            await node.kv.put("limited-later", "v", ttl=3)
            await node.kv.put("renewed", "v", ttl=600)
            await node.kv.put("last", "v", ttl=3)
            await until(lambda: "last" in mirror)
            await client.kv.put("own", "v", ttl=3)
            end = time.time() + 3
            await node.stop()
            await asyncio.sleep(end - time.time() + 0.01)
            assert (sorted(mirror), len(mirror), mirror.get("own")) == (["permanent", "renewed"], 2, None)
        async with client.kv.mirror(cache_file=cache, wait=0) as cached:
            assert sorted(cached) == ["permanent", "renewed"]
