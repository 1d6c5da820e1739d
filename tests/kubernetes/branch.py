"""A StatefulSet as a branch that only dials out. Its head office is two nodes outside Kubernetes."""

import json
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from gossip_grpc import Client, ClusterKeyFile
from gossip_grpc.process.security.cluster_key import new_key
from tests.kubernetes.commands import ask, helm, kubectl, members, run, secret, step, wait_for_rollout, wait_until

HEAD_OFFICE = {"head-1": 17946, "head-2": 17956}
"""The peer port of each node. The client port is the next one."""

ADDRESS = "10.0.0.1"
SEEDS = [f"{ADDRESS}:{port}" for port in HEAD_OFFICE.values()]
PODS = ("lyon-0", "lyon-1")

VALUES = {
    "fullnameOverride": "lyon",  # node IDs are the names of the pods, and must differ between sites
    "replicas": len(PODS),
    "cluster": "offices",
    "zone": "lyon",
    "seeds": SEEDS,
    "security": {"keySecret": "offices-key"},
    "settings": {"profile": "wan", "voter": "off"},
}

PORTS = f"{{ {', '.join(map(str, HEAD_OFFICE.values()))} }}"

FIREWALL = """table ip branch {{ }}
delete table ip branch
table ip branch {{
    chain output {{ type filter hook output priority 0; ip daddr 10.244.0.0/16 tcp dport 7946 drop; {rule} }}
}}
"""
"""The head office cannot dial the pods."""

NAT = f"""table ip branch {{
    chain out {{ type nat hook postrouting priority 100; ip daddr {ADDRESS} tcp dport {PORTS} masquerade; }}
}}
"""


def _set_line(*, is_up: bool) -> None:
    rule = "" if is_up else f"ip daddr != {ADDRESS} tcp sport {PORTS} drop;"
    run("nft", "--file", "-", text=FIREWALL.format(rule=rule))


def _start_head_office(stack: ExitStack, key: Path) -> None:
    for name, port in HEAD_OFFICE.items():
        flags = ["--profile=wan", "--zone=head", "--cluster=offices", f"--cluster-key-file={key}", f"--node-id={name}"]
        flags += [f"--peer-listen={ADDRESS}:{port}", f"--client-listen={ADDRESS}:{port + 1}", f"--join={SEEDS[0]}"]
        node = stack.enter_context(subprocess.Popen([sys.executable, "-m", "gossip_grpc", "node", *flags]))
        stack.callback(node.kill)


def _read_key(pod: str, key: str) -> str:
    command = ["kubectl", "exec", pod, "--container=node", "--", "gossip-grpc", "kv", "get", key]
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()


def check_branch() -> None:
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        key = folder / "cluster.key"
        key.touch(mode=0o600)
        key.write_text(new_key())
        _start_head_office(stack, key)
        head = stack.enter_context(
            Client(f"{ADDRESS}:{HEAD_OFFICE['head-1'] + 1}", security=ClusterKeyFile(key), timeout=60)
        )

        def list_members(status: str) -> set[str]:
            return {member.node_id for member in head.members() if member.status == status}

        with step("a branch behind NAT joins its head office"):
            _set_line(is_up=True)
            for machine in ("machine-1", "machine-2"):
                run("nsenter", f"--net=/run/netns/{machine}", "nft", "--file", "-", text=NAT)
            secret("offices-key", {"cluster.key": key.read_text()})
            (folder / "values.json").write_text(json.dumps(VALUES))
            helm("install", "lyon", "--values", str(folder / "values.json"))
            wait_until(lambda: list_members("alive") == {*HEAD_OFFICE, *PODS})
            head.kv.put("price", "3")
            ask(PODS[1], "kv", "put", "stock", "7")
            wait_until(lambda: _read_key(PODS[0], "price") == "3" and head.kv.get("stock", default="").value == "7")
            assert members(PODS[0]) == dict.fromkeys(HEAD_OFFICE, "head") | dict.fromkeys(PODS, "lyon")
            assert head.status().voters == tuple(HEAD_OFFICE)
        with step("its line fails, and it restarts and takes writes meanwhile"):
            _set_line(is_up=False)
            wait_until(lambda: list_members("dead") == set(PODS))
            head.kv.put("price", "4")
            kubectl("rollout", "restart", "statefulset/lyon")
            wait_for_rollout("statefulset/lyon")
            ask(PODS[0], "kv", "put", "stock", "6")
            wait_until(lambda: _read_key(PODS[1], "stock") == "6")
            assert _read_key(PODS[1], "price") == "3"
        with step("the line returns"):
            _set_line(is_up=True)
            wait_until(lambda: list_members("alive") == {*HEAD_OFFICE, *PODS})
            wait_until(lambda: _read_key(PODS[1], "price") == "4" and head.kv.get("stock").value == "6")
        run("helm", "uninstall", "lyon", "--wait")
