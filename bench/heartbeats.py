"""Measures whether heartbeats stay on time while a million records replicate between the same nodes."""

from __future__ import annotations

import asyncio

from bench.cluster import Cluster, NodeProcess
from bench.loader import load
from bench.results import Benchmark, Measurement, at_most
from gossip_grpc.embedding.node import run_loop

NODES = 2
RECORDS = 1_000_000
INTERVAL = 0.02
"""Seconds between polls of a node."""


async def _watch(node: NodeProcess, member: str) -> float:
    """Poll a node until cancelled, and return the highest heartbeat age that it reported for a member."""
    longest = 0.0
    try:
        while True:
            monitors = (await node.client.explain(member, timeout=30.0)).monitors
            ages = [monitor.view.heartbeat_age_seconds or 0.0 for monitor in monitors if monitor.view is not None]
            longest = max(longest, *ages, 0.0)
            await asyncio.sleep(INTERVAL)
    except asyncio.CancelledError:
        return longest


async def _measure() -> float:
    async with Cluster(NODES) as cluster:
        one, two = cluster.nodes
        await asyncio.sleep(2)  # let both exchange their first heartbeats
        watches = [asyncio.create_task(_watch(one, two.node_id)), asyncio.create_task(_watch(two, one.node_id))]
        await load(cluster, RECORDS)
        for watch in watches:
            watch.cancel()
        return max(await asyncio.gather(*watches))


def run(runs: int) -> list[Measurement]:
    gaps = [run_loop(_measure()) for _ in range(runs)]
    what = f"longest time without a heartbeat while {RECORDS:,} records come to {NODES} nodes"
    return [Measurement(what, "s", gaps, at_most(2.0))]


BENCHMARK = Benchmark("heartbeats", f"whether heartbeats come in time while {RECORDS:,} records travel", run)
