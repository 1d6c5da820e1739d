"""Watching members: snapshot, events, resumption, and watchers that are too slow or too many."""

import asyncio
import signal
from collections.abc import AsyncIterator
from contextlib import aclosing
from functools import partial

import pytest
from xxhash import xxh3_64_hexdigest

from gossip_grpc.client import (
    AsyncClient,
    MemberEvent,
    MemberEventKind,
    MemberStatus,
    UnavailableError,
)
from gossip_grpc.client.transport import connections
from gossip_grpc.core.members.membership import MemberChange, MemberState
from gossip_grpc.core.model.records import Origin, Record
from gossip_grpc.errors import LimitError, LocalError, Reason
from gossip_grpc.gen.gossip.v1 import cluster_pb2
from gossip_grpc.node.embedding.node import Node
from gossip_grpc.node.watch.cursor import MAX_WATCHER_LAG
from gossip_grpc.node.watch.member_view import MAX_MEMBER_LOG_ENTRIES, MemberEvents
from gossip_grpc.node.watch.quota import Watchers
from gossip_grpc.node.watch.wakeups import MAX_WAKEUPS_PER_STEP, Waits
from tests.support.nodes import config, take
from tests.support.processes import NodeProcess
from tests.support.samples import B, C, member, new_engine

UPDATE = MemberChange("a", MemberState.ALIVE, MemberState.ALIVE, True, "updated its member record")
Response = cluster_pb2.ClusterServiceWatchMembersResponse


class Watched:
    """The member log of an engine for node a, without a network."""

    def __init__(self, *records: Record, most: int = 10) -> None:
        self.engine = new_engine()
        self.watchers = Watchers(most, life=1)
        self.events = MemberEvents(self.engine, self.watchers)
        self.learn(*records)

    def learn(self, *records: Record) -> None:
        """Apply a rumor, as the node does."""
        self.engine.on_push(Origin("messenger", 1), "messenger:1", list(records), None, 1.0)
        self.log_effects()

    def log_effects(self) -> None:
        for effect in self.engine.effects():
            if isinstance(effect, MemberChange):
                self.events.add(effect, 1.0)

    def happen(self, count: int, at: float = float("-inf")) -> None:
        """Log this many arbitrary events, by default with a time long ago."""
        for _ in range(count):
            self.events.add(UPDATE, at)


def of_members(token: str) -> str:
    """Add the checksum of a member watch to a token."""
    return f"{token}/{xxh3_64_hexdigest(b'members')}"


def told(responses: list[Response]) -> list[str]:
    return [
        f"{cluster_pb2.MemberEventKind.Name(one.kind).removeprefix('MEMBER_EVENT_KIND_').lower()} {one.member.node_id}"
        for one in responses
    ]


async def test_a_watch_sends_all_members_then_current_then_changes() -> None:
    watched = Watched(member(B))
    async with aclosing(watched.events.watch("")) as stream:
        first = await take(stream, 3)
        assert told(first) == ["snapshot a", "snapshot b", "current "]
        assert [bool(one.resume_token) for one in first] == [False, False, True]
        watched.learn(member(C))
        watched.learn(member(C, 2, incarnation=2, tags={"k": "v"}))
        watched.learn(member(C, 3, incarnation=3, left=True, is_final=True))
        watched.engine.failure_detection.reaper.drop_member("c")
        watched.engine.lifecycle.update_derived_state(2.0)
        watched.log_effects()
        after = await take(stream, 4)
    assert told(after) == ["alive c", "updated c", "left c", "forgotten c"]
    assert [one.cause for one in after] == [
        "not suspected",
        "updated its member record",
        "left gracefully",
        "removed from the member list",
    ]
    assert after[1].member.tags == {"k": "v"}
    assert (after[3].member.node_id, after[3].member.status) == ("c", cluster_pb2.MEMBER_STATUS_LEFT)


async def test_an_event_keeps_the_status_from_when_it_happened() -> None:
    watched = Watched()
    async with aclosing(watched.events.watch("")) as stream:
        await take(stream, 2)
        watched.learn(member(C))
        watched.learn(member(C, 2, incarnation=2, left=True))
        alive, left = await take(stream, 2)
    assert (alive.member.status, left.member.status) == (1, 4)


