"""The history of keys, as clients see it: versions, displaced writes, the journals of several nodes, and failures."""

import asyncio
import re
import sqlite3
import time
from contextlib import closing

import grpc
import pytest

from gossip_grpc import AsyncClient, BlockingNode, Client, GossipError, InvalidArgumentError, Node
from gossip_grpc.client import Author, MemberNotFoundError, PermissionDeniedError
from gossip_grpc.client.operations import history as operations
from gossip_grpc.gen.gossip.v1 import history_pb2, history_pb2_grpc
from gossip_grpc.node.history import recorder
from gossip_grpc.node.server.transport.listeners import Servers
from gossip_grpc.process.security.access import token_hash
from tests.support.nodes import agree, cluster, config, until
from tests.support.timing import mark_time

KEPT = {"history_prefixes": "users/", "profile": "local"}


def summary(history):
    return [(version.value, version.state) for version in history]


def metric(node, name):
    return float(re.search(rf"^gossip_history_{name} (.+)$", node.running.metrics(), re.MULTILINE)[1])


async def heal(one, other):
    """Join two nodes that have been writing without knowing each other."""
    await one.join(other.peer_address)
    await agree(one, other)


async def test_a_history_has_each_value_with_its_time_node_and_client_and_one_can_be_restored():
    async with Node(config(**KEPT)) as node, AsyncClient(node.client_address, client_name="crm") as client:
        begun = time.time()
        await client.kv.put("users/7", "one")
        await client.kv.put_many({"users/7": b"\x00two"})
        await node.kv.put("users/7", {"n": 3})
        await client.kv.delete("users/7")
        history = await client.kv.history("users/7")
        assert summary(history) == [
            (None, "current"),
            ('{"n": 3}', "deleted"),
            (b"\x00two", "replaced"),
            ("one", "replaced"),
        ]
        crm = Author("", "crm", "127.0.0.1")
        assert [version.author for version in history] == [crm, None, crm, crm]
        assert [version.replaced_by for version in history] == [None, *(each.dot for each in history.versions[:-1])]
        assert all(version.node_id == "a" and begun - 1 < version.written_at < time.time() + 1 for version in history)
        assert ([source.node_id for source in history.sources], history.is_complete) == (["a"], True)
        assert history[1].json() == {"n": 3}

        await client.kv.restore(history[2])
        assert (await node.kv.get("users/7")).value == b"\x00two"
        assert (await node.kv.restore(history[0])).dots
        assert await node.kv.get("users/7", default=None) is None
        assert len(await node.kv.history("users/7")) == 6
        assert not await node.kv.history("users/8")


def test_the_blocking_callers_read_and_restore_a_history():
    with BlockingNode(config(**KEPT)) as node, Client(node.client_address) as client:
        node.wait_ready()
        for caller in node, client:
            caller.kv.put("users/7", "right")
            caller.kv.put("users/7", "wrong")
            caller.kv.restore(caller.kv.history("users/7")[1])
            assert (caller.kv.get("users/7").value, len(caller.kv.displaced())) == ("right", 0)


async def test_only_the_named_prefixes_have_a_history_and_bad_arguments_are_rejected():
    async with Node(config()) as plain, Node(config(**KEPT)) as node:
        assert plain.engine.store.registers.on_replaced is None
        for call in plain.kv.history("users/7"), plain.kv.displaced(), node.kv.history("k"), node.kv.displaced("k"):
            with pytest.raises(GossipError, match=r"a keeps no history.*history_prefixes") as caught:
                await call
            assert caught.value.reason == "NO_HISTORY"
        with pytest.raises(MemberNotFoundError):
            await node.kv.history("users/7", node_id="nobody")
        for call in (
            node.kv.history(""),
            node.kv.history("users/7", node_id="a", all_nodes=True),
            node.kv.displaced(since=-1),
            node.kv.changes(limit=0),
            node.kv.restore("users/7"),
        ):
            with pytest.raises(InvalidArgumentError):
                await call


