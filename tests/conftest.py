"""Options, profiles and fixtures that several test files share."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
from hypothesis import settings

from gossip_grpc.client import AsyncClient, Client
from gossip_grpc.node import Node
from tests import networks, nodes, slow_gossip
from tests.processes import AS_FIRST, DEADLINE, NodeProcess

# Without a deadline: a busy machine is no bug. In CI the examples are the same in each run, so that it fails for a
# change and not for luck; elsewhere they are new ones each time, and Hypothesis keeps what failed.
settings.register_profile("local", deadline=None)
settings.register_profile("ci", deadline=None, derandomize=True, print_blob=True)
IN_CI = os.environ.get("CI", "").lower() not in ("", "0", "false")
settings.load_profile("ci" if IN_CI else "local")

# Where Python may not keep what it has compiled, each process that a test starts compiles everything anew.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

# The C core of gRPC writes to stderr by itself, and reads this when the first channel or server is made.
os.environ.setdefault("GRPC_VERBOSITY", "NONE")

# In the background and under nohup some signals are ignored, and so they are by every process started here. One that
# has a handler, though, has its default again in those, and tests send it to them.
for number in (signal.SIGINT, signal.SIGQUIT, signal.SIGHUP):
    if signal.getsignal(number) is signal.SIG_IGN:
        signal.signal(number, lambda *_: None)


# Coverage measures each process started here, the workers of pytest-xdist among them. So does pytest-cov, and it
# alone stops for `no_cover`. With both, simulations take three times as long.
if "PYTEST_XDIST_WORKER" in os.environ and "coverage" in sys.modules:
    while (measured := sys.modules["coverage"].Coverage.current()) is not None:
        measured.stop()

AT_ONCE = 100
"""Random schedules that one test runs, so that several processes share them."""


def seeds(text: str) -> range:
    """Seeds from A to B, written as `A..B`."""
    first, _, last = text.partition("..")
    return range(int(first), int(last) + 1)


# Clients wait for five seconds unless they are told otherwise, and a busy machine may take longer.
for client in (Client, AsyncClient):
    client.__init__.__kwdefaults__ = {**(client.__init__.__kwdefaults__ or {}), "timeout": DEADLINE}


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("gossip-grpc")
    group.addoption(
        "--seeds",
        type=seeds,
        metavar="A..B",
        help="seeds of the random schedules of stores, and of the random clusters (default: 0..399, and 0..99)",
    )
    group.addoption(
        "--cut", type=float, default=5.0, metavar="SECONDS", help="how long a network is cut in two (default 5)"
    )
    group.addoption(
        "--rewrite-scenarios",
        action="store_true",
        help="write what the scenarios of tests/core/scenarios/ print now as what is expected of them",
    )
    group.addoption("--slow-gossip", action="store_true", help="find the tests that do not wait for other nodes")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("--slow-gossip"):
        slow_gossip.slow_down()
        NodeProcess.module = slow_gossip.__name__


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    # What takes long begins first, so that no worker is left alone with it at the end.
    items.sort(key=lambda item: item.get_closest_marker("long") is None)


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    # `schedules`: the seeds of some of the random schedules to run.
    if "schedules" in metafunc.fixturenames:
        every = metafunc.config.getoption("--seeds") or range(400)
        parts = [every[first : first + AT_ONCE] for first in range(0, len(every), AT_ONCE)]
        metafunc.parametrize("schedules", parts, ids=lambda part: f"{part[0]}..{part[-1]}")


@pytest.fixture
async def node() -> AsyncIterator[Node]:
    """A node of its own in this process, ready."""
    async with Node(nodes.config()) as node:
        await node.wait_ready()
        yield node


@pytest.fixture
def simulated(request: pytest.FixtureRequest) -> range:
    """The seeds of the random clusters to simulate."""
    return request.config.getoption("--seeds") or range(100)


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system of 2 MiB of its own. Without root the test is skipped; in CI, where nothing may be, it fails."""
    path = tmp_path / "small"
    path.mkdir()
    made = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", "size=2m", "tmpfs", path], capture_output=True, text=True, check=False
    )
    if made.returncode and IN_CI:
        pytest.fail(f"{made.stderr.strip()}, and CI=true does not allow a test to be skipped", pytrace=False)
    if made.returncode:
        pytest.skip(f"no file system can be mounted: {made.stderr.strip()}")
    try:
        yield path
    finally:
        subprocess.run(["umount", "-l", path], check=True)


@pytest.fixture(scope="session")
def as_first() -> tuple[str, ...]:
    """Before a command: it becomes process 1. Many containers refuse that; in CI the test then fails."""
    tried = subprocess.run([*AS_FIRST, "true"], capture_output=True, text=True, check=False)
    if tried.returncode and IN_CI:
        pytest.fail(f"{tried.stderr.strip()}, and CI=true does not allow a test to be skipped", pytrace=False)
    if tried.returncode:
        pytest.skip(f"no process can become process 1: {tried.stderr.strip()}")
    return AS_FIRST


@pytest.fixture(scope="session")
def grpcurl() -> str:
    """Path of grpcurl. Without it the test is skipped; in CI, where nothing may be skipped, it fails."""
    path = shutil.which("grpcurl")
    if path is not None:
        return path
    if IN_CI:
        pytest.fail("grpcurl is not on PATH, and CI=true does not allow a test to be skipped", pytrace=False)
    pytest.skip("grpcurl is not on PATH")


@pytest.fixture(scope="session")
def networks_possible() -> None:
    """Skips what needs network namespaces where there are none. In CI, where nothing may be skipped, it fails."""
    reason = networks.missing()
    if reason is not None and IN_CI:
        pytest.fail(f"{reason}, and CI=true does not allow a test to be skipped", pytrace=False)
    if reason is not None:
        pytest.skip(reason)


@pytest.fixture
def network(networks_possible: None) -> Iterator[networks.Network]:
    """A network of its own, without hosts; see tests/networks.py."""
    with networks.Network() as made:
        yield made
