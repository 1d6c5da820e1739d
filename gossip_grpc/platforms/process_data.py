"""The memory and the threads of this process."""

from __future__ import annotations

import mmap
import sys
import time
from contextlib import suppress
from pathlib import Path

HAS_THREAD_NAMES = sys.platform == "linux"


def resident_bytes() -> int:
    """Return the resident set size, or 0 on a Linux without /proc."""
    if sys.platform != "linux":
        import psutil

        return int(psutil.Process().memory_info().rss)
    try:
        return int(Path("/proc/self/statm").read_bytes().split()[1]) * mmap.PAGESIZE
    except OSError:
        return 0


def list_threads() -> dict[str, str]:
    """Return the names of all threads, including native ones, by thread ID. Empty unless `HAS_THREAD_NAMES`."""
    threads = {}
    for path in Path("/proc/self/task").glob("*/comm") if HAS_THREAD_NAMES else ():
        with suppress(OSError):  # the thread has just exited
            threads[path.parent.name] = path.read_text(encoding="utf-8", errors="replace")
    return threads


work_clock = time.perf_counter if sys.platform == "win32" else time.thread_time
"""Times short pieces of work in seconds: the thread's CPU time, except on Windows, where that ticks every 16 ms."""


def thread_busy_seconds() -> float:
    """Return the CPU time of this thread. On Linux, that includes the time for which it has waited for a CPU."""
    try:
        waited = int(Path("/proc/thread-self/schedstat").read_bytes().split()[1]) / 1e9
    except OSError:
        waited = 0.0
    return time.thread_time() + waited
