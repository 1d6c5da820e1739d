"""Options, profiles and fixtures that several test files share."""

import gc
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Generator, Iterator, Sequence
from pathlib import Path
from typing import NoReturn

import pytest
import structlog

from gossip_grpc.common.platforms.signals import CONTROL_SIGNALS
from gossip_grpc.node.embedding.node import Node
from tests.support import engines, examples, manual, networks, nodes, slow_gossip, stages, traffic
from tests.support.processes import AS_FIRST, NodeProcess
from tests.support.seeds import parse_seeds

IN_CI = os.environ.get("CI", "").lower() not in ("", "0", "false")

# Without bytecode caching, every process that a test starts would recompile everything.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

# The C core of gRPC writes to stderr by itself, and reads this when the first channel or server is made.
os.environ.setdefault("GRPC_VERBOSITY", "NONE")

# Background jobs and nohup ignore some signals, and child processes inherit that. Tests send these signals to their
# children, so install a handler: a handled signal is reset to its default in a child.
for number in (signal.SIGINT, *CONTROL_SIGNALS):
    if signal.getsignal(number) is signal.SIG_IGN:
        signal.signal(number, lambda *_: None)

SCHEDULES_PER_TEST = 100
"""Random schedules per test, so that the workers can share the load."""


def skip_or_fail(reason: str) -> NoReturn:
    """Skip a test whose prerequisite is missing on a developer's machine. CI must have all of them, so fail there."""
    if IN_CI:
        pytest.fail(f"{reason}, and CI=true does not allow a test to be skipped", pytrace=False)
    pytest.skip(reason)


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("gossip-grpc")
    group.addoption(
        "--seeds",
        type=parse_seeds,
        metavar="A..B",
        help="seeds of the random schedules of stores, and of the random clusters (default: 0..399, and 0..99)",
    )
    group.addoption(
        "--cut", type=float, default=5.0, metavar="SECONDS", help="duration of a network partition (default 5)"
    )
    group.addoption(
        "--rewrite-scenarios",
        action="store_true",
        help="save the current output of tests/core/scenarios/ as the expected output",
    )
    group.addoption("--stage", action="append", choices=stages.STAGES, help="run only this stage; may be repeated")
    group.addoption(
        "--only",
        choices=("manual", "code", "messages", "races"),
        help="run only the tests that read the manual, the others, or those that had messages or races on virtual time",
    )
    group.addoption(
        "--client-engine",
        choices=(*engines.ENGINES, "alternate"),
        help="serve the client port of all nodes with this, or alternate by test",
    )
    group.addoption("--slow-gossip", action="store_true", help="find the tests that do not wait for other nodes")


def pytest_configure(config: pytest.Config) -> None:
    examples.choose_examples(has_seed=config.getoption("--hypothesis-seed") is not None)
    if IN_CI and sys.platform == "linux":  # other systems skip the tests of Linux
        config.pluginmanager.import_plugin("tests.ci.no_skips")
    if (engine := config.getoption("--client-engine")) in engines.ENGINES:
        engines.use_engine(pytest.MonkeyPatch(), engine)
    if config.getoption("--slow-gossip"):
        slow_gossip.slow_down()
        NodeProcess.module = slow_gossip.__name__


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    if item.config.getoption("--client-engine") != "alternate":
        return (yield)
    with pytest.MonkeyPatch.context() as patch:
        engines.use_engine(patch, engines.choose_engine(item.nodeid))
        return (yield)


def is_virtual(config: pytest.Config) -> bool:
    return config.pluginmanager.has_plugin("tests.virtual.plugin")


