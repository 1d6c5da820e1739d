"""Events with real servers: published at any node, each reaches each subscriber of all nodes once, in order."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import AsyncExitStack, aclosing
from typing import Any

import grpc.aio
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gossip_grpc.client import (
    AsyncClient,
    Event,
    InvalidArgumentError,
    ResourceExhaustedError,
    Session,
    SubscriptionEvent,
    SubscriptionEventKind,
)
from gossip_grpc.core.members.directory import PeerDirectory
from gossip_grpc.core.replica.usage import BYTES_PER_RECORD
from gossip_grpc.errors import LimitError, Reason
from gossip_grpc.gen.gossip.v1 import event_pb2, event_pb2_grpc
from gossip_grpc.node.embedding.node import Node
from gossip_grpc.node.watch import event_view, key_log, log
from gossip_grpc.node.watch.cursor import MAX_WATCHER_LAG
from gossip_grpc.node.watch.event_view import EventView
from gossip_grpc.node.watch.key_log import KeyLog
from gossip_grpc.node.watch.quota import Watchers
from tests.support.nodes import cluster, config, silence, take, until
from tests.support.processes import DEADLINE
from tests.support.samples import new_engine


@pytest.fixture
async def node() -> AsyncIterator[Node]:
    async with Node(config("a", max_watchers=3)) as node:
        yield node


def told(events: Sequence[SubscriptionEvent]) -> list[str]:
    """Format events as their topic and payload, and markers as their name."""
    return [f"{one.event.topic} {one.event.payload!s}" if one.event else str(one.kind) for one in events]


def payloads(events: Sequence[SubscriptionEvent]) -> list[str]:
    return [str(one.event.payload) for one in events if one.event]


# Through one node's API


async def test_an_event_reaches_a_subscriber_with_all_its_fields(node: Node) -> None:
    async with AsyncClient(node.client_address) as client:
        for verbs in (client, node):
            async with aclosing(verbs.event.subscribe("t")) as stream:
                [marker] = await take(stream, 1)
                assert (marker.kind, marker.event, marker.dot) == (SubscriptionEventKind.CURRENT, None, None)
                assert (marker.clock, marker.cause) == (0, "these are all events from now on")
                session: Session = await client.event.publish("t", b"\0x", "key", request_id=repr(verbs))
                [told] = await take(stream, 1)
            assert told.event is not None
            published_at = told.event.published_at
            dot = session.dots[0]
            assert told.event == Event("t", b"\0x", "key", published_at, dot, session.clock, repr(verbs))
            assert (told.kind, told.dot, told.clock) == (SubscriptionEventKind.EVENT, dot, session.clock)
            assert abs(published_at - (node.driver.now() + node.engine.store.wall_offset)) < DEADLINE


async def test_topics_match_exactly_or_by_prefix(node: Node) -> None:
    async with (
        aclosing(node.event.subscribe("a", "b/*", "b/x")) as some,
        aclosing(node.event.subscribe("*")) as every,
    ):
        await take(some, 1)
        await take(every, 1)
        topics = ["a", "aa", "b", "b/", "b/x", "c", "ä"]
        for topic in topics:
            await node.event.publish(topic, "")
        await node.event.publish("a", "end")
        assert told(await take(some, 4)) == ["a ", "b/ ", "b/x ", "a end"]
        assert told(await take(every, 8)) == [*(f"{topic} " for topic in topics), "a end"]


async def test_equal_events_are_delivered_as_often_as_they_were_published(node: Node) -> None:
    async with aclosing(node.event.subscribe("t")) as stream:
        await take(stream, 1)
        sessions = [await node.event.publish("t", "same") for _ in range(3)]
        events = await take(stream, 3)
    assert [one.dot for one in events] == [session.dots[0] for session in sessions]


async def test_a_late_subscriber_gets_retained_events_on_request(node: Node) -> None:
    for number in range(3):
        await node.event.publish("t", str(number))
        await node.event.publish("other", str(number))
    assert not node.key_log.is_recording, "nobody has subscribed yet"
    async with (
        aclosing(node.event.subscribe("t", retained=True)) as late,
        aclosing(node.event.subscribe("t")) as new,
    ):
        found = await take(late, 4)
        assert told(found) == ["t 0", "t 1", "t 2", "current"]
        assert [bool(one.token) for one in found] == [False] * 3 + [True]
        assert found[-1].cause == "these are all events that this node retains"
        await take(new, 1)
        await node.event.publish("t", "3")
        assert told(await take(late, 1)) == told(await take(new, 1)) == ["t 3"]


async def test_an_event_is_forgotten_after_its_retention() -> None:
    async with Node(config("a", event_retention=1, gossip_interval=0.05)) as node:
        session = await node.event.publish("t", "x")
        await until(lambda: not len(node.engine.store.events))
        [dot] = session.dots
        assert (await node.status()).coverage[dot.origin] >= dot.sequence
        async with aclosing(node.event.subscribe("t", retained=True)) as stream:
            assert told(await take(stream, 1)) == ["current"]


async def test_a_subscription_resumes_with_its_token(node: Node) -> None:
    async with AsyncClient(node.client_address) as client:
        async with aclosing(client.event.subscribe("t", "u")) as stream:
            await client.event.publish("t", "early")
            first = (await take(stream, 1))[-1]
        for number in range(3):
            await client.event.publish("t", str(number))
            await client.event.publish("v", str(number))
        # Neither the order of the topics nor the original starting point matters.
        async with aclosing(client.event.subscribe("u", "t", "t", retained=True, token=first.token)) as stream:
            *events, marker = await take(stream, 4)
            assert told(events) == ["t 0", "t 1", "t 2"]
            assert marker.cause == "resumed"
        async with aclosing(client.event.subscribe("t", "u", token=events[1].token)) as stream:
            assert told(await take(stream, 2)) == ["t 2", "current"]


async def test_a_token_of_other_topics_is_rejected(node: Node) -> None:
    async with aclosing(node.event.subscribe("t")) as stream:
        [marker] = await take(stream, 1)
    for topics in (("u",), ("t", "u"), ("t*",)):
        with pytest.raises(InvalidArgumentError) as caught:
            await anext(node.event.subscribe(*topics, token=marker.token))
        assert list(caught.value.fields) == ["resume_token"]


@pytest.mark.parametrize(
    ("topic", "payload", "key", "field"),
    [
        ("", "p", "", "topic"),
        ("t" * 513, "p", "", "topic"),
        ("a*", "p", "", "topic"),
        pytest.param("t", "p" * 1_048_577, "", "payload", id="payload"),
        ("t", "p", "k" * 513, "ordering_key"),
    ],
)
async def test_an_event_beyond_a_limit_is_rejected(node: Node, topic: str, payload: str, key: str, field: str) -> None:
    async with AsyncClient(node.client_address) as client:
        for verbs in (client, node):
            with pytest.raises(InvalidArgumentError) as caught:
                await verbs.event.publish(topic, payload, key)
            assert list(caught.value.fields) == [field]
    assert len(node.engine.store.events) == 0


async def test_an_event_at_the_limits_is_published(node: Node) -> None:
    async with AsyncClient(node.client_address) as client, aclosing(client.event.subscribe("t*")) as stream:
        await take(stream, 1)
        await client.event.publish("t" * 512, "p" * 1_048_576, "k" * 512)
        await client.event.publish("t", "")
        full, empty = await take(stream, 2)
    assert full.event is not None
    assert (full.event.topic, len(full.event.payload), full.event.ordering_key) == ("t" * 512, 1_048_576, "k" * 512)
    assert told([empty]) == ["t "]


async def test_status_names_the_largest_payload_and_counts_it_as_several_records(node: Node) -> None:
    await node.event.publish("t", "p" * 1_048_576)
    with pytest.raises(InvalidArgumentError, match="payload has 1048577 bytes; at most 1048576 are allowed"):
        await node.event.publish("t", "p" * 1_048_577)
    limits = (await node.status()).limits
    assert limits["max_event_bytes"].limit == 1_048_576
    assert limits["max_records"].used == 1 + 1_048_576 // BYTES_PER_RECORD


async def test_events_count_as_records_of_the_node() -> None:
    async with Node(config("a", max_records=2)) as node:
        await node.event.publish("t", "1")
        await node.event.publish("t", "2")
        with pytest.raises(ResourceExhaustedError) as caught:
            await node.event.publish("t", "3")
        assert caught.value.reason == Reason.RECORD_LIMIT


@pytest.mark.parametrize(
    ("topics", "field"),
    [
        ((), "topics"),
        (("t",) * 101, "topics"),
        (("t", ""), "topics[1]"),
        (("t" * 4097,), "topics[0]"),
        (("a*b",), "topics[0]"),
        (("**",), "topics[0]"),
    ],
)
async def test_invalid_topics_are_rejected(node: Node, topics: tuple[str, ...], field: str) -> None:
    with pytest.raises(InvalidArgumentError) as caught:
        await anext(node.event.subscribe(*topics))
    assert list(caught.value.fields) == [field]


async def test_a_hundred_topics_are_accepted(node: Node) -> None:
    async with aclosing(node.event.subscribe(*(f"t{number}" for number in range(100)))) as stream:
        await take(stream, 1)


async def test_unusual_subscribe_requests_are_handled_as_the_schema_says(node: Node) -> None:
    await node.event.publish("t", "x")
    async with grpc.aio.insecure_channel(node.client_address) as channel:
        stub: Any = event_pb2_grpc.EventServiceStub(channel)
        with pytest.raises(grpc.aio.AioRpcError, match="payload is not set"):
            await stub.Publish(event_pb2.EventServicePublishRequest(topic="t"))
        unknown: Any = 9
        with pytest.raises(grpc.aio.AioRpcError, match="start is 9; give NOW"):
            await stub.Subscribe(event_pb2.EventServiceSubscribeRequest(topics=["t"], start=unknown)).read()
        call = stub.Subscribe(event_pb2.EventServiceSubscribeRequest(topics=["t"]))
        assert (await call.read()).kind == event_pb2.SUBSCRIPTION_EVENT_KIND_CURRENT
        call.cancel()


# Slow subscribers, and the transition from retained to live events


class Subscribed:
    """The events of an engine of node a, without any network."""

    def __init__(self) -> None:
        self.engine = new_engine()
        self.store = self.engine.store
        self.changes = KeyLog(self.engine, Watchers(10, life=1))

    def publish(self, payload: str, topic: str = "t", now: float = 1.0) -> None:
        self.engine.writes.publish(topic, payload, "", now)

    def subscribe(
        self, *topics: str, retained: bool = True, token: str = ""
    ) -> AsyncGenerator[event_pb2.EventServiceSubscribeResponse]:
        view = EventView(
            self.store, topics or ("t",), retained=retained or bool(token), before={} if retained or token else None
        )
        return self.changes.watch(view, token)


async def read(stream: AsyncGenerator[event_pb2.EventServiceSubscribeResponse], count: int) -> list[str]:
    async with asyncio.timeout(DEADLINE):
        return [(await anext(stream)).event.payload.text for _ in range(count)]


@settings(max_examples=100)
@given(
    before=st.integers(0, 30),
    steps=st.lists(st.tuples(st.integers(0, 5), st.integers(0, 5)), max_size=20),
    piece=st.integers(1, 7),
    piece_bytes=st.sampled_from([1, 500, 1 << 20]),
    indexed=st.sampled_from([5, 100]),
)
def test_no_event_is_lost_or_duplicated_however_reads_and_publishes_interleave(
    before: int, steps: list[tuple[int, int]], piece: int, piece_bytes: int, indexed: int
) -> None:
    async def run() -> list[str]:
        subscribed = Subscribed()
        published = 0

        def publish(count: int) -> None:
            nonlocal published
            for _ in range(count):
                subscribed.publish(str(published))
                subscribed.publish("another", "u")
                published += 1

        publish(before)
        found: list[str] = []
        async with aclosing(subscribed.subscribe()) as stream:

            async def read_one() -> None:
                response = await anext(stream)
                if response.kind == event_pb2.SUBSCRIPTION_EVENT_KIND_EVENT:
                    found.append(response.event.payload.text)

            for publications, readings in steps:
                publish(publications)
                for _ in range(min(readings, published - len(found))):
                    await read_one()
            while len(found) < published:
                await read_one()
        assert found == [str(number) for number in range(published)]
        return found

    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr(event_view, "CHUNK_EVENTS", piece)
        monkeypatch.setattr(event_view, "CHUNK_BYTES", piece_bytes)
        monkeypatch.setattr(event_view, "MAX_INDEXED_EVENTS", indexed)
        asyncio.run(asyncio.wait_for(run(), DEADLINE))


async def test_an_unusable_token_causes_a_reset_and_a_replay_of_retained_events() -> None:
    subscribed = Subscribed()
    async with aclosing(subscribed.subscribe(retained=False)) as stream:
        marker = await anext(stream)
    subscribed.publish("1")
    later = Subscribed()
    later.changes.run_id = 2
    for number in range(3):
        later.publish(str(number), now=float(number))
    async with aclosing(later.subscribe(token=marker.resume_token)) as stream:
        reset = await anext(stream)
        assert reset.kind == event_pb2.SUBSCRIPTION_EVENT_KIND_RESET
        assert reset.reset_cause == event_pb2.RESET_CAUSE_EVENTS_MAY_BE_LOST, "the subscriber gave no position"
        # Expires the first event unread, which must not count as a slow subscriber
        later.store.forget_events(60.5, 60.0)
        later.publish("3")
        assert await read(stream, 3) == ["1", "2", "3"]
        current = await anext(stream)
    assert current.kind == event_pb2.SUBSCRIPTION_EVENT_KIND_CURRENT
    cause = "the token is from another run of a, so these are all events that this node retains"
    assert (reset.cause, current.cause) == (f"{cause}; events may be lost", cause)


async def test_a_slow_subscriber_is_disconnected_and_resumes_with_its_token(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(log, "SLOW_WATCHER_TIMEOUT", 0.0)
    subscribed = Subscribed()
    found: list[str] = []
    stream = subscribed.subscribe(retained=False)
    await anext(stream)
    for number in range(MAX_WATCHER_LAG + 1):
        subscribed.publish(str(number))
    subscribed.changes.refresh()
    with pytest.raises(LimitError) as caught:
        await anext(stream)
    assert caught.value.reason is Reason.SLOW_WATCHER
    async with aclosing(subscribed.subscribe(token=caught.value.metadata["resume_token"])) as again:
        found += await read(again, MAX_WATCHER_LAG + 1)
    assert found == [str(number) for number in range(MAX_WATCHER_LAG + 1)]


async def test_a_subscriber_gets_a_reset_if_unread_events_expire(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(event_view, "CHUNK_EVENTS", 2)
    subscribed = Subscribed()
    for number in range(7):
        subscribed.publish(str(number), now=float(number))
    async with aclosing(subscribed.subscribe()) as stream:
        assert await read(stream, 2) == ["0", "1"]
        subscribed.store.forget_events(61.0, 60.0)  # expires only the events that were read
        assert await read(stream, 2) == ["2", "3"]
        subscribed.store.forget_events(64.5, 60.0)
        reset = await anext(stream)
        assert reset.kind == event_pb2.SUBSCRIPTION_EVENT_KIND_RESET
        assert reset.cause.startswith("events expired before this subscriber had read them")
        subscribed.publish("7", now=65.0)
        assert await read(stream, 3) == ["5", "6", "7"]
        assert (await anext(stream)).kind == event_pb2.SUBSCRIPTION_EVENT_KIND_CURRENT


async def test_overlapping_patterns_get_each_retained_event_once_in_delivery_order():
    subscribed = Subscribed()
    for topic in ("news/b", "new", "news/a", "news", "newt", "news/b", "z", "zz"):
        subscribed.publish(topic, topic)
    async with aclosing(subscribed.subscribe("news/*", "news/b", "z")) as stream:
        assert await read(stream, 4) == ["news/b", "news/a", "news/b", "z"]
        assert (await anext(stream)).kind == event_pb2.SUBSCRIPTION_EVENT_KIND_CURRENT


async def test_unread_events_of_other_topics_expire_without_a_reset(monkeypatch):
    monkeypatch.setattr(event_view, "CHUNK_EVENTS", 1)
    subscribed = Subscribed()
    for now, topic in enumerate("tuut"):
        subscribed.publish(str(now), topic, now=now)
    async with aclosing(subscribed.subscribe()) as stream:
        assert await read(stream, 1) == ["0"]
        subscribed.store.forget_events(62.5, 60.0)
        assert await read(stream, 1) == ["3"]


async def test_a_subscriber_that_reads_more_slowly_than_events_expire_is_disconnected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(event_view, "CHUNK_EVENTS", 1)
    subscribed = Subscribed()
    for number in range(20):
        subscribed.publish(str(number), now=float(number))
    stream = subscribed.subscribe()
    for first in range(0, 2 * event_view.MAX_RETENTION_OVERRUNS + 1, 2):
        if first:
            assert (await anext(stream)).kind == event_pb2.SUBSCRIPTION_EVENT_KIND_RESET
        assert await read(stream, 1) == [str(first)]
        subscribed.store.forget_events(first + 61.5, 60.0)
    with pytest.raises(LimitError, match="events expired before this subscriber had read them") as caught:
        await anext(stream)
    assert (caught.value.reason, caught.value.metadata) == (Reason.SLOW_WATCHER, {})


async def test_large_payloads_do_not_make_the_log_grow_beyond_its_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_log, "MAX_LOG_BYTES", 1 << 20)
    subscribed = Subscribed()
    async with aclosing(subscribed.subscribe(retained=False)) as stream:
        await anext(stream)
        for number in range(100):
            subscribed.publish(f"{number}" + "x" * 65_000)
            subscribed.changes.refresh()
        assert subscribed.changes.log.size < 1 << 20
        assert 10 < len(subscribed.changes.log) < 20


# Between nodes


@pytest.mark.parametrize("how", ["rumor", "anti-entropy", "both"])
async def test_each_event_is_delivered_once_to_each_subscriber_at_every_node(
    monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    if how == "anti-entropy":
        monkeypatch.setattr(PeerDirectory, "neighbours", lambda _: ())
    async with cluster(3, gossip_interval=0.05) as found, AsyncExitStack() as stack:
        if how == "rumor":
            await silence(*found)
        clients = [await stack.enter_async_context(AsyncClient(node.client_address)) for node in found]
        streams = []
        for client in clients:
            for topics in (("t",), ("*",)):
                stream = await stack.enter_async_context(aclosing(client.event.subscribe(*topics)))
                await take(stream, 1)
                streams.append(stream)
        async with asyncio.TaskGroup() as publishers:
            for number, client in enumerate(clients):
                publishers.create_task(publish(client, number))
        expected = {number: [f"{number} {count}" for count in range(20)] for number in range(3)}
        for stream in streams:
            words = payloads(await take(stream, 60))
            for number in range(3):
                assert [word for word in words if word.startswith(f"{number} ")] == expected[number]
        for client in clients:
            await client.event.publish("t", "last")
        for stream in streams:
            assert payloads(await take(stream, 3)) == ["last"] * 3


async def publish(client: AsyncClient, number: int) -> None:
    for count in range(20):
        await client.event.publish("t", f"{number} {count}")


async def test_a_node_that_joins_late_receives_retained_events_and_delivers_them_once() -> None:
    async with Node(config("a", gossip_interval=0.05)) as first:
        for number in range(5):
            await first.event.publish("t", str(number))
        late = Node(config("b", join=(first.peer_address,), gossip_interval=0.05))
        async with late, aclosing(late.event.subscribe("t", retained=True)) as stream:
            found: list[str] = []
            while len(found) < 5:  # before or after the marker: it may have synced already, or not
                found += payloads(await take(stream, 1))
            await first.event.publish("t", "5")
            while len(found) < 6:
                found += payloads(await take(stream, 1))
            assert found == ["0", "1", "2", "3", "4", "5"]


async def test_a_live_subscription_omits_events_that_the_node_receives_while_joining() -> None:
    async with Node(config("a", gossip_interval=0.05)) as first:
        for number in range(5):
            await first.event.publish("t", str(number))
        late = Node(config("b", join=(first.peer_address,), gossip_interval=0.05))
        async with late, AsyncClient(late.client_address) as client, aclosing(client.event.subscribe("t")) as stream:
            assert told(await take(stream, 1)) == ["current"]
            await first.event.publish("t", "new")
            assert told(await take(stream, 1)) == ["t new"]


async def test_a_live_subscription_gets_no_older_events_after_a_failover() -> None:
    async with cluster(2, gossip_interval=0.05) as (first, second):
        await first.event.publish("t", "older")
        await until(lambda: len(second.engine.store.events) == 1)
        async with (
            AsyncClient([first.client_address, second.client_address], shuffle=False) as client,
            aclosing(client.event.subscribe("t")) as stream,
        ):
            await take(stream, 1)
            await first.event.publish("t", "1")
            await take(stream, 1)
            await first.event.publish("t", "missed")
            await until(lambda: len(second.engine.store.events) == 3)
            await first.stop()
            found = await take(stream, 2)
            while not payloads(found):
                found += await take(stream, 1)
            await second.event.publish("t", "2")
            while len(payloads(found)) < 2:
                found += await take(stream, 1)
        assert payloads(found) == ["missed", "2"]


async def test_a_publish_or_subscription_waits_for_its_session() -> None:
    async with cluster(2, gossip_interval=0.05) as (first, second), AsyncClient(first.client_address) as client:
        session = await client.event.publish("t", "1")
        async with AsyncClient(second.client_address, session=session) as other:
            async with aclosing(other.event.subscribe("t", retained=True)) as stream:
                assert told(await take(stream, 2)) == ["t 1", "current"]
            answer = await other.event.publish("t", "2")
            assert answer.clock > session.clock
