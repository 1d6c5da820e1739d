"""Measures what one item of each data type takes in a node's memory, and what one key takes on its disk.

Each case has a node of its own. A first portion of items warms up the caches and the allocator, and the growth during
the second portion is the result.
"""

import asyncio
import sqlite3
import tempfile
from collections.abc import Awaitable, Callable
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from bench.cluster import Cluster
from bench.results import Benchmark, Measurement, repeated
from gossip_grpc.client import AsyncClient, Item

ITEMS, CONCURRENT_CALLS = 20_000, 100
SETTLE_TIME, TTL = 2.0, 3600
MEASURED, ESTIMATED = "measured", "estimate of `status`"

VALUE, TOPIC = "v" * 20, "events"
DISK_KEY_BYTES, DISK_VALUE_BYTES, DISK_PAYLOAD = 44, (20, 100, 300, 50_000), 20_000_000


class Case(NamedTuple):
    """`write` adds the item with a name, and `extra_bytes` are the item's own bytes besides that name."""

    write: Callable[[AsyncClient, str], Awaitable[object]]
    extra_bytes: int = 0


async def _put_and_delete(client: AsyncClient, name: str) -> None:
    await client.kv.put(name, VALUE)
    await client.kv.delete(name)


CASES = {
    "a key": Case(lambda client, name: client.kv.put(name, VALUE), len(VALUE)),
    "a key with a TTL": Case(lambda client, name: client.kv.put(name, VALUE, ttl=TTL), len(VALUE)),
    "a node-bound key": Case(lambda client, name: client.kv.put(name, VALUE, node_bound=True), len(VALUE)),
    "a deleted key": Case(_put_and_delete),
    "a set element": Case(lambda client, name: client.set.add("set", name)),
    "a set element with a TTL": Case(lambda client, name: client.set.add("set", name, ttl=TTL)),
    "a counter, with the request ID of its increment": Case(lambda client, name: client.counter.add(name)),
    "a request ID": Case(lambda client, name: client.counter.add("counter", request_id=name)),
    "an event": Case(lambda client, name: client.event.publish(TOPIC, name), len(TOPIC)),
}


def _format_name(number: int) -> str:
    return f"item/{number:07}"


async def _measure_memory(what: str, case: Case) -> list[Measurement]:
    async with Cluster(1) as cluster:
        (node,) = cluster.nodes
        sizes = []
        for portion in (range(ITEMS // 4), range(ITEMS // 4, ITEMS // 4 + ITEMS)):
            for first in portion[::CONCURRENT_CALLS]:
                names = map(_format_name, range(first, first + CONCURRENT_CALLS))
                await asyncio.gather(*(case.write(node.client, name) for name in names))
            await asyncio.sleep(SETTLE_TIME)
            usage = (await node.client.status()).usage.values()
            sizes.append({MEASURED: node.memory_bytes(), ESTIMATED: sum(use.memory_bytes for use in usage)})
    own_bytes = len(_format_name(0)) + case.extra_bytes
    before, after = sizes
    return [Measurement(what, "bytes", [(after[who] - before[who]) / ITEMS - own_bytes], who=who) for who in after]


async def _measure_disk(value_bytes: int) -> Measurement:
    count = min(ITEMS, DISK_PAYLOAD // value_bytes)
    with tempfile.TemporaryDirectory(prefix="gossip-bench-") as name:
        directory = Path(name)
        async with Cluster(1, {"data_dir": directory}) as cluster:
            keys = (_format_name(number).ljust(DISK_KEY_BYTES, "-") for number in range(count))
            await cluster.nodes[0].client.kv.put_many(Item(key, "v" * value_bytes) for key in keys)
        with closing(sqlite3.connect(directory / "state.db")) as database:  # the count includes the pages in the log
            (size,) = database.execute(
                "SELECT page_count * page_size FROM pragma_page_count, pragma_page_size"
            ).fetchone()
    return Measurement(f"a key with a {value_bytes:,}-byte value, on disk", "bytes", [size / count], who=MEASURED)


async def _measure_all() -> list[Measurement]:
    lines = [line for what, case in CASES.items() for line in await _measure_memory(what, case)]
    return lines + [await _measure_disk(value_bytes) for value_bytes in DISK_VALUE_BYTES]


BENCHMARK = Benchmark("items", "memory and disk space of one item", repeated(lambda: asyncio.run(_measure_all())))