async def test_changes_during_the_snapshot_are_delivered_once_after_it() -> None:
    watched = Watched(member(B))
    async with aclosing(watched.events.watch("")) as stream:
        first = await take(stream, 1)
        watched.learn(member(C))
        rest = await take(stream, 3)
    assert told(first + rest) == ["snapshot a", "snapshot b", "alive c", "current "]


async def test_a_resumed_watch_gets_the_events_that_it_missed() -> None:
    watched = Watched()
    async with aclosing(watched.events.watch("")) as stream:
        token = (await take(stream, 2))[-1].resume_token
    watched.learn(member(B))
    watched.learn(member(C))
    async with aclosing(watched.events.watch(token)) as stream:
        missed = await take(stream, 3)
        assert told(missed) == ["alive b", "alive c", "current "]
        assert missed[-1].cause == "resumed"
    async with aclosing(watched.events.watch(missed[0].resume_token)) as stream:
        assert told(await take(stream, 2)) == ["alive c", "current "]
    assert watched.watchers.count == 0


@pytest.mark.parametrize(
    ("token", "why"),
    [
        ("b/1/0", "the token is from node b, so these are all members"),
        ("a/2/0", "the token is from another run of a, so these are all members"),
        ("a/1/99999", "the changes after the token are no longer retained, so these are all members"),
        ("a/1/1", "the changes after the token are no longer retained, so these are all members"),
    ],
)
async def test_an_unusable_token_causes_a_new_snapshot_with_its_cause(token: str, why: str) -> None:
    watched = Watched()
    watched.happen(MAX_MEMBER_LOG_ENTRIES + 2)
    async with aclosing(watched.events.watch(of_members(token))) as stream:
        responses = await take(stream, 3)
    assert told(responses) == ["reset ", "snapshot a", "current "]
    assert responses[0].cause == responses[-1].cause == why


@pytest.mark.parametrize(
    "token",
    [
        "x",
        "a/1/2",
        "a/1/2/0123456789abcdef",
        *map(of_members, ["a/1", "a/1/2/3", "a/-1/2", "a/1/x", "a/1/٣", f"a/{2**64}/1", "a/1/" + "9" * 30]),
    ],
)
async def test_a_malformed_token_is_rejected(token: str) -> None:
    with pytest.raises(LocalError, match="resume_token was not issued") as caught:
        await anext(Watched().events.watch(token))
    assert caught.value.field == "resume_token"


async def test_the_backlog_of_a_resumed_watch_does_not_count_as_lag() -> None:
    watched = Watched()
    watched.happen(MAX_MEMBER_LOG_ENTRIES)
    async with aclosing(watched.events.watch(of_members("a/1/1"))) as stream:
        await take(stream, 10)
        watched.happen(10)
        responses = await take(stream, 1)
    # The ten new events evicted only entries that the watcher had already read.
    assert told(responses) == ["updated a"]


async def test_a_watcher_is_disconnected_once_its_unread_events_are_evicted() -> None:
    watched = Watched()
    async with aclosing(watched.events.watch("")) as stream:
        await take(stream, 2)
        watched.happen(MAX_MEMBER_LOG_ENTRIES + 1, at=float("inf"))
        with pytest.raises(LimitError, match="more than 10000 events behind"):
            await anext(stream)


async def test_a_watcher_that_resumed_and_fell_behind_the_log_gets_an_error() -> None:
    watched = Watched()
    watched.happen(MAX_MEMBER_LOG_ENTRIES)
    async with aclosing(watched.events.watch(of_members("a/1/51"))) as stream:
        await take(stream, 1)
        watched.happen(200, at=float("inf"))
        with pytest.raises(LimitError) as caught:
            await take(stream, 200)
    assert caught.value.reason is Reason.SLOW_WATCHER


async def test_a_burst_of_events_does_not_count_as_lag() -> None:
    watched = Watched()
    async with aclosing(watched.events.watch("")) as stream:
        await take(stream, 2)
        watched.happen(2 * MAX_WATCHER_LAG, at=asyncio.get_running_loop().time())
        assert len(await take(stream, 2 * MAX_WATCHER_LAG)) == 2 * MAX_WATCHER_LAG


