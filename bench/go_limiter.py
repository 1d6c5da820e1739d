"""The CPU time of a hit through the Go limiter and through go-redis, in the client and all servers together."""

from __future__ import annotations

import asyncio
import resource
import subprocess

from bench.peers import programs, servers
from bench.results import Benchmark, Measurement, at_most
from gossip_grpc import Client
from gossip_grpc.embedding.node import run_loop

RUN_SECONDS = 10
WINDOW_SECONDS = 86_400

WORKLOADS = ((50_000, 1_000), (20_000, 100), (20_000, 10_000), (2_000, 100))
"""Hits a second, and distinct keys."""


def _measure_run(program: str, system: str, server: servers.Server, rate: int, keys: int, run: int) -> float:
    """Return the microseconds per hit."""

    def read_cpu_seconds() -> float:
        return server.cpu_seconds() + sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])

    hits, prefix = rate * RUN_SECONDS, f"{rate}/{keys}/{run}/"
    flags = {"system": system, "address": server.address, "prefix": prefix, "rate": rate, "keys": keys, "hits": hits}
    before = read_cpu_seconds()
    subprocess.run([program, *(f"-{name}={value}" for name, value in flags.items())], check=True, timeout=600)
    seconds = read_cpu_seconds() - before
    if system != "Redis":
        with Client(server.address, timeout=60) as client:
            if (counted := sum(one.value for one in client.counter.list(prefix, window=WINDOW_SECONDS))) != hits:
                raise RuntimeError(f"the node has counted {counted} of {hits} hits")
    return seconds / hits * 1e6


async def _measure(runs: int) -> list[Measurement]:
    program, found = programs.limiter(), []
    async with servers.redis() as redis, servers.gossip_grpc() as nodes:
        for rate, keys in WORKLOADS:
            ours, theirs = [], []
            for run in range(runs):
                ours.append(await asyncio.to_thread(_measure_run, program, "gossip-grpc", nodes, rate, keys, run))
                theirs.append(await asyncio.to_thread(_measure_run, program, "Redis", redis, rate, keys, run))
            name = f"{rate:,} hits a second on {keys:,} keys"
            ratios = [own / other for own, other in zip(ours, theirs, strict=True)]
            found += [
                Measurement(name, "", ours, who="Go limiter, µs"),
                Measurement(name, "", theirs, who="go-redis, µs"),
                Measurement(name, "", ratios, at_most(0.1), who="ratio"),
            ]
    return found


def _run(runs: int) -> list[Measurement]:
    try:
        return run_loop(_measure(runs))
    except programs.Missing as missing:
        print(f"skipped: {missing}")
        return []


BENCHMARK = Benchmark("go-limiter", "CPU per hit of the Go limiter, compared with go-redis", _run)