async def test_an_expired_value_is_in_the_history_once_and_is_not_displaced():
    async with Node(config(**KEPT)) as node:
        await node.kv.put("users/7", "brief", ttl=0.01)
        await until(lambda: node.engine.store.records_by(node.engine.store.origin)[-1].is_released)
        await node.kv.put("users/7", "lasting")
        assert summary(await node.kv.history("users/7")) == [("lasting", "current"), ("brief", "expired")]
        assert not await node.kv.displaced()


async def test_all_of_thousands_of_lost_writes_are_listed_at_their_node_after_its_restart(tmp_path):
    keys = [f"users/{number:04}" for number in range(2_500)]
    stored = config("branch", data_dir=str(tmp_path), **KEPT)
    async with Node(config("office", **KEPT)) as office:
        async with Node(stored) as branch:
            await branch.kv.put_many({"users/gone": "x", "users/same": "x", **dict.fromkeys(keys, "branch")})
            await branch.kv.delete("users/gone")
        await asyncio.sleep(0.01)  # a burst of writes can push their clock ahead of the time
        await office.kv.put_many({"users/gone": "back", "users/same": "x", **dict.fromkeys(keys[1:], "office")})
        await office.kv.delete(keys[0])
        async with Node(stored) as branch:
            await heal(branch, office)
            lost = await branch.kv.displaced()
            assert [(version.key, version.value) for version in lost] == [
                *((key, "branch") for key in keys),
                ("users/gone", None),
            ]
            assert (lost[0].state, lost[1].state, lost[-1].is_delete) == ("deleted", "replaced", True)
            assert {version.replaced_by.origin.node_id for version in lost} == {"office"}
            assert lost.is_complete
            assert [metric(node, "displaced_writes_total") for node in (branch, office)] == [len(lost), 0]
            assert metric(branch, "used_bytes") > 100 * len(lost)
            assert not await office.kv.displaced()
            assert await office.kv.displaced(node_id="branch") == lost

            few = await branch.kv.displaced("users/001", values=False)
            assert [(version.key, version.value) for version in few] == [(key, None) for key in keys[10:20]]
            with pytest.raises(InvalidArgumentError, match="values=True"):
                await branch.kv.restore(few[0])
            assert not await branch.kv.displaced(since=time.time() + 1)


@pytest.mark.long
async def test_a_write_whose_tombstone_was_purged_during_an_absence_is_displaced(tmp_path):
    async with Node(config("office", tombstone_retention=1, **KEPT)) as office:
        stored = config("branch", office, data_dir=str(tmp_path), **KEPT)
        async with Node(stored) as branch:
            await branch.wait_ready()
            await office.reach(await branch.kv.put("users/7", "branch"))
        await office.kv.delete("users/7")
        await until(lambda: not office.engine.store.tombstone_count)
        assert summary(await office.kv.history("users/7")) == [(None, "expired"), ("branch", "deleted")]
        async with Node(stored) as branch:
            await agree(branch, office)
            (lost,) = await branch.kv.displaced()
            assert (lost.value, lost.state, lost.replaced_by) == ("branch", "deleted", None)


async def test_the_journals_of_all_nodes_are_merged_and_a_listing_continues_at_any_node():
    async with Node(config("a", **KEPT)) as a, Node(config("b", **KEPT)) as b, Node(config("c", a)) as c:
        for node, value in (a, "1"), (b, "2"), (a, "3"), (b, "4"), (a, "5"):
            async with AsyncClient(node.client_address, client_name=f"crm-{value}") as client:
                await client.kv.put("users/7", value)
        await heal(a, b)
        await agree(a, b, c)
        merged = await c.kv.history("users/7", all_nodes=True)
        assert [(version.value, version.author.name) for version in merged] == [(n, f"crm-{n}") for n in "54321"]
        assert [(source.node_id, source.is_off) for source in merged.sources] == [("a", 0), ("b", 0), ("c", 1)]
        assert not merged.is_complete

        async def read_pages(nodes, **fields):
            request, values = history_pb2.HistoryServiceGetRequest(key="users/7", page_size=1, **fields), ""
            for node in nodes * 5:
                async with grpc.aio.insecure_channel(node.client_address) as channel:
                    page = await history_pb2_grpc.HistoryServiceStub(channel).Get(request)
                values += "".join(version.value.text for version in page.versions)
                request.page_token = page.next_page_token
                if not request.page_token:
                    return values
            return None

        assert await read_pages([a, b, c], all_nodes=True) == "54321"
        assert await read_pages([b, a, c]) == "542"


