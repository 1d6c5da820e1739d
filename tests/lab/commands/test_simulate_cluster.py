"""`gossip-grpc simulate cluster`, and the scenarios that come with the package."""

import io
import json
import re
import sys
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from gossip_grpc.cli.root import root
from gossip_grpc.lab.commands.simulate_cluster import bundled_scenarios
from gossip_grpc.lab.sim import faults
from gossip_grpc.lab.sim.actions import Simulation
from gossip_grpc.lab.sim.check import run_checked
from gossip_grpc.lab.sim.report import build_report
from gossip_grpc.lab.sim.schedule import format, parse  # noqa: A004 - the counterpart of parse
from gossip_grpc.lab.sim.stats import percentile

SLOW_SCENARIOS = {
    "cold-start", "half-lost", "long-partition", "loss-25", "many-lives", "restored-backup", "rolling-restart",
    "split-and-heal", "write-storm", "wrong-clock",
}  # fmt: skip
SMALL = "# Small: two nodes.\ncluster 2\nat 1s n1 put a 1\nat 2s agree 1s\nend 4s\n"
SPLIT = (
    "cluster 2\nat 0s cut n1 | n2\nat 1s n1 put a 1\nat 1s crash n2\nat 2s n2 put b 1\nat 2s restart n2\n"
    "at 3s agree 1s\nend 5s\n"
)


def run(*words: str) -> Result:
    return CliRunner().invoke(root, ["simulate", *words], env={"COLUMNS": "120"})


def loaded(*words: str, code: int = 0) -> Any:
    done = run("cluster", *words, "--json")
    assert done.exit_code == code, done.output
    return json.loads(done.stdout)


@pytest.fixture
def small(tmp_path: Path) -> str:
    return written(tmp_path, SMALL)


def written(folder: Path, text: str) -> str:
    path = folder / "mine.txt"
    path.write_text(text, encoding="utf-8")
    return str(path)


# The scenarios


def test_scenarios_are_shipped() -> None:
    wanted = {
        "quiet", "write-storm", "loss-25", "split-and-heal", "rolling-restart", "slow-node", "flapping-link",
        "late-joiner", "swapped-clusters", "half-lost", "one-way-cut", "clock-jumps", "paused-node", "cold-start",
        "long-partition", "many-lives", "restored-backup", "wrong-clock",
    }  # fmt: skip
    assert set(bundled_scenarios()) == wanted


@pytest.mark.parametrize("name", bundled_scenarios())
def test_a_scenario_has_a_title_and_expectations_and_round_trips(name: str) -> None:
    schedule = parse(bundled_scenarios()[name], name)
    assert ": " in schedule.title or schedule.title.endswith(".")
    assert {"agree", "check"} <= {action.verb for action in schedule.actions}
    assert parse(format(schedule)) == schedule


@pytest.mark.no_cover
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=[pytest.mark.long] if name in SLOW_SCENARIOS else [])
        for name in bundled_scenarios()
        if name != "late-joiner"  # has its own test
    ],
)
def test_a_bundled_scenario_meets_its_expectations(name: str) -> None:
    world = Simulation(parse(bundled_scenarios()[name], name), 0)
    assert world.run() == []
    assert world.has_converged()


def test_a_quiet_cluster_costs_little() -> None:
    figures = loaded("--scenario", "quiet")
    assert figures["traffic"]["fetch"]["requests"] == figures["traffic"]["send"]["requests"] == 0
    assert figures["bytes_per_node_second"] < 1000, "of heartbeats, mostly"


@pytest.mark.long
@pytest.mark.no_cover
def test_a_late_joiner_gets_100_000_records_in_a_second_or_two() -> None:
    world = Simulation(parse(bundled_scenarios()["late-joiner"]), 0)
    world.run_until(3.0)
    assert world.hosts["n6"].store.live_count == 0
    world.run_until(5.0)
    assert world.hosts["n6"].store.live_count > 100_000
    assert world.run() == []
    assert world.has_converged()


# Figures


def test_the_figures_are_printed_as_json(small: str) -> None:
    figures = loaded("--scenario", small, "--seed", "3")
    assert (figures["title"], figures["seed"], figures["seconds"]) == ("Small: two nodes.", 3, 4.0)
    assert (figures["nodes"], figures["live"], figures["agreed"]) == (2, 2, True)
    assert figures["writes"] == {"acknowledged": 1, "refused": {}, "agreed": 1, "never_agreed": 0}
    times = figures["time_to_agreement"]
    assert 0.001 <= times["median"] == times["p99"] == times["max"] <= 0.005
    rumors = figures["traffic"]["rumor"]
    assert (rumors["requests"], rumors["answers"]) == (6, 0)  # the write, four hellos, and bye on the second link
    assert rumors["messages_per_node_second"] == pytest.approx(6 / 8)
    assert rumors["bytes_per_node_second"] == pytest.approx((rumors["request_bytes"] + rumors["answer_bytes"]) / 8)
    assert [second["time"] for second in figures["rounds"]] == [1.0, 2.0, 3.0, 4.0]
    assert sum(second["rounds"] for second in figures["rounds"]) == figures["traffic"]["compare"]["requests"]
    assert figures["failures"] == []


