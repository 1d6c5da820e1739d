"""What a rate limit costs a site with eight workers, beside Redis. It needs `redis-server` on PATH.

Three hosts are three tables, whose nodes talk over loopback with a cluster key.
"""

import asyncio
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path

from bench import processes
from bench.children import find_free_port, run_process, run_worker
from bench.cluster import Cluster
from bench.results import Benchmark, Measurement, at_most, repeated
from gossip_grpc.node.embedding.node import run_loop

WORKER_COUNT = 8
START_SECONDS, IDLE_SECONDS = 6, 6

SETTLE_SECONDS = 2.5
"""The CPU time of this long after the last hit counts too, since replication is deferred."""

CURVE_SECONDS = {10: 20, 1_000: 4, 10_000: 4, 50_000: 4}
"""The duration of each rate. The benchmark `site` measures 100 requests a second."""

CPU_GOALS = {"one host": at_most(0.5), "three hosts": at_most(1), "three daemons": at_most(4)}


class Site:
    """The running workers and servers of one storage."""

    def __init__(self, workers: Sequence[subprocess.Popen[str]], servers: Sequence[int]) -> None:
        self._workers, self._pids = workers, [*servers, *(worker.pid for worker in workers)]
        self._read_lines()
        time.sleep(START_SECONDS)
        before = self._read_cpu()
        time.sleep(IDLE_SECONDS)
        self.idle_cpu = (self._read_cpu() - before) / IDLE_SECONDS

    def run_load(self, rate: int, seconds: float) -> tuple[float, list[float]]:
        """Returns the CPU time per hit beyond idle, and the sorted latencies, in µs. The limit grows with the rate."""
        self._ask_workers(json.dumps([f"{max(rate, 100)}/minute", rate / WORKER_COUNT, seconds]))
        before, started = self._read_cpu(), time.monotonic()
        self._ask_workers(str(rate))
        time.sleep(SETTLE_SECONDS)
        used = self._read_cpu() - before - self.idle_cpu * (time.monotonic() - started)
        latencies = sorted(1e6 * one for line in self._ask_workers("") for one in json.loads(line))
        return 1e6 * used / len(latencies), latencies

    def read_megabytes(self) -> float:
        return sum(map(processes.proportional_bytes, processes.with_children(self._pids))) / 2**20

    def _read_cpu(self) -> float:
        return sum(map(processes.cpu_seconds, processes.with_children(self._pids)))

    def _ask_workers(self, line: str) -> list[str]:
        for worker in self._workers:
            print(line, file=worker.stdin, flush=True)
        return self._read_lines()

    def _read_lines(self) -> list[str]:
        return [worker.stdout.readline() for worker in self._workers if worker.stdout]


_Measure = Callable[[str, Site], list[Measurement]]


def _create_cluster_key(directory: str) -> Path:
    path = Path(directory, "cluster.key")
    path.touch(mode=0o600)
    path.write_bytes(subprocess.check_output([sys.executable, "-m", "gossip_grpc", "key", "new"]))
    return path


def _run_site(measure: _Measure, who: str, uris: Sequence[str], servers: Sequence[int] = ()) -> list[Measurement]:
    with ExitStack() as stack:
        workers = []
        for number in range(WORKER_COUNT):
            command = [sys.executable, "-m", "bench.site_worker", uris[number % len(uris)]]
            workers.append(stack.enter_context(run_worker(command)))
        return measure(who, Site(workers, servers))


def _run_redis_and_hosts(measure: _Measure) -> list[Measurement]:
    port = find_free_port()
    with run_process("redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", "") as redis:
        found = _run_site(measure, "Redis", [f"redis://127.0.0.1:{port}"], [redis])
    with tempfile.TemporaryDirectory(prefix="gossip-bench-") as directory:
        found += _run_site(
            measure, "one host", [f"gossip+embedded://127.0.0.1:{find_free_port()}?data_dir={directory}"]
        )
        uri = f"gossip+embedded://127.0.0.1:{find_free_port()}?cluster_key_file={_create_cluster_key(directory)}"
        return found + _run_site(measure, "three hosts", [f"{uri}&data_dir={directory}/{host}" for host in "abc"])


def _measure_ordinary_site() -> list[Measurement]:
    def measure(who: str, site: Site) -> list[Measurement]:
        cpu, latencies = site.run_load(100, 20)
        return [
            Measurement("CPU time per hit", "µs", [cpu], who=who),
            Measurement("median latency", "µs", [latencies[len(latencies) // 2]], who=who),
            Measurement("p99 latency", "µs", [latencies[len(latencies) * 99 // 100]], who=who),
            Measurement("idle CPU", "% of a core", [100 * site.idle_cpu], who=who),
            Measurement("PSS beyond `memory://`", "MiB", [site.read_megabytes() - baseline.median], who=who),
        ]

    async def with_daemons() -> list[Measurement]:
        async with Cluster(3) as cluster:
            uri = "gossip://" + ",".join(node.client_address for node in cluster.nodes)
            return await asyncio.to_thread(
                _run_site, measure, "three daemons", [uri], [one.pid for one in cluster.nodes]
            )

    [baseline] = _run_site(lambda _, site: [Measurement("", "", [site.read_megabytes()])], "", ["memory://"])
    found = _run_redis_and_hosts(measure) + run_loop(with_daemons())
    return [
        Measurement("CPU time", "x Redis", [one.median / found[0].median], CPU_GOALS.get(one.who), who=one.who)
        for one in found
        if one.what == found[0].what
    ] + found


def _measure_curve() -> list[Measurement]:
    def measure(who: str, site: Site) -> list[Measurement]:
        found, reached = [], 0.0
        for rate, seconds in CURVE_SECONDS.items():
            cpu, latencies = site.run_load(rate, seconds)
            found.append(Measurement(f"{rate:,} hits a second offered", "µs", [cpu], who=who))
            reached = max(reached, len(latencies) / seconds)
        return [*found, Measurement("highest rate reached", "hits/s", [reached], who=who)]

    return _run_redis_and_hosts(measure)


BENCHMARKS = (
    Benchmark("site", "a rate limit at 100 requests a second, compared with Redis", repeated(_measure_ordinary_site)),
    Benchmark("site-rates", "CPU time of a hit from 10 to 50,000 requests a second", repeated(_measure_curve)),
)
