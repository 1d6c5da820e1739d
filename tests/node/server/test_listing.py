"""Paginated listings under concurrent writes: an entry that exists throughout is listed exactly once."""

import asyncio
import random

import pytest

from gossip_grpc.client import AsyncClient
from gossip_grpc.node.calls import pages
from gossip_grpc.node.embedding.node import Node
from tests.support.timing import IS_VIRTUAL
from tests.virtual.network import MAX_DELAYS, network

KEYS = 600


async def write_for_ever(node: Node, pause: float = MAX_DELAYS[0]) -> None:
    """Keep putting and deleting keys between the stable ones, yielding to other tasks."""
    rng = random.Random(1)
    while True:
        key = f"{rng.randrange(KEYS):05}{rng.choice('abc')}"
        if not await node.kv.delete(key):
            await node.kv.put(key, "v")
        await node.set.add("s", key)
        await node.set.remove("s", f"{rng.randrange(KEYS):05}{rng.choice('abc')}")
        # Virtual time hardly passes in a busy loop, so a page would take thousands of writes.
        await asyncio.sleep(pause if IS_VIRTUAL and rng.random() < 0.1 else 0)


@pytest.mark.parametrize("page_size", [7, 200, 10_000])
async def test_stable_keys_are_listed_once_during_concurrent_writes(
    node: Node, page_size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pages, "LIST_BATCH_SIZE", 50)
    lasting = [f"{number:05}" for number in range(KEYS)]
    await node.kv.put_many((key, "v") for key in lasting)
    # No write can interrupt a page of one batch, so a slower network needs no more writes per page.
    pause = network.max_delay if page_size < pages.LIST_BATCH_SIZE else MAX_DELAYS[0]
    writing = asyncio.create_task(write_for_ever(node, pause))
    async with AsyncClient(node.client_address) as client:
        listed = [entry.key async for entry in client.kv.list(page_size=page_size)]
    assert not writing.done()
    writing.cancel()
    assert [key for key in listed if len(key) == 5] == lasting
    assert listed == sorted(set(listed))


async def test_stable_elements_are_listed_once_during_concurrent_writes(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pages, "LIST_BATCH_SIZE", 50)
    lasting = {f"{number:05}" for number in range(KEYS)}
    await node.set.add("s", *lasting)
    writing = asyncio.create_task(write_for_ever(node))
    async with AsyncClient(node.client_address) as client:
        found = await client.set.get("s")
    assert not writing.done()
    writing.cancel()
    assert {element for element in found if len(element) == 5} == lasting


async def test_reading_a_page_yields_to_other_tasks(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pages, "LIST_BATCH_SIZE", 100)
    await node.kv.put_many((f"{number:05}", "v") for number in range(2_000))
    turns = 0

    async def count() -> None:
        nonlocal turns
        while True:
            turns += 1
            await asyncio.sleep(0)

    counting = asyncio.create_task(count())
    first = await anext(node.kv.list(page_size=1_000))
    counting.cancel()
    assert first.key == "00000"
    assert turns >= 1_000 // 100 - 2