def test_the_figures_are_printed_as_tables(small: str) -> None:
    done = run("cluster", "--scenario", small)
    assert done.exit_code == 0
    text = re.sub(r" +", " ", done.stdout)
    assert "scenario Small: two nodes." in text
    assert "agreed on 1 writes, 0 never" in text
    assert "KIND CALLS ANSWERS MESSAGES/NODE/S BYTES/NODE/S" in text
    assert "SECOND ROUNDS AGREED FAILED NODES UP UP TO DATE" in text
    assert re.search(r"^1 \d+ \d+ 0 2 100.0 %$", text, re.MULTILINE)
    assert "at the end all nodes agree" in text


def test_long_runs_have_short_tables() -> None:
    done = run("cluster", "--scenario", "quiet", "--duration", "60")
    assert re.search(r"^58 to 60 ", done.stdout, re.MULTILINE)


def test_a_failed_expectation_gives_exit_code_1(tmp_path: Path) -> None:
    path = written(tmp_path, SPLIT)
    done = run("cluster", "--scenario", path)
    assert done.exit_code == 1
    assert "not met: agreement: none within 1 s: n1 | n2 (at 4.000 s)" in done.stdout
    assert "1 acknowledged, 1 not (1 down)" in done.stdout
    assert "the nodes do not agree" in done.stdout
    figures = loaded("--scenario", path, code=1)
    assert figures["failures"] == ["agreement: none within 1 s: n1 | n2 (at 4.000 s)"]
    assert figures["writes"] == {"acknowledged": 1, "refused": {"down": 1}, "agreed": 1, "never_agreed": 0}


def test_without_writes_there_is_no_time_to_agreement(tmp_path: Path) -> None:
    path = written(tmp_path, "cluster 2\nend 2s\n")
    assert loaded("--scenario", path)["time_to_agreement"] == {"median": None, "p99": None, "max": None}
    assert re.search(r"^time to agreement +-$", run("cluster", "--scenario", path).stdout, re.MULTILINE)


def test_nodes_and_duration_override_the_scenario(small: str) -> None:
    figures = loaded("--scenario", small, "--nodes", "7", "--duration", "3")
    assert (figures["nodes"], figures["seconds"]) == (7, 3.0)


def test_too_few_nodes_for_a_scenario_are_rejected(small: str) -> None:
    done = run("cluster", "--scenario", "split-and-heal", "--nodes", "3")
    assert done.exit_code == 2
    assert "the scenario with --nodes 3" in done.output
    assert "`n4`: unknown node" in done.output


def test_the_shipped_scenarios_are_listed_with_their_titles() -> None:
    done = run("cluster", "--list")
    assert done.exit_code == 0
    assert re.search(r"^loss-25 +A quarter of all messages is lost", done.stdout, re.MULTILINE)
    assert set(loaded("--list")) == set(bundled_scenarios())


def test_an_unknown_scenario_lists_the_bundled_ones() -> None:
    done = run("cluster", "--scenario", "nowhere")
    assert done.exit_code == 2
    assert "nowhere is not a file or a bundled scenario; choose from clock-jumps, cold-start" in done.output


def test_a_scenario_error_names_the_line_and_token(tmp_path: Path) -> None:
    done = run("cluster", "--scenario", written(tmp_path, "cluster 3\nnetwork loss=140%\n"))
    assert done.exit_code == 2
    assert done.output.strip() == ("Error: scenario mine.txt, line 2, column 9: `loss=140%`: loss must be 0% to 100%")


def test_a_binary_scenario_file_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "binary"
    path.write_bytes(b"\xff\xfe\x00")
    done = run("cluster", "--scenario", str(path))
    assert done.exit_code == 2
    assert "is not UTF-8 (line 1)" in done.output


def test_a_bar_is_shown_on_a_terminal_only(small: str, monkeypatch: pytest.MonkeyPatch) -> None:
    class Terminal(io.StringIO):
        def isatty(self) -> bool:
            return True

    assert run("cluster", "--scenario", small).stderr == ""
    told: list[float] = []
    monkeypatch.setattr(sys, "stderr", Terminal())
    world = Simulation(parse(SMALL), 0)
    run_checked(world, told.append)
    assert told[-1] == world.now == 4.0
    assert told == sorted(told)


