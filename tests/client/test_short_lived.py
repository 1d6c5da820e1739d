"""Windows, rate limits, deleted counters and set TTLs, as all four kinds of caller use them."""

import asyncio
from collections.abc import AsyncIterator
from datetime import timedelta
from typing import Any

import pytest

from gossip_grpc import AsyncClient, InvalidArgumentError, Node
from gossip_grpc.client import Counter, LimitResult
from tests.client.facade import CALLERS, Running, running
from tests.support.nodes import config
from tests.support.ports import free_ports
from tests.support.processes import DEADLINE

YEAR = timedelta(days=366)
"""A window that practically never ends during a test."""


@pytest.fixture(params=CALLERS)
async def caller(request: pytest.FixtureRequest) -> AsyncIterator[Running]:
    async with running(request.param, config(http_listen="")) as found:
        yield found


async def next_change(stream: Any) -> Any:
    async with asyncio.timeout(DEADLINE):
        while (event := await stream.read()).kind in ("snapshot", "current"):
            pass
    return event


async def test_a_windowed_counter_is_separate_from_the_permanent_one(caller: Running) -> None:
    counter = caller.api.counter
    await counter.add("hits", 100)
    assert [await counter.add("hits", 2, window=YEAR, keep=60, request_id=name) for name in "aab"] == [2, 2, 4]
    reads: list[dict[str, Any]] = [{}, {"window": YEAR}, {"window": YEAR, "ago": 1}, {"window": 86_400}]
    assert [await counter.get("hits", **options) for options in reads] == [100, 4, 0, 0]
    assert await (await counter.list("h", window=YEAR)).rest() == [Counter("hits", 4)]
    await counter.reset("hits", window=YEAR)
    assert [await counter.get("hits", window=YEAR), await counter.get("hits")] == [0, 100]


async def test_a_limit_admits_exactly_its_number_of_concurrent_hits(caller: Running) -> None:
    results = await asyncio.gather(*(caller.api.counter.limit("rate/ada", 10, window=YEAR) for _ in range(25)))
    assert sorted(result.remaining for result in results if result) == list(range(10))
    rejected: LimitResult = await caller.api.counter.limit("rate/ada", 10, YEAR, 1, True)
    assert (rejected.allowed, bool(rejected), rejected.remaining) == (False, False, 0)
    assert 0 < rejected.reset_after <= 2 * YEAR.total_seconds()
    assert await caller.api.counter.get("rate/ada", window=YEAR) == 10


async def test_a_deleted_counter_leaves_listings_and_watchers_are_notified(caller: Running) -> None:
    counter = caller.api.counter
    await counter.add("hits", 3)
    async with await counter.watch() as changes:
        assert [(await changes.read()).kind for _ in range(2)] == ["snapshot", "current"]
        assert [bool(await counter.delete("hits")) for _ in range(2)] == [True, False]
        event = await next_change(changes)
    assert (event.kind, event.old_value, event.counter) == ("deleted", 3, Counter("hits", 0))
    assert await (await counter.list()).rest() == []
    assert await counter.add("hits") == 1


async def test_an_element_expires_and_watchers_are_notified(caller: Running) -> None:
    sets = caller.api.set
    async with await sets.watch() as changes:
        assert (await changes.read()).kind == "current"
        assert await sets.add("online", "eve", node_bound=True) == 1
        assert await sets.add("online", "ada", ttl=0.05) == 1
        events = [await next_change(changes) for _ in range(3)]
    assert [(event.kind, event.element) for event in events] == [("added", "eve"), ("added", "ada"), ("expired", "ada")]
    assert await sets.get("online") == {"eve"}
    assert (await caller.api.status()).usage["sets"].records == 2


@pytest.mark.parametrize(
    ("method", "args", "options", "field"),
    [
        ("counter.limit", ("k", 1), {"window": 0}, "window"),
        ("counter.limit", ("k", 1), {"window": -1}, "window"),
        ("counter.limit", ("k", 1), {"window": 2 * YEAR}, "window"),
        ("counter.limit", ("k", -1), {}, "limit"),
        ("counter.limit", ("k", 1), {"amount": -1}, "amount"),
        ("counter.limit", ("", 1), {}, "key"),
        ("counter.add", ("k",), {"keep": 60}, "keep"),
        ("counter.add", ("k",), {"window": 60, "keep": 11 * YEAR}, "keep"),
        ("counter.get", ("k",), {"ago": 1}, "ago"),
        ("counter.get", ("k",), {"window": 60, "ago": -1}, "ago"),
        ("set.add", ("k", "e"), {"ttl": 0}, "ttl"),
    ],
)
async def test_a_bad_argument_is_named_and_nothing_is_written(
    node: Any, method: str, args: tuple[object, ...], options: dict[str, object], field: str
) -> None:
    group, name = method.split(".")
    with pytest.raises(InvalidArgumentError) as caught:
        await getattr(getattr(node, group), name)(*args, **options)
    assert list(caught.value.fields) == [field]
    status = await node.status()
    assert status.records == 0


async def test_a_limit_works_at_once_after_its_node_has_restarted_without_its_data() -> None:
    [address] = free_ports(1)
    async with AsyncClient(address) as client:
        for _ in range(2):
            async with Node(config(http_listen="", client_listen=address)) as node:
                await node.wait_ready()
                assert (await client.counter.limit("rate/ada", 10, window=YEAR)).remaining == 9
