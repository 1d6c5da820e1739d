"""Consul's keys at a node whose disk is full, and after another site has closed."""

import sqlite3
from contextlib import AsyncExitStack, suppress

import pytest

from gossip_grpc import GossipError, Node
from gossip_grpc.node.storage import schema
from tests.node.web.consul.calls import get, put
from tests.support.nodes import agree, config, settle, until


@pytest.mark.parametrize("name", ["a", "c"], ids=["deciding member", "other voter"])
async def test_a_node_with_a_full_disk_serves_every_read_of_keys(tmp_path, monkeypatch, name):
    write_head = schema.write_head

    def write_unless_full(connection, head):
        if str(tmp_path / name) in connection.execute("PRAGMA database_list").fetchone()[2]:
            raise sqlite3.OperationalError("database or disk is full")
        write_head(connection, head)

    nodes = {}
    async with AsyncExitStack() as stack:
        for one in "abc":
            settings = config(one, *nodes.values(), data_dir=str(tmp_path / one), initial_voters=tuple("abc"))
            nodes[one] = await stack.enter_async_context(Node(settings))
        await settle(*nodes.values())
        await until(lambda: all(node.engine.conditions.rules.has_vote() for node in nodes.values()))
        full = nodes[name]
        session = (await put(full, "session/create", {}))["ID"]
        assert await put(full, f"kv/app/leader?acquire={session}", b"v")
        with monkeypatch.context() as patches:
            patches.setattr(schema, "write_head", write_unless_full)
            with suppress(GossipError):
                await full.kv.put("other", "v")
            await until(lambda: full.running.disk.problem)
            for path in "kv/app/leader", "kv/app/?recurse", "kv/app/?keys", f"session/info/{session}":
                assert len((await get(full, path)).document) == 1, path
            assert (await put(full, "txn", [{"KV": {"Verb": "get-tree", "Key": "app/"}}]))["Results"]
            assert (await full.kv.get("app/leader", linearizable=True)).value


@pytest.mark.parametrize("has_disk", [False, True], ids=["left", "forgotten"])
async def test_no_session_of_a_closed_site_holds_a_key(tmp_path, has_disk):
    def site(name, *join, **settings):
        voting = {"initial_voters": (name,), "conditional_prefixes": (f"{name}/",)}
        return Node(config(name, *join, profile="wan", zone=name, **voting, **settings))

    async with site("office") as office:
        async with site("shop", office, data_dir=str(tmp_path) if has_disk else "") as shop:
            await until(lambda: shop.engine.conditions.rules.voters.clock)
            session = (await put(shop, "session/create", {}))["ID"]
            assert await put(shop, f"kv/shop/leader?acquire={session}", b"till")
            await agree(office, shop)
            held = await get(office, "kv/shop/leader?stale")
            assert held.document[0]["Session"] == session
        await until(lambda: office.engine.membership.status("shop") == "LEFT")
        if has_disk:
            assert "Session" in (await get(office, "kv/shop/leader?stale")).document[0]  # the shop may return
            await office.forget("shop")
        await until(lambda: not office.engine.conditions.keys.is_claimed("shop/leader"))
        for path in "kv/shop/leader?stale", "kv/shop/?recurse&stale":
            assert "Session" not in (await get(office, path)).document[0]