def choose_stages(config: pytest.Config) -> Sequence[str]:
    return config.getoption("--stage") or (["virtual"] if is_virtual(config) else stages.STAGES)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    path = collection_path.relative_to(config.rootpath).as_posix()
    return True if path.endswith(".py") and not stages.may_have_tests(path, choose_stages(config)) else None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    chosen, only, selected, deselected = choose_stages(config), config.getoption("--only"), [], []
    unaffected = traffic.list_unaffected_tests(only) if only in ("messages", "races") else set()
    for item in items:
        marks = {mark.name for mark in item.iter_markers()}
        is_chosen = stages.find_stage(item.nodeid, marks, item.fixturenames) in chosen and item.nodeid not in unaffected
        if is_chosen and only in ("manual", "code"):
            is_chosen = manual.reads_manual(config.rootpath, item.nodeid.partition("[")[0]) == (only == "manual")
        (selected if is_chosen and (is_virtual(config) or "timings" not in marks) else deselected).append(item)
    config.hook.pytest_deselected(items=deselected)
    items[:] = selected
    # Run long tests first, so that no worker is left with one at the end.
    items.sort(key=lambda item: item.get_closest_marker("long") is None)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    # The imported modules and the collected tests are millions of objects that stay until the end. Scanning them in
    # each full garbage collection would stall the nodes in this process.
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    # The `schedules` fixture is one slice of the seeds of the random schedules. Only the first slice is a quick test.
    if "schedules" in metafunc.fixturenames:
        every = metafunc.config.getoption("--seeds") or range(400)
        parts = [every[first : first + SCHEDULES_PER_TEST] for first in range(0, len(every), SCHEDULES_PER_TEST)]
        cases = [parts[0], *(pytest.param(part, marks=pytest.mark.long) for part in parts[1:])]
        metafunc.parametrize("schedules", cases, ids=lambda part: f"{part[0]}..{part[-1]}")


@pytest.fixture
async def node() -> AsyncIterator[Node]:
    """A ready node in this process."""
    async with Node(nodes.config()) as node:
        await node.wait_ready()
        yield node


@pytest.fixture
def simulated(request: pytest.FixtureRequest) -> range:
    """The seeds of the random clusters to simulate."""
    return request.config.getoption("--seeds") or range(100)


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A private 2 MiB file system. Without root the test is skipped, or fails in CI."""
    path = tmp_path / "small"
    path.mkdir()
    made = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", "size=2m", "tmpfs", path], capture_output=True, text=True, check=False
    )
    if made.returncode:
        skip_or_fail(f"no file system can be mounted: {made.stderr.strip()}")
    try:
        yield path
    finally:
        subprocess.run(["umount", "-l", path], check=True)


@pytest.fixture(scope="session")
def as_first() -> tuple[str, ...]:
    """A command prefix that runs a program as PID 1. If the host forbids that, the test skips, or fails in CI."""
    tried = subprocess.run([*AS_FIRST, "true"], capture_output=True, text=True, check=False)
    if tried.returncode:
        skip_or_fail(f"no process can become process 1: {tried.stderr.strip()}")
    return AS_FIRST


@pytest.fixture(scope="session")
def grpcurl() -> str:
    """The path of grpcurl. Without it the test is skipped, or fails in CI."""
    path = shutil.which("grpcurl")
    if path is not None:
        return path
    skip_or_fail("grpcurl is not on PATH")


@pytest.fixture(scope="session")
def networks_possible() -> None:
    """Skip the test if network namespaces are unavailable, or fail in CI."""
    reason = networks.missing()
    if reason is not None:
        skip_or_fail(reason)


@pytest.fixture
def network(networks_possible: None) -> Iterator[networks.Network]:
    """An empty private network; see tests/support/networks.py."""
    with networks.Network() as made:
        yield made


@pytest.fixture
def batch_early(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let limiters batch from their first hit, for a test of batching that makes too few hits to reach it."""
    monkeypatch.setenv("GOSSIP_BATCH_AFTER", "0")


@pytest.fixture(autouse=True)
def _restore_structlog() -> Iterator[None]:
    """`capture_logs` leaves structlog configured, and nodes would then bypass `caplog` in later tests."""
    was_configured = structlog.is_configured()
    yield
    if not was_configured:
        structlog.reset_defaults()
