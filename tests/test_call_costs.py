"""A call must not become more expensive unnoticed. call_costs.py describes the count."""

import json
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]

RECORDED_PYTHON = (3, 15)
"""Each version has other bytecodes. CI runs the long tests on the oldest supported one."""

RECORDED_BYTECODES = {"get": 1865, "put": 3800, "replicated put": 8880, "put on disk": 8422}

TOLERANCE = 0.1

ADVICE = (
    "find the functions with `python -m tests.support.call_costs --profile`; "
    "if the change is intended, update RECORDED_BYTECODES and give the reason in the commit"
)


def test_the_counts_are_recorded_for_the_oldest_supported_python() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    assert project["requires-python"] == ">={}.{}".format(*RECORDED_PYTHON)


@pytest.mark.long
@pytest.mark.skipif(
    sys.version_info[:2] != RECORDED_PYTHON or sys.platform != "linux", reason="the counts are those of 3.15 on Linux"
)
def test_calls_execute_within_a_tenth_of_their_recorded_bytecodes() -> None:
    output = subprocess.check_output([sys.executable, "-m", "tests.support.call_costs"], cwd=ROOT, timeout=300)
    # A lower count fails too, because an outdated record would leave room for a later slowdown.
    assert json.loads(output) == pytest.approx(RECORDED_BYTECODES, rel=TOLERANCE), ADVICE
