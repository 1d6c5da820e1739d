"""A listing continues only at a node that knows what the node of its first page knew."""

import asyncio
from dataclasses import replace
from functools import partial

import grpc.aio
import pytest
from google.protobuf.message_factory import GetMessageClass

from gossip_grpc import Node
from gossip_grpc.client import Check
from gossip_grpc.client.operations.locks import acquire_lock
from gossip_grpc.core.liveness.sync_state import SyncStatus
from gossip_grpc.core.members.directory import PeerDirectory
from gossip_grpc.gen.gossip.v1 import lock_pb2
from gossip_grpc.node.calls import page_tokens
from gossip_grpc.node.server.transport.listeners import CLIENT_SERVICES
from tests.cli.test_unsynced_node import without_seeds
from tests.node.calls import test_sessions
from tests.support.nodes import agree, cluster, config, until
from tests.support.processes import DEADLINE

PAGED = {
    f"{service.name}/{method.name}": method
    for service in CLIENT_SERVICES
    for method in service.methods
    if "page_token" in method.input_type.fields_by_name
}
"""Taken from the schema, so that a new method is tested too."""

YEAR = 31_536_000
FIELDS = {
    "CounterService/ListWindow": {"window": {"seconds": YEAR}},
    "SetService/Get": {"key": "a"},
    "HistoryService/Get": {"key": "a", "all_nodes": True},
    "HistoryService/ListChanges": {"all_nodes": True},
}
KEYS = "KeyValueService/List"


async def read_page(node, name, token="", **fields):
    method = PAGED[name]
    request = GetMessageClass(method.input_type)(page_size=1, page_token=token, **FIELDS.get(name, {}), **fields)
    async with grpc.aio.insecure_channel(node.client_address) as channel:
        parse = GetMessageClass(method.output_type).FromString
        return await channel.unary_unary(f"/gossip.v1.{name}", type(request).SerializeToString, parse)(
            request, timeout=DEADLINE
        )


async def assert_rejected(node, name, token, **fields):
    with pytest.raises(grpc.aio.AioRpcError, match="the listing could end early") as raised:
        await read_page(node, name, token, **fields)
    assert raised.value.code() is grpc.StatusCode.UNAVAILABLE
    assert raised.value.trailing_metadata()["gossip-reason"] == "NOT_READY"


async def write_everything(node):
    for name in "abc":
        await node.kv.put(name, "v")
        await node.kv.put("a", name)
        await node.counter.add(name, 1)
        await node.counter.add(name, 1, window=YEAR)
        await node.set.add(name, "x", "y")
        await node.renew(name, 80, ttl=600)
        await node.start_maintenance(name, 81, reason="why")
        await node.register_machine_check(Check(id=name, heartbeat=600))


@pytest.mark.parametrize("name", PAGED)
async def test_a_listing_continues_at_a_peer_but_not_at_an_empty_node(name) -> None:
    site = cluster(2, has_voters=True, history_prefixes="*")
    async with site as (a, b), Node(config("empty", history_prefixes="*")) as empty:
        await write_everything(a)
        for lock in "ab":
            request = partial(lock_pb2.LockServiceLockRequest, name=lock, holder="a", ttl={"seconds": 60})
            await a.run(acquire_lock(request, 30))
        await agree(a, b)
        await b.kv.put_many(dict.fromkeys("bc", "displaces a write of a"))
        await agree(a, b)
        token = (await read_page(a, name)).next_page_token
        assert token
        await read_page(b, name, token)
        await assert_rejected(empty, name, token)


@pytest.mark.parametrize("options", [{}, {"reverse": True}])
async def test_a_node_that_has_missed_later_keys_rejects_every_later_page(tmp_path, options) -> None:
    async with Node(config("a")) as a:
        async with Node(config("b", a, data_dir=str(tmp_path))) as b:
            await a.kv.put_many(dict.fromkeys("abyz", "v"))
            await agree(a, b)
        await a.kv.put("missed", "v")
        first = (await read_page(a, KEYS, **options)).next_page_token
        second = (await read_page(a, KEYS, first, **options)).next_page_token
    async with Node(config("b", data_dir=str(tmp_path))) as b:
        await assert_rejected(b, KEYS, first, **options)
        await assert_rejected(b, KEYS, second, **options)


