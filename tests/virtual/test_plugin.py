"""One seed gives one trace, and a failure says how to repeat it."""

import shlex
import subprocess
import sys
from xml.etree import ElementTree

import pytest

from tests.support.releases import ROOT

pytestmark = pytest.mark.long

COMMAND = sys.executable, "-m", "tests.virtual"

FAILING_TESTS = """
import contextlib, subprocess, threading

def test_a_race():
    order = []
    threads = [threading.Thread(target=order.append, args=[number]) for number in range(2)]
    for step in threading.Thread.start, threading.Thread.join:
        list(map(step, threads))
    assert order == [0, 1]

def test_a_deadlock():
    threading.Event().wait()

def test_a_hidden_process():
    with contextlib.suppress(Exception):
        subprocess.run(["true"])
"""


def run(*command, folder=ROOT):
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=600, check=False).stdout


def test_a_seed_gives_the_same_trace_alone_and_after_other_tests(tmp_path):
    def list_traces(seeds):
        run(
            *COMMAND,
            "tests/virtual/workload",
            "-k",
            "any_sequence",
            "--timings",
            seeds,
            f"--junitxml={tmp_path}/report",
        )
        return [one.get("value") for one in ElementTree.parse(tmp_path / "report").iter("property")]  # noqa: S314

    first, second = list_traces("1..2")
    assert list_traces("2..2") == [second] != [first]


def test_a_race_fails_for_some_seeds_and_the_printed_command_repeats_that(tmp_path):
    (tmp_path / "test_failing.py").write_text(FAILING_TESTS)
    output = run(*COMMAND, "--timings", "0..9", folder=tmp_path)
    assert "still waits after 900 virtual seconds" in output
    assert "does not support other processes" in output
    assert "--timings 3..3 'test_failing.py::test_a_hidden_process[timing3]'" in output
    commands = [line for line in output.splitlines() if "-m tests.virtual" in line and "test_a_race" in line]
    assert 0 < len(commands) < 10
    assert "1 failed" in run(*shlex.split(commands[-1]), folder=tmp_path)
