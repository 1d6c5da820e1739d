"""The scripts of .ci/, in a repository whose `make` and `apt-get` only record their arguments."""

import json
import os
import re
import runpy
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.compatibility.release_check import fleet
from tests.support import tiers

ROOT = Path(__file__).parents[2]
CHECKS = runpy.run_path(str(ROOT / ".ci/plan"))["CHECKS"]

SHELL_TOOLS = "awk bash cat cut dirname env git grep mkdir mktemp nice rm sed sh tee"
NEEDED_PROGRAMS = re.findall(r"^ *need ([^/\s]+) ", (ROOT / ".ci/system-packages").read_text(), re.MULTILINE)
"""Without those that are named by a path, because a stand-in would overwrite the installed program."""

# It fails if its call matches $FAIL, and runs $SIDE_EFFECT.
RECORDER = """#!/bin/sh
call=$(echo "${0##*/} $*" | sed -E 's/ (VENV|PYTHON)=[^ ]*//g')
echo "$call" >>"$CALLS"
echo "=== 1 passed ==="
eval "$SIDE_EFFECT"
[ "$call" != "$FAIL" ]
"""


class Repository:
    """Has the scripts, and a commit that counts as the last release."""

    def __init__(self, folder):
        self.path, self.programs, self._calls = folder / "repository", folder / "bin", folder / "calls"
        shutil.copytree(ROOT / ".ci", self.path / ".ci", ignore=shutil.ignore_patterns("*.gz"))
        self.programs.mkdir()
        for name in SHELL_TOOLS.split():
            (self.programs / name).symlink_to(shutil.which(name))
        self.write_program(self.programs / "python3", f'#!/bin/sh\nexec "{sys.executable}" "$@"\n')
        for name in {*NEEDED_PROGRAMS, "apt-get", "sudo", "uv", "cargo"} - {"git"}:
            self.write_program(self.programs / name, RECORDER)
        self.write_program(self.path / ".ci/wheel", RECORDER)
        self.write_program(self.path / "scripts/conda", "#!/bin/sh\nexit 1\n")
        (self.path / ".gitignore").write_text("/build/\n/.venv/\n")
        self.git("init", "--initial-branch", "main")
        (self.path / "README.md").touch()
        self.commit("tests/support/releases.py", "LAST = 'release'")
        self.git("tag", "release")

    @staticmethod
    def write_program(path, text):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(0o755)

    def git(self, *arguments):
        command = ["git", "-c", "user.name=test", "-c", "user.email=test@example.invalid", *arguments]
        return subprocess.check_output(command, cwd=self.path, text=True).strip()

    def commit(self, path, text="changed"):
        (self.path / path).parent.mkdir(parents=True, exist_ok=True)
        (self.path / path).write_text(text)
        self.git("add", ".")
        self.git("commit", "--message", "change")
        return self.git("rev-parse", "HEAD")

    def run(self, script, *arguments, **variables):
        """Return the finished process, with the recorded `calls`."""
        self._calls.write_text("")
        environment = {"PATH": str(self.programs), "CALLS": str(self._calls)} | variables
        command = [f".ci/{script}", *arguments]
        done = subprocess.run(
            command, cwd=self.path, env=environment, capture_output=True, text=True, timeout=180, check=False
        )
        done.calls = self._calls.read_text().splitlines()
        return done

    def plan(self, *arguments, **variables):
        return [line.split()[0] for line in self.run("plan", *arguments, **variables).stdout.splitlines()]

    def read_report(self):
        tree = self.git("rev-parse", "HEAD^{tree}")
        return json.loads((self.path / "build/release-check" / tree[:12] / "report.json").read_text())


@pytest.fixture
def repository(tmp_path):
    return Repository(tmp_path)


def test_on_main_all_commits_since_the_release_count_and_on_a_branch_its_own_changes(repository):
    assert repository.plan() == []
    before = repository.commit("deploy/helm/values.yaml")
    repository.commit("README.md", "again")
    assert (repository.plan(), repository.plan(CI_BASE=before)) == (["chart"], [])
    repository.git("switch", "--create", "branch")
    repository.commit("deploy/prometheus/alerts.yaml")
    (repository.path / ".dockerignore").touch()
    assert repository.plan() == ["alert-rules", "images"]


def test_an_unknown_base_selects_all_checks_as_far_as_they_fit(repository):
    assert repository.plan(CI_BASE="0" * 40) == list(CHECKS)
    done = repository.run("plan", "--seconds", str(CHECKS["xds"].seconds), CI_BASE="0" * 40)
    assert done.stdout == "xds test TIER=xds\n"
    assert "No time for chart: run `make test-chart`" in done.stderr