async def test_the_changes_of_a_prefix_are_complete_for_every_page_size(monkeypatch):
    monkeypatch.setattr(recorder, "MAX_SCANNED_KEYS", 3)
    async with cluster(2, **KEPT) as (one, other), AsyncClient(one.client_address, client_name="crm") as client:
        await one.kv.put_many({f"users/{number:02}": "old" for number in range(20)})
        await one.kv.put("users/03", "older change")
        await agree(one, other)
        since = await mark_time()
        await client.kv.delete("users/01")
        await one.kv.put_many({"users/10": "new", "users/15a": "created", "users/15b": "created", "no history": "x"})
        await agree(one, other)
        changes = await other.kv.changes(since=since, all_nodes=True)
        assert [(each.key[6:], each.value, each.state) for each in changes] == [
            ("01", None, "current"),
            ("01", "old", "deleted"),
            ("10", "new", "current"),
            ("10", "old", "replaced"),
            ("15a", "created", "current"),
            ("15b", "created", "current"),
        ]
        assert (changes[0].author.name, changes.is_complete, changes.has_more) == ("crm", True, False)
        assert {each.value for each in await other.kv.changes("users/1", since=since, values=False)} == {None}
        for size in 1, 2, 4:
            monkeypatch.setattr(operations, "_PAGE_SIZE", size)
            assert await other.kv.changes(since=since, all_nodes=True) == changes
            few = await other.kv.changes(since=since, all_nodes=True, limit=3)
            assert (few.versions, few.has_more) == (changes.versions[:3], True)


async def test_a_losing_write_that_arrives_late_is_kept_at_the_winners_node_too():
    async with Node(config("branch")) as branch, Node(config("office", **KEPT)) as office:
        await branch.kv.put("users/7", "lost")
        await office.kv.put("users/7", "won")
        office.driver.step(lambda now: office.engine.store.merge(branch.engine.store.records(), now))
        assert summary(await office.kv.history("users/7")) == [("won", "current"), ("lost", "replaced")]


async def test_a_member_that_cannot_be_read_is_named():
    async with cluster(2, **KEPT) as (staying, leaving):
        await staying.kv.put("users/7", "one")
        await leaving.stop()
        assert (await staying.kv.history("users/7", all_nodes=True)).is_complete
        (source,) = (await staying.kv.history("users/7", node_id="n1")).sources
        assert (source.node_id, source.problem) == ("n1", "has left")


async def test_a_history_is_incomplete_while_a_stopped_member_has_its_journal(tmp_path):
    async with Node(config(**KEPT)) as staying:
        async with Node(config("b", staying, data_dir=str(tmp_path), **KEPT)) as stopping:
            await staying.kv.put("users/7", "one")
            await agree(staying, stopping)
        await until(lambda: staying.engine.membership.stopped)
        history = await staying.kv.history("users/7", all_nodes=True)
        assert not history.is_complete
        assert {source.node_id: source.problem for source in history.sources}["b"] == "is stopped"


