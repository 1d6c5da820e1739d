"""Each limit of a node: behaviour at and just above the limit, reported usage, and serving while full."""

import asyncio
import gc
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import grpc
import grpc.aio
import pytest

from gossip_grpc.client import AsyncClient, LimitUse
from gossip_grpc.core.model.limits import Limits
from gossip_grpc.core.model.records import Kind
from gossip_grpc.errors import GossipError, InvalidArgumentError, Reason, ResourceExhaustedError
from gossip_grpc.gen.gossip.v1 import kv_pb2
from gossip_grpc.node.embedding.node import Node
from gossip_grpc.node.response_budget import MAX_RESPONSE_BYTES
from gossip_grpc.process.config import Config
from tests.support.nodes import config, until


@pytest.fixture
async def node(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Node]:
    """A node with small limits."""
    small = {"max_key_bytes": 16, "max_value_bytes": 2048, "max_element_bytes": 32, "max_tags_bytes": 20}
    monkeypatch.setattr(Config, "limits", Limits(**small, max_records=5, max_watchers=2))
    async with Node(config()) as node:
        yield node


@pytest.fixture
async def client(node: Node) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(node.client_address) as client:
        yield client


Attempt = Callable[[AsyncClient, int], Awaitable[object]]

SIZES: dict[str, tuple[Attempt, int, str]] = {
    "key of put": (lambda client, size: client.kv.put("k" * size, "v"), 16, "key"),
    "key of delete": (lambda client, size: client.kv.delete("k" * size), 4096, "key"),
    "key of a counter": (lambda client, size: client.counter.add("k" * size, 1), 16, "key"),
    "key of a set": (lambda client, size: client.set.add("k" * size, "e"), 16, "key"),
    "key of a batch": (lambda client, size: client.kv.put_many({"k" * size: "v"}), 16, "entries[0].key"),
    "value": (lambda client, size: client.kv.put("k", "v" * size), 2048, "value"),
    "value of a batch": (lambda client, size: client.kv.put_many({"k": "v" * size}), 2048, "entries[0].value"),
    "element": (lambda client, size: client.set.add("k", b"e" * size), 32, "elements[0]"),
    "tags": (lambda client, size: client.set_tags({"t": "v" * (size - 1)}), 20, "tags"),
}


@pytest.mark.parametrize("name", SIZES)
async def test_a_size_at_the_limit_is_accepted_and_a_larger_one_is_rejected(client: AsyncClient, name: str) -> None:
    attempt, limit, field = SIZES[name]
    await attempt(client, limit)
    with pytest.raises(InvalidArgumentError, match=rf"at most {limit} are allowed") as caught:
        await attempt(client, limit + 1)
    assert list(caught.value.fields) == [field]


async def test_data_stored_before_a_limit_was_lowered_can_be_read_and_deleted(client: AsyncClient, node: Node) -> None:
    key, element, store = "k" * 100, "e" * 100, node.engine.store
    store.write(Kind.REGISTER, key, "v" * 5000, 0.0)
    store.write(Kind.REGISTER, "\0k", "v", 0.0)
    store.write(Kind.COUNTER_SHARE, (key, store.origin), (3, 0), 0.0)
    store.write(Kind.SET_ELEMENT, (key, element, store.origin), (store.next_sequence, False), 0.0)
    assert (await client.kv.get(key)).value == "v" * 5000
    assert [entry.key async for entry in client.kv.list(key)] == [key]
    assert (await client.kv.get("\0k")).value == "v"
    assert await client.counter.get(key) == 3
    assert await client.set.get(key) == {element}
    assert await client.kv.delete(key)
    assert await client.kv.delete("\0k")
    await client.counter.reset(key)
    assert await client.set.remove(key, element) == 1
    assert await client.counter.get(key) == 0
    assert not await client.set.get(key)
    with pytest.raises(InvalidArgumentError, match="reserved for internal keys"):
        await client.kv.get("\0service/web")


WRITES: dict[str, Callable[[AsyncClient], Awaitable[object]]] = {
    "put": lambda client: client.kv.put("new", "v"),
    "put_many": lambda client: client.kv.put_many({"k0": "v", "new": "v"}),
    "add": lambda client: client.counter.add("new", 1),
    "set add": lambda client: client.set.add("new", "e"),
}


@pytest.mark.parametrize("write", WRITES)
async def test_a_full_node_rejects_new_records_but_accepts_reads_overwrites_and_deletions(
    client: AsyncClient, write: str
) -> None:
    for number in range(4):
        await client.kv.put(f"k{number}", "v")
    await client.counter.add("c", 1)
    with pytest.raises(ResourceExhaustedError, match="holds 5 records, and max_records is 5") as caught:
        await WRITES[write](client)
    assert caught.value.reason == Reason.RECORD_LIMIT
    assert await client.counter.add("c", 1) == 2
    await client.kv.put("k0", "other")
    assert (await client.kv.get("k0")).value == "other"
    assert await client.kv.delete("k1")
    assert [entry.key async for entry in client.kv.list()] == ["k0", "k2", "k3"]
    status = await client.status()
    assert (status.records, status.tombstones) == (4, 1)
    assert status.limits["max_records"] == LimitUse(5, 5)


