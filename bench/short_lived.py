"""Short-lived data on three nodes with default settings: memory under steady load, rate limit accuracy, and catch-up.

The nodes share the machine with the load.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import random
import tempfile
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field

from bench.cluster import Cluster, NodeProcess
from bench.results import Benchmark, Measurement, at_most, repeated
from gossip_grpc.client import AsyncClient, GossipError
from gossip_grpc.embedding.node import run_loop

NODES = 3
SECONDS = float(os.environ.get("GOSSIP_BENCH_SHORT_LIVED_SECONDS", "600"))
WARM_UP = 0.3 * SECONDS
"""Memory must be level from then on: minute 3 of 10."""

TICK = 0.05
"""Seconds between two bursts of calls."""

KEYS_PER_SECOND, VALUE, TTL = 1_000, "v" * 1_000, 10
LIMITS_PER_SECOND, USERS, WINDOW = 500, 10_000, 10
ALLOWED, SENT = 100, 300
PERMANENT_KEYS, PERMANENT_VALUE = 200_000, "p" * 100

Call = Callable[[AsyncClient, int], Awaitable[object]]


@dataclass
class Load:
    """The outcome of a workload. `memory` has the RSS samples of each node since the warm-up, in bytes."""

    calls: int = 0
    failed: int = 0
    seconds: float = 0.0
    memory: dict[str, list[int]] = field(default_factory=dict)


def _put(client: AsyncClient, number: int) -> Awaitable[object]:
    return client.kv.put(f"session/{number}", VALUE, ttl=TTL)


def _limit(client: AsyncClient, _: int) -> Awaitable[object]:
    return client.counter.limit(f"rate/user-{random.randrange(USERS)}", ALLOWED, window=WINDOW)


async def _apply_load(nodes: Sequence[NodeProcess], call: Call, rate: int, seconds: float) -> Load:
    """Make `rate` calls a second, round-robin. Bursts that are late are made up for."""
    load, started = Load(), time.monotonic()
    burst = round(rate * TICK)
    for tick, node in zip(range(round(seconds / TICK)), itertools.cycle(nodes), strict=False):
        await asyncio.sleep(started + tick * TICK - time.monotonic())
        calls = [call(node.client, load.calls + number) for number in range(burst)]
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
        load.calls += burst
        load.failed += sum(isinstance(outcome, BaseException) for outcome in outcomes)
        if time.monotonic() - started >= WARM_UP:
            load.memory.setdefault(node.node_id, []).append(node.memory_bytes())
    load.seconds = time.monotonic() - started
    return load


async def _measure_memory(name: str, call: Call, rate: int) -> list[Measurement]:
    async with Cluster(NODES) as cluster:
        load = await _apply_load(cluster.nodes, call, rate, SECONDS)
    spreads = [100 * (max(samples) / min(samples) - 1) for samples in load.memory.values()]
    return [
        Measurement(f"{name}: achieved rate", "calls/s", [load.calls / load.seconds]),
        Measurement(f"{name}: failed calls", "", [load.failed], at_most(0)),
        Measurement(f"{name}: highest RSS of a node", "MB", [max(map(max, load.memory.values())) / 1e6]),
        Measurement(f"{name}: highest RSS above lowest after the warm-up", "%", [max(spreads)], at_most(10)),
    ]


async def _measure_accuracy() -> list[Measurement]:
    async def admitted(key: str, nodes: Sequence[NodeProcess]) -> int:
        clients = itertools.islice(itertools.cycle(node.client for node in nodes), SENT)
        return sum([(await client.counter.limit(key, ALLOWED, window=86_400)).allowed for client in clients])

    async with Cluster(NODES) as cluster:
        one = [await admitted("one", cluster.nodes[:1])]
        three = [await admitted("three", cluster.nodes)]
    name = f"limit of {ALLOWED}, {SENT} hits in a row: admitted"
    return [
        Measurement(f"{name} at one node", "", one, at_most(ALLOWED)),
        Measurement(f"{name} at three nodes, round-robin", "", three, at_most(105)),
    ]


async def _measure_return() -> list[Measurement]:
    """A node with a disk is killed, and comes back after half of `SECONDS` under the TTL workload."""
    with tempfile.TemporaryDirectory(prefix="gossip-bench-") as directory:
        settings = {"data_dir": f"{directory}/{{node_id}}"}
        async with Cluster(NODES, settings) as cluster:
            *staying, away = cluster.nodes
            await staying[0].client.kv.put_many((f"permanent/{n}", PERMANENT_VALUE) for n in range(PERMANENT_KEYS))
            await cluster.wait_converged(PERMANENT_KEYS)
            await away.kill()
            await _apply_load(staying, _put, KEYS_PER_SECOND, SECONDS / 2)
            back = cluster.nodes[-1] = NodeProcess(away.node_id, [staying[0].peer_address], settings)
            await back.start()
            started = time.monotonic()
            while not await _has_converged(cluster):  # noqa: ASYNC110  # there is no event to wait for
                await asyncio.sleep(0.1)
            seconds, gossip = time.monotonic() - started, (await back.client.status()).gossip
    name = f"a node with {PERMANENT_KEYS:,} permanent keys returns after {SECONDS / 120:g} minutes"
    return [
        Measurement(f"{name}: from listening to convergence", "s", [seconds]),
        Measurement("... bytes received", "MB", [gossip.bytes_received / 1e6]),
        Measurement("... records received that it had already", "", [gossip.records_ignored]),
    ]


async def _has_converged(cluster: Cluster) -> bool:
    try:
        statuses = await cluster.statuses()
    except GossipError:
        return False
    return all(one.ready for one in statuses) and len({(one.coverage_hash, one.fingerprint) for one in statuses}) == 1


def _run_ttl() -> list[Measurement]:
    return run_loop(_measure_memory(f"{KEYS_PER_SECOND:,} new 1 kB keys a second, TTL {TTL} s", _put, KEYS_PER_SECOND))


def _run_limits() -> list[Measurement]:
    name = f"`limit` for {USERS:,} users, {WINDOW} s windows"
    return run_loop(_measure_accuracy()) + run_loop(_measure_memory(name, _limit, LIMITS_PER_SECOND))


BENCHMARKS = (
    Benchmark("ttl", "memory under a steady stream of keys with a TTL, for ten minutes", repeated(_run_ttl)),
    Benchmark("limits", "accuracy of rate limits, and their memory for ten minutes", repeated(_run_limits)),
    Benchmark(
        "catch-up", "a node returns after five minutes of TTL keys", repeated(lambda: run_loop(_measure_return()))
    ),
)
