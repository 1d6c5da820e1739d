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
from tests.support import stages

ROOT = Path(__file__).parents[2]
PARTS = runpy.run_path(str(ROOT / ".ci/all"))
GATE = (
    "make lint-style",
    "make lint-types",
    "make lint-clients",
    "wheel ",
    "make test COVERAGE=1",
    "make test-virtual COVERAGE=1",
    "make test STAGE=pure COVERAGE=1",
    "make test STAGE=transports COVERAGE=1",
    "make coverage",
)

SHELL_TOOLS = "awk bash cat cut dirname env git grep mkdir mktemp nice rm sed seq sh sleep tee"
NEEDED_PROGRAMS = re.findall(
    r"^ *(?:need|require) (?:\S+/)?(\S+) ", (ROOT / ".ci/system-packages").read_text(), re.MULTILINE
)

# It fails if its call matches $FAIL, and runs $SIDE_EFFECT.
RECORDER = """#!/bin/sh
call="${0##*/} $*"
echo "$call" >>"$CALLS"
echo "=== 1 passed ==="
eval "$SIDE_EFFECT"
[ "$call" != "$FAIL" ]
"""


class Repository:
    """Has the scripts, and one commit."""

    def __init__(self, folder):
        self.path, self.programs, self._calls = folder / "repository", folder / "bin", folder / "calls"
        shutil.copytree(ROOT / ".ci", self.path / ".ci", ignore=shutil.ignore_patterns("*.gz"))
        self.programs.mkdir()
        for name in SHELL_TOOLS.split():
            (self.programs / name).symlink_to(shutil.which(name))
        self.write_program(self.programs / "python3", f'#!/bin/sh\nexec "{sys.executable}" "$@"\n')
        for name in {*NEEDED_PROGRAMS, "apt-get", "sudo", "uv", "cargo"} - {"git"}:
            self.write_program(self.programs / name, RECORDER)
        # The script names these by their paths, where the machine may or may not have them.
        script = self.path / ".ci/system-packages"
        script.write_text(script.read_text().replace("/usr/lib/cni/", ""))
        self.write_program(self.path / ".ci/wheel", RECORDER)
        self.write_program(self.path / "scripts/conda", "#!/bin/sh\nexit 1\n")
        (self.path / ".gitignore").write_text("/build/\n/.venv/\n")
        self.git("init", "--initial-branch", "main")
        self.commit("README.md")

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

    def read_report(self):
        tree = self.git("rev-parse", "HEAD^{tree}")
        return json.loads((self.path / "build/test-all" / tree[:12] / "report.json").read_text())


@pytest.fixture
def repository(tmp_path):
    return Repository(tmp_path)


def list_make_calls(done):
    return [
        call for call in done.calls if call.startswith("make") and not re.search("setup|stamp|tools|--version", call)
    ]


