"""Measures the CPU time of one page of a listing with options, in a small and in a large store with ten folders.

The node and its client share this process, so the times include both.
"""

import statistics
from collections import defaultdict
from typing import Any

import grpc

from bench.results import Benchmark, Measurement, at_most
from bench.timing import timed
from gossip_grpc import Config, Node
from gossip_grpc.gen.gossip.v1 import kv_pb2, kv_pb2_grpc
from gossip_grpc.node.embedding.node import run_loop

SMALL, LARGE, FOLDERS = 20_000, 1_000_000, 10
CALLS = 100
MAX_GROWTH = 1.5

PAGES: dict[str, tuple[dict[str, Any], int]] = {
    "the ten folders": ({"separator": "/"}, FOLDERS),
    "the ten folders, in reverse": ({"separator": "/", "reverse": True}, FOLDERS),
    "the last 20 keys of a folder": ({"prefix": "5/", "reverse": True, "page_size": 20}, 20),
    "1,000 keys of a folder": ({"prefix": "5/", "separator": "/"}, 1_000),
    "1,000 keys of a folder, without values": ({"prefix": "5/", "separator": "/", "keys_only": True}, 1_000),
}
"""The request of each page, and the number of entries in its response."""


async def _time_page(stub: Any, fields: dict[str, Any], entries: int) -> float:
    request = kv_pb2.KeyValueServiceListRequest(**fields)
    if len((await stub.List(request)).entries) != entries:
        raise RuntimeError(f"the page {fields} does not have {entries} entries")
    with timed() as took:
        for _ in range(CALLS):
            await stub.List(request)
    return 1000 * took.cpu / CALLS


async def _measure(runs: int) -> list[Measurement]:
    times: dict[tuple[str, int], list[float]] = defaultdict(list)
    config = Config(node_id="a", peer_listen="127.0.0.1:0", client_listen="127.0.0.1:0")
    async with Node(config) as node, grpc.aio.insecure_channel(node.client_address) as channel:
        stub = kv_pb2_grpc.KeyValueServiceStub(channel)
        for first, size in ((0, SMALL), (SMALL, LARGE)):
            await node.kv.put_many((f"{number % FOLDERS}/{number:07}", "v" * 100) for number in range(first, size))
            for what in list(PAGES) * runs:
                times[what, size].append(await _time_page(stub, *PAGES[what]))
    found = [Measurement(what, "ms", values, who=f"{size:,} keys") for (what, size), values in times.items()]
    growth = max(statistics.median(times[what, LARGE]) / statistics.median(times[what, SMALL]) for what in PAGES)
    return [*found, Measurement("the largest growth", "x", [growth], at_most(MAX_GROWTH), who=f"{LARGE:,} keys")]


BENCHMARK = Benchmark(
    "browsing",
    "pages by level, of keys only and in reverse, among a million keys",
    lambda runs: run_loop(_measure(runs)),
)
