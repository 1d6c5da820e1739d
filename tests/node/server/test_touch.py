"""A touch extends a key's life and never brings it back. Roots outlast a restart, and order histories and mirrors."""

import sqlite3
from contextlib import closing

import pytest

from gossip_grpc import AsyncClient, InvalidArgumentError, Node
from gossip_grpc.client import Dot, Item, KeyValueEvent, KeyValueEventKind
from gossip_grpc.client.streaming.mirror_contents import AcknowledgedWrite, MirrorContents
from gossip_grpc.core.model.promise import Group, Promise
from gossip_grpc.core.model.records import Kind, Lineage, Origin, Record, make_record
from gossip_grpc.errors import ConfigError
from gossip_grpc.gen.gossip.v1 import kv_pb2
from gossip_grpc.node.storage.promises import add_promise, read_promise, write_held_records
from gossip_grpc.node.storage.schema import Head
from tests.node.storage.test_storage import memory
from tests.support.nodes import agree, cluster, config, servicers, take


def deliver_unseen_write(node, key, value, after):
    """Merge a write that another node made just after an entry, and so before that entry's successors."""
    record = Record(Kind.REGISTER, key, Origin("z", 1), 1, after.clock + 1, value)
    node.driver.write(lambda now: node.engine.writes.publish_records([record], now))


async def test_a_touch_extends_a_key_at_any_node_and_says_whether_it_exists():
    async with cluster(2) as (a, b), AsyncClient(b.client_address) as client:
        await a.kv.put("session", "ann", ttl=60)
        await a.kv.put("plain", "v")
        await agree(a, b)
        touched = await client.kv.touch("session", 3_600)
        await agree(a, b)
        entry = await a.kv.get("session")
        assert (bool(touched), entry.value, entry.expires_at) == (True, "ann", pytest.approx(touched.expires_at))
        assert (await client.kv.touch("session", 1)).expires_at == touched.expires_at
        assert (await client.kv.touch("plain", 1)).expires_at is None
        deleted = await client.kv.delete("session")
        late = await client.kv.touch("session", 3_600)
        assert (bool(late), late.session.dots) == (False, deleted.session.dots)
        assert not await client.kv.touch("none", 1)
        with pytest.raises(InvalidArgumentError, match="ttl is not set"):
            await client.kv.touch("plain", None)


@pytest.mark.parametrize("call", ["get", "get_many", "linearizable", "touch", "set"])
async def test_a_call_that_finds_nothing_gives_a_session_that_covers_the_purged_delete(call):
    async with Node(config()) as node, AsyncClient(node.client_address) as client:
        await node.kv.put("key", "v")
        (delete,) = (await node.kv.delete("key")).session.dots
        assert node.driver.step(lambda now: node.engine.store.purge(now, 0.0)) == 1
        calls = {
            "get": lambda: client.kv.get("key", default=None),
            "get_many": lambda: client.kv.get_many(["key"]),
            "linearizable": lambda: client.kv.get("key", default=None, linearizable=True),
            "touch": lambda: client.kv.touch("key", 1),
            "set": lambda: client.set.remove("set", "element"),
        }
        await calls[call]()
        assert delete in client.session.complete


async def test_lineages_outlast_a_restart_and_damage_to_one_is_found(tmp_path):
    settings = config(data_dir=str(tmp_path))
    async with Node(settings) as node:
        await node.kv.put_many([Item(key, "v", ttl=600) for key in ("touched", "updated", "deleted")])
        entries = await node.kv.get_many(["touched", "updated", "deleted"])
        await node.kv.apply(conditions=entries, put=[Item("updated", "w")], delete=["deleted"])
        await node.kv.touch("touched", 3_600)
        before = [node.engine.store.get(Kind.REGISTER, key) for key in entries]
        assert all(record.lineage for record in before)
    async with Node(settings) as node:
        assert [node.engine.store.get(Kind.REGISTER, key) for key in entries] == before
    with closing(sqlite3.connect(tmp_path / "state.db")) as database, database:
        database.execute("UPDATE records SET lineage = '2' || lineage WHERE key = 'touched'")
    with pytest.raises(ConfigError, match="lineage"):
        async with Node(settings):
            pass


def test_a_voter_keeps_the_lineages_of_its_held_group():
    derived = make_record(
        Kind.REGISTER, "key", Origin("a", 2), 1, 9, "v", Lineage(5, Origin("b", 1), ordinal=7, writer="c")
    )
    promise = Promise(held=Group(9, (derived, Record(Kind.REGISTER, "new", Origin("a", 2), 2, 9, "v"))))
    with memory() as connection:
        write_held_records(connection, promise.held.records)
        assert read_promise(connection, add_promise(Head("c", "a", 1), promise)) == promise


async def test_a_history_has_no_version_for_a_touch_and_ranks_a_conditional_write_with_its_root():
    async with Node(config(history_prefixes=("*",))) as node:
        await node.kv.put("key", "first", ttl=600)
        first = await node.kv.get("key")
        for ttl in 700, 800:
            await node.kv.touch("key", ttl)
        await node.kv.apply(conditions={"key": await node.kv.get("key")}, put=[Item("key", "conditional")])
        deliver_unseen_write(node, "key", "plain", first)
        history = await node.kv.history("key")
        assert [version.value for version in history.versions] == ["plain", "conditional", "first"]


@pytest.mark.parametrize(("written", "delivered", "is_shown"), [((10, 30), (0, 20), False), ((0, 20), (10, 30), True)])
async def test_a_mirror_shows_its_own_write_only_while_it_outranks_the_delivered_one(written, delivered, is_shown):
    contents = MirrorContents()
    event = KeyValueEvent(
        KeyValueEventKind.DELETED, "key", None, None, None, delivered[1], "", "", version=delivered[0]
    )
    contents.apply_batch([event])
    contents.add_writes([AcknowledgedWrite("key", "own", Dot(Origin("a", 1), 1), written[1], 0.0, version=written[0])])
    assert (contents.get("key") == "own") is is_shown


async def test_a_watch_and_a_response_have_the_root_of_a_conditional_write():
    async with Node(config()) as node:
        await node.kv.put("key", "first")
        entry = await node.kv.get("key")
        await node.kv.put("other", "v")
        request = kv_pb2.KeyValueServiceApplyRequest(puts=[{"key": "key", "value": {"text": "w"}, "keep_expiry": True}])
        assert (await servicers(node).kv.Apply(request, None)).root_clocks == {"key": entry.clock}
        async with AsyncClient(node.client_address) as client:
            assert [event.root_clock for event in await take(client.kv.watch(""), 2)] == [entry.clock, 0]
