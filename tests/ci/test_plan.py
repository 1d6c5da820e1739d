"""The checks that CI selects for a change."""

import os
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
EVERYTHING = [
    "clients",
    "package",
    "test-chart",
    "test-images",
    "test-old-programs",
    "test-alert-rules",
    "test-epidemics",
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


def plan(folder, **variables):
    environment = {name: value for name, value in os.environ.items() if not name.startswith("CI_")} | variables
    command = [sys.executable, ROOT / ".ci/plan"]
    return subprocess.run(
        command, cwd=folder, env=environment, check=True, capture_output=True, text=True
    ).stdout.split()


@pytest.fixture
def repository(tmp_path):
    git(tmp_path, "init", "--initial-branch", "main")
    commit(tmp_path, "gossip_grpc/version.py", "release: 1.0.0")
    return tmp_path


def test_main_is_checked_for_every_commit_since_the_last_release(repository):
    for path in ("pyproject.toml", "deploy/helm/values.yaml", "gossip_grpc/ring.py"):
        commit(repository, path)
    assert plan(repository) == ["package", "test-chart"]
    commit(repository, "gossip_grpc/version.py", "release: 1.1.0")
    assert plan(repository) == []


def test_a_branch_is_checked_for_its_own_commits(repository):
    commit(repository, "pyproject.toml")
    git(repository, "switch", "--create", "work")
    commit(repository, "deploy/Containerfile")
    assert plan(repository) == ["test-images"]


@pytest.mark.parametrize("variables", [{"CI_BASE": "0" * 40}, {"CI_ALL": "1"}])
def test_everything_runs_on_request_or_without_a_known_base(repository, variables):
    assert plan(repository, **variables) == EVERYTHING


def test_every_pattern_of_the_plan_matches_a_file():
    groups = runpy.run_path(str(ROOT / ".ci/plan"))["INPUTS"].values()
    assert [pattern for group in groups for pattern in group if not any(ROOT.glob(pattern))] == []
