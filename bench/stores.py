"""Compares the write throughput from one client with that of etcd and Redis."""

import contextlib
import sys
from collections import defaultdict

from bench.peers import programs, servers
from bench.results import Benchmark, Measurement, at_least, divide_by_median
from gossip_grpc.node.embedding.node import run_loop

MIN_RATIO_TO_ETCD = 1.1
"""The target for the Go client's write rate, relative to etcd's in the same run."""

GO, PYTHON = (f"{servers.CALLERS} callers of one {language} client" for language in ("Go", "Python"))
LONE = "1 caller of one Go client"


async def _measure(runs: int) -> list[Measurement]:
    program = programs.writes()
    measured: dict[tuple[str, str], list[tuple[float, float]]] = defaultdict(list)
    async with contextlib.AsyncExitStack() as running:
        started = {}
        for name, start in servers.SERVERS.items():
            try:
                started[name] = await running.enter_async_context(start())
            except programs.Missing as missing:
                print(f"{name} is skipped: {missing}", file=sys.stderr)
        ours = started["gossip-grpc"]
        for _ in range(runs):  # alternate, so that all see the same machine load
            for load, callers in ((GO, servers.CALLERS), (LONE, 1)):
                for name, server in {"gossip-grpc": ours, "unary": ours, **started}.items():
                    measured[name, load].append(await servers.measure(program, name, server, callers))
            measured["gossip-grpc", PYTHON].append(await servers.measure_python(ours))
    found = []
    for (name, load), values in measured.items():
        rates, costs = zip(*values, strict=True)
        found += [
            Measurement(f"small writes of {load}", "writes/s", rates, who=name),
            Measurement(f"server CPU time per write, {load}", "µs", [1e6 * c for c in costs], who=name),
        ]
    if ("etcd", GO) in measured:
        our_rates, etcd_rates = ([rate for rate, _ in measured[system, GO]] for system in ("gossip-grpc", "etcd"))
        ratios, target = divide_by_median(our_rates, etcd_rates), at_least(MIN_RATIO_TO_ETCD)
        found.append(Measurement("write rate of the Go client", "x etcd", ratios, target, who="gossip-grpc"))
    return found


def run(runs: int) -> list[Measurement]:
    try:
        return run_loop(_measure(runs))
    except programs.Missing as missing:
        print(f"all stores are skipped: {missing}", file=sys.stderr)
        return []


BENCHMARK = Benchmark("stores", "write throughput compared with etcd and Redis", run)