async def test_a_history_obeys_the_access_file_and_names_the_token(tmp_path):
    access = tmp_path / "access.toml"
    access.write_text(
        f'[[client]]\nname = "alice"\ntoken_sha256 = "{token_hash("secret")}"\nrole = "write"\nkv = ["users/a/"]\n'
    )
    async with (
        Node(config(access_file=str(access), **KEPT)) as node,
        Node(config("b", **KEPT)) as other,
        AsyncClient(node.client_address, token="secret") as client,  # noqa: S106  a test's own
    ):
        await client.kv.put("users/a/1", "mine")
        await node.kv.put("users/b/1", "private")
        await other.kv.put_many({"users/a/1": "new", "users/b/1": "new"})
        await heal(node, other)
        assert [(each.value, each.author.credential) for each in await client.kv.displaced()] == [("mine", "alice")]
        for call in client.kv.history("users/b/1", all_nodes=True), client.kv.displaced("users/b/"):
            with pytest.raises(PermissionDeniedError):
                await call


async def test_a_failing_journal_fails_no_write_and_loses_nothing_that_it_could_queue(tmp_path):
    (tmp_path / "history.db").mkdir()
    async with Node(config(data_dir=str(tmp_path), **KEPT)) as node:
        await node.kv.put("users/7", "one")
        await node.kv.put("users/7", "two")
        history = await node.kv.history("users/7")
        assert "cannot read its journal" in history.sources[0].problem
        assert metric(node, "failing") == 1
        assert metric(node, "pending_bytes") > 0
        (tmp_path / "history.db").rmdir()
        async with asyncio.timeout(30):
            while not (history := await node.kv.history("users/7")).is_complete:  # noqa: ASYNC110  no event
                await asyncio.sleep(0.05)
        assert summary(history) == [("two", "current"), ("one", "replaced")]
        assert [metric(node, name) for name in ("failing", "pending_bytes", "dropped_updates_total")] == [0, 0, 0]


@pytest.mark.real
async def test_a_blocked_journal_delays_no_write_and_no_read_beyond_its_timeout(tmp_path, monkeypatch):
    async with Node(config(data_dir=str(tmp_path), **KEPT)) as node:
        await node.kv.history("users/7")
        monkeypatch.setattr(recorder, "READ_TIMEOUT", 0.01)
        with closing(sqlite3.connect(tmp_path / "history.db")) as other:
            other.execute("BEGIN IMMEDIATE")
            await node.kv.put_many([("users/7", "one"), ("users/7", "two")])
            assert "has not responded" in (await node.kv.history("users/7")).sources[0].problem


async def test_a_value_that_a_peer_replaces_while_the_node_stops_stays_in_its_history(tmp_path, monkeypatch):
    stop_servers = Servers.stop

    async def stop_after_a_push(servers, grace):
        monkeypatch.undo()
        await peer.join(node.peer_address)
        await until(lambda: node.engine.store.coverage.sequence(peer.engine.store.origin) >= sequence)
        await stop_servers(servers, grace)

    async with Node(config(**KEPT)) as peer, Node(config("stopping", data_dir=str(tmp_path), **KEPT)) as node:
        await node.kv.put("users/7", "old")
        await peer.kv.put("users/7", "new")
        sequence = peer.engine.store.coverage.sequence(peer.engine.store.origin)
        monkeypatch.setattr(Servers, "stop", stop_after_a_push)
    async with Node(config("stopping", data_dir=str(tmp_path), **KEPT)) as node:
        assert [version.value for version in await node.kv.history("users/7")] == ["new", "old"]


async def test_a_run_without_the_journal_is_a_gap_and_a_graceful_restart_is_not(tmp_path):
    for value, settings, gaps in ("1", KEPT, 0), ("2", KEPT, 0), ("3", {}, None), ("4", KEPT, 1):
        async with Node(config(data_dir=str(tmp_path), **settings)) as node:
            await node.kv.put("users/7", value)
            if settings:
                history = await node.kv.history("users/7")
                assert len(history.sources[0].gaps) == gaps
    assert [version.value for version in history] == ["4", "3", "1"]
