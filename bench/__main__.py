"""`python -m bench`: runs benchmarks, prints a table and writes the numbers as JSON."""

import argparse
import json
import sys
from datetime import UTC, datetime
from pathlib import Path

from bench import (
    blocking_queries,
    branches,
    browsing,
    children,
    consul_costs,
    contention,
    disk_writes,
    failures,
    fleet,
    full_load,
    holds,
    items,
    joins,
    large_values,
    latency,
    listings,
    locks,
    machine,
    memory,
    method_growth,
    peers,
    report,
    ring,
    sites,
    stock_calls,
    stores,
    updates,
    wan,
    write_budget,
)
from bench.peers import load
from bench.results import Benchmark, Measurement
from gossip_grpc import __version__

MIN_PUBLISHED_RUNS = 3

BENCHMARKS: dict[str, Benchmark] = {
    benchmark.name: benchmark
    for benchmark in (
        # Calls and writes
        stock_calls.BENCHMARK,
        full_load.BENCHMARK,
        latency.BENCHMARK,
        updates.BENCHMARK,
        contention.BENCHMARK,
        locks.BENCHMARK,
        stores.BENCHMARK,
        write_budget.BENCHMARK,
        # Many clients
        *fleet.BENCHMARKS,
        blocking_queries.BENCHMARK,
        consul_costs.BENCHMARK,
        large_values.BENCHMARK,
        # Memory, disk and large data
        memory.BENCHMARK,
        items.BENCHMARK,
        disk_writes.BENCHMARK,
        joins.BENCHMARK,
        listings.BENCHMARK,
        browsing.BENCHMARK,
        # Membership
        peers.BENCHMARK,
        *failures.BENCHMARKS,
        load.BENCHMARK,
        # Several sites
        *wan.BENCHMARKS,
        *branches.BENCHMARKS,
        # Rate limits
        *sites.BENCHMARKS,
        # Without a table
        holds.BENCHMARK,
        method_growth.BENCHMARK,
        ring.BENCHMARK,
    )
}


def main() -> int:
    """Run the benchmarks. Returns 0 if all of them ran, even if a target was missed."""
    parser = argparse.ArgumentParser(prog="python -m bench", description=__doc__)
    parser.add_argument("--only", nargs="+", metavar="NAME", choices=BENCHMARKS, help="run only these benchmarks")
    parser.add_argument("--runs", type=int, default=5, metavar="N", help="number of runs of each benchmark (default 5)")
    parser.add_argument(
        "--json", type=Path, default=Path("build/bench.json"), metavar="FILE", help="(default %(default)s)"
    )
    parser.add_argument("--publish", action="store_true", help="also update the tables in docs/benchmarks/")
    parser.add_argument(
        "--release", default=__version__, help="the release that those tables name (default %(default)s)"
    )
    parser.add_argument("--list", action="store_true", help="list the benchmarks and exit")
    options = parser.parse_args()
    if options.runs < 1:
        parser.error("--runs must be at least 1")
    if options.publish and options.runs < MIN_PUBLISHED_RUNS:
        parser.error(f"--publish needs at least {MIN_PUBLISHED_RUNS} runs")
    if options.publish and not machine.is_python_optimized():
        parser.error("--publish needs an optimized Python, as in the image; create .venv with PYTHON=/usr/bin/python3")
    if options.list:
        for benchmark in BENCHMARKS.values():
            print(f"{benchmark.name:<13} {benchmark.summary}")
        return 0
    children.exit_on_sigterm()
    facts = {"date": datetime.now(UTC).isoformat(timespec="seconds"), **machine.facts()}
    found: dict[str, list[Measurement]] = {}
    for name in options.only or BENCHMARKS:
        print(f"{name}: {BENCHMARKS[name].summary} ...", file=sys.stderr, flush=True)
        found[name] = BENCHMARKS[name].run(options.runs)
        if options.publish and (page := report.find_page(name)):
            report.fill(page, name, found[name], options.release)
    report.show(found, facts)
    results = {name: [line.as_json() for line in lines] for name, lines in found.items()}
    options.json.parent.mkdir(parents=True, exist_ok=True)
    options.json.write_text(json.dumps({"machine": facts, "benchmarks": results}, indent=2) + "\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
