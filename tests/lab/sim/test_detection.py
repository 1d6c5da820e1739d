"""Failure detection in simulated clusters meets its documented figures, at sizes that run in seconds."""

import io
import json
from functools import cache
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from gossip_grpc.cli.root import root
from gossip_grpc.core.members.membership import MemberState
from gossip_grpc.lab.sim.actions import Simulation
from gossip_grpc.lab.sim.detection import DetectionResult, DetectionSetup, simulate
from gossip_grpc.lab.sim.links import Latency
from gossip_grpc.lab.sim.schedule import ScheduleError, format, parse  # noqa: A004 - the counterpart of parse
from gossip_grpc.lab.sim.stats import percentile

SMALL = ("--nodes", "5", "--crashes", "2", "--rest", "2")


def median(values: list[float]) -> float:
    found = percentile(values, 0.5)
    assert found is not None
    return found


def run(*words: str) -> Result:
    return CliRunner().invoke(root, ["simulate", "detection", *words], env={"COLUMNS": "200"})


def loaded(*words: str) -> Any:
    done = run(*words, "--json")
    assert done.exit_code == 0, done.output
    return json.loads(done.stdout)


@cache
def lossy_crashes() -> DetectionResult:
    """One run for several tests. It is no fixture, because `no_cover` does not apply to fixtures."""
    return simulate(DetectionSetup(nodes=20, crashes=5, loss=0.1, rest=1.0), seed=1)


# Crashes


@pytest.mark.no_cover
@pytest.mark.parametrize(("loss", "usual", "most"), [(0.0, 4.0, 6.0), (0.1, 5.0, 8.0)])
@pytest.mark.long
def test_all_know_of_a_crash_in_time(loss: float, usual: float, most: float) -> None:
    outcome = simulate(DetectionSetup(nodes=50, crashes=2, loss=loss, rest=1.0), seed=1)
    assert outcome.missed == 0
    assert len(outcome.dead) == 2 * 49
    assert len(outcome.everywhere) == 2
    assert median(outcome.everywhere) <= usual
    assert outcome.everywhere[-1] <= most
    assert (outcome.false_suspicions, outcome.false_deaths) == (0, 0)


@pytest.mark.long
@pytest.mark.no_cover
def test_suspicion_comes_before_death() -> None:
    outcome = lossy_crashes()
    assert median(outcome.suspect) < median(outcome.dead)
    assert all(early <= late for early, late in zip(outcome.suspect, outcome.dead, strict=True))


@pytest.mark.no_cover
def test_refused_connections_are_detected_sooner_than_an_unresponsive_host() -> None:
    silent, refusing = (
        simulate(DetectionSetup(nodes=8, crashes=5, rest=1.0, refused=refused), seed=1) for refused in (False, True)
    )
    assert refusing.everywhere[-1] < silent.everywhere[0] + 0.5
    assert median(refusing.everywhere) < median(silent.everywhere)


@pytest.mark.long
@pytest.mark.no_cover
def test_survivors_agree_when_half_of_fifty_are_killed() -> None:
    outcome = simulate(DetectionSetup(nodes=50, crashes=1, at_once=25, rest=1.0), seed=1)
    assert outcome.missed == 0
    assert len(outcome.dead) == 25 * 25
    assert outcome.everywhere[-1] <= 20.0
    assert outcome.false_deaths == 0


@pytest.mark.no_cover
def test_a_node_that_returns_is_alive_everywhere_in_time() -> None:
    outcome = lossy_crashes()
    assert len(outcome.returns) == 5
    assert median(outcome.returns) <= 1.0
    assert outcome.returns[-1] <= 6.0, "one lost call takes 5 s"


def test_phi_rises_at_the_monitors_of_the_first_victim() -> None:
    outcome = simulate(DetectionSetup(nodes=2, crashes=1, rest=20.0, pause=1.0), seed=1)
    assert 1 <= len(outcome.phi) <= 3
    for course in outcome.phi.values():
        assert course[0][0] < 0.0 < course[-1][0]
        assert all(level < 1.0 for since, level in course if since < 1.0)
        assert course[-1][1] > 8.0


# Partitions


def test_a_partition_of_ten_heals_in_time() -> None:
    text = "cluster 10\nat 5s cut n1 n2 n3 n4 n5 | n6 n7 n8 n9 n10\nat 60s heal\nend 70s\n"
    world = Simulation(parse(text), 1)
    changed: list[float] = []
    world.after_change.append(lambda _, change: changed.append(world.now) if change.after != change.before else None)
    names = set(world.hosts)
    world.run_until(59.0)
    for host in world.live_hosts():
        assert host.engine is not None
        dead = {name for name in names if host.engine.membership.status(name) is MemberState.DEAD}
        assert len(dead) == 5
    world.run()
    assert 60.0 < max(changed) <= 65.0
    for host in world.live_hosts():
        assert host.engine is not None
        assert {host.engine.membership.status(name) for name in names} == {MemberState.ALIVE}


# False positives


@pytest.mark.no_cover
@pytest.mark.parametrize("slow", ["100ms", "300ms"])
def test_nodes_that_start_together_on_a_busy_machine_raise_no_suspicion(slow: str) -> None:
    """Each suspicion adds load on every node, so false suspicions would sustain themselves."""
    names = [f"n{number}" for number in range(1, 15)]
    busy = "".join(f"at 0s slow {name} {slow}\n" for name in names)
    world = Simulation(parse(f"cluster 14 start=cold\nnetwork latency=1ms..100ms\n{busy}end 60s\n"), 1)
    found: set[MemberState | None] = set()
    world.after_change.append(lambda _, change: found.add(change.after))
    world.run()
    assert found == {MemberState.ALIVE}
    for host in world.live_hosts():
        assert host.engine is not None
        assert set(host.engine.membership.directory.peers()) == {*names} - {host.name}


