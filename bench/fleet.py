"""Three servers and a fleet of application processes, compared with etcd. The workload is in go-fleet/."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from pathlib import Path

from bench.peers import programs
from bench.results import Benchmark, Measurement, repeated

SYSTEMS = ("gossip-grpc", "etcd")
FLEET_SIZES = (100, 1000, 2000)
SCALED_FIGURES = ("idle CPU, % of a core", "memory, MB", "50 flags reach all, s", "CPU of a deploy, s")


def _run_fleet(system: str, *flags: str) -> dict[str, float]:
    server = programs.server("etcd") if system == "etcd" else Path(sys.executable).with_name("gossip-grpc")
    command = [programs.fleet(), f"-system={system}", f"-command={server}", *flags]
    with tempfile.TemporaryDirectory() as folder:
        # A fleet that does not start reports that on stderr, and has no figures.
        output = subprocess.run(command, cwd=folder, stdout=subprocess.PIPE, text=True, timeout=900, check=False).stdout
    return {name: float(value) for name, value in (line.split("\t") for line in output.splitlines())}


def _compare_systems() -> list[Measurement]:
    return [
        Measurement(name, "", [value], who=system) for system in SYSTEMS for name, value in _run_fleet(system).items()
    ]


def _compare_sizes() -> list[Measurement]:
    found = {
        (system, pods): _run_fleet(system, f"-pods={pods}", "-phases=idle,flags,deploy")
        for pods in FLEET_SIZES
        for system in SYSTEMS
    }
    return [
        Measurement(f"{system}: {name}", "", [figures[name]], who=f"{pods:,} pods")
        for name in SCALED_FIGURES
        for (system, pods), figures in found.items()
        if figures
    ]


BENCHMARKS = (
    Benchmark("fleet", "1,000 clients of three servers, compared with etcd", repeated(_compare_systems)),
    Benchmark("fleet-sizes", "the same from 100 to 2,000 clients", repeated(_compare_sizes)),
)
