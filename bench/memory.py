"""Measures a node's memory: when empty, and the overhead per record beyond its key and value."""

import asyncio

from bench import data
from bench.cluster import Cluster
from bench.loader import load
from bench.results import Benchmark, Measurement, at_most

RECORDS = 200_000
KEYS = 1_000
OVERWRITES = 200_000
SETTLE_TIME = 2.0


async def _measure() -> tuple[float, float, float]:
    """CPU seconds to start a node, its RSS when empty, and its overhead per record in bytes."""
    async with Cluster(1) as cluster:
        (node,) = cluster.nodes
        started = node.cpu_seconds()
        await asyncio.sleep(SETTLE_TIME)
        empty = node.memory_bytes()
        await load(cluster, RECORDS)
        await asyncio.sleep(SETTLE_TIME)
        return started, empty, (node.memory_bytes() - empty - data.payload_bytes(RECORDS)) / RECORDS


async def _measure_overwrites() -> float:
    """RSS growth in bytes from overwriting the same keys, compared with after two writes of each."""
    async with Cluster(1) as cluster:
        (node,) = cluster.nodes
        for turn in range(2):
            await node.client.kv.put_many((data.key(number), data.value(turn)) for number in range(KEYS))
        await asyncio.sleep(SETTLE_TIME)
        before = node.memory_bytes()
        for turn in range(OVERWRITES // KEYS):
            await node.client.kv.put_many((data.key(number), data.value(turn)) for number in range(KEYS))
        await asyncio.sleep(SETTLE_TIME)
        return node.memory_bytes() - before


async def _measure_all(runs: int) -> list[Measurement]:
    found = [await _measure() for _ in range(runs)]
    grown = [await _measure_overwrites() for _ in range(runs)]
    return [
        Measurement("CPU time until a node is ready", "s", [started for started, _, _ in found], at_most(0.5)),
        Measurement("memory of an empty node", "MB", [empty / 1e6 for _, empty, _ in found]),
        Measurement(
            "memory a record, beyond key and value",
            "bytes",
            [each for _, _, each in found],
            at_most(700),
            details={"records": RECORDS, "value_bytes": data.VALUE_BYTES},
        ),
        Measurement(
            f"growth after {OVERWRITES:,} overwrites of {KEYS:,} keys",
            "MB",
            [each / 1e6 for each in grown],
            at_most(10),
            details={"keys": KEYS, "overwrites": OVERWRITES},
        ),
    ]


def run(runs: int) -> list[Measurement]:
    return asyncio.run(_measure_all(runs))


BENCHMARK = Benchmark("memory", f"resident memory of an empty node, and of one with {RECORDS:,} records", run)
