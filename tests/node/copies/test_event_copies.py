"""A wait for copies names a member only if that member has received the caller's events."""

import asyncio
import base64
import shutil
import sqlite3
from contextlib import asynccontextmanager, closing
from dataclasses import replace

import grpc
import pytest

from gossip_grpc import AsyncClient, BlockingNode, DeadlineError, InvalidArgumentError, Node, SessionLostError
from gossip_grpc.client import Origin, Session, receipts
from gossip_grpc.client.results import Dot
from gossip_grpc.common.session_tokens import MAX_ENTRIES, EventRange
from gossip_grpc.core.node import leaving
from gossip_grpc.gen.gossip.v1 import common_pb2
from gossip_grpc.gen.gossip.v1.cluster_pb2 import ClusterServiceWaitForCopiesRequest
from gossip_grpc.gen.gossip.v1.cluster_pb2_grpc import ClusterServiceStub
from gossip_grpc.node.storage import backups
from tests.support.nodes import agree, config, until, wait_until
from tests.support.timing import CALL_TIMEOUT, shorten


@pytest.fixture(autouse=True)
def _short_handover(monkeypatch):
    shorten(monkeypatch, leaving, "LEAVE_TIMEOUT", 0.2)


class Pair:
    """The nodes `a` and `b`, with disks."""

    def __init__(self, folder):
        self.folder, self.nodes = folder, {}

    async def start(self, name):
        settings = config(name, *(node for other, node in self.nodes.items() if other != name))
        settings = replace(settings, data_dir=str(self.folder / name), event_retention=1.0)
        if old := self.nodes.get(name):
            settings = replace(settings, peer_listen=old.peer_address, client_listen=old.client_address)
        self.nodes[name] = node = Node(settings)
        await node.start()

    async def restart(self, *names):
        for name in names:
            await self.nodes[name].stop()
        await asyncio.gather(*map(self.start, names))
        await self.agree()

    async def agree(self):
        await agree(*self.nodes.values())

    @asynccontextmanager
    async def outage_of_b(self):
        """Keep `b` down until the events at the other nodes have expired."""
        await self.nodes["b"].stop()
        yield
        await until(lambda: not any(len(node.engine.store.events) for name, node in self.nodes.items() if name != "b"))
        await self.start("b")
        await self.agree()


@pytest.fixture
async def pair(tmp_path):
    pair = Pair(tmp_path)
    try:
        await pair.start("a")
        await pair.start("b")
        await pair.agree()
        yield pair
    finally:
        for node in pair.nodes.values():
            await node.stop()


@pytest.fixture
async def client(pair):
    async with AsyncClient(pair.nodes["a"].client_address) as client:
        yield client


async def list_copies(caller, **options):
    return [copy.node_id for copy in await caller.wait_for_copies(timeout=CALL_TIMEOUT, **options)]


async def assert_lost(caller, **options):
    with pytest.raises(SessionLostError, match="before b received them") as caught:
        await list_copies(caller, **options)
    assert ":events:" in caught.value.metadata["lost"]


@pytest.mark.parametrize("kind", ["client", "without-sessions", "embedded"])
async def test_an_event_that_expires_in_an_outage_is_lost_whatever_the_caller_writes_later(pair, kind):
    async with AsyncClient(pair.nodes["a"].client_address, sessions=kind == "client") as client:
        caller = pair.nodes["a"] if kind == "embedded" else client
        async with pair.outage_of_b():
            await caller.event.publish("orders", "1")
            await caller.kv.put("order", "1")
        await assert_lost(caller)
        await caller.with_copies(timeout=CALL_TIMEOUT).event.publish("orders", "1")
        await caller.event.publish("orders", "1")
        await assert_lost(caller)


@pytest.mark.parametrize("kind", ["client", "embedded"])
async def test_a_view_reports_only_its_own_loss_whichever_tasks_write_and_wait(pair, client, kind):
    caller = pair.nodes["a"] if kind == "embedded" else client
    idle, *requests = (caller.with_receipt() for _ in range(4))
    await idle.event.publish("orders", "1")
    await pair.agree()
    async with pair.outage_of_b():
        await asyncio.gather(*(request.event.publish("orders", "1") for request in requests))
    for request in requests:
        await asyncio.create_task(assert_lost(request))
        repeated = caller.with_receipt()
        await asyncio.gather(repeated.event.publish("orders", "1"))
        assert await asyncio.shield(list_copies(repeated)) == ["b"]
        await assert_lost(request)
    assert await list_copies(idle) == ["b"]
    await assert_lost(caller)  # the reports to its views have not released these events


@pytest.mark.parametrize("kind", ["client", "embedded"])
async def test_any_task_may_wait(pair, client, kind):
    caller = pair.nodes["a"] if kind == "embedded" else client
    await caller.event.publish("orders", "1")
    assert await asyncio.gather(*(list_copies(caller) for _ in range(2))) == [["b"], ["b"]]


async def test_an_event_is_lost_in_a_restart_of_its_node_and_no_later_restart_hides_that(pair, client):
    await pair.nodes["b"].stop()
    token = await client.event.publish("orders", "1")
    with pytest.raises(DeadlineError):  # b may still return in time
        await client.wait_for_copies(timeout=0.1)
    await pair.restart("a", "b")
    await assert_lost(client)
    await pair.restart("b")
    later = await client.event.publish("orders", "2")
    assert await list_copies(client, session=later) == ["b"]
    await assert_lost(client, session=Session.parse(str(token.merge(later))))


