"""Collects the cyclic garbage among frozen objects, which the daemon hides from the collector (process.py).

A long call is frozen while it waits. If it then ends in a cycle, as it may in any library, no ordinary collection frees
it. Scanning the whole heap stalls the node, so that happens only once the heap has grown by more than new records
explain. Such garbage is therefore bounded by a tenth of the heap's objects.
"""

import asyncio
import gc
import sys
import time
from collections.abc import Callable

CHECK_INTERVAL = 5.0

GROWTH_SHARE, TIGHT_GROWTH_SHARE = 0.1, 0.01
"""The unexplained growth that starts a scan: usually, and while the process is near its memory limit."""

BLOCKS_PER_RECORD = 12
"""More allocations than most records have, so that new data starts no scan."""

PAUSE_SHARE = 1 / 200
"""The most of the node's time that scans take."""


class FrozenCycles:
    """Watches the heap of the daemon.

    Args:
        count_records: returns the number of records in the store.
        is_short_of_memory: returns whether the process is near its memory limit.
    """

    def __init__(self, count_records: Callable[[], int], is_short_of_memory: Callable[[], bool]) -> None:
        self._count_records = count_records
        self._is_short_of_memory = is_short_of_memory
        self._blocks, self._records = sys.getallocatedblocks(), count_records()

    async def run(self) -> None:
        """Scan the heap whenever that is due."""
        pause = 0.0
        while True:
            await asyncio.sleep(max(CHECK_INTERVAL, pause / PAUSE_SHARE))
            begun = time.thread_time()
            self.collect_if_grown()
            pause = time.thread_time() - begun

    def collect_if_grown(self) -> bool:
        """Scan the heap if it has grown since it was last known to be clean. Returns whether it was scanned."""
        blocks, records = sys.getallocatedblocks(), self._count_records()
        share = TIGHT_GROWTH_SHARE if self._is_short_of_memory() else GROWTH_SHARE
        explained = BLOCKS_PER_RECORD * max(records - self._records, 0)
        if has_grown := blocks > (1 + share) * self._blocks + explained:
            gc.unfreeze()
            gc.collect()
            gc.freeze()
            blocks = sys.getallocatedblocks()
        if has_grown or blocks < self._blocks or explained > GROWTH_SHARE * self._blocks:
            self._blocks, self._records = blocks, records
        return has_grown
