"""A monotonic clock that keeps running while the machine is suspended."""

import sys
import time


def seconds_since_boot() -> float:
    """Read the clock. `time.monotonic` stops during a suspend, except on Windows."""
    if sys.platform == "win32":
        return time.monotonic()
    if sys.platform == "linux":
        return time.clock_gettime(time.CLOCK_BOOTTIME)
    return time.clock_gettime(time.CLOCK_MONOTONIC)
