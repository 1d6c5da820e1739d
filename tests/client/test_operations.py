"""The API behaves the same on clients and embedded nodes, both asyncio and blocking."""

import asyncio
import inspect
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from typing import Any

import pytest

from gossip_grpc import (
    AsyncClient,
    BlockingNode,
    Client,
    InvalidArgumentError,
    KeyNotFoundError,
    Node,
    UnavailableError,
)
from gossip_grpc.client import MemberEvent, MemberEventKind, MemberStatus
from gossip_grpc.client.membership import DepartureTracker
from gossip_grpc.client.streaming.mirrors import Mirror
from tests.support.nodes import allow_connections, config, until
from tests.support.processes import DEADLINE

Asked = Callable[[Callable[[Any], Any]], Any]
"""Applies a function to a client or a node, and waits for what it returns."""


@pytest.fixture(params=[Client, AsyncClient, Node, BlockingNode])
async def ask(request: pytest.FixtureRequest) -> AsyncIterator[Asked]:
    """Runs each test against each kind of client and embedded node."""
    async with AsyncExitStack() as stack:
        one: Any
        if request.param is BlockingNode:
            one = BlockingNode(config(http_listen=""))
            await asyncio.to_thread(one.start)
            stack.push_async_callback(asyncio.to_thread, one.stop)
        else:
            one = node = await stack.enter_async_context(Node(config(http_listen="")))
            if request.param is not Node:
                one = request.param(node.client_address)
                stack.push_async_callback(
                    lambda: asyncio.to_thread(one.close) if isinstance(one, Client) else one.close()
                )

        async def ask(call: Callable[[Any], Any]) -> Any:
            if isinstance(one, Client | BlockingNode):
                return await asyncio.to_thread(call, one)
            found = call(one)
            return await found if inspect.isawaitable(found) else found

        yield ask


async def test_get_returns_the_default_for_a_missing_key(ask: Asked) -> None:
    with pytest.raises(KeyNotFoundError):
        await ask(lambda one: one.kv.get("flags/new"))
    assert await ask(lambda one: one.kv.get("flags/new", default=None)) is None
    assert (await ask(lambda one: one.kv.get("flags/new", default="off"))).value == "off"
    assert (await ask(lambda one: one.kv.get("limits", default={"cpu": 2}))).json() == {"cpu": 2}
    await ask(lambda one: one.kv.put("flags/new", "on"))
    assert (await ask(lambda one: one.kv.get("flags/new", default="off"))).value == "on"


async def test_a_mapping_or_a_list_is_stored_as_json_text(ask: Asked) -> None:
    await ask(lambda one: one.kv.put("limits", {"cpu": 2, "names": ["é"]}))
    found = await ask(lambda one: one.kv.get("limits"))
    assert (found.value, found.json()) == ('{"cpu": 2, "names": ["é"]}', {"cpu": 2, "names": ["é"]})
    await ask(lambda one: one.kv.put_many({"list": [1, None]}))
    assert (await ask(lambda one: one.kv.get("list"))).json() == [1, None]
    for wrong in ({"at": object()}, [float("nan")]):
        with pytest.raises(InvalidArgumentError, match="value cannot be JSON"):
            await ask(lambda one: one.kv.put("limits", wrong))  # noqa: B023  it is called at once


async def test_add_increments_by_one_by_default(ask: Asked) -> None:
    assert await ask(lambda one: one.counter.add("jobs")) == 1


async def test_an_unknown_argument_gives_an_error_that_lists_the_valid_ones(ask: Asked) -> None:
    with pytest.raises(TypeError, match=r"^put\(\) got an unexpected keyword argument 'ex'; it takes key, value, ttl,"):
        await ask(lambda one: one.kv.put("a", "b", ex=3))


async def test_a_mirror_is_a_mapping_that_follows_the_keys_with_a_prefix(ask: Asked) -> None:
    changes: list[tuple[str, Any]] = []
    await ask(lambda one: one.kv.put_many({"flags/a": "on", "flags/b": "off", "other": "x"}))
    async with mirrored(ask, "flags/", lambda *change: changes.append(change)) as flags:
        assert (dict(flags), len(flags), flags.age, flags.problem) == (
            {"flags/a": "on", "flags/b": "off"},
            2,
            0.0,
            None,
        )
        assert flags.get("flags/c", "off") == "off"
        await ask(lambda one: one.kv.put("flags/a", b"\x00"))
        await ask(lambda one: one.kv.delete("flags/b"))
        await until(lambda: len(changes) == 2)
        assert changes == [("flags/a", b"\x00"), ("flags/b", None)]
        assert list(flags.items()) == [("flags/a", b"\x00")]
    await ask(lambda one: one.kv.put("flags/a", "later"))
    assert list(flags.values()) == [b"\x00"]


@asynccontextmanager
async def mirrored(ask: Asked, *args: Any) -> AsyncIterator[Any]:
    mirror = await ask(lambda one: one.kv.mirror(*args))
    if isinstance(mirror, Mirror):
        yield mirror
        await asyncio.to_thread(mirror.close)
    else:
        async with mirror:
            yield mirror


async def test_departures_omit_members_that_departed_earlier(ask: Asked) -> None:
    async def come_and_go(name: str) -> None:
        async with Node(config(name, join=((await ask(lambda one: one.status())).peer_address,))) as other:
            await other.wait_ready()

    await come_and_go("earlier")
    await asyncio.sleep(0.5)  # a departure seems later by the latency of the first snapshot
    gone = await ask(lambda one: one.departures())
    await come_and_go("later")
    async with asyncio.timeout(DEADLINE):
        member = await ask(lambda _: anext(gone) if hasattr(gone, "aclose") else next(gone))
    assert (member.node_id, member.status) == ("later", "left")
    await ask(lambda _: gone.aclose() if hasattr(gone, "aclose") else gone.close())


async def test_a_death_is_reported_once_however_often_the_watch_restarts(node: Node) -> None:
    [alive] = await node.members()
    dead, departures = replace(alive, status=MemberStatus.DEAD, status_age_seconds=0.0), DepartureTracker()
    told = [
        departures.on_event(MemberEvent(MemberEventKind.SNAPSHOT, one, "", ""))
        for one in (alive, dead, dead, alive, dead)
    ]
    assert told == [[], [dead], [], [], [dead]]


async def test_a_member_that_restarts_without_state_before_detection_counts_as_dead(node: Node) -> None:
    [old] = await node.members()
    new, departures = replace(old, generation=old.generation + 1), DepartureTracker()
    told = [departures.on_event(MemberEvent(MemberEventKind.SNAPSHOT, one, "", "")) for one in (old, new, new)]
    assert [[(one.generation, one.status) for one in gone] for gone in told] == [[], [(old.generation, "dead")], []]


@pytest.mark.real
async def test_a_client_reports_that_a_node_is_at_its_connection_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    allow_connections(monkeypatch, 1)
    monkeypatch.setattr("gossip_grpc.client.transport.connections.FULL_PROBE_TIMEOUT", DEADLINE)
    async with Node(config()) as node, AsyncClient(node.client_address) as first:
        await first.status()
        async with AsyncClient(node.client_address, retries=False) as second:
            with pytest.raises(UnavailableError, match="like a node with 10,000 clients"):
                await second.status()


async def test_departures_end_when_the_client_is_closed(node: Node) -> None:
    with Client(node.client_address) as client:
        reading = asyncio.ensure_future(asyncio.to_thread(list, client.departures()))
        await until(lambda: node.watchers.count)
    assert await reading == []
