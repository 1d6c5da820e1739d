"""CPU time and latency per call for a single sequential caller, beside redis-py with a local Redis.

The cluster has three nodes: a daemon, a `Node` and a `BlockingNode`. Each caller is a process of its own (caller.py).
The callers take turns in short slices, so that a change in the machine's load affects all of them alike.
"""

import asyncio
import contextlib
import json
import statistics
import subprocess
import sys
from collections import defaultdict
from collections.abc import AsyncIterator, Sequence
from typing import NamedTuple

from bench import processes
from bench.caller import KEYS, VALUE
from bench.children import ExitWatch
from bench.cluster import one_node
from bench.peers import programs, servers
from bench.results import Benchmark, Measurement, at_most

BASELINE = "redis-py"
CALLERS = (BASELINE, "mirror", "Node", "BlockingNode", "Client", "AsyncClient")
OPERATIONS = ("get", "put", "counter add", "limit")

SLICE_SECONDS = 0.15
SLICES_PER_RUN = 2
SETTLE_SECONDS = 0.55
"""Pause after a slice of writes. A node announces its writes to lazy peers up to 0.5 s later, which counts too."""

TARGETS = {
    ("get", "Node"): 0.12,
    ("get", "BlockingNode"): 0.12,
    ("counter add", "Node"): 0.1,
    ("counter add", "BlockingNode"): 0.1,
    ("limit", "Node"): 0.1,
    ("limit", "BlockingNode"): 0.1,
}
"""CPU time per call, as a ratio to redis-py and Redis."""


class Sample(NamedTuple):
    """One slice, in microseconds per call.

    Attributes:
        cpu: CPU time of the caller and of the server that it calls.
        cluster_cpu: the same, plus the CPU time of the nodes that replicate the call.
    """

    latency: float
    cpu: float
    cluster_cpu: float


@contextlib.asynccontextmanager
async def _start_caller(kind: str, address: str) -> AsyncIterator[asyncio.subprocess.Process]:
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "bench.caller", kind, address),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    watch = ExitWatch(f"the caller {kind}", process.pid)
    try:
        yield process
    finally:
        watch.cancel()
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()


async def _run_slice(process: asyncio.subprocess.Process, operation: str) -> tuple[int, float]:
    """Let a caller work for one slice. Returns the number of calls, and their median latency in microseconds."""
    if process.stdin is None or process.stdout is None:
        raise RuntimeError("the caller has no pipes")
    process.stdin.write(json.dumps([operation, SLICE_SECONDS]).encode() + b"\n")
    calls, latency = json.loads(await process.stdout.readline())
    return calls, latency


async def _sample(
    process: asyncio.subprocess.Process, operation: str, server: Sequence[int], replicas: Sequence[int]
) -> Sample:
    groups = [process.pid, *server], {process.pid, *server, *replicas}
    before = [sum(map(processes.cpu_seconds, pids)) for pids in groups]
    calls, latency = await _run_slice(process, operation)
    if replicas and operation != "get":
        await asyncio.sleep(SETTLE_SECONDS)
    used = [sum(map(processes.cpu_seconds, pids)) - start for pids, start in zip(groups, before, strict=True)]
    return Sample(latency, *(seconds * 1e6 / calls for seconds in used))


async def _collect_samples(runs: int, operations: Sequence[str]) -> dict[tuple[str, str], list[Sample]]:
    samples: dict[tuple[str, str], list[Sample]] = defaultdict(list)
    async with servers.redis() as redis, one_node() as daemon, contextlib.AsyncExitStack() as stack:
        await daemon.client.kv.put_many((f"get/{number}", VALUE) for number in range(KEYS))
        addresses = {BASELINE: redis.address, "Node": daemon.peer_address, "BlockingNode": daemon.peer_address}
        callers = {
            kind: await stack.enter_async_context(_start_caller(kind, addresses.get(kind, daemon.client_address)))
            for kind in CALLERS
        }
        nodes = [daemon.pid, callers["Node"].pid, callers["BlockingNode"].pid]
        called = {BASELINE: redis.pids, "Client": [daemon.pid], "AsyncClient": [daemon.pid]}
        cases = [(one, kind) for one in operations for kind in CALLERS if kind != "mirror" or one == "get"]
        for operation, kind in cases:  # warm-up
            await _run_slice(callers[kind], operation)
        await asyncio.sleep(SETTLE_SECONDS)
        for _ in range(runs * SLICES_PER_RUN):
            for operation, kind in cases:
                sample = await _sample(
                    callers[kind], operation, called.get(kind, ()), [] if kind == BASELINE else nodes
                )
                samples[operation, kind].append(sample)
    return samples


def run(runs: int, operations: Sequence[str] = OPERATIONS) -> list[Measurement]:
    try:
        samples = asyncio.run(_collect_samples(runs, operations))
    except programs.Missing as missing:
        print(f"latency is skipped: {missing}", file=sys.stderr)
        return []
    lines = []
    for (operation, kind), slices in samples.items():
        latencies, cpu, cluster_cpu = zip(*slices, strict=True)
        baseline = statistics.median(sample.cpu for sample in samples[operation, BASELINE])
        target = at_most(TARGETS[operation, kind]) if (operation, kind) in TARGETS else None
        lines += [
            Measurement(f"{operation}: latency", "µs", latencies, who=kind),
            Measurement(f"{operation}: CPU time", "µs", cpu, who=kind),
            Measurement(f"{operation}: CPU time ratio", "x redis-py", [c / baseline for c in cpu], target, who=kind),
        ]
        if operation != "get":
            lines.append(Measurement(f"{operation}: CPU time with replicas", "µs", cluster_cpu, who=kind))
    return lines


BENCHMARK = Benchmark("latency", "CPU time and latency of a single caller, beside redis-py and a local Redis", run)
