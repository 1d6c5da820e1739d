"""`token new --kubernetes` against a kubectl that keeps its objects in files. tests/kubernetes runs the real one."""

import base64
import json
import os
import signal
import subprocess
import sys
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
import yaml
from click.testing import CliRunner

from gossip_grpc.cli.root import root
from gossip_grpc.node.server.access.certificates import CREDENTIALS_POLL_INTERVAL
from gossip_grpc.process.security import access, cluster_key
from gossip_grpc.process.security.chains import find_trust_end
from tests.support.releases import ROOT

pytestmark = pytest.mark.real

KUBECTL = """
import json, os, pathlib, sys
namespace, verb, *rest = sys.argv[1:]
assert namespace == "--namespace=shop"
folder = pathlib.Path(sys.argv[0]).parent
if verb == "get" and rest[0] == "statefulsets,daemonsets":
    print(json.dumps({"items": [json.loads(file.read_text()) for file in folder.glob("statefulset-*")]}))
elif verb == "get" and (file := folder / f"{rest[0]}-{rest[1]}").exists():
    print(file.read_text())
elif verb == "annotate" and (folder / "signal").exists():
    os.kill(os.getppid(), int((folder / "signal").read_text()))
    print("pod/nodes-0 annotated")
elif verb == "annotate" and (folder / "pods").exists():
    print("pod/nodes-0 annotated")
elif verb in ("create", "replace"):
    given = json.load(sys.stdin)
    if (folder / "conflict").exists():
        sys.exit("Error from server (Conflict): the object has been modified")
    file = folder / f"secret-{given['metadata']['name']}"
    assert file.exists() == (verb == "replace")
    file.write_text(json.dumps(given))
"""

KEY = cluster_key.new_key()


@pytest.fixture
def objects(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / "kubectl").write_text(f"#!{sys.executable} -IS\n{KUBECTL}")
    (tmp_path / "kubectl").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    key = {"data": {"cluster.key": base64.b64encode(KEY.encode()).decode()}}
    (tmp_path / "secret-gossip-grpc-key").write_text(json.dumps(key))
    manifests = yaml.safe_load_all((ROOT / "deploy/kubernetes/statefulset/manifests.yaml").read_text())
    [nodes] = [each for each in manifests if each["kind"] == "StatefulSet"]
    (tmp_path / "statefulset-without-tokens").write_text(json.dumps(nodes))
    pod = nodes["spec"]["template"]["spec"]
    pod["containers"][0]["env"].append({"name": "GOSSIP_ACCESS_FILE", "value": "/security/access.toml"})
    pod["volumes"][-1]["projected"]["sources"].append({"secret": {"name": "who"}})
    (tmp_path / "statefulset-nodes").write_text(json.dumps(nodes))
    return tmp_path


def create_token(target: str, name: str) -> Any:
    return CliRunner().invoke(root, ["token", "new", "--kubernetes", target, "--role=write", f"--name={name}"])


def read_secret(objects: Path, name: str) -> dict[str, str]:
    data = json.loads((objects / f"secret-{name}").read_text())["data"]
    return {entry: base64.b64decode(value).decode() for entry, value in data.items()}


def test_each_application_gets_a_secret_and_earlier_tokens_stay_valid(objects: Path) -> None:
    tokens = []
    for name in ("web", "api", "web"):
        result = create_token("shop/nodes", name)
        assert (result.exit_code, access.TOKEN_PREFIX in result.output) == (0, False), result.output
        tokens.append((secret := read_secret(objects, f"{name}-gossip"))["token"])
    certificate, _ = cluster_key.Authority(cluster_key.parse_keys(KEY)[0]).issue_certificate("a", (), datetime.now(UTC))
    assert find_trust_end(secret["ca.crt"].encode(), certificate) > 0
    clients = access.parse_access_file("", read_secret(objects, "who")["access.toml"])
    assert [(rights := clients.find_rights(token, ())) and rights.name for token in tokens] == ["web", "api", "web"]


def test_an_application_gets_its_token_only_after_running_nodes_have_reloaded(objects, monkeypatch):
    (objects / "pods").touch()
    waits = []

    def record_wait(seconds):
        stored = [(objects / f"secret-{name}").exists() for name in ("who", "web-gossip")]
        waits.append((seconds > CREDENTIALS_POLL_INTERVAL, stored))

    monkeypatch.setattr(time, "sleep", record_wait)
    assert create_token("shop/nodes", "web").exit_code == 0
    assert waits == [(True, [True, False])]
    assert read_secret(objects, "web-gossip")["token"]


@pytest.mark.parametrize("event", ["interrupt", "edit"])
def test_the_newest_token_is_stored_whatever_happens_during_the_wait(objects, monkeypatch, event):
    create_token("shop/nodes", "web")
    (objects / "pods").touch()

    def disturb_wait(_):
        if event == "interrupt":
            raise KeyboardInterrupt
        secret = json.loads((objects / "secret-web-gossip").read_text())
        secret["data"]["note"] = ""
        (objects / "secret-web-gossip").write_text(json.dumps(secret))

    monkeypatch.setattr(time, "sleep", disturb_wait)
    assert (create_token("shop/nodes", "web").exit_code == 0) == (event == "edit")
    CliRunner().invoke(root, ["token", "revoke", "web", "--keep-newest", "--kubernetes=shop/nodes"])
    secret = read_secret(objects, "web-gossip")
    assert access.token_hash(secret["token"]) in read_secret(objects, "who")["access.toml"]
    assert ("note" in secret) == (event == "edit")


