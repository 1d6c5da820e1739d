"""The voters confirm the pages of a linearizable listing."""

import pytest

from gossip_grpc import AsyncClient, Node
from gossip_grpc.errors import GossipError, Reason
from gossip_grpc.gen.gossip.v1 import kv_pb2
from gossip_grpc.node.server.servicers.keys import KeyValueServicer
from tests.support.nodes import cluster, config, servicers, until
from tests.support.ports import closed_port


async def list_keys(client, prefix="", **options):
    return [entry.key async for entry in client.kv.list(prefix, linearizable=True, **options)]


async def test_every_node_lists_all_pages_of_the_acknowledged_writes():
    async with cluster(3, has_voters=True) as nodes:
        await nodes[0].kv.apply(put=dict.fromkeys(["a/", "a/1", "a/2", "a/3", "b"], "v"))
        await nodes[1].kv.apply(delete=["a/2"])
        for node in nodes:
            async with AsyncClient(node.client_address) as client:
                assert await list_keys(client, "a/", page_size=2) == ["a/", "a/1", "a/3"]
                assert (len(await list_keys(client)), await list_keys(node, "c")) == (4, [])
            request = kv_pb2.KeyValueServiceListRequest(separator="/", keys_only=True, linearizable=True)
            page = await servicers(node).kv.List(request, None)
            assert ([one.key for one in page.entries], page.options_applied) == (["a/", "b"], True)


async def test_a_node_that_has_missed_a_write_lists_it(monkeypatch):
    async with cluster(3, has_voters=True) as nodes, Node(config("behind", nodes[0], voter="off")) as behind:
        await behind.wait_ready()
        await nodes[0].kv.apply(put={"key": "v"})
        monkeypatch.setattr(type(registers := behind.engine.store.registers), "read", hide_at(registers))
        assert await list_keys(behind) == ["key"]


def hide_at(hidden):
    read = type(hidden).read
    return lambda registers, key, now: None if registers is hidden else read(registers, key, now)


@pytest.mark.long
async def test_a_node_without_a_majority_lists_nothing():
    async with cluster(3, has_voters=True) as (a, b, c):
        await a.kv.apply(put={"key": "v"})
        a.driver.redirect_peers({other.peer_address: closed_port() for other in (b, c)})
        for other in b, c:
            other.driver.redirect_peers({a.peer_address: closed_port()})
        await until(lambda: not a.engine.sync_state.has_majority)
        for read in a.kv.get("key", linearizable=True, timeout=2), list_keys(a, timeout=2):
            with pytest.raises(GossipError):
                await read
        assert [entry.key async for entry in a.kv.list()] == ["key"]


async def test_a_caller_gets_only_the_parts_that_it_may_read(monkeypatch):
    async with cluster(3, has_voters=True) as nodes:
        await nodes[0].kv.apply(put=dict.fromkeys("abc", "v"))
        for node in nodes:
            with monkeypatch.context() as patch:
                patch.setattr(node.running.guard, "find_readable", lambda *_: ("a", "c"))
                assert await list_keys(node) == ["a", "c"]


async def test_it_fails_where_nothing_could_confirm_it(monkeypatch):
    async with cluster(1, has_voters=True, conditional_prefixes=("own/",)) as (node,):
        assert await list_keys(node, "own/") == []
        with pytest.raises(GossipError) as raised:
            await list_keys(node)
        assert raised.value.reason == Reason.NO_VOTERS

    async def ignore_the_field(*_):
        return kv_pb2.KeyValueServiceListResponse()

    monkeypatch.setattr(KeyValueServicer, "List", ignore_the_field)
    async with cluster(1) as (node,):
        with pytest.raises(GossipError, match="upgrade it"):
            await list_keys(node)
