"""Describes the machine and the package versions of a benchmark run."""

import os
import platform
import re
import subprocess
import sys
import sysconfig
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any

from bench.peers import programs
from gossip_grpc import __version__

_PACKAGES = ("grpcio", "ngh2", "protobuf", "uvloop", "xxhash", "redis")
_SERVERS = ("etcd", "redis-server")


def facts() -> dict[str, Any]:
    return {
        "cores": len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count(),
        "cpu": _read_cpu_model(),
        "load": round(os.getloadavg()[0], 1),
        "system": f"{platform.system()} {platform.machine()}",
        "python": platform.python_version(),
        "python build": sys.version,
        "optimized python": is_python_optimized(),
        "gossip-grpc": __version__,  # the metadata of an editable installation can be older than the code
        **{package: _version(package) for package in _PACKAGES},
        **{server: _read_server_version(server) for server in _SERVERS},
    }


def is_python_optimized() -> bool:
    """Whether Python was built with profile-guided optimization. Debian does that without the configure option."""
    options = f"{sysconfig.get_config_var('CONFIG_ARGS')} {sysconfig.get_config_var('PY_CORE_CFLAGS')}"
    is_from_debian = sys.base_prefix == "/usr" and Path("/etc/debian_version").exists()
    return is_from_debian or "--enable-optimizations" in options or "-fprofile-use" in options


def _read_cpu_model() -> str:
    info = Path("/proc/cpuinfo")
    found = re.search(r"^model name\s*: (.*)", info.read_text(), re.MULTILINE) if info.exists() else None
    return found[1] if found else platform.processor()


def _read_server_version(name: str) -> str:
    try:
        done = subprocess.run([programs.server(name), "--version"], capture_output=True, text=True, check=False)
    except programs.Missing:
        return "none"
    found = re.search(r"\d+\.\d+\.\d+", done.stdout)
    return found[0] if found else "unknown"


def _version(package: str) -> str:
    try:
        return version(package)
    except PackageNotFoundError:
        return "none"
