"""Sessions with real servers: given a token, any node reflects the session's writes or reports which it lacks."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from dataclasses import dataclass
from typing import Any

import grpc
import grpc.aio
import pytest

from gossip_grpc.client import AsyncClient, Client, Dot, Entry, Origin, Session
from gossip_grpc.client.calls import ClientCall
from gossip_grpc.common.session_tokens import MAX_EXACT_DOTS
from gossip_grpc.core.members.directory import PeerDirectory
from gossip_grpc.core.model.lamport import LANES, MAX_CLOCK, MAX_SESSION_ADVANCE
from gossip_grpc.errors import (
    DeadlineError,
    InvalidArgumentError,
    KeyNotFoundError,
    ResourceExhaustedError,
    SessionLostError,
    UnavailableError,
)
from gossip_grpc.gen.gossip.v1 import common_pb2, counter_pb2, kv_pb2, kv_pb2_grpc, set_pb2
from gossip_grpc.node.calls import session_waits
from gossip_grpc.node.embedding.node import Node
from tests.support import nodes
from tests.support.nodes import silence, until
from tests.support.samples import C, D, accusation
from tests.support.timing import CALL_TIMEOUT, shorten

NEVER = 3600.0


@dataclass
class Cluster:
    """Nodes that do not replicate on their own: no broadcast, and only the rounds that sessions trigger."""

    nodes: list[Node]
    clients: list[AsyncClient]

    def __post_init__(self) -> None:
        self.first, self.second, *_ = self.clients

    def client(self, number: int, **options: Any) -> AsyncClient:
        """Another client of a node."""
        return AsyncClient(self.nodes[number].client_address, **options)


@asynccontextmanager
async def cluster(count: int = 2) -> AsyncIterator[Cluster]:
    """Nodes that know each other, and a client of each."""
    async with nodes.cluster(count, gossip_interval=0.05) as running, AsyncExitStack() as stack:
        await silence(*running)
        clients = [await stack.enter_async_context(AsyncClient(node.client_address)) for node in running]
        yield Cluster(running, clients)


def mute(node: Node, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Stop a node from calling its peers. Returns the list of peers that it tries to call."""
    asked: list[str] = []
    monkeypatch.setattr(node.engine.scheduler, "start_round", lambda peer, now, fetch: asked.append(peer.node_id))
    return asked


