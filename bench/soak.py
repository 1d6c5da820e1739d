"""`python -m bench.soak`: runs an ordinary application on three real nodes, and plots what must stay level.

The nodes have data directories. Clients make 45 calls a second of all kinds, one of them keeps a mirror, and
short-lived embedded nodes join and leave. Retention periods are one minute, so that a run outlasts them many times.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import statistics
import tempfile
import time
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from bench import children, machine, processes
from bench.cluster import Cluster
from bench.growth_plot import plot_growth
from bench.timing import paced
from gossip_grpc import AsyncClient, Config, Node, worker_slot
from gossip_grpc.wire.digests import encode_digest

CLUSTER = "soak"
WORKER_HOST = "127.0.77.1"
"""Nodes may call the addresses of past workers. On 127.0.0.1, other programs would have reused those ports."""

NODES = 3
CALLS_PER_SECOND = 45
RETENTION = 60.0
WORKER_INTERVAL = 3.0
SLOT_WORKER_PERIOD = 5
"""One in this many workers continues in a worker slot. The others have new names, as containers do."""

SAMPLE_INTERVAL = 30.0
VALUE = "v" * 100


@dataclass(frozen=True, slots=True)
class Sample:
    """One interval of a run. Lists have one item for each node."""

    minute: float
    calls_per_second: float
    resident_bytes: list[int]
    memory_parts: list[dict[str, int]]
    disk_bytes_per_second: list[float]
    origins: int
    digest_bytes: int
    join_seconds: float


class Application:
    """The load on a cluster, and what its workers have measured."""

    def __init__(self, cluster: Cluster, directory: str) -> None:
        self.calls = self.increments = self.workers = self.digest_bytes = 0
        self.join_seconds: list[float] = []
        self._cluster = cluster
        self._directory = directory

    async def call_nodes(self, seconds: float) -> None:
        """Make calls at a fixed rate. Each node receives every kind of call."""

        async def call_node(client: AsyncClient) -> None:
            async for number in paced(NODES / CALLS_PER_SECOND, seconds):
                await self._call(client, *divmod(number, 10))
                self.calls += 1

        await asyncio.gather(*(call_node(node.client) for node in self._cluster.nodes))

    async def _call(self, client: AsyncClient, cycle: int, step: int) -> None:
        match step:
            case 0:
                await client.kv.put(f"flags/{cycle % 20}", str(cycle))
            case 1:
                await client.kv.get(f"flags/{cycle % 20}")
            case 2:
                await client.kv.put(f"sessions/{cycle}", VALUE, ttl=20)
            case 3:
                await client.kv.put(f"jobs/{cycle}", VALUE)
            case 4:
                await client.kv.delete(f"jobs/{cycle}")
            case 5:
                await client.counter.add("jobs")
                self.increments += 1
            case 6:
                await client.counter.limit(f"users/{cycle % 50}", 100, 10, durability="memory")
            case 7:
                await client.set.add("online", f"user-{cycle}")
            case 8:
                await client.set.remove("online", f"user-{cycle}")
            case _:
                await client.event.publish("news", VALUE)

    async def run_workers(self, seconds: float) -> None:
        """Start one embedded node after another. They share this process, which saves importing the package."""
        seeds = tuple(node.peer_address for node in self._cluster.nodes)
        config = Config(
            node_id="worker",
            cluster=CLUSTER,
            peer_listen=f"{WORKER_HOST}:0",
            client_listen="127.0.0.1:0",
            join=seeds,
            reap_after=RETENTION,
            tombstone_retention=RETENTION,
        )
        async for number in paced(WORKER_INTERVAL, seconds):
            self.workers += 1
            if self.workers % SLOT_WORKER_PERIOD:
                await self._run_new_worker(replace(config, node_id=f"container-{number:06}"))
                continue
            with worker_slot(replace(config, data_dir=f"{self._directory}/slots")) as slot:
                async with Node(slot) as worker:
                    await worker.wait_ready()
                    await worker.counter.add("jobs")
                    self.increments += 1

    async def _run_new_worker(self, config: Config) -> None:
        started = time.perf_counter()
        async with Node(config) as worker:
            await worker.wait_ready()
            self.join_seconds.append(time.perf_counter() - started)
            self.digest_bytes = encode_digest(worker.engine.store.digest(), whole=True).ByteSize()
            await worker.counter.add("jobs")
            self.increments += 1
            await worker.counter.limit("workers", 100, 10)
            await worker.kv.put("last-worker", config.node_id)
            await worker.event.publish("news", VALUE)


async def _take_samples(cluster: Cluster, application: Application, seconds: float, samples: list[Sample]) -> None:
    started = time.monotonic()
    for number in range(1, int(seconds / SAMPLE_INTERVAL) + 1):
        since, calls, joins = time.monotonic(), application.calls, len(application.join_seconds)
        written = {node.pid: processes.written_bytes(node.pid) for node in cluster.nodes}
        await asyncio.sleep(started + number * SAMPLE_INTERVAL - since)
        statuses = await cluster.statuses()
        elapsed = time.monotonic() - since
        sample = Sample(
            minute=number * SAMPLE_INTERVAL / 60,
            calls_per_second=(application.calls - calls) / elapsed,
            resident_bytes=[node.memory_bytes() for node in cluster.nodes],
            memory_parts=[status.memory for status in statuses],
            disk_bytes_per_second=[
                (processes.written_bytes(pid) - before) / elapsed for pid, before in written.items()
            ],
            origins=statuses[0].origins,
            digest_bytes=application.digest_bytes,
            join_seconds=statistics.median(application.join_seconds[joins:] or [elapsed]),
        )
        samples.append(sample)
        print(
            f"{sample.minute:5.1f} min: {sample.calls_per_second:.0f} calls/s, "
            f"RSS {sample.resident_bytes[0] / 1e6:.1f} MB (status: {sum(statuses[0].memory.values()) / 1e6:.1f}), "
            f"{sample.origins} origins, digest {sample.digest_bytes} B, join {1000 * sample.join_seconds:.0f} ms, "
            f"disk {sample.disk_bytes_per_second[0] / 1e3:.0f} kB/s",
            flush=True,
        )


async def _soak(seconds: float, directory: str, samples: list[Sample]) -> None:
    settings = {
        "cluster": CLUSTER,
        "data_dir": f"{directory}/{{node_id}}",
        "reap_after": RETENTION,
        "tombstone_retention": RETENTION,
    }
    async with Cluster(NODES, settings) as cluster, cluster.nodes[0].client.kv.mirror("flags/") as flags:
        application = Application(cluster, directory)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(application.call_nodes(seconds))
            tasks.create_task(application.run_workers(seconds))
            tasks.create_task(_take_samples(cluster, application, seconds, samples))
        await cluster.wait_converged()
        counts = [await node.client.counter.get("jobs") for node in cluster.nodes]
        if counts != [application.increments] * NODES:
            raise RuntimeError(f"the nodes count {counts} after {application.increments} increments")
        if not flags or dict(flags) != {key: (await cluster.nodes[-1].client.kv.get(key)).value for key in flags}:
            raise RuntimeError("the mirror differs from the nodes")
        print(
            f"{application.calls:,} calls and {application.workers:,} workers; the counter and the mirror are correct"
        )


def _plot(path: Path, samples: list[Sample]) -> None:
    names = {node: f"node {node + 1}" for node in range(NODES)}
    panels = {
        "RSS (MB)": {name: [one.resident_bytes[node] / 1e6 for one in samples] for node, name in names.items()}
        | {"node 1, explained by status": [sum(one.memory_parts[0].values()) / 1e6 for one in samples]},
        "digest with all origins (kB)": {"": [one.digest_bytes / 1e3 for one in samples]},
        "median join time (ms)": {"": [1000 * one.join_seconds for one in samples]},
        "disk writes (kB/s)": {
            name: [one.disk_bytes_per_second[node] / 1e3 for one in samples] for node, name in names.items()
        },
    }
    rate = statistics.mean(one.calls_per_second for one in samples)
    title = f"{NODES} nodes, {rate:.0f} calls a second, and a short-lived member every {WORKER_INTERVAL:g} s"
    plot_growth(path, "minutes", [one.minute for one in samples], panels, title)


def main() -> None:
    """Run the soak test. A run that fails or is interrupted still saves its samples."""
    parser = argparse.ArgumentParser(prog="python -m bench.soak", description=__doc__)
    parser.add_argument("--minutes", type=int, default=60, help="(default %(default)s)")
    parser.add_argument("--plot", type=Path, default=Path("build/soak.svg"), help="(default %(default)s)")
    parser.add_argument("--json", type=Path, default=Path("build/soak.json"), help="(default %(default)s)")
    options = parser.parse_args()
    if options.minutes < 1 or options.plot.suffix not in (".svg", ".png"):
        parser.error("--minutes must be at least 1, and --plot must end in .svg or .png")
    children.exit_on_sigterm()
    options.json.parent.mkdir(parents=True, exist_ok=True)
    samples: list[Sample] = []
    try:
        with tempfile.TemporaryDirectory(prefix="gossip-bench-") as directory:
            asyncio.run(_soak(60 * options.minutes, directory, samples))
    finally:
        if samples:
            options.json.write_text(json.dumps({"machine": machine.facts(), "samples": [*map(asdict, samples)]}))
            _plot(options.plot, samples)


if __name__ == "__main__":
    main()
