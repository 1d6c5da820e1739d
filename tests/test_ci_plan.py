"""The checks that CI selects for a change."""

import os
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
EVERYTHING = ["site", "clients", "package", "test-deploy", "tests"]


def git(folder, *arguments):
    identity = ["-c", "user.name=test", "-c", "user.email=test@example.invalid"]
    return subprocess.run(["git", *identity, *arguments], cwd=folder, check=True, capture_output=True, text=True).stdout


def commit(folder, path, text="changed"):
    (folder / path).parent.mkdir(parents=True, exist_ok=True)
    (folder / path).write_text(text)
    git(folder, "add", ".")
    git(folder, "commit", "--message", path)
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
    commit(tmp_path, ".ci/verified", commit(tmp_path, "tests/web/test_page.py", ""))
    return tmp_path


def test_main_is_checked_for_every_commit_since_the_verified_one(repository):
    assert plan(repository) == []
    for path in ("docs/http.md", "gossip_grpc/web/http.py", "tests/web/test_page.py", "bench/ring.py"):
        commit(repository, path)
    assert plan(repository) == ["site", "tests/web"]


def test_a_branch_is_checked_for_its_own_commits(repository):
    commit(repository, "docs/http.md")
    git(repository, "switch", "--create", "work")
    commit(repository, "deploy/Containerfile")
    assert plan(repository) == ["test-deploy"]


@pytest.mark.parametrize("path", [".ci/run", "Makefile", "gossip_grpc/version.py"])
def test_everything_runs_for_a_release_or_a_change_to_ci(repository, path):
    commit(repository, path)
    assert plan(repository) == EVERYTHING


@pytest.mark.parametrize("variables", [{"CI_BASE": "0" * 40}, {"CI_ALL": "1"}])
def test_everything_runs_on_request_or_without_a_known_base(repository, variables):
    assert plan(repository, **variables) == EVERYTHING


def test_every_pattern_of_the_plan_matches_a_file():
    tables = runpy.run_path(str(ROOT / ".ci/plan"))
    groups = [tables["LONG_TEST_INPUTS"], *tables["LONG_TEST_INPUTS"].values(), *tables["TARGET_INPUTS"].values()]
    assert [pattern for group in groups for pattern in group if not any(ROOT.glob(pattern))] == []