NARROWED = {
    KEYS: ({"prefix": "p/"}, lambda node, key: node.kv.put(key, "v")),
    "CounterService/List": ({"prefix": "p/"}, lambda node, key: node.counter.add(key, 1)),
    "SetService/List": ({"prefix": "p/"}, lambda node, key: node.set.add(key, "x")),
    "SetService/Get": ({}, lambda node, key: node.set.add("a" if key.startswith("p/") else key, key)),
    "DiscoveryService/List": (
        {"service": "p"},
        lambda node, key: node.renew(key.partition("/")[0], ord(key[-1]), ttl=600),
    ),
}


@pytest.mark.parametrize("name", NARROWED)
async def test_a_listing_needs_the_writes_of_its_own_data_only(tmp_path, name) -> None:
    fields, write = NARROWED[name]
    async with Node(config("a")) as a:
        async with Node(config("b", a, data_dir=str(tmp_path))) as b:
            for key in ("p/1", "p/2"):
                await write(a, key)
            await agree(a, b)
        await write(a, "other")
        await a.event.publish("p/topic", "v")
        await a.counter.add("p/window", 1, window=YEAR)
        unrelated = (await read_page(a, name, **fields)).next_page_token
        await write(a, "p/3")
        await write(a, "another")
        related = (await read_page(a, name, **fields)).next_page_token
    assert unrelated
    async with Node(config("b", data_dir=str(tmp_path))) as b, Node(config("c", b)) as c:
        await agree(b, c)  # services are listed only after a sync
        await read_page(b, name, unrelated, **fields)
        await assert_rejected(b, name, related, **fields)


@pytest.fixture
async def lagging(monkeypatch):
    """Three nodes, and the token of a first page at node 0, whose last two writes have reached no other node."""
    monkeypatch.setattr(PeerDirectory, "neighbours", lambda _: ())
    async with test_sessions.cluster(3) as c:
        await c.first.kv.put_many(dict.fromkeys("abc", "v"))
        await test_sessions.compare(*c.nodes[:2])
        await until(lambda: c.nodes[1].engine.store.registers.get("c"))
        fetches, start_round = [], c.nodes[1].engine.scheduler.start_round

        def call_only_node_2(peer, now, fetch):
            fetches.append(peer.node_id)
            return start_round(peer, now, fetch=fetch) if peer.node_id == c.nodes[2].config.node_id else None

        monkeypatch.setattr(c.nodes[1].engine.scheduler, "start_round", call_only_node_2)
        await c.first.kv.put_many(dict.fromkeys("cd", "lost"))
        yield c, (await read_page(c.nodes[0], KEYS)).next_page_token, fetches


async def test_a_listing_waits_for_a_crash_to_show_and_then_continues_without_its_last_writes(
    lagging, caplog, monkeypatch
) -> None:
    c, token, fetches = lagging
    monkeypatch.setattr(page_tokens, "CATCH_UP_ATTEMPTS", 1_000)
    reading = asyncio.create_task(read_page(c.nodes[1], KEYS, token))
    await until(lambda: len(fetches) > 4 or reading.done())
    assert not reading.done()
    await test_sessions.kill(c, 0, seen_by=1)
    second = await reading
    assert "a listing continues without the last writes of a member" in caplog.text
    fetches.clear()
    third = await read_page(c.nodes[1], KEYS, second.next_page_token)
    assert ([entry.key for entry in (*second.entries, *third.entries)], third.next_page_token) == (["b", "c"], "")
    assert not fetches, "only one page waits"


