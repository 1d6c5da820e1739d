"""Wakes many watchers without stalling the event loop, and paces repeated fan-outs."""

from __future__ import annotations

import asyncio
from collections import deque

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


class PrefixWaits:
    """Wakes only the watchers whose prefix matches a changed key.

    Otherwise, a thousand watchers of different prefixes would all examine every change.
    """

    def __init__(self) -> None:
        # By kind, prefix length and prefix. The innermost dict is an ordered set of futures, one for each watcher.
        self._waits: dict[object, dict[int, dict[str, dict[asyncio.Future[int], None]]]] = {}
        self._due: deque[tuple[asyncio.Future[int], int]] = deque()  # watchers to wake, each with its entry's number
        self._woken_in_step = 0

    def __len__(self) -> int:
        return sum(len(waits) for lengths in self._waits.values() for waits in lengths.values())

    async def wait(self, kind: object, prefix: str) -> int:
        """Wait for a change of a key with this prefix, and return its number."""
        waits = self._waits.setdefault(kind, {}).setdefault(len(prefix), {})
        futures = waits.setdefault(prefix, {})
        future: asyncio.Future[int] = asyncio.Future()
        futures[future] = None
        try:
            return await future
        finally:
            del futures[future]
            if not futures and waits.get(prefix) is futures:
                self._pop_wait(kind, prefix)

    def wake(self, kind: object, key: str, number: int) -> None:
        """Wake the watchers of a key of this kind that has changed."""
        lengths = self._waits.get(kind)
        if lengths:
            for length in [length for length, waits in lengths.items() if key[:length] in waits]:
                self._wake_prefix(kind, key[:length], number)

    def wake_kind(self, kind: object, number: int) -> None:
        """Wake all watchers of one kind. They may skip the entries before `number`."""
        for prefix in [prefix for waits in self._waits.get(kind, {}).values() for prefix in waits]:
            self._wake_prefix(kind, prefix, number)

    def wake_all(self, number: int = 0) -> None:
        """Wake all watchers. They may skip the entries before `number`."""
        for kind in list(self._waits):
            self.wake_kind(kind, number)

    def _wake_prefix(self, kind: object, prefix: str, number: int) -> None:
        # Watchers that arrive from now on wait for the next change.
        self._due.extend([(future, number) for future in self._pop_wait(kind, prefix)])
        self._wake_due()

    def _wake_due(self) -> None:
        """Wake a few watchers in each iteration of the event loop, so that other calls are served in between."""
        while self._due and self._woken_in_step < MAX_WAKEUPS_PER_STEP:
            future, number = self._due.popleft()
            if not future.done():
                future.set_result(number)
            if not self._woken_in_step:
                # unsupervised: it only resolves futures
                future.get_loop().call_soon(self._start_next_step)
            self._woken_in_step += 1

    def _start_next_step(self) -> None:
        self._woken_in_step = 0
        self._wake_due()

    def _pop_wait(self, kind: object, prefix: str) -> dict[asyncio.Future[int], None]:
        lengths = self._waits[kind]
        wait = lengths[len(prefix)].pop(prefix)
        if not lengths[len(prefix)]:
            del lengths[len(prefix)]
        return wait


class Wakeups:
    """Wakes a group of watchers that all wait for the same event.

    Attributes:
        count: the number of events so far.
    """

    def __init__(self) -> None:
        self.count = 0
        self._waits = PrefixWaits()

    async def wait_after(self, count: int) -> None:
        """Wait until there have been more than `count` events."""
        if self.count == count:
            await self._waits.wait(None, "")

    def wake_all(self) -> None:
        """Count an event, and wake all watchers."""
        self.count += 1
        self._waits.wake_all()