@pytest.fixture(autouse=True)
def without_links(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable the links on which nodes broadcast new writes."""
    monkeypatch.setattr(PeerDirectory, "neighbours", lambda _: ())


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the nodes' session wait. Client deadlines stay long, or a slow machine would reach them first."""
    monkeypatch.setattr(session_waits, "_wait_timeout", lambda context: 0.2)


def begin_reading(c: Cluster) -> asyncio.Task[Entry]:
    """Start reading `a` with the second node's client, in the background."""

    async def read() -> Entry:
        return await c.second.kv.get("a")

    return asyncio.create_task(read())


async def compare(node: Node, other: Node) -> None:
    """Run one anti-entropy round between two nodes."""
    rounds = node.engine.stats.rounds
    peer = node.engine.membership.directory.peer(other.config.node_id)
    node.driver.step(lambda now: node.engine.scheduler.start_round(peer, now))
    assert node.engine.stats.rounds > rounds
    await until(lambda: not node.engine.scheduler.active_rounds)


# Session guarantees


async def test_a_write_is_read_at_once_at_another_node() -> None:
    async with cluster() as c:
        await c.first.kv.put("a", "1")
        with pytest.raises(KeyNotFoundError):
            await c.second.kv.get("a")  # confirms that the write has not replicated yet
        c.second.adopt(c.first.session)
        assert (await c.second.kv.get("a")).value == "1"


async def test_counter_set_and_delete_operations_are_visible_at_another_node() -> None:
    async with cluster() as c:
        await c.first.counter.add("hits", 3)
        await c.first.set.add("s", "x", "y")
        c.second.adopt(c.first.session)
        assert await c.second.counter.get("hits") == 3
        assert await c.second.set.get("s") == {"x", "y"}
        await c.first.counter.reset("hits")
        await c.first.set.remove("s", "x")
        await c.first.kv.put("gone", "1")
        await c.first.kv.delete("gone")
        c.second.adopt(c.first.session)
        assert await c.second.counter.get("hits") == 0
        assert await c.second.set.get("s") == {"y"}
        assert [entry async for entry in c.second.kv.list()] == []


@pytest.mark.parametrize("group", ["kv", "counter", "set"])
async def test_listings_wait_for_the_session_as_well(group: str) -> None:
    async with cluster() as c:
        await c.first.kv.put("a", "1")
        await c.first.counter.add("hits", 1)
        await c.first.set.add("s", "x")
        c.second.adopt(c.first.session)
        assert len([item async for item in getattr(c.second, group).list()]) == 1


async def test_a_write_at_a_node_whose_clock_is_slow_wins_over_what_its_session_has_written() -> None:
    async with cluster() as c:
        for number in range(50):
            await c.first.kv.put("a", f"old {number}")
        assert c.nodes[1].engine.store.clock.time < c.nodes[0].engine.store.clock.time
        c.second.adopt(c.first.session)
        await c.second.kv.put("a", "new")
        c.first.adopt(c.second.session)
        assert (await c.first.kv.get("a")).value == (await c.second.kv.get("a")).value == "new"


@pytest.mark.parametrize("read", ["old", None], ids=["a value", "a deletion"])
async def test_a_write_wins_over_what_its_session_has_only_read(read: str | None) -> None:
    async with cluster() as c:
        for _ in range(50):
            await c.first.kv.put("a", "old")
        if read is None:
            await c.first.kv.delete("a")
        async with c.client(0) as reader:
            found = await reader.kv.get("a", default=None)
            assert (found and found.value) == read
            c.second.adopt(reader.session)
        await c.second.kv.put("a", "new")
        await compare(c.nodes[0], c.nodes[1])
        assert (await c.first.kv.get("a")).value == "new"


async def test_a_write_is_ordered_after_the_clock_of_a_session_without_writes() -> None:
    async with cluster() as c:
        clock = c.nodes[1].engine.store.clock.time = 2**60  # so that wall time does not decide
        c.second.adopt(Session(clock := clock + 100))
        assert clock < (await c.second.kv.put("a", "1")).clock <= clock + 2 * LANES  # the next tick of its lane


async def test_put_many_waits_for_a_session_and_returns_one_token() -> None:
    async with cluster() as c:
        await c.first.kv.put("a", "old")
        c.second.adopt(c.first.session)
        await c.second.kv.put_many({"a": "new", "b": "1", "c": "2"})
        c.first.adopt(c.second.session)
        assert [entry.value async for entry in c.first.kv.list()] == ["new", "1", "2"]
        assert len(c.second.session.dots) <= 1


async def listed(client: AsyncClient) -> list[str]:
    return [entry.key async for entry in client.kv.list("many/")]


READS: list[Callable[[AsyncClient], Awaitable[object]]] = [
    lambda client: client.kv.get("a"),
    listed,
    lambda client: client.counter.get("hits"),
    lambda client: client.set.get("s"),
    lambda client: client.set.get("large"),
]


@pytest.mark.parametrize("read", READS, ids=["register", "registers", "counter", "set", "large set"])
async def test_reads_are_monotonic_across_nodes(read: Callable[[AsyncClient], Awaitable[object]]) -> None:
    async with cluster() as c:
        for number in range(20):
            await c.first.kv.put(f"many/{number}", "1")
        await c.first.kv.put("a", "1")
        await c.first.counter.add("hits", 3)
        await c.first.set.add("s", "x")
        await c.first.set.add("large", *(f"e{number}" for number in range(40)))
        async with c.client(0) as reader:
            found = await read(reader)
            async with c.client(1, session=reader.session) as other:
                assert await read(other) == found


async def test_a_write_that_arrives_by_broadcast_ends_the_wait_immediately(monkeypatch: pytest.MonkeyPatch) -> None:
    async with cluster() as c:
        asked = mute(c.nodes[1], monkeypatch)
        await c.first.kv.put("a", "1")
        c.second.adopt(c.first.session)
        reading = begin_reading(c)
        await until(lambda: bool(asked))
        assert not reading.done()
        await compare(c.nodes[0], c.nodes[1])
        assert (await reading).value == "1"
        assert c.nodes[1].sessions.waiting == 0
        assert c.nodes[1].driver.on_input is None


async def test_if_the_writer_is_unreachable_another_node_is_asked_for_its_writes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with cluster(3) as c:
        await c.first.kv.put("a", "1")
        await compare(c.nodes[2], c.nodes[0])
        membership = c.nodes[1].engine.membership
        monkeypatch.setattr(PeerDirectory, "record_contact", lambda *_: None)  # a heartbeat would undo the failures
        membership.directory.record_failure(membership.directory.peer("n0"))
        membership.directory.record_failure(membership.directory.peer("n0"))
        asked = mute(c.nodes[1], monkeypatch)
        c.second.adopt(c.first.session)
        reading = begin_reading(c)
        await until(lambda: bool(asked))
        monkeypatch.undo()
        assert (await reading).value == "1"
        assert set(asked) == {"n2"}


# Calls that do not wait


async def test_a_client_of_one_node_never_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    async with cluster() as c:
        monkeypatch.setattr(c.nodes[0].sessions, "_wait_for_writes", None)  # any wait would now raise
        for number in range(30):
            await c.first.kv.put(f"a{number}", "1")
            await c.first.counter.add("hits", 1)
            assert (await c.first.kv.get(f"a{number}")).value == "1"
        assert len(c.first.session.dots) <= MAX_EXACT_DOTS


async def test_a_client_without_sessions_reads_the_current_data_of_a_node() -> None:
    async with cluster() as c:
        await c.first.kv.put("a", "1")
        async with c.client(1, session=c.first.session, sessions=False) as careless:
            with pytest.raises(KeyNotFoundError):
                await careless.kv.get("a")


# Missing writes are reported before the deadline


@pytest.mark.parametrize("verb", ["read", "write"])
@pytest.mark.usefixtures("impatient")
async def test_at_the_deadline_the_error_lists_the_missing_writes_and_nothing_is_applied(
    verb: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with cluster() as c:
        mute(c.nodes[1], monkeypatch)
        token = await c.first.kv.put("a", "1")
        c.second.adopt(token)
        with pytest.raises(DeadlineError) as caught:
            await (c.second.kv.get("a") if verb == "read" else c.second.kv.put("a", "2"))
        assert caught.value.reason == "SESSION_BEHIND"
        assert caught.value.metadata == {"missing": str(token.dots[0]), "missing_count": "1"}
        assert str(token.dots[0]) in str(caught.value)
        assert list(c.nodes[1].engine.store.registers.keys.after()) == []
        assert c.nodes[1].sessions.waiting == 0


async def kill(c: Cluster, number: int, *, seen_by: int) -> None:
    """Stop a node without a graceful leave, and make another node consider it dead."""
    node, other = c.nodes[number], c.nodes[seen_by]
    node.failure = "killed"  # so that it does not announce a leave
    await node.stop()
    origin, incarnation = node.engine.store.origin, node.engine.membership.next_incarnation() - 1
    said = [accusation(origin, accuser, incarnation=incarnation) for accuser in (C, D)]
    other.engine.store.merge(said, other.driver.now())
    other.engine.lifecycle.update_derived_state(other.driver.now())
    assert other.engine.membership.status(origin.node_id) == "DEAD"


@pytest.mark.parametrize("blocking", [False, True], ids=["asyncio", "blocking"])
async def test_a_write_lost_with_its_node_is_reported_once_and_the_client_continues(
    blocking: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    shorten(monkeypatch, session_waits, "LOST_WRITE_TIMEOUT", 0.05)

    async def done(verb: Callable[..., Any], *args: str) -> Any:
        return await (asyncio.to_thread(verb, *args) if blocking else verb(*args))

    async with cluster() as c:
        await c.first.kv.put("a", "1")
        c.second.adopt(c.first.session)
        assert (await c.second.kv.get("a")).value == "1"
        lost = await c.first.kv.put("a", "2")
        await kill(c, 0, seen_by=1)
        make: Any = Client if blocking else AsyncClient
        client = make(c.nodes[1].client_address, timeout=CALL_TIMEOUT, session=c.first.session)
        with pytest.raises(SessionLostError, match="has removed them from its session, so retry the call") as caught:
            await done(client.kv.get, "a")
        assert caught.value.reason == "SESSION_LOST"
        assert caught.value.metadata == {"lost": str(lost.dots[0]), "lost_count": "1"}
        assert (await done(client.kv.get, "a")).value == "1"
        await done(client.kv.put, "a", "3")
        await done(client.close)


async def test_a_watch_continues_without_lost_writes_and_the_next_call_reports_them(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    shorten(monkeypatch, session_waits, "LOST_WRITE_TIMEOUT", 0.05)
    async with cluster() as c:
        await c.first.kv.put("a", "1")
        await kill(c, 0, seen_by=1)
        async with c.client(1, session=c.first.session) as client, aclosing(client.kv.watch()) as events:
            assert (await anext(events)).kind == "current"
            with pytest.raises(SessionLostError):
                await client.kv.get("a", default=None)
            assert await client.kv.get("a", default=None) is None


@pytest.mark.usefixtures("impatient")
async def test_a_write_is_not_lost_while_its_origin_is_alive(monkeypatch: pytest.MonkeyPatch) -> None:
    shorten(monkeypatch, session_waits, "LOST_WRITE_TIMEOUT", 0.05)
    async with cluster() as c:
        mute(c.nodes[1], monkeypatch)
        c.second.adopt(await c.first.kv.put("a", "1"))
        with pytest.raises(DeadlineError):
            await c.second.kv.get("a")


def test_a_session_drops_only_the_lost_writes() -> None:
    a, b = Origin("a", 1), Origin("b", 1)
    session = Session(9, (Dot(a, 7), Dot(a, 9), Dot(b, 7)), (Dot(a, 5), Dot(b, 5)))
    assert session.without("a/1:7,a/1:4-5") == Session(9, (Dot(a, 9), Dot(b, 7)), (Dot(a, 3), Dot(b, 5)))
    assert session.without("b/1:1-9") == Session(9, (Dot(a, 7), Dot(a, 9)), (Dot(a, 5),))
    assert session.without("nonsense") == session


@pytest.mark.usefixtures("impatient")
async def test_an_error_lists_only_some_of_many_missing_writes() -> None:
    async with cluster() as c:
        lost = Origin("x" * 128, 2**64 - 1)
        dots = tuple(Dot(lost, number) for number in range(2, 2000, 2))
        with pytest.raises(DeadlineError) as caught:
            await ask(c, Session(1, dots, (Dot(lost, 1),)))
        assert caught.value.metadata["missing_count"] == "1000"
        assert caught.value.metadata["missing"].split(",") == [
            str(dot) for dot in dots[: session_waits.MAX_NAMED_WRITES]
        ]
        assert str(caught.value).count("x/") == 3  # as many of the long names as fit
        assert "and 997 more, which the session includes; the call had no effect" in str(caught.value)


@pytest.mark.usefixtures("impatient")
async def test_a_complete_entry_waits_for_every_earlier_write(monkeypatch: pytest.MonkeyPatch) -> None:
    async with cluster() as c:
        mute(c.nodes[1], monkeypatch)
        await c.first.kv.put("a", "1")
        record = c.nodes[0].engine.writes.put("a", "2", 0.0)
        c.nodes[1].engine.store.merge([record], 0.0)  # as if its broadcast had overtaken the first write
        await ask(c, Session(0, (Dot(Origin(*record.origin), record.sequence),)))
        with pytest.raises(DeadlineError) as caught:
            await ask(c, Session(0, (), (Dot(Origin(*record.origin), record.sequence),)))
        assert caught.value.metadata["missing"] == f"{record.origin}:1-{record.sequence}"
        await compare(c.nodes[0], c.nodes[1])
        await ask(c, Session(0, (), (Dot(Origin(*record.origin), record.sequence),)))


async def test_a_joining_node_without_data_rejects_reads() -> None:
    async with Node(nodes.config(join=("127.0.0.1:1",), bootstrap_window=NEVER)) as node:
        for question in (node.kv.get("a"), node.counter.get("a"), node.set.get("a"), node.members()):
            with pytest.raises(UnavailableError) as caught:
                await question
            assert caught.value.reason == "NOT_READY"
        async with aclosing(node.kv.watch("a", report_sync=True)) as changes:
            assert (await anext(changes)).kind == "sync"


async def test_a_call_without_a_deadline_waits_for_a_while(monkeypatch: pytest.MonkeyPatch) -> None:
    shorten(monkeypatch, session_waits, "DEFAULT_WAIT_TIMEOUT", 0.05)
    async with cluster() as c, grpc.aio.insecure_channel(c.nodes[1].client_address) as channel:
        stub: Any = kv_pb2_grpc.KeyValueServiceStub(channel)
        request = kv_pb2.KeyValueServiceGetRequest(key="a", session=pending_session(c.nodes[0]))
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await stub.Get(request)
        assert caught.value.code() is grpc.StatusCode.DEADLINE_EXCEEDED
        assert f"{c.nodes[0].engine.store.origin}:1000" in str(caught.value.details())


def pending_session(writer: Node) -> common_pb2.Session:
    """A session with a write that never arrives. The write does not count as lost, because its node is running."""
    origin = common_pb2.Origin(node_id=writer.config.node_id, generation=writer.engine.store.origin.generation)
    return common_pb2.Session(clock=1, dots=[common_pb2.Dot(origin=origin, sequence=1000)])


def lost_session() -> common_pb2.Session:
    """A session with a write that no node has made."""
    dot = common_pb2.Dot(origin=common_pb2.Origin(node_id="n9", generation=7), sequence=3)
    return common_pb2.Session(clock=1, dots=[dot])


async def ask(c: Cluster, session: Session) -> None:
    """Read at the second node with a session, ignoring the result."""
    c.second.session = session
    await c.second.counter.get("hits")


# Many waiters, cancellation and shutdown


async def test_a_call_that_is_cancelled_waits_no_longer() -> None:
    async with cluster() as c:
        c.second.adopt(Session.from_message(lost_session()))
        reading = begin_reading(c)
        await until(lambda: c.nodes[1].sessions.waiting == 1)
        reading.cancel()
        await until(lambda: c.nodes[1].sessions.waiting == 0)
        assert c.nodes[1].driver.on_input is None


async def test_waiting_calls_are_limited_and_other_calls_are_still_served(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session_waits, "MAX_WAITING_CALLS", 2)
    async with cluster() as c:
        lost = Session.from_message(lost_session())
        c.second.adopt(lost)
        reading = [begin_reading(c) for _ in range(2)]
        await until(lambda: c.nodes[1].sessions.waiting == 2)
        # Not through a client, which would retry until its deadline
        with pytest.raises(ResourceExhaustedError) as caught:
            await c.nodes[1].reach(lost)
        assert caught.value.reason == "SESSION_LIMIT"
        async with c.client(1) as other:
            await other.kv.put("b", "1")
        for task in reading:
            task.cancel()


async def test_all_of_many_waiting_calls_are_woken(monkeypatch: pytest.MonkeyPatch) -> None:
    async with cluster() as c:
        mute(c.nodes[1], monkeypatch)
        monkeypatch.setattr(session_waits, "WAKE_INTERVAL_PER_WAITER", 1e-3)  # so that wakeups are deferred
        await c.first.kv.put("a", "1")
        c.second.adopt(c.first.session)
        reading = [begin_reading(c) for _ in range(100)]
        await until(lambda: c.nodes[1].sessions.waiting == 100)
        await c.nodes[1].kv.put("other", "1")  # triggers a check that wakes no call
        await compare(c.nodes[0], c.nodes[1])
        assert {entry.value for entry in await asyncio.gather(*reading)} == {"1"}


async def test_waiting_calls_fail_when_the_node_stops() -> None:
    async with cluster() as c:
        c.second.adopt(Session.from_message(lost_session()))
        reading = begin_reading(c)
        await until(lambda: c.nodes[1].sessions.waiting == 1)
        await c.nodes[1].stop()
        with pytest.raises(UnavailableError) as caught:
            await reading
        assert caught.value.reason == "STOPPING"


# Hostile tokens

NAMED = common_pb2.Origin(node_id="n0", generation=1)


@pytest.mark.parametrize(
    ("session", "field"),
    [
        (common_pb2.Session(clock=MAX_CLOCK + 1), "session.clock"),
        (common_pb2.Session(clock=MAX_CLOCK), "session.clock"),
        (common_pb2.Session(dots=[common_pb2.Dot(origin=NAMED)]), "session.dots[0].sequence"),
        (common_pb2.Session(complete=[common_pb2.Dot(origin=NAMED)]), "session.complete[0].sequence"),
        (common_pb2.Session(dots=[common_pb2.Dot(sequence=1)]), "session.dots[0].origin.node_id"),
        (common_pb2.Session(dots=[common_pb2.Dot(origin=NAMED, sequence=1)] * 1001), "session.dots"),
        (common_pb2.Session(complete=[common_pb2.Dot(origin=NAMED, sequence=1)] * 1001), "session.complete"),
    ],
)
async def test_a_malformed_session_is_rejected_and_changes_nothing(
    node: Node, session: common_pb2.Session, field: str
) -> None:
    clock = node.engine.store.clock.time
    with pytest.raises(InvalidArgumentError) as caught:
        await read_with(node, session)
    assert list(caught.value.fields) == [field]
    assert node.engine.store.clock.time == clock


async def read_with(node: Node, session: common_pb2.Session) -> None:
    """Send a session as it is."""
    request = counter_pb2.CounterServiceGetRequest(key="hits", session=session)
    async with AsyncClient(node.client_address) as client:
        await client.run(ClientCall(lambda stubs: stubs.counter.Get, request, str))


async def test_the_maximum_number_of_dots_is_accepted(node: Node) -> None:
    [dot] = common_pb2.Session.FromString((await node.kv.put("a", "1")).to_bytes()).dots
    await read_with(node, common_pb2.Session(dots=[dot] * 1000, complete=[dot] * 1000))


async def test_sessions_cannot_raise_a_clock_beyond_what_peers_accept() -> None:
    async with cluster() as c:
        clock = c.nodes[1].engine.store.clock
        start = clock.time = 2**60  # far beyond wall time, up to which a session may always advance a clock
        await ask(c, Session(start + MAX_SESSION_ADVANCE // 3))
        await ask(c, Session(start + MAX_SESSION_ADVANCE))
        with pytest.raises(InvalidArgumentError) as caught:
            await ask(c, Session(start + MAX_SESSION_ADVANCE + 1))
        assert caught.value.reason == "CLOCK_POISON"
        assert clock.time == start + MAX_SESSION_ADVANCE
        c.second.session = Session()
        await c.second.kv.put("a", "1")
        await compare(c.nodes[1], c.nodes[0])
        assert (await c.first.kv.get("a")).value == "1"
        assert c.nodes[0].engine.stats.refused == c.nodes[1].engine.stats.refused == 0


# Passing sessions between clients


async def test_a_session_travels_as_text_from_one_client_to_another() -> None:
    async with cluster() as c:
        await c.first.kv.put("a", "1")
        text = str(c.first.session)
        assert text.replace("-", "").replace("_", "").isalnum()

        def read() -> str | bytes:
            with Client(c.nodes[1].client_address, session=Session.parse(text), timeout=CALL_TIMEOUT) as other:
                return other.kv.get("a").value

        assert await asyncio.to_thread(read) == "1"


async def test_threads_of_one_client_share_its_session() -> None:
    async with cluster() as c:
        with Client(c.nodes[0].client_address, timeout=CALL_TIMEOUT) as client:
            await asyncio.gather(*(asyncio.to_thread(client.counter.add, "hits", 1) for _ in range(50)))
            c.second.adopt(client.session)
        assert await c.second.counter.get("hits") == 50


@pytest.mark.usefixtures("impatient")
async def test_a_session_can_be_reset_when_its_writes_are_lost() -> None:
    async with cluster() as c:
        c.second.session = Session.from_message(lost_session())
        with pytest.raises(DeadlineError):
            await c.second.counter.get("hits")
        c.second.session = Session()
        assert await c.second.counter.get("hits") == 0


async def test_an_embedded_node_waits_for_the_writes_of_a_session_from_another_node(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with cluster() as c:
        token = await c.nodes[0].kv.put("a", "1")
        await c.nodes[1].reach(token)
        assert (await c.nodes[1].kv.get("a")).value == "1"
        with pytest.raises(DeadlineError) as caught:
            await c.nodes[1].reach(Session.from_message(lost_session()), patience=0.05)
        assert caught.value.metadata["missing"] == "n9/7:3"
        shorten(monkeypatch, session_waits, "DEFAULT_WAIT_TIMEOUT", 0.05)
        request = set_pb2.SetServiceGetRequest(key="s", session=pending_session(c.nodes[0]))
        with pytest.raises(DeadlineError):
            await c.nodes[1].run(ClientCall(lambda stubs: stubs.set.Get, request, str))
