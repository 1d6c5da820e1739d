"""CPU time and memory of a process, and processes that generate CPU load."""

import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

_PAGE = os.sysconf("SC_PAGE_SIZE")


def list_children(pid: int) -> list[int]:
    """The child processes of a process."""
    children = []
    for path in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            if int(path.read_text().rpartition(")")[2].split()[1]) == pid:
                children.append(int(path.parent.name))
    return children


def with_children(pids: list[int]) -> list[int]:
    """These processes and their children, such as the node of a host table."""
    return pids + [child for pid in pids for child in list_children(pid)]


def cpu_seconds(pid: int) -> float:
    """CPU time of a process since its start."""
    return time.clock_gettime(~pid << 3 | 2)  # its clock_getcpuclockid(3): /proc counts in steps of 10 ms


def memory_bytes(pid: int) -> int:
    """Resident memory of a process."""
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * _PAGE


def proportional_bytes(pid: int) -> int:
    """Resident memory of a process, with shared pages divided among their users (PSS)."""
    return int(Path(f"/proc/{pid}/smaps_rollup").read_text().partition("\nPss:")[2].split()[0]) * 1024


def written_bytes(pid: int) -> int:
    """Bytes that a process has sent to the storage layer since its start."""
    counters = dict(line.split(": ") for line in Path(f"/proc/{pid}/io").read_text().splitlines())
    return int(counters["write_bytes"])


@contextlib.contextmanager
def computing(count: int) -> Iterator[None]:
    """Run `count` busy-looping processes for the duration of the block."""
    with contextlib.ExitStack() as running:
        for _ in range(count):
            running.callback(running.enter_context(subprocess.Popen([sys.executable, "-c", "while True: pass"])).kill)
        yield
