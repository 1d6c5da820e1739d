"""Wakes many watchers without stalling the event loop, and paces repeated fan-outs."""

import asyncio
from collections import deque
from collections.abc import Hashable

MAX_WAKEUPS_PER_STEP = 16
"""Watchers that are woken in one iteration of the event loop. They take about 1 ms together.

The fair queue cannot do this: it does not see embedded watchers, and each woken watcher would first have to queue.
"""

UNPACED_WATCHERS, PAUSE_PER_WATCHER = 32, 0.001
"""The watchers that need no pause after a fan-out, and the seconds for each further one."""


def fan_out_pause(watchers: int, shortest: float, longest: float) -> float:
    """Return the seconds for which further changes are collected after one has been sent to many watchers.

    That is several times as long as the fan-out takes. Otherwise a burst of writes would keep the node busy with tiny
    messages, and slow the writer.
    """
    return min(max((watchers - UNPACED_WATCHERS) * PAUSE_PER_WATCHER, shortest), longest)


class Waits:
    """Idle watchers, by what they wait for. Otherwise a thousand of them would all examine every change."""

    def __init__(self) -> None:
        self._waits: dict[Hashable, dict[asyncio.Future[None], None]] = {}  # the inner dict is an ordered set
        self._due: deque[asyncio.Future[None]] = deque()
        self._woken_in_step = 0

    def __len__(self) -> int:
        return len(self._waits)

    async def wait(self, subject: Hashable) -> None:
        """Wait until `wake` is called for this subject."""
        futures = self._waits.setdefault(subject, {})
        future: asyncio.Future[None] = asyncio.Future()
        futures[future] = None
        try:
            await future
        finally:
            del futures[future]
            if not futures and self._waits.get(subject) is futures:
                del self._waits[subject]

    def wake(self, subject: Hashable) -> None:
        """Wake the watchers of a subject. Those that arrive from now on wait for the next change."""
        if futures := self._waits.pop(subject, None):
            self._due.extend(futures)
            self._wake_due()

    def wake_all(self) -> None:
        for subject in list(self._waits):
            self.wake(subject)

    def _wake_due(self) -> None:
        """Wake a few watchers in each iteration of the event loop, so that other calls are served in between."""
        while self._due and self._woken_in_step < MAX_WAKEUPS_PER_STEP:
            future = self._due.popleft()
            if not future.done():
                future.set_result(None)
            if not self._woken_in_step:
                # unsupervised: it only resolves futures
                future.get_loop().call_soon(self._start_next_step)
            self._woken_in_step += 1

    def _start_next_step(self) -> None:
        self._woken_in_step = 0
        self._wake_due()


class Wakeups:
    """Wakes a group of watchers that all wait for the same event.

    Attributes:
        count: the number of events so far.
    """

    def __init__(self) -> None:
        self.count = 0
        self._waits = Waits()

    async def wait_after(self, count: int) -> None:
        """Wait until there have been more than `count` events."""
        if self.count == count:
            await self._waits.wait(None)

    def wake_all(self) -> None:
        """Count an event, and wake all watchers."""
        self.count += 1
        self._waits.wake_all()
