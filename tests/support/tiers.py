"""Gives each test exactly one tier, by which `make test TIER=...` selects. docs/testing.md says when each tier runs.

Unmarked tests are `fast`, unless slow.txt names them. That file is generated, so a new test needs no entry:
`python -m tests.support.tiers build/junit-fast.xml build/junit-slow.xml` rewrites it from the durations of a run.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from functools import cache
from pathlib import Path
from xml.etree import ElementTree

import pytest

SLOW_TESTS = Path(__file__).with_name("slow.txt")

FAST_SHARE = 0.15
"""The share of the unmarked tests' time that goes to the fast tier."""

FEATURE_TESTS = "tests/test_features.py"
"""Tries each main feature on real nodes, and is in the fast tier however long that takes."""

TOOL_FIXTURES = {"grpcurl", "stub_generator"}
"""A test with one of these fixtures is a long one, so that `make test` needs no tools."""

EXTRA_TIERS = {
    "simulations": ("tests/core/", "tests/lab/sim/", "tests/lab/commands/"),
    "epidemics": ("tests/lab/epidemics/",),
    "old-programs": ("tests/compatibility/release_check/", "tests/compatibility/surface/"),
    "xds": ("tests/integrations/",),
    "alert-rules": ("tests/deploy/",),
}
"""The tiers that .ci/plan chooses by the diff, and the folders of their tests, which have `long(tier=NAME)`."""

DETERMINISTIC_TIERS = ("simulations", "epidemics")
"""These have all long tests of their folders, because an unrelated change cannot break them."""

TIERS = ("fast", "slow", "long", "browser", *EXTRA_TIERS, "soak")


def find_tier(item: pytest.Item) -> str:
    """Return the tier of a test."""
    if item.get_closest_marker("soak"):
        return "soak"
    # Chromium aborts its requests when the host's addresses change, so it must not run beside networks.py.
    if "browser" in item.fixturenames:
        return "browser"
    if not (marks := list(item.iter_markers("long"))):
        return "slow" if item.nodeid.partition("[")[0] in _read_slow_tests() else "fast"
    possible = [tier for tier, folders in EXTRA_TIERS.items() if item.nodeid.startswith(folders)]
    for mark in marks:
        if (tier := mark.kwargs.get("tier")) is not None:
            if tier not in possible:  # no run would collect it
                raise pytest.UsageError(f"{item.nodeid}: its folder has no tier {tier!r}; see tests/support/tiers.py")
            return tier
    return next((tier for tier in possible if tier in DETERMINISTIC_TIERS), "long")


def may_have_tests(path: str, tiers: Collection[str]) -> bool:
    """Whether a file or folder, relative to the repository, is worth importing for these tiers."""
    folders = [folder for tier in tiers for folder in EXTRA_TIERS.get(tier, ("tests/",))]
    return any(path.startswith(folder) or folder.startswith(f"{path}/") for folder in folders)


@cache
def _read_slow_tests() -> frozenset[str]:
    return frozenset(SLOW_TESTS.read_text(encoding="utf-8").splitlines())


def read_durations(reports: Iterable[str]) -> dict[str, list[float]]:
    """Return the seconds of the cases of each test function in JUnit reports."""
    durations = defaultdict(list)
    for report in reports:
        for case in ElementTree.parse(report).iter("testcase"):  # noqa: S314  pytest wrote it
            path, name = case.attrib["classname"].replace(".", "/"), case.attrib["name"].partition("[")[0]
            durations[f"{path}.py::{name}"].append(float(case.attrib["time"]))
    return durations


def select_slow_tests(durations: Mapping[str, list[float]]) -> list[str]:
    """Return the test functions that do not fit into the fast tier, which takes those with the quickest cases.

    The budget is a share and not seconds, so that the result does not depend on the speed of the machine.
    """
    budget, slow = FAST_SHARE * sum(map(sum, durations.values())), []
    for name in sorted(durations, key=lambda name: sum(durations[name]) / len(durations[name])):
        if not name.startswith(FEATURE_TESTS):
            budget -= sum(durations[name])
            if budget < 0:
                slow.append(name)
    return sorted(slow)


if __name__ == "__main__":
    if not (found := select_slow_tests(read_durations(sys.argv[1:]))):
        sys.exit("usage: python -m tests.support.tiers build/junit-fast.xml build/junit-slow.xml")
    SLOW_TESTS.write_text("".join(f"{name}\n" for name in found), encoding="utf-8")