@pytest.mark.long
@pytest.mark.no_cover
def test_stalls_within_the_acceptable_pause_cause_no_false_positive() -> None:
    setting = DetectionSetup(
        nodes=20, crashes=0, loss=0.1, latency=Latency(0.1, 0.1), rest=120.0, stalls=(1.0, 1.0), stall_every=1.0
    )
    outcome = simulate(setting, seed=1)
    assert outcome.node_seconds == pytest.approx(20 * 120.0)
    assert (outcome.false_suspicions, outcome.false_deaths) == (0, 0)


@pytest.mark.no_cover
def test_a_long_stall_counts_as_a_false_positive() -> None:
    setting = DetectionSetup(nodes=10, crashes=0, rest=60.0, stalls=(12.0, 12.0), stall_every=15.0)
    outcome = simulate(setting, seed=1)
    assert 0 < outcome.false_deaths <= outcome.false_suspicions
    assert outcome.node_seconds == pytest.approx(600)
    patient = simulate(
        DetectionSetup(nodes=10, crashes=0, rest=60.0, stalls=(12.0, 12.0), stall_every=15.0, pause=12.0), 1
    )
    assert patient.false_deaths == 0


# Load


@pytest.mark.long
@pytest.mark.no_cover
def test_idle_traffic_per_node_is_independent_of_cluster_size() -> None:
    # Each node of a small cluster begins with extra rounds, so that cluster is averaged over a longer time.
    few, many = (simulate(DetectionSetup(nodes=n, crashes=0, rest=rest), seed=1) for n, rest in ((10, 300), (100, 5)))
    assert many.messages == pytest.approx(few.messages, rel=0.2)
    assert many.bytes == pytest.approx(few.bytes, rel=0.2)


# The command


def test_the_command_reports_times_false_positives_and_traffic() -> None:
    document = loaded(*SMALL, "--loss", "0.1")
    assert document["parameters"]["nodes"] == 5
    assert 0 < document["suspect"]["median"] <= document["dead"]["median"] <= document["dead"]["max"]
    assert document["dead_everywhere"]["max"] == document["dead"]["max"]
    assert document["missed"] == document["false_deaths"] == 0
    assert document["messages_per_node_second"] == pytest.approx(
        sum(kind["messages_per_node_second"] for kind in document["traffic"].values())
    )


def test_a_table_has_a_line_for_each_case_of_a_series() -> None:
    done = run(*SMALL, "--phi-threshold", "2,8")
    assert done.exit_code == 0, done.output
    assert done.stdout.startswith("nodes 5, crashes 2, loss 0.0, pause 4.0\n")
    lines = done.stdout.splitlines()[2:]
    assert [line.split()[0] for line in lines] == ["THRESHOLD", "2.0", "8.0"]
    assert len(loaded(*SMALL, "--phi-threshold", "2,8")) == 2


def test_without_crashes_there_are_no_times() -> None:
    done = run("--nodes", "5", "--crashes", "0", "--rest", "2", "--latency", "0.01")
    assert done.exit_code == 0, done.output
    assert done.stdout.splitlines()[-1].split()[:5] == ["-"] * 5


def test_the_seed_makes_the_output_identical() -> None:
    assert run(*SMALL, "--seed", "3").stdout == run(*SMALL, "--seed", "3").stdout != run(*SMALL, "--seed", "5").stdout


def test_a_plot_shows_phi_and_detection_times(tmp_path: Path) -> None:
    path = tmp_path / "plot.svg"
    done = run(*SMALL, "--plot", str(path))
    assert done.exit_code == 0, done.output
    assert "phi at its monitors" in path.read_text(encoding="utf-8")


def test_invalid_options_are_rejected() -> None:
    for words, message in (
        (("--nodes", "5", "--at-once", "5"), "leaves no node"),
        (("--stall", "3..1"), "not a valid range"),
        (("--stall", "x"), "expected a duration such as"),
        (("--nodes", "2"), "2 is not in the range"),
        (("--nodes", "5,6", "--plot", "a.svg"), "--plot needs a single case"),
    ):
        done = run(*words)
        assert done.exit_code == 2
        assert message in done.output


def test_undetected_crashes_are_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossip_grpc.lab.sim.detection.DETECTION_TIMEOUT", 1.0)
    assert "missed: 2 of 2 crashes" in run(*SMALL).stdout


def test_progress_is_shown_on_a_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    told: list[float] = []
    simulate(DetectionSetup(nodes=3, crashes=2, rest=1.0), 1, told.append)
    assert told == [0.5, 1.0]
    told.clear()
    simulate(DetectionSetup(nodes=3, crashes=0, rest=120.0), 1, told.append)
    assert told == [0.5, 1.0]
    monkeypatch.setattr("sys.stderr", io.StringIO())
    assert run(*SMALL).exit_code == 0


def test_a_scenario_can_set_threshold_and_pause() -> None:
    text = "cluster 3 threshold=4.5 pause=500ms\nend 1s\n"
    schedule = parse(text)
    assert (schedule.clusters[0].threshold, schedule.clusters[0].pause) == (4.5, 0.5)
    assert parse(format(schedule)) == schedule
    host = Simulation(schedule, 1).hosts["n1"]
    assert host.engine is not None
    assert host.engine.failure_detection.detector.settings.phi_threshold == 4.5
    assert host.engine.failure_detection.detector.settings.acceptable_pause == 0.5
    for word in ("0", "high", "nan"):
        with pytest.raises(ScheduleError, match="a phi threshold"):
            parse(f"cluster 3 threshold={word}\nend 1s\n")