async def test_the_lost_events_of_others_concern_neither_keys_nor_the_events_around_them(pair, client):
    async with AsyncClient(pair.nodes["a"].client_address) as writer:
        await client.event.publish("orders", "1")
        await pair.agree()
        async with pair.outage_of_b():
            for number in range(10):
                await writer.kv.put("order", str(number))
                await pair.nodes["a"].event.publish("other", "1")
        await client.event.publish("orders", "2")
        assert await list_copies(writer) == await list_copies(client) == ["b"]


async def test_delivered_events_stay_confirmed_after_they_expire_and_all_members_restart(pair, client, monkeypatch):
    monkeypatch.setattr(receipts, "MAX_EVENT_GAPS", 0)  # as in a client that has published for a long time
    for name in "aba":
        await client.event.publish("orders", "1")
        await client.kv.put("order", "1")
        await pair.agree()
        await pair.restart(name)
    assert await list_copies(client) == ["b"]


@pytest.mark.parametrize("kind", ["client", "embedded"])
async def test_a_confirmed_event_is_not_lost_when_its_member_is_down_unless_a_wait_demands_more(pair, client, kind):
    caller = pair.nodes["a"] if kind == "embedded" else client
    await pair.start("c")
    await pair.agree()
    async with pair.outage_of_b():
        await caller.event.publish("orders", "1")
        assert await list_copies(caller) == ["c"]
    await assert_lost(caller, nodes=2)
    await pair.nodes["c"].stop()
    assert await list_copies(caller) == ["b"]


async def test_a_disk_that_the_last_release_has_used_vouches_for_all_that_it_covers(pair, client):
    async with pair.outage_of_b():
        await client.event.publish("orders", "1")
    await pair.nodes["b"].stop()
    with closing(sqlite3.connect(pair.folder / "b" / "state.db")) as connection, connection:
        connection.execute("INSERT INTO meta VALUES ('clock_reserve', 0)")
    await pair.restart("b")
    assert await list_copies(client) == ["b"]


async def test_a_member_does_not_inherit_what_the_source_of_its_backup_has_received(pair, client):
    await pair.nodes["b"].stop()
    await client.event.publish("orders", "1")
    backup = await pair.nodes["a"].running.write_backup()
    shutil.rmtree(pair.folder / "b")
    backups.restore(backup, pair.folder / "b", node_id="b")
    backup.unlink()
    await pair.restart("b")
    await assert_lost(client)


async def test_a_session_that_may_have_forgotten_events_is_not_confirmed(client):
    token = await client.event.publish("orders", "1")
    others = (Session(events=(EventRange(Origin("worker", run), 1, 1),)) for run in range(1, MAX_ENTRIES + 1))
    with pytest.raises(SessionLostError, match="may have forgotten earlier ones"):
        await list_copies(client, session=token.merge(*others))


async def test_a_token_that_leaves_out_a_write_is_not_confirmed(pair, client):
    token = common_pb2.Session.FromString((await client.kv.put("sale", "1")).to_bytes())
    token.is_partial = True
    async with grpc.aio.insecure_channel(pair.nodes["a"].client_address) as channel:
        with pytest.raises(grpc.aio.AioRpcError, match="leaves out a write"):
            await ClusterServiceStub(channel).WaitForCopies(ClusterServiceWaitForCopiesRequest(session=token))


async def test_a_token_keeps_its_mark_of_a_missing_write_when_it_is_passed_on(client):
    written = await client.kv.put("sale", "1")
    marked = written.to_bytes() + common_pb2.Session(is_partial=True).SerializeToString()  # as from a receipt in Go
    token = Session.parse(str(written.merge(Session.parse(base64.urlsafe_b64encode(marked).decode())).without("")))
    with pytest.raises(SessionLostError, match="leaves out a write"):
        await client.wait_for_copies(session=token)
    client.session = token
    assert (await client.kv.get("sale")).value == "1"
    with pytest.raises(SessionLostError, match="unknown outcome"):
        await client.wait_for_copies()


async def test_a_receipt_without_writes_ignores_the_mark_of_a_session_that_its_client_has_adopted(client):
    client.adopt(Session(is_partial=True))
    assert await client.with_receipt().wait_for_copies()
    with pytest.raises(SessionLostError):
        await client.wait_for_copies()


async def test_a_receipt_that_may_have_forgotten_a_write_is_not_confirmed(client):
    view = client.with_receipt()
    for run in range(1, MAX_ENTRIES + 10):
        view._receipt.add(Session(dots=(Dot(Origin("worker", run), 2),)))  # noqa: SLF001  as many nodes would
    with pytest.raises(SessionLostError, match="no longer fits"):
        await view.wait_for_copies()


async def test_a_malformed_range_is_rejected(client):
    token = await client.event.publish("orders", "1")
    with pytest.raises(InvalidArgumentError, match=r"events\[0\].first is 0"):
        await list_copies(client, session=replace(token, events=(token.events[0]._replace(first=0),)))


def test_a_blocking_node_reports_an_event_that_no_member_has_received():
    with BlockingNode(config("a", event_retention=1.0)) as a:
        a.event.publish("orders", "1")
        wait_until(lambda: not len(a._node.engine.store.events))  # noqa: SLF001  a status does not count events
        with BlockingNode(config("b", a)):
            wait_until(lambda: len(a.members()) == 2)
            with pytest.raises(SessionLostError):
                a.wait_for_copies(timeout=CALL_TIMEOUT)
            (request := a.with_receipt()).event.publish("orders", "1")
            assert request.wait_for_copies(timeout=CALL_TIMEOUT)
        wait_until(lambda: not len(a._node.engine.store.events))  # noqa: SLF001
        with BlockingNode(config("c", a)):  # it lacks the event, which needs no second confirmation
            wait_until(lambda: "c" in [member.node_id for member in a.members()])
            assert [copy.node_id for copy in request.wait_for_copies(timeout=CALL_TIMEOUT)] == ["c"]
