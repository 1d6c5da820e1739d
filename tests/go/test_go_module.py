"""The Go module: its own tests, which start real nodes, and its use from another module."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.conftest import skip_or_fail
from tests.support.nodes import blocking_cluster, wait_until

ROOT = Path(__file__).parents[2]
MODULE = "github.com/gossip-grpc/gossip-grpc"

pytestmark = pytest.mark.long


def run(*command, cwd=ROOT):
    if not shutil.which(command[0]):
        skip_or_fail(f"{command[0]} is not installed")
    env = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    done = subprocess.run(command, cwd=cwd, env=env, capture_output=True, text=True, timeout=800, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout.strip()


def test_the_go_package_passes_its_checks_and_tests():
    assert run("gofmt", "-l", "go") == ""
    run("go", "mod", "tidy", "-diff")
    run("go", "vet", "./go/...")
    run("go", "test", "-count=1", "-parallel=3", "./go/...")


def test_a_service_in_another_module_gets_the_package_from_git_and_finds_its_peers(tmp_path, monkeypatch):
    remote, service, log = tmp_path / "remote", tmp_path / "service", tmp_path / "log"
    (tmp_path / "gitconfig").write_text(
        f'[url "{remote.as_uri()}"]\ninsteadOf = https://{MODULE}\n[user]\nname = test\nemail = test@example.com\n'
    )
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", str(tmp_path / "gitconfig"))
    monkeypatch.setenv("GIT_ALLOW_PROTOCOL", "file")
    monkeypatch.setenv("GOPRIVATE", MODULE)
    # The whole tree, because Go rejects a module with unusual file names anywhere in it.
    run("git", "init", "--bare", remote)
    git = ("git", f"--git-dir={remote}", f"--work-tree={ROOT}")
    run(*git, "add", "--all")
    run(*git, "commit", "--quiet", "--message", "snapshot")

    shutil.copytree(ROOT / "go/examples/peers", service)
    assert len((service / "main.go").read_text().splitlines()) <= 25
    run("go", "mod", "init", "example.com/shop", cwd=service)
    run("go", "get", f"{MODULE}/go/gossip@{run(*git, 'rev-parse', 'HEAD')}", cwd=service)
    run("go", "build", cwd=service)

    with (
        blocking_cluster(2) as nodes,
        nodes[1].register("shop", port=9090),
        log.open("w") as output,
        subprocess.Popen(service / "shop", env={"GOSSIP_ADDRESS": nodes[0].client_address}, stderr=output) as shop,
    ):
        try:
            wait_until(lambda: "port:8080" in log.read_text() and "port:9090" in log.read_text())
        finally:
            shop.kill()