async def test_one_watcher_more_than_allowed_is_rejected_and_status_counts_them(client: AsyncClient) -> None:
    first, second, third = client.watch(), client.watch(), client.watch()
    await anext(first)
    assert (await client.status()).limits["max_watchers"] == LimitUse(1, 2)
    await anext(second)
    with pytest.raises(ResourceExhaustedError) as caught:
        await anext(third)
    assert caught.value.reason == Reason.WATCH_LIMIT
    await first.aclose()
    await second.aclose()


async def test_status_reports_every_limit_and_its_usage(client: AsyncClient) -> None:
    await client.kv.put("k", "v")
    await client.set_tags({"colour": "red"})
    limits = (await client.status()).limits
    assert set(limits) == set(Limits.__slots__)
    assert limits["max_records"] == LimitUse(1, 5)
    assert limits["max_tags_bytes"] == LimitUse(9, 20)
    assert limits["max_inbound_syncs"] == LimitUse(0, 16)
    assert limits["max_key_bytes"] == LimitUse(None, 16)


async def test_gossip_continues_at_a_full_node_and_loses_nothing() -> None:
    async with Node(config(node_id="a", max_records=10, gossip_interval=0.1)) as full:
        await full.kv.put_many({f"a{number}": "v" for number in range(10)})
        join = (full.peer_address,)
        async with Node(config(node_id="b", join=join, gossip_interval=0.1)) as roomy:
            await roomy.wait_ready()
            await roomy.kv.put_many({f"b{number}": "v" for number in range(30)})
            await roomy.kv.put("a0", "other")
            await until(lambda: full.engine.store.live_count == 40)
            with pytest.raises(ResourceExhaustedError):
                await full.kv.put("more", "v")
            assert (await full.status()).limits["max_records"].used == 40
            for number in range(5):
                await full.kv.delete(f"b{number}")
            await until(lambda: roomy.engine.digest()[1] == full.engine.digest()[1])
            assert roomy.engine.store.live_count == 35
            assert (await full.kv.get("a0")).value == "other"
            with pytest.raises(GossipError):
                await roomy.kv.get("b4")


async def test_a_rejected_request_leaves_nothing_in_memory() -> None:
    async with Node(config()) as node, grpc.aio.insecure_channel(node.client_address) as channel:
        await node.wait_ready()
        call: Any = channel.unary_unary("/gossip.v1.KeyValueService/Get")
        gc.collect()
        gc.disable()  # gRPC's exceptions refer to themselves, so it could take minutes until they are collected
        try:
            with pytest.raises(grpc.RpcError):
                await call(raw := bytes(3 << 20))
            held = (part for thing in gc.get_objects() for part in gc.get_referents(thing))
            assert not any(type(part) is bytes and len(part) == len(raw) and part is not raw for part in held)
        finally:
            gc.enable()


@pytest.mark.real
@pytest.mark.parametrize("is_queued", [False, True])
async def test_a_client_that_reads_no_responses_is_throttled_and_delays_no_other_client(monkeypatch, is_queued) -> None:
    if is_queued:  # each step waits for many iterations, as on a busy node
        monkeypatch.setattr("gossip_grpc.node.server.fairness.fair_queue.MAX_DIRECT_WORK", -1)
        monkeypatch.setattr("gossip_grpc.node.server.fairness.fair_queue.ACCEPT_PAUSE", 0.02)
    request = kv_pb2.KeyValueServiceGetRequest(key="large").SerializeToString()
    small_window = [("grpc.http2.bdp_probe", 0), ("grpc.http2.lookahead_bytes", 65_536)]
    async with Node(config()) as node, grpc.aio.insecure_channel(node.client_address, small_window) as channel:
        await node.wait_ready()
        await node.kv.put("large", bytes(1 << 20))
        get: Any = channel.unary_stream("/gossip.v1.KeyValueService/Get")  # as a stream, for that can be left unread
        calls, budget = [get(request) for _ in range(48)], node.running.clients.responses
        await until(lambda: 'method="KeyValueService/Get"} 48' in node.running.metrics())
        async with AsyncClient(node.client_address, token="another") as other:  # noqa: S106
            assert (await other.kv.get("large")).value == bytes(1 << 20)
        await until(lambda: not any(client.flow.waiting for client in node.running.clients.list_busiest()))
        assert MAX_RESPONSE_BYTES / 4 < budget.used <= MAX_RESPONSE_BYTES / 2
        assert all(len(answer) > 1 << 20 for answer in await asyncio.gather(*(call.read() for call in calls)))
