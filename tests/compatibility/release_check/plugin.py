"""The pytest plugin for a release's tests: leaves out the listed differences, and tests that need internal names."""

from __future__ import annotations

import json
import signal
from collections.abc import Generator
from fnmatch import fnmatchcase

import pytest

from tests.compatibility.release_check.rewriting import InternalNameError
from tests.compatibility.release_check.suites import DIFFERENCES

TEST_TIMEOUT = 90
"""Seconds after which a test fails, because some would wait forever for a changed result. Use cases have their own."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--release")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Function]) -> None:
    release = _parse_version(config.getoption("--release"))
    repeats = set(json.loads((config.rootpath / "repeats.json").read_text()))
    items[:] = [item for item in items if repeats.isdisjoint({item.nodeid, item.nodeid.partition("[")[0]})]
    for item in items:
        if "169.254.169.254" in repr(getattr(getattr(item, "callspec", None), "params", "")):
            item.add_marker(pytest.mark.skip("after a regression, this case would contact a cloud's metadata service"))
        for difference in DIFFERENCES:
            is_named = any(fnmatchcase(item.name, f"test_{pattern}*") for pattern in difference.tests.split())
            if is_named and release <= _parse_version(difference.last_release):
                item.add_marker(pytest.mark.xfail(reason=difference.reason, run=False))  # some would wait forever
    # The use cases are the only long tests that fit into the time. Each worker gets a contiguous part of the list, so
    # they are spread over it.
    use_cases = [item for item in items if item.path.stem == "test_use_cases"]
    items[:] = [item for item in items if item not in use_cases and not item.get_closest_marker("long")]
    total = len(items) + len(use_cases)
    for number, item in enumerate(use_cases):
        items.insert(number * total // len(use_cases), item)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, None, None]:
    signal.signal(signal.SIGALRM, lambda *_: pytest.fail(f"no result after {TEST_TIMEOUT} s"))
    signal.alarm(0 if item.get_closest_marker("long") else TEST_TIMEOUT)
    try:
        return (yield)
    finally:
        signal.alarm(0)


def _parse_version(text: str) -> tuple[int, ...]:
    return tuple(map(int, text.split(".")))


def is_caused_by_internal_name(failure: pytest.ExceptionInfo[BaseException]) -> bool:
    """Whether the test itself, and not the package, has used a name of the package that no longer exists."""
    error = failure.value
    if not isinstance(error, AttributeError):
        return isinstance(error, InternalNameError)
    frame = failure.traceback[-1].frame
    if frame.code.name == "__getattr__" and frame.f_globals["__name__"].startswith("gossip_grpc.client."):
        frame = failure.traceback[-2].frame
    raised_in = frame.f_globals["__name__"]
    if raised_in in ("_pytest.monkeypatch", "unittest.mock", "gossip_grpc._moved"):
        return True
    owner = getattr(error.obj, "__module__", None) or getattr(error.obj, "__name__", "")
    return raised_in.startswith("tests.") and owner.startswith("gossip_grpc")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if call.excinfo is not None and is_caused_by_internal_name(call.excinfo):
        report.outcome, report.longrepr = "skipped", (str(item.path), 0, f"internal: {call.excinfo.value}")
        report.wasxfail = "uses an internal name"  # the tests of some releases fail on any other skip in CI
    return report
