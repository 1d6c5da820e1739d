"""`python -m bench`: runs benchmarks, prints a table and writes the numbers as JSON."""

from __future__ import annotations

import argparse
import json
import sys
from datetime import UTC, datetime
from pathlib import Path

from bench import (
    children,
    disk_writes,
    failures,
    fanout,
    fleet,
    go_limiter,
    hits,
    large_cluster,
    latency,
    machine,
    memory,
    peers,
    queries,
    report,
    ring,
    short_lived,
    sites,
    size,
    stores,
    wan,
    write_budget,
)
from bench.peers import load
from bench.results import Benchmark, Measurement
from gossip_grpc import __version__

MIN_PUBLISHED_RUNS = 3

BENCHMARKS: dict[str, Benchmark] = {
    module.BENCHMARK.name: module.BENCHMARK
    for module in (
        ring,
        memory,
        size,
        peers,
        load,
        queries,
        stores,
        go_limiter,
        latency,
        fanout,
        write_budget,
        disk_writes,
        large_cluster,
    )
} | {
    benchmark.name: benchmark
    for benchmark in (
        *fleet.BENCHMARKS,
        *short_lived.BENCHMARKS,
        *hits.BENCHMARKS,
        *sites.BENCHMARKS,
        *failures.BENCHMARKS,
        *wan.BENCHMARKS,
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
    parser.add_argument("--page", type=Path, metavar="FILE", help="also update the tables of this page")
    parser.add_argument(
        "--release", default=__version__, help="the release that those tables name (default %(default)s)"
    )
    parser.add_argument("--list", action="store_true", help="list the benchmarks and exit")
    options = parser.parse_args()
    if options.runs < 1:
        parser.error("--runs must be at least 1")
    if options.page and options.runs < MIN_PUBLISHED_RUNS:
        parser.error(f"--page needs at least {MIN_PUBLISHED_RUNS} runs")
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
        if options.page:
            report.fill(options.page, name, found[name], options.release)
    report.show(found, facts)
    results = {name: [line.as_json() for line in lines] for name, lines in found.items()}
    options.json.parent.mkdir(parents=True, exist_ok=True)
    options.json.write_text(json.dumps({"machine": facts, "benchmarks": results}, indent=2) + "\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
