"""The kubectl and helm commands with which the tests operate the cluster."""

import base64
import contextlib
import json
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from gossip_grpc.version import __version__

ROOT = Path(__file__).parents[2]
CHART = ROOT / "deploy" / "helm" / "gossip-grpc"
WAIT_TIMEOUT = "900s"
IMAGE = ("--set", "image.tag=test", "--set", "image.pullPolicy=Never")
PYTHON = "/usr/lib/gossip-grpc/bin/python"
EXAMPLES = {
    f"registry.example/team/gossip-grpc:{__version__}": "localhost/gossip-grpc:test",
    "image: busybox": "image: localhost/gossip-grpc-debian:trixie",
}
"""What docs/kubernetes.md names, and what there is here."""


def run(*command: str | Path, text: str = "", fails: bool = False) -> str:
    """Run a command, which ends as it should."""
    done = subprocess.run(command, input=text, capture_output=True, text=True, check=False)
    assert (done.returncode != 0) == fails, f"{' '.join(map(str, command))}:\n{done.stdout}{done.stderr}"
    return (done.stdout + done.stderr if fails else done.stdout).strip()


def kubectl(*arguments: str, text: str = "", fails: bool = False) -> str:
    return run("kubectl", *arguments, text=text, fails=fails)


def apply(kind: str, name: str, version: str = "v1", **content: object) -> None:
    """Make an object, or change it."""
    made = {"apiVersion": version, "kind": kind, "metadata": {"name": name}, **content}
    kubectl("apply", "--filename", "-", text=json.dumps(made))


def secret(name: str, files: Mapping[str, str | bytes]) -> None:
    """Create or update a Secret."""
    raw = {file: text.encode() if isinstance(text, str) else text for file, text in files.items()}
    apply("Secret", name, data={file: base64.b64encode(text).decode() for file, text in raw.items()})


def helm(verb: str, name: str, *values: str, chart: Path = CHART) -> str:
    """Install or upgrade a release, and wait until it is ready."""
    return run("helm", verb, name, chart, "--wait", "--timeout", WAIT_TIMEOUT, *IMAGE, *values)


def shown(name: str) -> str:
    """A file from docs/kubernetes.md, or one of the backup manifests."""
    text = (ROOT / "docs/kubernetes.md").read_text().partition(f"# {name}\n")[2].partition("```")[0]
    text = text or (ROOT / "deploy/kubernetes/backups" / name).read_text()
    for there, here in EXAMPLES.items():
        text = text.replace(there, here)
    return text


def wait_until(condition: Callable[[], bool]) -> None:
    """Poll for a state that `kubectl wait` cannot express."""
    deadline = time.monotonic() + int(WAIT_TIMEOUT.removesuffix("s"))
    while not condition():
        assert time.monotonic() < deadline, f"not reached within {WAIT_TIMEOUT}"
        time.sleep(1)


def wait_for_job(job: str) -> None:
    """Wait until a job has completed."""
    kubectl("wait", "--for=condition=Complete", f"job/{job}", f"--timeout={WAIT_TIMEOUT}")


@contextlib.contextmanager
def step(text: str) -> Iterator[None]:
    """Print a step and its duration."""
    begun = time.monotonic()
    print(f"{time.strftime('%T')} {text}", flush=True)
    yield
    print(f"{time.strftime('%T')}   done in {time.monotonic() - begun:.1f} s", flush=True)


def of(name: str, path: str, kind: str = "pod") -> str:
    """A field of an object."""
    return kubectl("get", kind, name, "--output", f"jsonpath={{{path}}}")


def pods(release: str = "gossip-grpc") -> list[str]:
    """The nodes of a release."""
    found = kubectl("get", "pods", f"--selector=app.kubernetes.io/instance={release}", "--output=name")
    return [name.removeprefix("pod/") for name in found.split()]


def ask(pod: str, *command: str, container: str = "node") -> str:
    """Run a CLI command in a pod, and return its output."""
    return kubectl("exec", pod, "--container", container, "--", "gossip-grpc", *command)


def members(pod: str, container: str = "node") -> dict[str, str]:
    """The zone of each live member in a node's view. Fails if any member is dead."""
    found: Any = json.loads(ask(pod, "members", "--output", "json", container=container))
    assert all(each["status"] != "dead" for each in found), found
    return {each["node_id"]: each["zone"] for each in found if each["status"] == "alive"}


def wait_for_rollout(what: str = "statefulset/gossip-grpc", *options: str) -> None:
    """Wait until all pods are updated and ready."""
    kubectl("rollout", "status", what, f"--timeout={WAIT_TIMEOUT}", *options)
