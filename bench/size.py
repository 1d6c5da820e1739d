"""Measures operations on a large node, and the longest event-loop stall during each.

`python -m bench.size KEYS` prints the results as JSON. Real nodes run in this process. All times are CPU time, so other
load on the machine has little effect.
"""

import asyncio
import contextlib
import json
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Any
from unittest import mock

from gossip_grpc import Config, Node
from gossip_grpc.core.model.records import Kind, Origin, Record
from gossip_grpc.gen.gossip.v1.set_pb2 import SetServiceGetRequest
from gossip_grpc.node.daemon.process import keep_pauses_short
from gossip_grpc.node.server.servicers.sets import SetServicer

STEP = 500
"""Records that the benchmark writes per event-loop iteration."""


class Meter:
    """Measures operations.

    Attributes:
        found: for each operation, the CPU seconds of all threads and of the longest event-loop callback.
    """

    def __init__(self) -> None:
        self.found: dict[str, tuple[float, float]] = {}

    async def __call__(self, name: str, operation: Awaitable[object]) -> None:
        longest, run = 0.0, asyncio.Handle._run  # noqa: SLF001  # every callback passes through it

        def timed(handle: asyncio.Handle) -> None:
            nonlocal longest
            begun = time.thread_time()
            run(handle)
            longest = max(longest, time.thread_time() - begun)

        begun = time.process_time()
        with mock.patch.object(asyncio.Handle, "_run", timed):
            await asyncio.ensure_future(operation)
        self.found[name] = (time.process_time() - begun, longest)


def _node(name: str, *seeds: Node, **settings: Any) -> Node:
    ports: dict[str, Any] = dict.fromkeys(("peer_listen", "client_listen", "http_listen"), "127.0.0.1:0")
    join = tuple(seed.peer_address for seed in seeds)
    return Node(Config(node_id=name, join=join, tombstone_retention=1, log_level="error", **ports, **settings))


def _key(number: int) -> str:
    return f"key/{number * 7919 % 1_000_003}"  # not in order


async def _until(condition: Callable[[], object]) -> None:
    while not condition():  # noqa: ASYNC110  there is no event to wait for
        await asyncio.sleep(0.05)


async def _first(items: AsyncIterator[object], count: int = 1) -> None:
    for _ in range(count):
        await anext(items)
    if isinstance(items, AsyncGenerator):
        await items.aclose()


async def _all(items: AsyncIterator[object]) -> None:
    async for _ in items:
        await asyncio.sleep(0)


async def _in_steps(node: Node, count: int, write: Callable[[range, float], object]) -> None:
    for first in range(0, count, STEP):
        node.driver.step(partial(write, range(first, min(first + STEP, count))))
        await asyncio.sleep(0)


def _fetch(node: Node, path: str) -> Awaitable[object]:
    def read() -> None:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
            f"http://{node.http_address}{path}"
        ) as got:
            got.read()

    return asyncio.to_thread(read)


async def _wait_converged(node: Node, other: Node) -> None:
    await other.wait_ready()
    await _until(lambda: node.engine.digest_hash() == other.engine.digest_hash())
    await _until(lambda: other.storage is None or not other.storage.pending)


async def keys(measure: Meter, count: int) -> None:
    """Measure a node with `count` keys, and a node with a disk that joins and then misses the deletion of a fifth."""
    async with contextlib.AsyncExitStack() as running:
        home = running.enter_context(tempfile.TemporaryDirectory())
        node = await running.enter_async_context(_node("a"))
        await measure("bulk load", node.kv.put_many(((_key(n), "v" * 100) for n in range(count)), timeout=3600))
        await measure("first page of keys", _first(aiter(node.kv.list())))
        await measure("page with a prefix", _first(aiter(node.kv.list("key/5"))))
        await measure("first 1,000 keys of a watch", _first(node.kv.watch(), 1000))
        await measure("put", node.kv.put("one", "v"))
        await measure("get", node.kv.get("one"))
        await measure("delete", node.kv.delete("one"))
        await measure("add to a counter", node.counter.add("one"))
        await measure("publish", node.event.publish("one", "v"))
        await measure("register a service", running.enter_async_context(node.register("web", 80)))
        await measure("resolve a service", node.resolve("web"))
        await measure("status", node.status())
        await measure("members", node.members())
        await measure("metrics", _fetch(node, "/metrics"))
        await measure("targets for Prometheus", _fetch(node, "/sd/prometheus"))
        await measure("backup without a disk", _all(node.backup()))
        async with _node("b", node, data_dir=home) as other:
            await measure("a node with a disk joins", _wait_converged(node, other))
            await measure("two nodes rest for 2 s", asyncio.sleep(2))
            await measure("backup from a disk", _all(other.backup()))
            await measure("leave", other.stop())
        delete = node.engine.writes.delete
        await measure(
            "delete a fifth", _in_steps(node, count // 5, lambda some, now: [delete(_key(n), now) for n in some])
        )
        await measure("purge the rest", _until(lambda: not node.engine.store.tombstone_count))
        again = _node("b", node, data_dir=home)
        await measure("start from a disk", running.enter_async_context(again))
        await measure("full sync of who was away", _wait_converged(node, again))


async def others(measure: Meter, count: int) -> None:
    """Measure a set of `count` elements, 10% as many values that expire together, and 6% as many past generations."""
    async with _node("a") as node:
        writes, store = node.engine.writes, node.engine.store
        await measure(
            "fill a set", _in_steps(node, count, lambda some, now: writes.set_add("s", [*map(_key, some)], now))
        )
        await measure("first page of the set", SetServicer(node.running).Get(SetServiceGetRequest(key="s"), None))

        def put(some: range, now: float) -> None:
            for number in some:
                writes.put(_key(number), "v", now, ttl=max(int((end - now) * 1000), 1))

        end = node.driver.now() + count / 200_000
        await measure("put a tenth with one end", _in_steps(node, count // 10, put))
        await measure(
            "they expire and are purged", _until(lambda: store.live_count == count and not store.tombstone_count)
        )
    async with _node("c") as seed:

        def live(some: range, now: float) -> None:
            lives = [Origin(f"worker-{number}", 1 + number) for number in some]
            for life in lives:
                seed.engine.store.coverage.add_range(life, 1, 1)  # its member record, which has been reaped
            seed.engine.store.merge(
                [Record(Kind.COUNTER_SHARE, ("jobs", life), life, 2, 1, (1, 0)) for life in lives], now
            )
            seed.engine.store.learn_context(dict.fromkeys(lives, 2))
            seed.engine.digest_hash()

        await _in_steps(seed, count * 6 // 100, live)
        async with _node("d", seed) as newcomer:
            await measure("join after many lives", _wait_converged(seed, newcomer))
            await measure("add to their counter", newcomer.counter.add("jobs"))
            await measure("read their counter", newcomer.counter.get("jobs"))


def in_a_process(count: int, *parts: str) -> dict[str, tuple[float, float]]:
    """Run the named parts (by default `keys` and `others`) in a new process; see `Meter.found`."""
    done = subprocess.run([sys.executable, "-m", "bench.size", str(count), *parts], stdout=subprocess.PIPE, check=True)
    return {name: (used, longest) for name, (used, longest) in json.loads(done.stdout).items()}


if __name__ == "__main__":
    keep_pauses_short()  # as the daemon does
    meter = Meter()
    for part in (keys, others):
        if part.__name__ in sys.argv[2:] or not sys.argv[2:]:
            asyncio.run(part(meter, int(sys.argv[1])))
    print(json.dumps(meter.found))