def test_a_secret_that_another_release_takes_during_the_wait_is_reported_with_the_unused_token(objects, monkeypatch):
    create_token("shop/nodes", "web")
    (objects / "pods").touch()
    secret = objects / "secret-web-gossip"
    monkeypatch.setattr(time, "sleep", lambda _: secret.write_text(secret.read_text().replace('"nodes"', '"staging"')))
    result = create_token("shop/nodes", "web")
    assert (result.exit_code, "belongs to staging, so the access file has a new token" in result.stderr) == (2, True)


@pytest.mark.parametrize("name", ["SIGINT", "SIGTERM", "SIGHUP"])
def test_a_signal_after_the_access_file_has_changed_still_stores_the_token(objects, name):
    (objects / "signal").write_text(str(int(getattr(signal, name))))
    # The tests may run with these signals ignored, as under nohup.
    program = (
        "import signal; from gossip_grpc.cli.root import root; signal.signal(signal.SIGHUP, signal.SIG_DFL); "
        "signal.signal(signal.SIGINT, signal.default_int_handler); root()"
    )
    arguments = ["token", "new", "--kubernetes=shop/nodes", "--role=write", "--name=web"]
    assert subprocess.run([sys.executable, "-c", program, *arguments], timeout=30, check=False).returncode != 0
    assert access.token_hash(read_secret(objects, "web-gossip")["token"]) in read_secret(objects, "who")["access.toml"]


@pytest.mark.parametrize(
    ("target", "name", "error"),
    [
        ("shop/missing", "web", "there is no StatefulSet or DaemonSet shop/missing"),
        ("shop/without-tokens", "web", "--set security.tokens=true"),
        ("shop/--all", "web", "expected NAME or NAMESPACE/NAME"),
        ("shop/nodes", "", "requires --name"),
        ("shop/nodes", "Web UI", "cannot name the token's Secret"),
        ("shop/nodes", "web", "the object has been modified"),
    ],
)
def test_a_mistake_or_a_concurrent_change_stores_nothing(objects: Path, target: str, name: str, error: str) -> None:
    (objects / "conflict").touch()
    result = create_token(target, name)
    assert (result.exit_code > 1, error in result.output) == (True, True), result.output
    assert [path.name for path in objects.glob("secret-*")] == ["secret-gossip-grpc-key"]


def test_a_rotation_ends_by_revoking_all_but_the_newest_token(objects: Path) -> None:
    assert ["older tokens" in create_token("shop/nodes", "web").stderr for _ in range(3)] == [False, True, True]
    CliRunner().invoke(root, ["token", "revoke", "web", "--keep-newest", "--kubernetes=shop/nodes"])
    listed = CliRunner().invoke(root, ["token", "list", "--kubernetes=shop/nodes", "--output=json"]).stdout
    newest = read_secret(objects, "web-gossip")["token"]
    assert [each["sha256"] for each in json.loads(listed)] == [access.token_hash(newest)]


@pytest.mark.parametrize("has_label", [True, False])
def test_the_secret_of_another_release_is_never_overwritten(objects: Path, has_label: bool) -> None:
    (objects / "statefulset-staging").write_text((objects / "statefulset-nodes").read_text().replace('"who"', '"few"'))
    create_token("shop/nodes", "web")
    if not has_label:
        (objects / "secret-web-gossip").write_text(
            (objects / "secret-web-gossip").read_text().replace('"labels"', '"x"')
        )
    before = read_secret(objects, "web-gossip")
    assert (create_token("shop/staging", "web").exit_code, (objects / "secret-few").exists()) == (2, False)
    CliRunner().invoke(root, ["token", "new", "--kubernetes=shop/staging", "--role=read", "--name=web", "--secret=own"])
    assert read_secret(objects, "own") != read_secret(objects, "web-gossip") == before
    assert create_token("shop/nodes", "web").exit_code == 0


@pytest.mark.parametrize(("key", "code"), [(KEY, 0), (cluster_key.new_key(), 2)], ids=["own CA", "another CA"])
def test_an_unlabelled_secret_is_reused_after_its_token_was_revoked(objects: Path, key: str, code: int) -> None:
    authority = cluster_key.Authority(cluster_key.parse_keys(key)[0]).pem
    data = {"token": base64.b64encode(b"revoked").decode(), "ca.crt": base64.b64encode(authority).decode()}
    (objects / "secret-web-gossip").write_text(json.dumps({"metadata": {"name": "web-gossip"}, "data": data}))
    assert create_token("shop/nodes", "web").exit_code == code
    assert (read_secret(objects, "web-gossip")["token"] == "revoked") == bool(code)  # noqa: S105 - no secret
