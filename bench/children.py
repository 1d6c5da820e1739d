"""Ports for the processes of a benchmark, and a watch that ends the benchmark if one of them exits."""

import os
import random
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from bench import processes

_FIRST_PORT = 18_000
"""Above the fixed ports of go-fleet/."""

_SHOWN_CHARACTERS = 3_000
_DRAIN_SECONDS = 0.3
"""The time that the reader of a pipe gets for the last output of a process."""

_used_ports: set[int] = set()
_first_exit = threading.Lock()


def find_free_port() -> int:
    """Return a free port below the ephemeral range, so that no connection takes it before its server listens."""
    ephemeral = int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()[0])
    candidates = [port for port in range(min(_FIRST_PORT, ephemeral // 2), ephemeral) if port not in _used_ports]
    random.shuffle(candidates)
    for port in candidates:
        with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp, suppress(OSError):
            tcp.bind(("127.0.0.1", port))
            udp.bind(("127.0.0.1", port))  # memberlist and chitchat gossip over UDP
            _used_ports.add(port)
            return port
    raise RuntimeError(f"no port below {ephemeral} is free")


def exit_on_sigterm() -> None:
    """Turn SIGTERM into an exception, so that child processes are killed too."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))


class ExitWatch:
    """Prints the output of a child process that exits before `cancel`, and ends the benchmark with SIGTERM.

    Otherwise the benchmark would wait for a timeout, or publish the figures of a smaller cluster.
    """

    def __init__(self, name: str, pid: int, read_output: Callable[[], str] = str) -> None:
        self._name, self._read_output = name, read_output
        self._is_cancelled = False
        threading.Thread(target=self._wait, args=[pid], daemon=True).start()

    def cancel(self) -> None:
        """Call this before you stop the process."""
        self._is_cancelled = True

    def _wait(self, pid: int) -> None:
        with suppress(ChildProcessError):  # its owner has already reaped it
            os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
        if self._is_cancelled or not _first_exit.acquire(blocking=False):  # a second signal would interrupt the cleanup
            return
        print(f"{self._name} has exited, which ends the benchmark", file=sys.stderr, flush=True)
        time.sleep(_DRAIN_SECONDS)
        print(self._read_output()[-_SHOWN_CHARACTERS:], file=sys.stderr, flush=True)
        os.kill(os.getpid(), signal.SIGTERM)


@contextmanager
def run_process(*command: str, stop: signal.Signals = signal.SIGTERM) -> Iterator[int]:
    """Run a server, whose output is shown only if it exits early. Yields its process ID."""
    with (
        tempfile.NamedTemporaryFile() as log,
        subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log) as process,
    ):
        watch = ExitWatch(" ".join(command), process.pid, lambda: Path(log.name).read_text(errors="replace"))
        try:
            yield process.pid
        finally:
            watch.cancel()
            process.send_signal(stop)


@contextmanager
def run_worker(command: Sequence[str]) -> Iterator[subprocess.Popen[str]]:
    """Run a process that takes requests on stdin and responds on stdout. Its stderr is that of the benchmark."""
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as worker:
        watch = ExitWatch(" ".join(command), worker.pid)
        try:
            yield worker
        finally:
            watch.cancel()
            for pid in processes.with_children([worker.pid]):  # a host table's node would outlive its directory
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
