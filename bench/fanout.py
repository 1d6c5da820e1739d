"""The node's CPU time for one write that 1,000 watchers receive, and the latency of other calls meanwhile."""

from __future__ import annotations

import asyncio
import contextlib
import time
from typing import Any

import grpc.aio

from bench.cluster import one_node
from bench.results import Benchmark, Measurement
from gossip_grpc import Client
from gossip_grpc.embedding.node import run_loop
from gossip_grpc.gen.gossip.v1 import kv_pb2, kv_pb2_grpc

WATCHERS = 1_000
CHANNELS = 10
WRITES_PER_RUN = 3


class _Reader:
    """Reads a key in a loop from a thread, so that the watchers in this process do not delay the reads."""

    def __init__(self, client: Client) -> None:
        self.is_running = True
        self._client = client

    def measure_longest_read(self) -> float:
        longest = 0.0
        while self.is_running:
            start = time.perf_counter()
            self._client.kv.get("other")
            longest = max(longest, time.perf_counter() - start)
        return longest


async def _measure(runs: int) -> list[Measurement]:
    cpu, stalls = [], []
    async with one_node({"max_watchers": 2 * WATCHERS}) as node, contextlib.AsyncExitStack() as stack:
        client = stack.enter_context(Client(node.client_address, timeout=60))
        await node.client.kv.put("other", "v")
        channels = [
            await stack.enter_async_context(grpc.aio.insecure_channel(node.client_address, [("n", number)]))
            for number in range(CHANNELS)
        ]
        stubs: list[Any] = [kv_pb2_grpc.KeyValueServiceStub(channel) for channel in channels]
        request = kv_pb2.KeyValueServiceWatchRequest(prefix="flags/")
        watches = [stubs[number % CHANNELS].Watch(request) for number in range(WATCHERS)]
        await asyncio.gather(*(watch.read() for watch in watches))  # CURRENT
        for number in range(runs * WRITES_PER_RUN):
            before = node.cpu_seconds()
            await node.client.kv.put("flags/a", str(number))
            await asyncio.gather(*(watch.read() for watch in watches))
            await asyncio.sleep(0.05)
            cpu.append(1000 * (node.cpu_seconds() - before))
            # A second write, because the reads would add to the CPU time of the first. Its events stay unread until
            # the reader has stopped, so that this process is idle.
            reader = _Reader(client)
            longest = asyncio.create_task(asyncio.to_thread(reader.measure_longest_read))
            await node.client.kv.put("flags/b", str(number))
            await asyncio.sleep(0.5)
            reader.is_running = False
            stalls.append(1000 * await longest)
            await asyncio.gather(*(watch.read() for watch in watches))
    return [
        Measurement(f"node CPU time for one write with {WATCHERS:,} watchers", "ms", cpu),
        Measurement("slowest `get` during that write", "ms", stalls),
    ]


def run(runs: int) -> list[Measurement]:
    return run_loop(_measure(runs))


BENCHMARK = Benchmark("fanout", f"CPU time of one write with {WATCHERS:,} watchers, and its effect on reads", run)
