"""Shares the event loop between calls and a long background job.

Yielding once after each batch is not enough. A call takes several iterations of the loop, and would wait for a batch in
each of them. And a loop that accepts bulk writes would create work faster than one batch per iteration removes it.
"""

from asyncio import sleep
from collections.abc import Callable
from time import monotonic, thread_time

SLICE_PAUSE = 0.004
"""Seconds between two slices, which is long enough for a whole call."""

MAX_SLICE = 0.05
"""Seconds after which a slice starts no further batch."""


async def run_in_slices(run_batch: Callable[[], bool]) -> None:
    """Call `run_batch` until it returns False.

    A slice has at least one batch, and lasts as long as the loop was busy during the pause before it.
    """
    slice_end = 0.0
    while run_batch():
        if monotonic() >= slice_end:
            cpu_before = thread_time()
            await sleep(SLICE_PAUSE)
            slice_end = monotonic() + min(thread_time() - cpu_before, MAX_SLICE)
