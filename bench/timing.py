"""Times code in this process, with the garbage collector configured as in a node."""

import asyncio
import gc
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from dataclasses import dataclass


@dataclass(slots=True)
class Took:
    """The duration of a block in seconds: wall time, and CPU time, which other load affects less."""

    wall: float = 0.0
    cpu: float = 0.0


@contextmanager
def timed() -> Iterator[Took]:
    """Time a block. Existing objects are frozen out of garbage collection, as `gossip-grpc node` does too."""
    took = Took()
    gc.collect()
    gc.freeze()
    try:
        wall, cpu = time.perf_counter(), time.process_time()
        yield took
        took.wall, took.cpu = time.perf_counter() - wall, time.process_time() - cpu
    finally:
        gc.unfreeze()


async def paced(interval: float, seconds: float) -> AsyncIterator[int]:
    """Yield 0, 1, 2 and so on at a fixed interval, for some seconds. A caller that falls behind catches up."""
    started, number = time.monotonic(), 0
    while time.monotonic() < started + seconds:
        yield number
        number += 1
        await asyncio.sleep(started + number * interval - time.monotonic())
