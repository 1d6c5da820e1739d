"""What only the server can get wrong in a conditional write: its commits, its connections, and its history."""

import asyncio
import threading
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from gossip_grpc import AsyncClient, GossipError, Node
from gossip_grpc.errors import Reason
from gossip_grpc.node.conditions.forwarding import ConditionalWrites
from gossip_grpc.node.storage import schema
from tests.support.nodes import cluster, config, settle, until
from tests.support.timing import CALL_TIMEOUT, shorten


@asynccontextmanager
async def run_site(folder, patch, **settings):
    """Yield three nodes with disks, and a set to which a test adds the names of those whose disks hang."""
    hung, repaired, write_head = set(), threading.Event(), schema.write_head

    def write_unless_hung(connection, head):
        if head.node_id in hung:
            repaired.wait()
        write_head(connection, head)

    patch.setattr(schema, "write_head", write_unless_hung)
    async with AsyncExitStack() as stack:
        nodes = []
        for name in "abc":
            node = Node(
                config(name, *nodes[:1], data_dir=str(folder / name), initial_voters=("a", "b", "c"), **settings)
            )
            nodes.append(await stack.enter_async_context(node))
        stack.callback(repaired.set)
        await settle(*nodes)
        await until(lambda: all(node.engine.conditions.rules.has_vote() for node in nodes))
        await nodes[0].kv.create("first", "1")
        yield nodes, hung


async def test_a_write_is_acknowledged_only_once_the_required_disks_have_it(tmp_path, monkeypatch):
    async with run_site(tmp_path, monkeypatch) as (nodes, hung):
        hung.update("bc")
        with pytest.raises(GossipError) as caught:
            await nodes[0].kv.create("second", "1", timeout=6)
        assert caught.value.reason == Reason.OUTCOME_UNKNOWN
        assert [bool(await node.kv.get("second", default=None)) for node in nodes] == [False] * 3


async def test_the_own_vote_of_the_deciding_member_needs_its_disk_too(tmp_path, monkeypatch):
    async with run_site(tmp_path, monkeypatch) as (nodes, hung):
        hung.update("ab")
        with pytest.raises(GossipError):
            await nodes[0].kv.create("second", "1", durability="memory", timeout=6)
        assert await nodes[0].kv.get("second", default=None) is None
        assert any("gets no votes from a, b" in problem for problem in (await nodes[0].status()).problems)


async def test_a_voter_keeps_its_held_group_across_a_restart(tmp_path, monkeypatch):
    shorten(monkeypatch, "gossip_grpc.core.node.leaving.LEAVE_TIMEOUT", 0.0)
    stored = config(data_dir=str(tmp_path))
    async with Node(stored) as node:
        await node.kv.create("first", "1")
        node.engine.conditions.proposer.is_chosen = lambda _: False
        with pytest.raises(GossipError):
            await node.kv.create("held", b"\xff", timeout=0.5)
    async with Node(stored) as node:
        await node.kv.create("next", "1")
        assert (await node.kv.get("held")).value == b"\xff"


async def test_a_write_that_the_voters_only_hold_is_not_reported_as_lost(tmp_path, monkeypatch):
    shorten(monkeypatch, "gossip_grpc.node.calls.session_waits.LOST_WRITE_TIMEOUT", 0.0)
    async with run_site(tmp_path, monkeypatch) as ((deciding, *others), _):
        deciding.engine.conditions.groups.store_group = lambda *_: None  # as if it died before it could gossip
        async with AsyncClient(deciding.client_address) as client:
            await client.kv.create("second", "1")
            session = client.session
        others.sort(key=lambda node: node.engine.store.promise.held.position)  # only one of them need be asked
        assert others[1].engine.store.promise.held.records
        for node in others:
            node.engine.conditions.proposer.is_chosen = lambda _: False  # the successor needs some time
        deciding.failure = "killed"  # so that it does not announce a leave
        await deciding.stop()
        await until(lambda: others[1].engine.membership.status("a") == "DEAD")
        async with AsyncClient(others[1].client_address, session=session) as client:
            read = asyncio.ensure_future(client.kv.get("second", timeout=CALL_TIMEOUT))
            await until(lambda: others[1].sessions.waiting or read.done())
            for node in others:
                del node.engine.conditions.proposer.is_chosen
                node.engine.conditions.proposer.is_active = True  # it counts the votes that have already arrived
            assert (await read).value == "1"


async def test_a_forwarded_write_whose_connection_breaks_is_not_sent_again(monkeypatch):
    responses, decide = [], ConditionalWrites.decide_for_peer

    async def withhold_response(self, request, context):
        responses.append(await decide(self, request, context))
        await asyncio.Event().wait()

    monkeypatch.setattr(ConditionalWrites, "decide_for_peer", withhold_response)
    async with cluster(2, has_voters=True) as (deciding, called):
        update = asyncio.ensure_future(called.kv.update("n", lambda n: n + 1, default=0, timeout=20))
        await until(lambda: responses)
        await deciding.stop()
        with pytest.raises(GossipError) as caught:
            await update
        assert (caught.value.reason, (await called.kv.get("n")).value) == (Reason.OUTCOME_UNKNOWN, "1")


async def test_the_history_names_the_client_of_each_call_in_a_group(tmp_path, monkeypatch):
    async def create(node, name):
        async with AsyncClient(node.client_address, client_name=name) as client:
            await client.kv.create(name, "1")

    async with run_site(tmp_path, monkeypatch, history_prefixes=("*",)) as (nodes, _):
        names = ["ann", "bob", "cid"]
        await asyncio.gather(*map(create, nodes, names, strict=True))
        assert [
            version.author.name for name in names for version in (await nodes[0].kv.history(name)).versions
        ] == names
