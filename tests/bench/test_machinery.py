"""The benchmarks' own machinery: a process that exits is reported at once, and a table names its release."""

import itertools
import subprocess
import sys
from pathlib import Path

import pytest

from bench import children, machine, report
from bench.peers import programs
from bench.results import Measurement, repeated
from tests.support.processes import DEADLINE

ROOT = Path(__file__).parents[2]

FAILING = "[sys.executable, \"-c\", \"raise SystemExit('address' + ' in use')\"]"
PROGRAM = """
import asyncio, sys, time
from bench import children
from bench.peers import nodes
children.exit_on_sigterm()
"""


@pytest.mark.long
@pytest.mark.parametrize(
    "start",
    [
        f"asyncio.run(nodes.cluster({FAILING}, 1).__aenter__())",
        f"with children.run_process(*{FAILING}): time.sleep(3600)",
    ],
    ids=["node", "server"],
)
def test_a_process_that_exits_ends_the_benchmark_with_its_message(start):
    command = [sys.executable, "-c", PROGRAM + start]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=DEADLINE, check=False)
    assert done.returncode != 0
    assert "has exited" in done.stderr
    assert "address in use" in done.stderr


def test_ports_are_distinct_and_below_the_ephemeral_range():
    ports = {children.find_free_port() for _ in range(20)}
    assert len(ports) == 20
    assert max(ports) < int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()[0])


def test_a_table_is_replaced_with_its_release_unless_a_system_is_missing(tmp_path):
    page = tmp_path / "page.md"
    page.write_text("<!-- bench: x -->\n<!-- end -->\n")
    for release, systems in (("0.1.0", "ab"), ("0.2.0", "ab"), ("0.3.0", "a")):
        report.fill(page, "x", [Measurement("rate", "", [1], who=who) for who in systems], release)
    assert page.read_text().splitlines()[1] == "| release 0.2.0 | a | b |"


def test_a_table_is_found_on_the_page_of_its_topic():
    assert report.find_page("site") == report.PAGES / "rate-limits.md"
    assert report.find_page("no-such-table") is None


def test_every_published_table_names_its_release():
    lines = [line for page in report.PAGES.glob("*.md") for line in page.read_text().splitlines()]
    heads = [line for line, below in itertools.pairwise(lines) if below.startswith("| ---")]
    assert heads
    assert [head for head in heads if not head.startswith("| release 0.")] == []


def test_a_system_that_fails_in_one_run_keeps_the_samples_of_the_other_runs():
    runs = iter([{"etcd": 1, "redis": 2}, {"redis": 4}, {"etcd": 5, "redis": 6}])
    run = repeated(lambda: [Measurement("memory", "MB", [value], who=who) for who, value in next(runs).items()])
    assert {row.who: row.values for row in run(3)} == {"etcd": [1, 5], "redis": [2, 4, 6]}


def test_a_run_uses_and_reports_the_etcd_on_the_path(tmp_path, monkeypatch):
    for folder, version in ((tmp_path / ".tools" / "bin", "3.4.16"), (tmp_path / "bin", "3.4.23")):
        folder.mkdir(parents=True)
        (folder / "etcd").write_text(f"#!/bin/sh\necho etcd Version: {version}\n")
        (folder / "etcd").chmod(0o755)
    monkeypatch.setattr(programs, "ROOT", tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    facts = machine.facts()
    assert (facts["etcd"], facts["redis-server"]) == ("3.4.23", "none")
    (tmp_path / "bin" / "etcd").unlink()
    with pytest.raises(programs.Missing, match="etcd is not on PATH"):
        programs.server("etcd")
