"""The cost of a rate limit hit through the `limits` library, beside Redis. It needs `redis-server` on PATH."""

from __future__ import annotations

import asyncio
import contextlib
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from math import inf
from typing import NamedTuple

from bench import processes
from bench.children import find_free_port, run_process, run_worker
from bench.cluster import Cluster
from bench.results import Benchmark, Measurement, at_most, repeated
from gossip_grpc.embedding.node import run_loop

WORKER_COUNT = 3

SETTLE_SECONDS = 1.5
"""The CPU time of this long after the last hit counts too, since replication and disk writes are deferred."""


class Load(NamedTuple):
    """What each worker does. The workers use different keys if the prefix has a `{}`."""

    limit: str
    prefix: str
    keys: int
    hits: int
    rate: float = inf


FIRST_LOAD = Load("1000/day", "10.6", 2_000, 10_000)
"""Measured first, because it includes the calls that a limiter makes before it batches."""

LOADS = {
    "later hits at full speed": Load("1000/day", "10.0", 2_000, 10_000),
    "1,000 hits a second, one a second for each key": Load("100/minute", "10.1.{}", 333, 2_000, 333),
    "1,000 hits a second, each on a new key": Load("100/minute", "10.2.{}", 2_000, 2_000, 333),
    "30 hits a second, each on a new key": Load("100/minute", "10.3.{}", 40, 40, 10),
}
TIGHT_LOAD = Load("60/day", "10.4", 1, 60, 50)


class Workers:
    """The worker processes of one storage, and the process IDs of its servers."""

    def __init__(self, running: Sequence[subprocess.Popen[str]], servers: Sequence[int]) -> None:
        self._running = running
        self.pids = [*servers, *(worker.pid for worker in running)]

    def run_load(self, load: Load) -> int:
        """Returns how many hits were admitted."""
        for number, worker in enumerate(self._running):
            print(json.dumps(load._replace(prefix=f"{load.prefix.format(number)}.0")), file=worker.stdin, flush=True)
        return sum(int(worker.stdout.readline()) for worker in self._running if worker.stdout)

    def measure_cpu(self, load: Load) -> float:
        """Returns the microseconds per hit of all processes."""
        before, admitted = sum(map(processes.cpu_seconds, processes.with_children(self.pids))), self.run_load(load)
        if admitted != load.hits * WORKER_COUNT:
            raise RuntimeError(f"only {admitted} hits of {load} were admitted")
        time.sleep(SETTLE_SECONDS)
        return (sum(map(processes.cpu_seconds, processes.with_children(self.pids))) - before) / admitted * 1e6


@contextlib.contextmanager
def _start_workers(uris: Sequence[str], servers: Sequence[int]) -> Iterator[Workers]:
    with contextlib.ExitStack() as stack:
        running = [stack.enter_context(run_worker([sys.executable, "-m", "bench.hit_worker", uri])) for uri in uris]
        workers = Workers(running, servers)
        workers.run_load(Load("1000/day", "warm-up", 1, 4, 1))
        yield workers


def _measure_both_modes(measure: Callable[[str, Workers], list[Measurement]]) -> list[Measurement]:
    def with_daemons(cluster: Cluster) -> list[Measurement]:
        nodes = cluster.nodes
        with _start_workers([f"gossip://{one.client_address}" for one in nodes], [one.pid for one in nodes]) as workers:
            return measure("three daemons", workers)

    async def start_daemons() -> list[Measurement]:
        async with Cluster(WORKER_COUNT) as cluster:
            return await asyncio.to_thread(with_daemons, cluster)

    found = run_loop(start_daemons())
    with tempfile.TemporaryDirectory(prefix="gossip-bench-") as directory:
        uri = f"gossip+embedded://127.0.0.1:{find_free_port()}?data_dir={directory}"
        with _start_workers([uri] * WORKER_COUNT, []) as workers:
            return found + measure("host table", workers)


def _measure_cost() -> list[Measurement]:
    def measure(who: str, workers: Workers) -> list[Measurement]:
        found = [Measurement("first 10,000 hits at full speed", "µs", [workers.measure_cpu(FIRST_LOAD)], who=who)]
        found += [Measurement(name, "µs", [workers.measure_cpu(load)], who=who) for name, load in LOADS.items()]
        admitted = [workers.run_load(TIGHT_LOAD)]
        return [
            *found,
            Measurement("admitted by a limit of 60 at 150 hits a second", "hits", admitted, at_most(64), who=who),
        ]

    port = find_free_port()
    with (
        run_process("redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", "") as redis,
        _start_workers([f"redis://127.0.0.1:{port}"] * WORKER_COUNT, [redis]) as workers,
    ):
        found = measure("Redis", workers)
    found += _measure_both_modes(measure)
    goals = None, at_most(0.25), at_most(0.15)
    ratios = [
        Measurement(f"{one.what}: ratio", "x Redis", [one.median / baseline.median], goal, who=one.who)
        for baseline in found[:2]
        for one, goal in zip((one for one in found if one.what == baseline.what), goals, strict=True)
    ]
    return ratios + found


BENCHMARKS = (Benchmark("hits", "CPU time of a rate limit hit, compared with Redis", repeated(_measure_cost)),)
