"""The checks that CI selects for a change."""

import os
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

from tests.release_check import fleet

ROOT = Path(__file__).parents[2]
EVERYTHING = [
    "clients",
    "package",
    "test-chart",
    "test-images",
    "test-old-programs",
    "test-alert-rules",
    "test-simulations",
    "test-epidemics",
    "test-xds",
]


def git(folder, *arguments):
    identity = ["-c", "user.name=test", "-c", "user.email=test@example.invalid"]
    return subprocess.run(["git", *identity, *arguments], cwd=folder, check=True, capture_output=True, text=True).stdout


def commit(folder, path, subject="change"):
    (folder / path).parent.mkdir(parents=True, exist_ok=True)
    (folder / path).write_text(subject)
    git(folder, "add", ".")
    git(folder, "commit", "--message", subject)
    return git(folder, "rev-parse", "HEAD")


def run_plan(folder, *arguments, **variables):
    environment = {name: value for name, value in os.environ.items() if not name.startswith("CI")} | variables
    command = [sys.executable, ROOT / ".ci/plan", *arguments]
    return subprocess.run(command, cwd=folder, env=environment, check=False, capture_output=True, text=True, timeout=60)


def list_skipped(folder, **variables):
    return sorted(set(EVERYTHING) - set(run_plan(folder, **variables).stdout.split()))


@pytest.fixture
def repository(tmp_path):
    git(tmp_path, "init", "--initial-branch", "main")
    (tmp_path / "Makefile").write_text('clients package:\n\t@test "$$CI$(ARGS)" = true && eval "$$STEP"\n')
    commit(tmp_path, "proto/a.proto", "release: 1.0.0")
    return tmp_path


def test_a_check_is_skipped_only_after_it_has_passed_and_also_in_a_clone(repository, tmp_path_factory):
    assert run_plan(repository).stdout.split() == EVERYTHING
    assert run_plan(repository, "clients", ARGS="-k nothing").returncode == 0
    commit(repository, "gossip_grpc/ring.py")
    git(repository, "clone", ".", clone := tmp_path_factory.mktemp("clone"))
    assert (list_skipped(clone), list_skipped(clone, CI_ALL="1")) == (["clients"], [])


@pytest.mark.parametrize("change", ["echo >>proto/a.proto", "touch proto/b.proto", "mv proto/a.proto proto/b.proto"])
def test_a_change_of_an_input_after_or_during_a_check_selects_it_again(repository, change):
    run_plan(repository, "clients")
    subprocess.run(["sh", "-c", change], cwd=repository, check=True)
    assert list_skipped(repository) == []
    run_plan(repository, "clients", STEP="touch proto/c.proto")
    assert list_skipped(repository) == []


def test_a_failure_withdraws_an_earlier_pass(repository):
    assert [run_plan(repository, "clients", STEP=step).returncode for step in ("true", "false")] == [0, 2]
    assert list_skipped(repository) == []


def test_the_package_check_proves_nothing_about_uncommitted_inputs(repository):
    commit(repository, "pyproject.toml")
    (repository / "pyproject.toml").write_text("untried")
    run_plan(repository, "package")
    assert list_skipped(repository) == []


@pytest.mark.parametrize("place", ["def test_it(): ", ""], ids=["test", "module"])
def test_a_skip_fails_in_ci(tmp_path, place):
    (tmp_path / "test_tool.py").write_text(f"import pytest\n{place}pytest.importorskip('no_such_tool')\n")
    command = [sys.executable, "-m", "pytest", "-p", "tests.ci.no_skips"]
    environment = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode
    assert "does not allow" in done.stdout


def test_a_fleet_fails_by_a_lost_instance_an_endless_wait_or_a_missing_figure():
    good = "".join(f"{name}\t0.00\n" for name in fleet.MUST_BE_ZERO)
    outputs = good, good.replace("0.00", "2.00", 1), good + "lag\t+Inf\n", ""
    assert [len(fleet.find_failures(output)) for output in outputs] == [0, 1, 1, 3]


def test_every_pattern_of_the_plan_matches_a_file():
    groups = runpy.run_path(str(ROOT / ".ci/plan"))["INPUTS"].values()
    assert [pattern for group in groups for pattern in group if not any(ROOT.glob(pattern))] == []
