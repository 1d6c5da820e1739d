"""The CPU time that a node spends on replicating other nodes' writes, at several total write rates.

Every node applies every write, so this cost limits the write rate of the whole cluster, however many nodes it has. One
node takes no client calls. The others share the writes evenly, as the nodes of a large cluster would.
"""

import asyncio
import itertools
import time
from collections.abc import Awaitable, Callable

from bench.cluster import Cluster
from bench.results import Benchmark, Measurement
from gossip_grpc import AsyncClient
from gossip_grpc.node.embedding.node import run_loop

NODES = 4
KEYS = 1_000
VALUE = "v" * 100
RATES = (100, 1_000, 3_000)
"""Writes per second in the whole cluster."""

SECONDS = 2.0
TICK = 0.002
MAX_IN_FLIGHT = 300

Write = Callable[[AsyncClient, str], Awaitable[object]]

WRITES: dict[str, Write] = {
    "put": lambda client, key: client.kv.put(key, VALUE),
    "counter add": lambda client, key: client.counter.add(key),
}


async def _measure_rate(cluster: Cluster, write: Write, rate: int) -> tuple[float, float]:
    """Returns the achieved writes per second, and the CPU seconds per write of the node that only replicates."""
    replica, *writers = cluster.nodes
    clients = itertools.cycle(writer.client for writer in writers)
    in_flight: set[asyncio.Future[object]] = set()
    before, start, count = replica.cpu_seconds(), time.monotonic(), 0
    while (elapsed := time.monotonic() - start) < SECONDS:
        while count < elapsed * rate and len(in_flight) < MAX_IN_FLIGHT:
            in_flight.add(asyncio.ensure_future(write(next(clients), f"key/{count % KEYS}")))
            count += 1
        await asyncio.sleep(TICK)
        done = {call for call in in_flight if call.done()}
        in_flight -= done
        for call in done:
            call.result()
    await asyncio.gather(*in_flight)
    elapsed = time.monotonic() - start
    await cluster.wait_converged()
    return count / elapsed, (replica.cpu_seconds() - before) / count


async def _measure(runs: int) -> list[Measurement]:
    lines = []
    async with Cluster(NODES) as cluster:
        for name, write in WRITES.items():
            await _measure_rate(cluster, write, RATES[1])  # creates the keys, and forms the broadcast trees
            for rate in RATES:
                results = [await _measure_rate(cluster, write, rate) for _ in range(runs)]
                rates, costs = zip(*results, strict=True)
                column = f"{rate:,}/s"
                lines += [
                    Measurement(f"{name}: achieved rate", "writes/s", rates, who=column),
                    Measurement(f"{name}: replica CPU time per write", "µs", [1e6 * c for c in costs], who=column),
                    Measurement(f"{name}: replica load", "% of a core", [100 * r * c for r, c in results], who=column),
                ]
    return lines


def run(runs: int) -> list[Measurement]:
    return run_loop(_measure(runs))


BENCHMARK = Benchmark("budget", "the CPU time of replicating other nodes' writes, by total write rate", run)
