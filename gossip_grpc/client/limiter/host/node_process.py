"""Runs the node of a host table in a child process, whose side is `node/host_node/__main__.py`.

A thread would not do: while a request computes, the node would wait for the GIL with the table locked, and so stall
every worker of the host.

The child reads its settings from standard input, and stops at any further input or when the holder ends. It writes its
log to standard output, one JSON array in each line, so that the records reach the application's handlers.

The holder deletes the expired windows, whenever the child asks for that. Only the holder has the clock by which the
hits were counted, if a test has frozen it. Each deletion is one statement, so it never waits for the GIL with the lock.
"""

import json
import logging
import os
import pickle
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from io import DEFAULT_BUFFER_SIZE, FileIO
from pathlib import Path
from typing import Any

from gossip_grpc.common.platforms.children import start_in_group
from gossip_grpc.process.config import Config
from gossip_grpc.process.runtime.process import current_process

NODE_PROGRAM = "gossip_grpc.node.host_node"

CHILD_POLL_INTERVAL = 1.0
"""Seconds between two looks at the child. A blocking read could stop all greenlets."""

FAILURE_LOGGER = "gossip_grpc.host_node_failure"
"""The logger of the child's last record, which says why it has failed."""

SWEEP_LOGGER = "gossip_grpc.host_node_sweep"
"""The logger of the records with which the child asks for a sweep. It asks only while it trusts the host's clock."""


def run_node_process(config: Config, directory: Path, stopping: threading.Event, sweep: Callable[[], None]) -> None:
    """Return when the node has stopped, because of `stopping` or in order to restart.

    Raises:
        OSError: the process cannot start, or has failed.
    """
    holder, signals = current_process(), dict[str, str]()
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(map(str, sys.path))}
    pipe = subprocess.PIPE
    child: Any = start_in_group(_build_command(), stdin=pipe, stdout=pipe, env=environment, bufsize=0)
    with child.stdout:
        os.set_blocking(child.stdout.fileno(), False)
        with child.stdin, suppress(OSError):  # the child has exited: EPIPE, or EINVAL on Windows
            level = logging.getLogger("gossip_grpc").getEffectiveLevel()
            child.stdin.write(pickle.dumps((config, directory, level)))
            while child.poll() is None and not stopping.wait(CHILD_POLL_INTERVAL):
                if not holder.is_current():  # a greenlet survives a fork
                    return
                signals |= _forward_log(child.stdout.fileno())
                if signals.pop(SWEEP_LOGGER, None) is not None:
                    sweep()
            child.stdin.write(b"\n")  # a forked process may keep the pipe open
        code = child.wait()
        failure = (signals | _forward_log(child.stdout.fileno())).get(FAILURE_LOGGER)
    if code or failure:  # the code is 0 if the application has reaped the child
        raise ChildProcessError(failure or f"its process ended with code {code}; see the standard error output")


def _build_command() -> list[str]:
    if hasattr(sys, "_MEIPASS"):  # a PyInstaller bundle, whose start runs node/host_node/rthooks/host_node.py
        return [sys.executable, "-m", NODE_PROGRAM]
    python = Path(sys.executable)
    if getattr(sys, "frozen", False) or not python.name.lower().startswith("py"):  # as under uWSGI and mod_wsgi
        python = Path(sys.exec_prefix, "bin", f"python3.{sys.version_info.minor}")
    return [str(python), "-P", "-m", NODE_PROGRAM]


def _forward_log(pipe: int) -> dict[str, str]:
    """Log the child's records so far. Returns the messages that are meant for the holder, by their loggers."""
    signals, output = {}, b""
    with suppress(OSError), FileIO(pipe, closefd=False) as file:  # eventlet's `os.read` would wait for more
        while part := file.read(DEFAULT_BUFFER_SIZE):
            output += part
    for line in output.splitlines():
        with suppress(ValueError, TypeError):  # a full pipe may cut a line short
            name, level, message = json.loads(line)
            if name in (FAILURE_LOGGER, SWEEP_LOGGER):
                signals[name] = message
            else:
                logging.getLogger(name).log(level, "%s", message)
    return signals