def test_every_pattern_of_the_plan_matches_a_file_and_every_tier_is_run():
    patterns = [pattern for check in CHECKS.values() for pattern in check.inputs.split()]
    assert [pattern for pattern in patterns if not any(ROOT.glob(pattern))] == []
    commands = [(ROOT / ".ci/run").read_text(), *runpy.run_path(str(ROOT / ".ci/release"))["COMMANDS"].values()]
    assert {"fast", *re.findall(r"TIER=([\w-]+)", " ".join(commands))} == set(tiers.TIERS)
    targets = set(re.findall(r"^make ([\w-]+)", "\n".join(commands[1:]), re.MULTILINE))
    assert targets <= set(re.findall(r"^([\w-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE))


def test_ci_runs_four_tiers_the_gates_and_the_checks_of_the_diff(repository):
    repository.commit("deploy/helm/gossip-grpc/files/alerts.yaml")
    done = repository.run("run", CI="true")
    assert done.returncode == 0, done.stdout + done.stderr
    tests = [call for call in done.calls if call.startswith(("make test", "make coverage"))]
    assert tests[:5] == [
        "make test COVERAGE=1",
        "make test TIER=slow COVERAGE=1",
        "make coverage",
        "make test TIER=long",
        "make test TIER=browser",
    ]
    assert set(tests[5:]) == {"make test-chart", "make test TIER=alert-rules"}
    assert {"make lint-style", "make lint-types", "wheel "} <= set(done.calls)


def test_ci_leaves_out_the_checks_for_which_no_time_is_left(repository):
    repository.commit("deploy/helm/values.yaml")
    script = repository.path / ".ci/run"
    script.write_text(re.sub(r"time_limit=\d+ base_seconds=\d+", "time_limit=0 base_seconds=-999", script.read_text()))
    done = repository.run("run")
    assert (done.returncode, "make test-chart" in done.calls) == (0, False)
    assert "No time for chart" in done.stderr
    assert "make test-chart" in repository.run("run", CI_CHECKS="chart").calls


@pytest.mark.parametrize(
    "call",
    [
        "make lint-types",
        "wheel ",
        "make test COVERAGE=1",
        "make test TIER=slow COVERAGE=1",
        "make coverage",
        "make test TIER=long",
        "make test TIER=browser",
        "make test-chart",
    ],
)
def test_any_failed_step_fails_ci(repository, call):
    done = repository.run("run", CI_CHECKS="chart", FAIL=call)
    assert call in done.calls
    assert done.returncode


@pytest.mark.parametrize("variables", [{}, {"CI": "true"}, {"INSTALL_PACKAGES": "1"}], ids=str)
def test_a_system_package_is_installed_only_in_ci_or_on_request(repository, variables):
    (repository.programs / "wrk").unlink()
    done = repository.run("run", **variables)
    installs = [call.split()[-1] for call in done.calls if "apt-get install" in call]
    assert (installs, done.returncode) == ((["wrk"], 0) if variables else ([], 1))
    assert variables or "sudo apt-get install wrk" in done.stderr


def test_the_release_check_reports_each_result_and_resumes_until_the_tree_changes(repository):
    assert repository.run("release", FAIL="make test-fleet").returncode == 1
    report = repository.read_report()
    assert (report["tree"], report["passed"]) == (repository.git("rev-parse", "HEAD^{tree}"), False)
    assert [name for name, check in report["checks"].items() if check["result"] != "passed"] == ["fleet"]
    assert {"ci", "soak", *CHECKS} < set(report["checks"])

    done = repository.run("release")
    assert (done.returncode, [call for call in done.calls if call.startswith("make")]) == (0, ["make test-fleet"])
    report = repository.read_report()
    assert report["passed"]
    assert [attempt["exit_code"] for attempt in report["checks"]["fleet"]["attempts"]] == [1, 0]

    repository.commit("README.md", "again")
    assert repository.run("release", "fleet").returncode == 1
    assert [name for name, check in repository.read_report()["checks"].items() if check["attempts"]] == ["fleet"]


def test_the_release_check_records_nothing_about_uncommitted_files(repository):
    done = repository.run("release", "fleet", SIDE_EFFECT='[ "$call" != "make test-fleet" ] || echo >>README.md')
    assert "have changed during fleet" in done.stderr
    assert repository.read_report()["checks"]["fleet"]["result"] == "not run"
    done = repository.run("release")
    assert (done.returncode, done.calls) == (1, [])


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
