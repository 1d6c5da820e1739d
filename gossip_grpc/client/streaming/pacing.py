"""Detects a blocking watch that falls behind because other threads compute, so that it can ask its node for batches.

gRPC's blocking API takes the GIL about five times for each message. Beside four computing threads, that limits a stream
to ten messages a second. The backlog waits in gRPC's buffers, so the node cannot see it.
"""

import sys
import time

BATCH_INTERVAL = 0.25
"""Seconds between the messages of a paced watch."""

MIN_SAMPLE_INTERVAL = 0.03
"""Seconds between two measurements of the wait for the GIL."""

MIN_CPU_SHARE = 0.25
"""The share of a core below which a process is not measured: a delay would come from the machine, and not the GIL."""

SAMPLES_TO_START, SAMPLES_TO_STOP = 3, 20
"""Consecutive measurements that must agree before the pacing changes, which reopens the watch."""


class ReadPacer:
    """Decides on the pacing of one watch.

    Attributes:
        interval: the least seconds that the node should leave between messages.
    """

    def __init__(self) -> None:
        self.interval = 0.0
        self._streak = 0
        self._sampled_at, self._others_cpu = time.monotonic(), _read_others_cpu()

    def on_message(self, read_seconds: float) -> bool:
        """Record a message and the time spent reading it. Returns whether `interval` has changed."""
        now = time.monotonic()
        if (elapsed := now - self._sampled_at) < MIN_SAMPLE_INTERVAL:
            return False
        others_cpu = _read_others_cpu()
        are_others_busy = others_cpu - self._others_cpu > MIN_CPU_SHARE * elapsed
        self._sampled_at, self._others_cpu = now, others_cpu
        if self.interval:
            should_change, needed = not (are_others_busy and _is_gil_contended()), SAMPLES_TO_STOP
        else:  # batches help neither with rare changes nor with an application that is slow to read
            is_bottleneck = elapsed / 2 < read_seconds < 2 * BATCH_INTERVAL
            should_change, needed = is_bottleneck and are_others_busy and _is_gil_contended(), SAMPLES_TO_START
        self._streak = self._streak + 1 if should_change else 0
        if self._streak < needed:
            return False
        self._streak = 0
        self.interval = 0.0 if self.interval else BATCH_INTERVAL
        return True


def _read_others_cpu() -> float:
    return time.process_time() - time.thread_time()


def _is_gil_contended() -> bool:
    """Release the GIL, and return whether another thread then had to be forced to give it back."""
    started = time.perf_counter()
    time.sleep(0.0001)
    return time.perf_counter() - started >= sys.getswitchinterval()
