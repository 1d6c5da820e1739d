"""The memory and the threads of this process."""

import mmap
import os
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from itertools import product
from pathlib import Path

CPU_TIME_TTL = 0.0005
"""Seconds for which a work clock reuses a reading of the CPU time, and so its largest error."""

HAS_THREAD_NAMES = sys.platform == "linux"

_ADDRESSES, _RESIDENT, _DATA = 0, 1, 5
"""The fields of /proc/self/statm that `ulimit -v`, a control group and `ulimit -d` limit."""


def resident_bytes() -> int:
    """Return the resident set size, or 0 on a Linux without /proc."""
    if sys.platform != "linux":
        import psutil

        return int(psutil.Process().memory_info().rss)
    return _read_statm(_RESIDENT)


def share_one_heap() -> None:
    """Make all threads allocate from one arena of glibc's malloc. Call this before any thread starts.

    Otherwise memory that is freed in one thread's arena is of no use to the others. A node loads its disk in a thread,
    so it would need room for its stored values, and again for those that replace them.
    """
    if sys.platform == "linux":
        import ctypes

        m_arena_max = -8
        with suppress(OSError, AttributeError):  # another C library
            ctypes.CDLL(None).mallopt(m_arena_max, 1)


def _read_statm(field: int) -> int:
    try:
        return int(Path("/proc/self/statm").read_bytes().split()[field]) * mmap.PAGESIZE
    except OSError:
        return 0


class MemoryLimits:
    """The limits on this process's memory, as they were at its creation."""

    def __init__(self) -> None:
        if sys.platform != "linux":
            import psutil

            self._limits = {_RESIDENT: int(psutil.virtual_memory().total)}
            return
        import resource

        limits = {
            _RESIDENT: min([os.sysconf("SC_PHYS_PAGES") * mmap.PAGESIZE, *read_cgroup_limits(Path("/"))]),
            _ADDRESSES: resource.getrlimit(resource.RLIMIT_AS)[0],
            _DATA: resource.getrlimit(resource.RLIMIT_DATA)[0],
        }
        self._limits = {field: limit for field, limit in limits.items() if limit > 0}

    @property
    def smallest(self) -> int:
        """The bytes that this process may use: the machine's memory, or on Linux a lower limit of the process."""
        return min(self._limits.values())

    def measure_tightest(self) -> tuple[int, int]:
        """Return the used and the allowed bytes of the limit that is closest to being reached."""
        uses = [
            (resident_bytes() if field == _RESIDENT else _read_statm(field), limit)
            for field, limit in self._limits.items()
        ]
        return max(uses, key=lambda use: use[0] / use[1])


def read_cgroup_limits(root: Path) -> list[int]:
    """Return the memory limits of this process's control group and its ancestors, in both versions of cgroups."""
    limits = []
    with suppress(OSError):
        for line in (root / "proc/self/cgroup").read_text(encoding="utf-8", errors="replace").splitlines():
            _, controller, group = line.split(":", 2)
            # Above `memory.high` the kernel throttles the process, which is as good as ending it.
            names = ["memory.limit_in_bytes"] if controller else ["memory.max", "memory.high"]
            for folder, name in product((Path(group), *Path(group).parents), names):
                with suppress(OSError, ValueError):  # another controller, a hidden ancestor, or "max"
                    limits.append(int((root / f"sys/fs/cgroup/{controller}{folder}" / name).read_bytes()))
    return limits


def list_threads() -> dict[str, str]:
    """Return the names of all threads, including native ones, by thread ID. Empty unless `HAS_THREAD_NAMES`."""
    threads = {}
    # `glob` would import a module during a client's first call, which a signal handler could meet half done.
    with suppress(OSError):  # a Linux without /proc
        for path in Path("/proc/self/task").iterdir() if HAS_THREAD_NAMES else ():
            with suppress(OSError):  # the thread has just exited
                threads[path.name] = (path / "comm").read_text(encoding="utf-8", errors="replace")
    return threads


def create_work_clock() -> Callable[[], float]:
    """Return a clock that times one thread's work in CPU seconds, except on Windows, where those tick every 16 ms.

    Reading the CPU time is a system call, which costs as much as a small piece of work. So the clock follows the wall
    clock for `CPU_TIME_TTL` after each reading.
    """
    if sys.platform == "win32":
        return time.perf_counter
    offset = expires_at = 0.0

    def read_clock() -> float:
        nonlocal offset, expires_at
        now = time.perf_counter()
        if not expires_at - CPU_TIME_TTL <= now < expires_at:
            offset, expires_at = time.thread_time() - now, now + CPU_TIME_TTL
        return now + offset

    return read_clock


def thread_busy_seconds() -> float:
    """Return the CPU time of this thread. On Linux, that includes the time for which it has waited for a CPU."""
    try:
        waited = int(Path("/proc/thread-self/schedstat").read_bytes().split()[1]) / 1e9
    except OSError:
        waited = 0.0
    return time.thread_time() + waited