@pytest.mark.parametrize(("seconds", "continues"), [(0, True), (3600, False)])
async def test_a_node_without_a_majority_continues_only_if_it_had_one_at_the_first_page(
    lagging, monkeypatch, seconds, continues
) -> None:
    c, token, _ = lagging
    await test_sessions.kill(c, 0, seen_by=1)
    node = c.nodes[1]
    state = replace(node.engine.sync_state, status=SyncStatus.MINORITY, since=node.driver.now() - seconds)
    monkeypatch.setattr(type(node.engine), "sync_state", state)
    await (read_page if continues else assert_rejected)(node, KEYS, token)


async def test_a_listing_fails_without_many_writes_of_a_crashed_node(lagging, monkeypatch) -> None:
    c, token, _ = lagging
    monkeypatch.setattr(page_tokens, "MAX_LOST_WRITES", 1)
    await test_sessions.kill(c, 0, seen_by=1)
    await assert_rejected(c.nodes[1], KEYS, token)


async def test_a_listing_does_not_wait_until_a_hung_writer_is_suspected(lagging, monkeypatch) -> None:
    c, token, _ = lagging
    await read_page(c.nodes[1], KEYS, token)


async def test_a_listing_does_not_continue_at_a_node_that_is_cut_off_but_still_in_sync(lagging, monkeypatch) -> None:
    c, token, _ = lagging
    test_sessions.mute(c.nodes[1], monkeypatch)
    await assert_rejected(c.nodes[1], KEYS, token)


async def test_a_listing_gets_the_last_writes_of_a_hung_writer_from_another_member(lagging) -> None:
    c, token, _ = lagging
    await test_sessions.compare(c.nodes[2], c.nodes[0])
    await read_page(c.nodes[1], KEYS, token)
    assert (await c.nodes[1].kv.get("d")).value == "lost"


async def test_writes_before_the_examined_ones_are_required(node: Node, monkeypatch) -> None:
    monkeypatch.setattr(page_tokens, "MAX_SKIPPED_RECORDS", 2)
    await node.kv.put_many(dict.fromkeys(["p/1", "p/2", *"vwxyz"], "v"))
    token = (await read_page(node, KEYS, prefix="p/")).next_page_token
    async with Node(config("empty")) as empty:
        await assert_rejected(empty, KEYS, token, prefix="p/")


async def test_a_listing_outlives_a_restart_and_needs_no_write_after_its_first_page(tmp_path) -> None:
    async with Node(config("a")) as a:
        async with Node(config("b", a, data_dir=str(tmp_path))) as b:
            await a.kv.put_many(dict.fromkeys("abc", "v"))
            await agree(a, b)
            await b.event.publish("not-stored", "v")
            await agree(a, b)
            token = (await read_page(b, KEYS)).next_page_token
        await a.kv.put("later", "v")
        token = (await read_page(a, KEYS, token)).next_page_token
    async with Node(config("b", data_dir=str(tmp_path))) as b:
        assert [entry.key for entry in (await read_page(b, KEYS, token)).entries] == ["c"]


async def test_a_cached_page_gets_the_token_of_its_own_listing(node: Node) -> None:
    await node.kv.put_many(dict.fromkeys("abc", "v"))
    earlier = await read_page(node, KEYS)
    await node.kv.put("z", "v")
    later = await read_page(node, KEYS)
    assert later.entries == earlier.entries
    assert later.next_page_token != earlier.next_page_token


async def test_a_token_that_cannot_name_all_writers_needs_a_node_that_has_synced(node: Node, monkeypatch) -> None:
    monkeypatch.setattr(page_tokens, "MAX_ORIGINS", 0)
    async with without_seeds() as alone:
        await alone.wait_ready()
        for each in (node, alone):
            await each.kv.put_many(dict.fromkeys("ab", "v"))
            await read_page(each, KEYS, (await read_page(each, KEYS)).next_page_token)
        await assert_rejected(alone, KEYS, (await read_page(node, KEYS)).next_page_token)
