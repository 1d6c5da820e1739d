"""The production path of docs/kubernetes.md, from an empty cluster to a bad day, with the commands of that page."""

import contextlib
import http.client
import json
import re
import shlex
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import yaml

from gossip_grpc.version import __version__
from tests.kubernetes.commands import (
    ROOT,
    WAIT_TIMEOUT,
    apply,
    ask,
    kubectl,
    members,
    of,
    pods,
    run,
    shown,
    step,
    wait_for_rollout,
    wait_until,
)

FIRST, LAST = "gossip-grpc-0", "gossip-grpc-2"
FLAGS = {"flags/banner": "sale", "flags/checkout": "new"}

REPLACEMENTS = {
    f"registry.example/team/gossip-grpc,image.tag={__version__}": "localhost/gossip-grpc,image.tag=test",
    " --wait --values": f" --wait --timeout {WAIT_TIMEOUT} --values",
}
"""The page's image, and Helm's default timeout, which a busy test machine may exceed."""


def list_commands(heading: str) -> list[str]:
    """The commands in a section of the guide."""
    section = (ROOT / "docs/kubernetes.md").read_text().partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    for theirs, ours in REPLACEMENTS.items():
        section = section.replace(theirs, ours)
    commands = re.findall(r"^\$ (.*)", section.replace("\\\n", ""), re.MULTILINE)
    assert commands, heading
    return commands


def shell(command: str) -> str:
    print(f"  $ {' '.join(command.split())}", flush=True)
    return run("bash", "-o", "pipefail", "-c", command)