def test_invariants_are_checked_at_the_end_without_a_check_action(tmp_path: Path) -> None:
    text = "cluster 2 links=off clock=logical\nat 1s cut n1 | n2\nat 2s n1 put a 1\nat 2s n2 put a 2\n"
    text += "at 3s heal\nend 20s\n"
    path = written(tmp_path, text)
    assert loaded("--scenario", path)["failures"] == []
    with faults.plant_fault("tie-by-arrival"):
        failures = loaded("--scenario", path, code=1)["failures"]
        assert re.search(r"^reflection: n. covers n.*a = .* \(at 20.000 s\)$", "\n".join(failures), re.MULTILINE)
        assert "not met: reflection: " in run("cluster", "--scenario", path).stdout


def test_violations_that_span_time_are_found(tmp_path: Path) -> None:
    text = "cluster 2 links=off pause=1s heartbeat=500ms\nat 1s cut n1 | n2\n"
    text += "at 2s n1 fill a 5\nat 2s n2 put b 1\nat 3s heal\nend 20s\n"
    path = written(tmp_path, text)
    with faults.plant_fault("clock-goes-back"):
        failures = loaded("--scenario", path, "--seed", "3", code=1)["failures"]
    assert any(failure.startswith("clocks: that of n1 went back from ") for failure in failures)


def test_at_most_twenty_failures_are_listed(small: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "gossip_grpc.lab.sim.check.find_violations", lambda *_: [f"reflection: {number}" for number in range(1, 26)]
    )
    done = run("cluster", "--scenario", small)
    assert done.exit_code == 1
    assert done.stdout.count("not met: reflection: ") == 20
    assert done.stdout.endswith("not met: ... and 5 more\n")


# Plots


@pytest.mark.long
def test_a_plot_is_drawn(small: str, tmp_path: Path) -> None:
    for name, start in (("a.png", b"\x89PNG"), ("a.svg", b"<?xml")):
        assert run("cluster", "--scenario", small, "--plot", str(tmp_path / name)).exit_code == 0
        assert (tmp_path / name).read_bytes().startswith(start)


@pytest.mark.long
@pytest.mark.parametrize("title", ["All is lost.", "All is lost: nobody knows why.", "All is lost"])
def test_a_plot_has_the_title_of_the_scenario_without_its_full_stop(title: str, tmp_path: Path) -> None:
    path = tmp_path / "a.svg"
    scenario = written(tmp_path, f"# {title}\ncluster 2\nend 1s\n")
    assert run("cluster", "--scenario", scenario, "--plot", str(path)).exit_code == 0
    assert ">All is lost, seed 0<" in path.read_text()


def test_a_plot_of_nothing_is_empty(tmp_path: Path) -> None:
    path = written(tmp_path, "cluster 2\nend 2s\n")
    assert run("cluster", "--scenario", path, "--plot", str(tmp_path / "a.png")).exit_code == 0


# Traces


def test_a_trace_is_printed_before_the_figures(small: str) -> None:
    done = run("cluster", "--scenario", small, "--trace")
    assert done.exit_code == 0
    lines = done.stdout.splitlines()
    assert lines[0].split() == [
        "0.000000",
        "n1",
        "start",
        "n1/1700000000000",
        "at",
        "10.1.0.1:7946,",
        "as",
        "from",
        "disk",
    ]
    assert any("n1 > n2     frame" in line and "rumor: a=1" in line for line in lines)


def test_trace_and_json_cannot_be_combined(small: str) -> None:
    done = run("cluster", "--scenario", small, "--trace", "--json")
    assert done.exit_code == 2
    assert "--trace and --json cannot be combined" in done.output


# Statistics


def test_a_percentile_is_the_smallest_value_that_covers_its_share() -> None:
    values = [float(value) for value in range(1, 101)]
    assert [percentile(values, share) for share in (0.0, 0.5, 0.99, 1.0)] == [1.0, 50.0, 99.0, 100.0]
    assert percentile([], 0.5) is None
    assert percentile([7.0], 0.99) == 7.0


def test_writes_that_never_agree_are_counted_and_not_among_the_times() -> None:
    world = Simulation(parse("cluster 2\nat 1s n1 put a 1\nat 2s cut n1 | n2\nat 3s n1 put b 1\nend 5s"), 0)
    world.run()
    figures = build_report(world)
    assert figures["writes"]["agreed"] == figures["writes"]["never_agreed"] == 1
    assert figures["time_to_agreement"]["max"] < 0.1
