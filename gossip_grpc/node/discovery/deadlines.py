"""Named deadlines for a state machine that takes the time as an argument."""

import math
from heapq import heapify, heappop, heappush

type DeadlineName = tuple[str, str]

_HEAP_SLACK = 64
"""The heap is rebuilt when it has this many entries more than twice the number of deadlines."""


class Deadlines:
    """At most one deadline for each name. Memory is proportional to their number, however often they are replaced."""

    def __init__(self) -> None:
        self._times: dict[DeadlineName, float] = {}
        self._heap: list[tuple[float, DeadlineName]] = []

    def time_of(self, name: DeadlineName) -> float:
        """Return a deadline; infinite if it is not set."""
        return self._times.get(name, math.inf)

    def set(self, name: DeadlineName, time: float) -> None:
        """Set or replace a deadline."""
        self._times[name] = time
        heappush(self._heap, (time, name))
        if len(self._heap) > _HEAP_SLACK + 2 * len(self._times):
            self._heap = [(time, name) for name, time in self._times.items()]
            heapify(self._heap)

    def cancel(self, name: DeadlineName) -> None:
        """Remove a deadline, if it is set."""
        self._times.pop(name, None)

    def earliest(self) -> float:
        """Return the earliest deadline; infinite if there is none."""
        while self._heap and self._times.get(self._heap[0][1]) != self._heap[0][0]:
            heappop(self._heap)
        return self._heap[0][0] if self._heap else math.inf

    def pop_due(self, now: float) -> DeadlineName | None:
        """Remove the earliest deadline and return its name, if it has passed."""
        if self.earliest() > now:
            return None
        _, name = heappop(self._heap)
        del self._times[name]
        return name
