"""The event queue of the discrete-event simulation. Virtual time jumps from one event to the next."""

from collections.abc import Callable
from heapq import heappop, heappush
from typing import Any


class EventQueue:
    """Callbacks scheduled at virtual times. Callbacks with equal times run in the order of scheduling.

    Attributes:
        now: seconds since the start of the simulation. Only `run_until` advances it.
        done: the number of callbacks that have run.
    """

    __slots__ = ("_heap", "_order", "done", "now")

    def __init__(self) -> None:
        self.now = 0.0
        self.done = 0
        self._heap: list[tuple[float, int, Callable[..., object], tuple[Any, ...]]] = []
        self._order = 0

    def at(self, time: float, work: Callable[..., object], *args: Any) -> None:
        """Schedule `work(*args)` at `time`. If that is in the past, the callback runs without advancing the time."""
        self._order += 1
        heappush(self._heap, (time, self._order, work, args))

    def run_until(self, end: float) -> None:
        """Run all callbacks that are due up to and including `end`, then set the time to `end`."""
        heap = self._heap
        while heap and heap[0][0] <= end:
            time, _, callback, args = heappop(heap)
            if time > self.now:
                self.now = time
            self.done += 1
            callback(*args)
        self.now = max(self.now, end)

    def __len__(self) -> int:
        return len(self._heap)