@contextlib.contextmanager
def forward_ports(command: str) -> Iterator[None]:
    with subprocess.Popen(shlex.split(command.removesuffix("&")), stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            assert any("-> 7948" in line for line in process.stdout), command
            yield
        finally:
            process.terminate()


def request(address: str, path: str, token: str = "") -> tuple[int, str]:
    """GET a path or, with a token, call a method."""
    headers = {"authorization": f"Bearer {token}", "content-type": "application/json"}
    with contextlib.closing(http.client.HTTPConnection(address, timeout=60)) as connection:
        connection.request(*(("POST", path, "{}", headers) if token else ("GET", path)))
        response = connection.getresponse()
        return response.status, response.read().decode()


def wait_for_banner(banner: str) -> None:
    """Visit the example service until it shows this flag, and itself as its only peer."""
    address = f"{of('shop', '.status.podIP')}:8080"

    def is_shown() -> bool:
        assert of("shop", ".status.containerStatuses[0].restartCount") == "0", kubectl("logs", "shop", "--previous")
        with contextlib.suppress(ConnectionError):
            return request(address, "/cart") == (200, f"banner={banner} peers={address}\n")
        return False

    wait_until(is_shown)


def install() -> None:
    _build, _push, installation, test = list_commands("Installation")
    assert "port-forward" in shell(installation)
    assert shell(test).count(" written") == 3
    assert "nghttp2" in kubectl("exec", FIRST, "--", "gossip-grpc", "status")
    assert of("gossip-grpc-backups", ".status.phase", "pvc") == "Bound"


def start_application() -> None:
    [create_token] = list_commands("Connecting an application")
    shell(create_token)
    shell(create_token.replace("--name shop", "--name other"))  # must not replace the first client
    for key, value in {**FLAGS, "payroll/ann": "private"}.items():
        ask(FIRST, "kv", "put", key, value)
    spec = yaml.safe_load(shown("application.yaml"))["spec"]
    spec["containers"][0] |= {"image": "localhost/shop:test", "command": ["node", "dist/shop.js"]}
    apply("Pod", "shop", spec=spec)
    kubectl("wait", "--for=condition=Ready", "pod/shop", f"--timeout={WAIT_TIMEOUT}")
    wait_for_banner("sale")
    wait_until(lambda: "/cart" in ask(FIRST, "kv", "list", "shop/"))


def inspect() -> None:
    status, forward, *others = list_commands("Inspecting the cluster")
    assert FIRST in shell(status)
    with forward_ports(forward):
        *_, services, admin_token = map(shell, others)
        assert [instance["service"] for instance in json.loads(services)["instances"]] == ["shop"]
        assert request("127.0.0.1:7948", "/")[0] == 200
        token, listing = Path("shop.token").read_text(), "/gossip.v1.KeyValueService/List"
        keys = [entry["key"] for entry in json.loads(request("127.0.0.1:7948", listing, token)[1])["entries"]]
        assert keys == [*FLAGS, "shop/last-visits"]
        assert "payroll/ann" in request("127.0.0.1:7948", listing, admin_token)[1]
    address = f"{of(FIRST, '.status.podIP')}:7948"
    assert request(address, "/metrics")[0] == 200
    assert "use https://" in request(address, listing, token)[1]


def delete_and_restore() -> None:
    ask("gossip-grpc-1", "kv", "delete", "--prefix", "flags/", "--yes")
    wait_for_banner("")
    preview, restore = list_commands("Undoing a wrong delete")
    listed = shell(preview)
    assert all(key in listed for key in FLAGS), listed
    assert "flags/" not in ask(FIRST, "kv", "list", "flags/")
    shell(restore)
    wait_for_banner("sale")
    assert {key: ask(FIRST, "kv", "get", key) for key in FLAGS} == FLAGS


def back_up() -> None:
    create, wait, delete = list_commands("Backups")
    shell(create)
    shell(wait)
    assert re.search(r"to /backups/\w+day\.db", kubectl("logs", "job/backup-now"))
    shell(delete)


def copy_backup_out() -> None:
    """Take a scheduled backup, make a mistake, take a backup on demand, and undo the mistake from the first."""
    ask(FIRST, "kv", "put", "flags/late", "only in the scheduled backup")
    schedule = "patch", "cronjob", "gossip-grpc-backup", "--field-manager=helm", "--patch"
    kubectl(*schedule, json.dumps({"spec": {"schedule": "* * * * *"}}))
    wait_until(lambda: bool(of("gossip-grpc-backup", ".status.lastScheduleTime", "cronjob")))
    kubectl(*schedule, json.dumps({"spec": {"schedule": "17 3 * * *"}}))
    kubectl("wait", "--for=condition=Complete", "job", "--all", f"--timeout={WAIT_TIMEOUT}")
    ask(FIRST, "kv", "delete", "--prefix", "flags/", "--yes")
    back_up()
    for command in (*list_commands("Copying a backup out"), *list_commands("Loading keys from a backup")):
        shell(command.replace("/Monday", time.strftime("/%A-earlier", time.gmtime())))
    wait_until(lambda: "flags/late" in ask(FIRST, "kv", "list", "flags/"))
    wait_for_banner("sale")


def accepts_token(token: str) -> bool:
    with forward_ports(list_commands("Inspecting the cluster")[1]):
        return request("127.0.0.1:7948", "/gossip.v1.KeyValueService/List", token)[0] == 200


def rebuild() -> None:
    run("helm", "uninstall", "gossip-grpc", "--wait")
    kubectl("delete", "jobs,pvc,secrets", "--all")
    for command in list_commands("Rebuilding a lost cluster"):
        shell(command)
    wait_for_rollout()
    assert {key: ask(LAST, "kv", "get", key) for key in FLAGS} == FLAGS
    ask(LAST, "kv", "create", "flags/rebuilt", "yes", "--timeout=2m")
    ask(LAST, "kv", "put", "flags/banner", "rebuilt")
    wait_for_banner("rebuilt")  # with the application's old token and CA


def rotate_token() -> None:
    old = Path("shop.token").read_text()
    shell(*list_commands("Connecting an application"))
    assert accepts_token(old)
    listed, _ = map(shell, list_commands("Rotating a token"))
    assert listed.count(" shop ") == 2
    wait_until(lambda: not accepts_token(old))
    assert accepts_token(shell("kubectl get secret shop-gossip --output 'jsonpath={.data.token}' | base64 --decode"))


def leave(command: str, pod: str) -> None:
    """Retire a pod's node, and see that it refuses to rejoin when Kubernetes restarts it."""
    ask(pod, "kv", "put", f"last-write/{pod}", "kept")
    shell(command.replace(LAST, pod))
    wait_until(lambda: of(pod, ".status.containerStatuses[0].lastState.terminated.exitCode") == "2")
    assert pod not in members(FIRST)
    assert ask(FIRST, "kv", "get", f"last-write/{pod}") == "kept"


def retire() -> None:
    command, scale_down, delete_volume = list_commands("Retiring a pod")
    leave(command, LAST)
    shell(scale_down)
    shell(delete_volume)
    assert pods() == [FIRST, "gossip-grpc-1"]
    assert sorted(members(FIRST)) == pods()
    wait_for_banner("sale")


def replace_volume() -> None:
    pod = "gossip-grpc-1"
    leave(list_commands("Retiring a pod")[0], pod)
    kubectl("delete", f"pvc/data-{pod}", f"pod/{pod}")
    wait_until(lambda: pod in members(FIRST))
    wait_for_rollout()
    assert ask(pod, "kv", "get", f"last-write/{pod}") == "kept"
    wait_for_banner("sale")


STEPS = {
    "install with the production values": install,
    "give the TypeScript example its token; it registers and updates a record": start_application,
    "inspect with grpcurl, and through the web UI's port": inspect,
    "delete a prefix by mistake, and restore it": delete_and_restore,
    "take a backup": back_up,
    "copy a backup out, and load a prefix from it": copy_backup_out,
    "retire a pod": retire,
    "give a pod a new volume": replace_volume,
    "lose everything, and rebuild the cluster": rebuild,
    "rotate a token": rotate_token,
}


def check_production() -> None:
    kubectl("create", "namespace", "production")
    kubectl("config", "set-context", "--current", "--namespace=production")
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        shutil.copytree(ROOT / "deploy", "deploy")
        for manifest in Path("deploy/kubernetes/backups").iterdir():
            manifest.write_text(shown(manifest.name))
        for text, follow in STEPS.items():
            with step(text):
                follow()
    kubectl("config", "set-context", "--current", "--namespace=default")
    kubectl("delete", "namespace", "production", "--wait=false")
