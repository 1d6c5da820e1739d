"""Three servers and a fleet of application processes, compared with etcd. The workload is in go-fleet/."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

from bench.peers import programs, servers
from bench.results import Benchmark, Measurement, repeated

SYSTEMS = ("gossip-grpc", "etcd")
FLEET_SIZES = (100, 2000)
"""The sizes besides the 1,000 pods of the benchmark `fleet`."""

SCALED_FIGURES = ("idle CPU, % of a core", "memory, MB", "50 flags reach all, s", "CPU of a deploy, s")

SERVICE_PODS = int(os.environ.get("GOSSIP_BENCH_PODS", "500"))
"""The pods behind one address. More Python clients would take the cores from the nodes."""

_NOT_STARTED = 3
"""The program's exit code if not all pods became current."""


def run_fleet(system: str, *flags: str) -> dict[str, float]:
    """The name of an engine stands for gossip-grpc with that engine."""
    settings = {}
    if system in servers.ENGINES:
        system, settings = "gossip-grpc", {"GOSSIP_CLIENT_ENGINE": system}
    server = programs.server("etcd") if system == "etcd" else Path(sys.executable).with_name("gossip-grpc")
    command = [programs.fleet(), f"-system={system}", f"-command={server}", *flags]
    with tempfile.TemporaryDirectory() as folder:
        environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[1])}  # for fleet_pods.py
        environment |= settings
        done = subprocess.run(
            command, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True, timeout=900, check=False
        )
    if system == "etcd" and done.returncode == _NOT_STARTED:  # etcd's figures then come from the other runs
        return {}
    done.check_returncode()  # the program has printed the cause
    return {name: float(value) for name, value in (line.split("\t") for line in done.stdout.splitlines())}


def _compare_systems() -> list[Measurement]:
    return [
        Measurement(name, "", [value], who=system) for system in SYSTEMS for name, value in run_fleet(system).items()
    ]


def _compare_engines() -> list[Measurement]:
    return [
        Measurement(name, "", [value], who=engine)
        for engine in servers.ENGINES
        for name, value in run_fleet(engine, "-tls").items()
    ]


def _compare_languages() -> list[Measurement]:
    return [
        Measurement(name, "", [value], who=language)
        for language, flags in (("Python", [f"-python={sys.executable}"]), ("Go", []))
        for name, value in run_fleet("gossip-grpc", f"-pods={SERVICE_PODS}", "-tls", "-proxy", *flags).items()
    ]


def _compare_sizes() -> list[Measurement]:
    found = {
        (system, pods): run_fleet(system, f"-pods={pods}", "-phases=idle,flags,deploy")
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
    Benchmark("fleet-tls", "the same with mutual TLS, on each engine", repeated(_compare_engines)),
    Benchmark("fleet-sizes", "the same with 100 and 2,000 clients", repeated(_compare_sizes)),
    Benchmark("fleet-service", "Python and Go clients with TLS behind one address", repeated(_compare_languages)),
)