# Through a node's API


@pytest.fixture
async def node() -> AsyncIterator[Node]:
    async with Node(config(max_watchers=2)) as node:
        yield node


def join(node: Node, origin: Origin) -> None:
    address = f"{origin.node_id}:1"
    node.driver.step(partial(node.engine.on_push, origin, address, [member(origin)], None))


async def test_clients_and_embedded_nodes_watch_alike(node: Node) -> None:
    def kinds(events: list[MemberEvent]) -> list[MemberEventKind]:
        return [event.kind for event in events]

    async with (
        AsyncClient(node.client_address) as client,
        aclosing(client.watch()) as remote,
        aclosing(node.watch()) as local,
    ):
        for stream in (remote, local):
            first, marker = await take(stream, 2)
            assert kinds([first, marker]) == [MemberEventKind.SNAPSHOT, MemberEventKind.CURRENT]
            assert first.member is not None
            assert first.member.node_id == "a"
            assert marker.member is None
        join(node, B)
        [here], [there] = await take(local, 1), await take(remote, 1)
        assert (here.kind, here.cause, here.token) == (there.kind, there.cause, there.token)
        assert here.member is not None
        assert (here.kind, here.member.status) == (MemberEventKind.ALIVE, MemberStatus.ALIVE)


@pytest.mark.long
async def test_a_watcher_detects_an_unresponsive_node(monkeypatch: pytest.MonkeyPatch) -> None:
    # The ping timeout is longer than a response takes on an overloaded machine.
    times = {"grpc.keepalive_time_ms": 200, "grpc.http2.ping_timeout_ms": 2_000}
    quick = [(name, times.get(name, value)) for name, value in connections.OPTIONS]
    monkeypatch.setattr(connections, "OPTIONS", quick)
    stopped = await NodeProcess.start()
    try:
        async with stopped.client() as client, aclosing(client.watch(reconnect=0)) as events:
            await take(events, 2)
            stopped.process.send_signal(signal.SIGSTOP)
            with pytest.raises(UnavailableError):
                await take(events, 1)
    finally:
        stopped.process.send_signal(signal.SIGCONT)
        await stopped.close()


# Waking watchers


async def wait(waits, *subjects):
    tasks = {subject: asyncio.create_task(waits.wait(subject)) for subject in subjects}
    await asyncio.sleep(0)
    return tasks


async def woken(tasks):
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    return {subject for subject, task in tasks.items() if task.done()}


async def test_a_change_wakes_only_the_waiters_of_its_subject() -> None:
    waits = Waits()
    tasks = await wait(waits, "a", "b")
    waits.wake("a")
    assert await woken(tasks) == {"a"}
    waits.wake_all()
    assert await woken(tasks) == {"a", "b"}
    assert len(waits) == 0


async def test_other_tasks_run_while_a_thousand_watchers_are_woken() -> None:
    waits = Waits()
    tasks = [asyncio.create_task(waits.wait("a")) for _ in range(1_000)]
    await asyncio.sleep(0)
    waits.wake("a")
    tasks.pop().cancel()
    done = 0
    while done < len(tasks):
        await asyncio.sleep(0)
        before, done = done, sum(task.done() for task in tasks)
        assert 0 < done - before <= MAX_WAKEUPS_PER_STEP


async def test_a_waiter_that_comes_after_a_change_waits_for_the_next() -> None:
    waits = Waits()
    first = await wait(waits, "a")
    waits.wake("a")
    waits.wake("a")
    second = await wait(waits, "a")
    assert await woken(first) == {"a"}
    assert await woken(second) == set()
    waits.wake("a")
    assert await woken(second) == {"a"}


async def test_a_waiter_that_leaves_does_not_wake_the_others() -> None:
    waits = Waits()
    first, second = await wait(waits, "a"), await wait(waits, "a")
    first["a"].cancel()
    await woken({})
    assert len(waits) == 1
    second["a"].cancel()
    await woken({})
    assert len(waits) == 0
