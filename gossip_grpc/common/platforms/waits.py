"""Blocking waits that Ctrl-C can interrupt."""

import math
import sys
import time
from contextlib import suppress
from queue import Empty, SimpleQueue

_SIGNAL_CHECK_INTERVAL = 0.2


def wait_for_item[T](queue: SimpleQueue[T], timeout: float | None) -> T:
    """Wait as `queue.get` does. On Windows, Python handles no signal while it waits for a lock, so wait in slices."""
    if sys.platform == "win32":
        deadline = math.inf if timeout is None else time.monotonic() + timeout
        while (timeout := max(deadline - time.monotonic(), 0)) > _SIGNAL_CHECK_INTERVAL:
            with suppress(Empty):
                return queue.get(timeout=_SIGNAL_CHECK_INTERVAL)
    return queue.get(timeout=timeout)