def test_every_stage_is_run_and_every_part_has_a_target_and_a_lane():
    commands = " ".join([*GATE, *(part.command for part in PARTS["TEST_PARTS"].values())])
    assert {"fast", "soak", *re.findall(r"STAGE=(\w+)", commands)} == set(stages.STAGES)
    assert set(re.findall(r"--ignore (tests/\w+)", commands)) <= set(re.findall(r"(?<!--ignore )tests/\w+", commands))
    targets = set(re.findall(r"make ([\w-]+)", " ".join(part.command for part in PARTS["PARTS"].values())))
    assert targets <= set(re.findall(r"^([\w-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE))
    assert sorted(" ".join(map(" ".join, PARTS["SCHEDULE"])).split()) == sorted(PARTS["PARTS"])


def test_every_page_that_a_program_of_a_part_names_is_among_its_inputs():
    """`pytest --only manual` finds the other readers."""
    folders = {
        "kubernetes": "kubernetes",
        "stock_clients": "clients",
        "common/platforms": "platforms",
        "field": "releases",
    }
    programs = [(part, file) for folder, part in folders.items() for file in ROOT.glob(f"tests/{folder}/*.py")]
    named = {
        (part, page)
        for part, file in programs
        if not file.name.startswith("test_") or file.name == "test_laptop.py"
        for page in re.findall(r'ROOT / "([\w/-]+\.md)"', file.read_text())
    }
    assert len(named) > 3
    assert [(part, page) for part, page in named if not PARTS["PARTS"][part].list_inputs([page])] == []


def test_ci_runs_the_same_checks_for_every_change(repository):
    before = repository.run("run", CI="true")
    repository.commit("deploy/helm/values.yaml")
    done = repository.run("run", CI="true")
    assert done.returncode == 0, done.stdout + done.stderr
    assert set(GATE) <= set(done.calls) == set(before.calls)


@pytest.mark.parametrize("call", GATE)
def test_any_failed_step_fails_ci_and_is_not_repeated(repository, call):
    done = repository.run("run", FAIL=call)
    assert done.calls.count(call) == 1
    assert done.returncode


def test_all_tests_run_by_name_or_resume_until_a_file_changes(repository):
    (repository.path / "uncommitted").touch()
    done = repository.run("all", "chart")
    assert (done.returncode, list_make_calls(done)) == (0, ["make test-chart"])
    done = repository.run("all", FAIL="make test-rust")
    assert done.returncode == 1
    assert {*GATE, "make test-images"} <= set(done.calls)
    assert {"make test-chart", "make test-fleet"}.isdisjoint(done.calls)
    done = repository.run("all")
    assert (done.returncode, list_make_calls(done)) == (0, ["make test-rust"])
    (repository.path / "uncommitted").write_text("changed")
    assert list_make_calls(repository.run("all", "chart")) == ["make test-chart"]


@pytest.mark.parametrize("variables", [{}, {"CI": "true"}, {"INSTALL_PACKAGES": "1"}], ids=str)
def test_a_system_package_is_installed_only_in_ci_or_on_request(repository, variables):
    (make := repository.programs / "make").unlink()
    install = f'case $call in *"apt-get install"*) {shutil.which("cp")} "$0" {make} ;; esac'
    done = repository.run("run", SIDE_EFFECT=install, **variables)
    installs = [call.split()[-1] for call in done.calls if "apt-get install" in call]
    assert (installs, done.returncode) == ((["make"], 0) if variables else ([], 1))
    assert variables or "sudo apt-get install make" in done.stderr


def test_a_missing_compiler_is_named_and_not_taken_from_debian(repository):
    (repository.programs / "mvn").unlink()
    done = repository.run("run", CI="true")
    assert (done.returncode, done.calls) == (1, [])
    assert "install Maven 3.10 or newer first" in done.stderr


def test_the_release_check_reports_each_result_and_resumes_until_the_tree_changes(repository):
    assert repository.run("all", "--release", FAIL="make test-fleet").returncode == 1
    report = repository.read_report()
    assert (report["tree"], report["passed"]) == (repository.git("rev-parse", "HEAD^{tree}"), False)
    assert [name for name, check in report["checks"].items() if check["result"] != "passed"] == ["fleet"]
    assert {"ci", "platforms", *PARTS["TEST_PARTS"]} < set(report["checks"])

    done = repository.run("all", "--release")
    assert (done.returncode, list_make_calls(done)) == (0, ["make test-fleet"])
    report = repository.read_report()
    assert report["passed"]
    assert [attempt["exit_code"] for attempt in report["checks"]["fleet"]["attempts"]] == [1, 0]

    repository.commit("gossip_grpc/version.py")
    assert repository.run("all", "--release", "fleet").returncode == 1
    assert [name for name, check in repository.read_report()["checks"].items() if check["attempts"]] == [
        "nghttp2-soak",
        "fleet",
    ]


def test_a_changed_page_voids_only_the_parts_that_read_it(repository):
    assert repository.run("all", "--release").returncode == 0
    for page, parts in {"docs/history.md": ["manual"], "docs/kubernetes.md": ["manual", "kubernetes"]}.items():
        repository.commit(page)
        done = repository.run("all", "--release")
        assert re.findall(r"(\S+): started", done.stdout) == parts
        assert repository.read_report()["passed"]


def test_a_changed_test_voids_only_the_parts_that_run_or_import_it(repository):
    repository.commit("tests/kubernetes/life.py", "from tests.field import (\n    bank,\n)")
    assert repository.run("all", "--release").returncode == 0
    for path, parts in {
        "tests/kubernetes/voters.py": {"ci", "kubernetes"},
        "tests/field/bank.py": {"ci", "kubernetes"},
        "tests/stock_clients/scenarios.py": {"ci", "clients"},
    }.items():
        repository.commit(path)
        assert set(re.findall(r"(\S+): started", repository.run("all", "--release").stdout)) == parts


def test_waiting_parts_run_beside_ci_and_end_before_the_quiet_parts(repository):
    # The soak and CI each wait for the other to begin, and the fleet fails unless the soak has ended.
    script = """await() { for _ in $(seq 600); do [ -e "$CALLS.$1" ] && return; sleep 0.1; done; exit 1; }
        case $call in
        *soak-nghttp2*) : >"$CALLS.soak"; await ci; sleep 1; : >"$CALLS.end" ;;
        "make coverage") await soak; : >"$CALLS.ci" ;;
        "make test-fleet") [ -e "$CALLS.end" ] || exit 1 ;;
        esac"""
    repository.run("all", "--release", "fleet", "nghttp2-soak", "ci", SIDE_EFFECT=script)
    checks = repository.read_report()["checks"]
    assert [checks[name]["result"] for name in ("ci", "nghttp2-soak", "fleet")] == ["passed"] * 3


def test_overlapping_runs_keep_the_results_of_each_other(repository):
    repository.run("all", "chart", SIDE_EFFECT='[ "$call" != "make test-chart" ] || .ci/all images')
    checks = repository.read_report()["checks"]
    assert [name for name, check in checks.items() if check["result"] == "passed"] == ["chart", "images"]


def test_the_release_check_records_nothing_about_uncommitted_files(repository):
    done = repository.run("all", "--release", "fleet", SIDE_EFFECT='[ "$call" != "make test-fleet" ] || echo >>new.py')
    assert "have changed during fleet" in done.stderr
    assert repository.read_report()["checks"]["fleet"]["result"] == "not run"
    done = repository.run("all", "--release")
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
