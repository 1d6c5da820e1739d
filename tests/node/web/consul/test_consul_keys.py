"""Keys through Consul's API."""

import asyncio
from typing import Any

import pytest

from gossip_grpc import Node
from gossip_grpc.gen.gossip.v1 import kv_pb2
from gossip_grpc.node.web.consul import requests
from tests.node.copies.test_copies import cut_off, heal
from tests.node.web.consul.calls import block, get, put, send, wait_for
from tests.support.nodes import agree, cluster, until


async def test_a_key_keeps_its_bytes_and_flags_and_is_a_native_key(node: Node) -> None:
    assert await put(node, "kv/a%20b/%C3%A9?flags=18446744073709551615", b"\xff\x00") is True
    reply = await get(node, "kv/a%20b/%C3%A9")
    indexes = {"LockIndex": 0, "CreateIndex": reply.version, "ModifyIndex": reply.version}
    assert reply.document == [{"Key": "a b/é", "Value": "/wA=", "Flags": 2**64 - 1, **indexes}]
    assert reply.version < 2**53
    await put(node, "kv/page", b"<script>")
    assert (await node.kv.get("page")).value == "<script>"
    raw = await get(node, "kv/page?raw")
    assert (raw.body, raw.headers["x-content-type-options"]) == (b"<script>", "nosniff")
    await put(node, "kv/empty")
    assert (await get(node, "kv/empty")).document[0]["Value"] is None


@pytest.mark.parametrize("path", ["kv/a", "kv/a?recurse", "kv/a?keys&stale"])
async def test_an_absent_key_has_an_index_too(node: Node, path: str) -> None:
    reply = await get(node, path)
    assert (reply.status, reply.body, reply.headers["x-consul-knownleader"]) == (404, b"", "true")
    assert (reply.version > 0, reply.headers["x-consul-lastcontact"]) == (True, "0")


async def test_a_prefix_is_listed_over_several_pages_and_deleted(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests, "MAX_PAGE", 2)
    assert (await get(node, "kv/?keys")).document == []
    for key in ("a/1", "a/b/2", "a/b/3", "c"):
        await put(node, f"kv/{key}", b"v" * 3000)
    assert [one["Key"] for one in (await get(node, "kv/a/?recurse")).document] == ["a/1", "a/b/2", "a/b/3"]
    assert (await get(node, "kv/a/?keys&separator=/")).document == ["a/1", "a/b/"]
    monkeypatch.setattr(requests, "MAX_LISTING_BYTES", 10_000)
    assert (await get(node, "kv/?recurse")).status == 413
    assert (await send(node, "DELETE", "kv/a/?recurse")).document is True
    assert (await get(node, "kv/?keys")).document == ["c"]
    assert node.running.clients.responses.used == 0


async def test_a_prefix_of_any_size_is_deleted(node: Node) -> None:
    await node.kv.put_many({f"a/{number}": "v" for number in range(250)} | {"b": "v"})
    assert (await send(node, "DELETE", "kv/a/?recurse")).document is True
    assert (await get(node, "kv/?keys")).document == ["b"]


@pytest.mark.parametrize("path", ["kv/a/1", "kv/a/?recurse"])
async def test_a_delete_removes_a_put_that_only_the_called_node_has(path: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async with cluster(3, has_voters=True) as nodes:
        for node in nodes:
            with monkeypatch.context() as patch:
                patch.setattr(node.engine.broadcast, "push_records", lambda *_: None)
                await node.kv.put("a/1", "valid")
            assert (await send(node, "DELETE", path)).document is True
            await agree(*nodes)
            assert (await get(node, "kv/a/1")).status == 404


async def test_cas_needs_the_current_index(node: Node) -> None:
    assert [await put(node, "kv/a?cas=0", value) for value in (b"1", b"2")] == [True, False]
    first = (await get(node, "kv/a")).version
    assert [await put(node, f"kv/a?cas={first}", value) for value in (b"3", b"4")] == [True, False]
    for outdated in (0, first):
        assert (await send(node, "DELETE", f"kv/a?cas={outdated}")).document is False
    last = await get(node, "kv/a?raw")
    assert (last.body, (await send(node, "DELETE", f"kv/a?cas={last.version}")).document) == (b"3", True)
    assert await put(node, f"kv/a?cas={last.version}", b"5") is False


async def test_concurrent_increments_at_several_nodes_lose_none() -> None:
    async def increment(node: Node) -> None:
        while True:
            last = await get(node, "kv/count?raw")
            if await put(node, f"kv/count?cas={last.version}", last.document + 1):
                return

    async with cluster(3, has_voters=True) as nodes:
        await put(nodes[0], "kv/count", 0)
        await asyncio.gather(*map(increment, nodes * 2))
        assert (await get(nodes[2], "kv/count?raw")).document == 6


@pytest.mark.parametrize("path", ["kv/a?", "kv/a?stale&", "kv/a?recurse&"])
async def test_a_query_follows_a_key_through_its_life(node: Node, path: str) -> None:
    last = await get(node, path)
    for method, value, status in (("PUT", b"1", 200), ("PUT", b"2", 200), ("DELETE", b"", 404)):
        waiting = await block(node, path, last)
        await put(node, "kv/other", b"v")
        await send(node, method, "kv/a", value)
        reply = await waiting
        assert (reply.status, reply.version > last.version) == (status, True)
        last = reply


async def test_a_query_gets_a_plain_write_that_reaches_the_deciding_member_later(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    waiting = await block(node, "kv/a?raw&", await get(node, "kv/a"))
    call, outdated = requests.ConsulRequest.call, [kv_pb2.KeyValueServiceGetManyResponse()] * 3

    async def call_lagging_member(self: requests.ConsulRequest, method: str, request: Any) -> Any:
        return outdated.pop() if request.linearizable and outdated else await call(self, method, request)

    monkeypatch.setattr(requests.ConsulRequest, "call", call_lagging_member)
    await node.kv.put("a", "new")
    assert ((await waiting).body, outdated) == (b"new", [])


async def test_a_minority_serves_only_stale_reads_and_its_query_continues_after_the_partition() -> None:
    async with cluster(3, has_voters=True) as (one, other, alone):
        await put(alone, "kv/a", b"old")
        await cut_off(alone, one, other)
        await until(lambda: not alone.engine.sync_state.has_majority)
        await wait_for(one, "kv/a")
        await put(one, "kv/a", b"new")
        for method, path in (("GET", "kv/a"), ("GET", "kv/?recurse"), ("PUT", "kv/b"), ("DELETE", "kv/a")):
            assert (await send(alone, method, path)).status == 500
        stale = await get(alone, "kv/a?raw&stale")
        assert (stale.body, stale.headers["x-consul-knownleader"]) == (b"old", "false")
        assert int(stale.headers["x-consul-lastcontact"]) > 0
        waiting = await block(alone, "kv/a?raw&stale&", stale)
        heal(one, other, alone)
        assert (await waiting).body == b"new"


@pytest.mark.parametrize("method", ["GET", "PUT", "DELETE"])
async def test_keys_are_not_served_with_a_clock_that_gives_concurrent_writes_one_index(method):
    async with cluster(1, clock="logical") as [node]:
        reply = await send(node, method, "kv/key")
        assert (reply.status, b"clock = logical" in reply.body) == (501, True)
