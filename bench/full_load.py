"""What a client that saturates a node does to another client, and to failure detection."""

import asyncio
import statistics
import subprocess
import tempfile
import time

from bench import stock_calls
from bench.children import run_worker
from bench.cluster import Cluster
from bench.peers import programs, servers
from bench.results import Benchmark, Measurement, at_most, repeated
from gossip_grpc import AsyncClient
from gossip_grpc.node.embedding.node import run_loop

SECONDS, CALLERS, LISTED_KEYS = 12.0, 256, 1_000
WHO = "gossip-grpc"
FLOODS = {"puts": "put", "increments": "add", "gets": "get", "listings": "list"}

PROBE_INTERVAL = 0.05
"""Seconds between the other client's puts, which start whether or not the earlier ones have returned."""


async def _time_put(client: AsyncClient) -> float:
    start = time.monotonic()
    await client.kv.put("probe", servers.VALUE)
    return time.monotonic() - start


async def _measure_floods(caller: subprocess.Popen[str], directory: str) -> list[Measurement]:
    lines = []
    async with Cluster(servers.NODES, {"data_dir": f"{directory}/{{node_id}}"}) as cluster:
        node = cluster.nodes[0]
        system = stock_calls.System(WHO, servers.Server(node.client_address, [node.pid]))
        await stock_calls.run_slice(caller, system, stock_calls.Case("setup", "put", CALLERS, LISTED_KEYS))
        for name, operation in FLOODS.items():
            case, probes = stock_calls.Case(name, operation, CALLERS, seconds=SECONDS), []
            flood = asyncio.create_task(stock_calls.run_slice(caller, system, case))
            while not flood.done():
                probes.append(asyncio.create_task(_time_put(node.client)))
                await asyncio.sleep(PROBE_INTERVAL)
            percentiles = statistics.quantiles(await asyncio.gather(*probes), n=100, method="inclusive")
            lines += [
                Measurement(f"flood of {name}", "calls/s", [flood.result().rate], who=WHO),
                Measurement(f"a put beside {name}, median", "ms", [1000 * percentiles[49]], who=WHO),
                Measurement(f"a put beside {name}, p99", "ms", [1000 * percentiles[98]], who=WHO),
            ]
        suspicions = sum(each.suspicions for each in cluster.nodes)
    return [*lines, Measurement("false suspicions", "", [suspicions], at_most(0), who=WHO)]


def _run_once() -> list[Measurement]:
    with run_worker([programs.calls()]) as caller, tempfile.TemporaryDirectory(prefix="gossip-bench-") as directory:
        return run_loop(_measure_floods(caller, directory))


BENCHMARK = Benchmark("full-load", "a client beside one that saturates its node", repeated(_run_once))
