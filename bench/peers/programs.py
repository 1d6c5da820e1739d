"""Builds the programs of the compared systems into build/peers/, or reports the missing tool."""

import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
BUILD = ROOT / "build" / "peers"
AIOCLUSTER = "aiocluster==1.1.0"


class Missing(Exception):  # noqa: N818  # not an error: the system is skipped
    """A tool that a program needs is not installed, or its build failed."""


def _tool(name: str) -> str:
    found = shutil.which(name, path=os.pathsep.join([str(ROOT / ".tools" / "bin"), os.environ.get("PATH", "")]))
    if found is None:
        raise Missing(f"{name} is not installed")
    return found


def _run(*command: str | Path, cwd: Path) -> None:
    done = subprocess.run(command, cwd=cwd, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    if done.returncode:
        raise Missing(f"`{' '.join(map(str, command))}` failed: {done.stdout.strip()[-500:]}")


def _go(name: str) -> str:
    """Build one of the Go programs, and return its path."""
    _run(_tool("go"), "build", "-o", BUILD / name, f"./{name}", cwd=HERE / "go")
    return str(BUILD / name)


def members(kind: str) -> list[str]:
    """The command that runs a memberlist or serf node."""
    return [_go("members"), kind]


def writes() -> str:
    """The path of the Go write client."""
    return _go("writes")


def calls() -> str:
    """The path of the Go program that makes unary calls."""
    return _go("calls")


def fleet() -> str:
    """The path of the Go program that runs a fleet of clients."""
    _run(_tool("go"), "build", "-o", BUILD / "fleet", cwd=HERE.parent / "go-fleet")
    return str(BUILD / "fleet")


def chitchat() -> list[str]:
    """The command that runs a chitchat node."""
    _run(_tool("cargo"), "build", "--release", "--locked", "--target-dir", BUILD / "rust", cwd=HERE / "rust")
    return [str(BUILD / "rust" / "release" / "chitchat-node")]


def aiocluster() -> list[str]:
    """The command that runs an aiocluster node."""
    uv, python = _tool("uv"), BUILD / "aiocluster" / "bin" / "python"
    if not python.exists():
        _run(uv, "venv", "--python", sys.executable, BUILD / "aiocluster", cwd=ROOT)
    _run(uv, "pip", "install", "--python", python, AIOCLUSTER, cwd=ROOT)
    return [str(python), str(HERE / "aiocluster_node.py")]


def gossip_grpc() -> list[str]:
    """The command that runs a gossip-grpc node."""
    return [sys.executable, "-m", "bench.peers.gossip_node"]


NODES: dict[str, Callable[[], Sequence[str]]] = {
    "gossip-grpc": gossip_grpc,
    "memberlist": lambda: members("memberlist"),
    "serf": lambda: members("serf"),
    "chitchat": chitchat,
    "aiocluster": aiocluster,
}
"""For each system, a function that builds its program and returns the command that starts a node."""


def consul() -> str:
    """The path of Consul, which `make test-consul` installs."""
    installed = ROOT / ".tools" / "consul" / "bin" / "consul"
    return str(installed) if installed.exists() else _tool("consul")


def server(name: str) -> str:
    """The path of a server that is installed from a Debian package."""
    found = shutil.which(name)  # not in .tools, where the Kubernetes tests put an older and slower etcd
    if found is None:
        raise Missing(f"{name} is not on PATH")
    return found
