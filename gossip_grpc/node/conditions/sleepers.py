"""The sleeps of conditional calls. Nearly all end early by news, so those of one batch share a timer."""

import asyncio
from math import ceil

GRAIN, MIN_SHARED_SLEEP = 0.02, 0.2
"""A sleep of at least the second number of seconds ends at the next multiple of the first."""


class Sleepers:
    """The sleeping calls of one node, by what they wait for."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._woken: dict[object, asyncio.Future[None]] = {}
        self._batches: dict[float, tuple[asyncio.TimerHandle, set[object]]] = {}  # by their ends

    async def sleep(self, subject: object, seconds: float) -> None:
        """Wait until the subject is woken, or for about some seconds."""
        end = self._loop.time() + seconds
        if seconds >= MIN_SHARED_SLEEP:
            end = ceil(end / GRAIN) * GRAIN
        if (batch := self._batches.get(end)) is None:
            # unsupervised: it only completes futures
            batch = self._batches[end] = self._loop.call_at(end, self._wake_batch, end), set()
        timer, subjects = batch
        subjects.add(subject)
        woken = self._woken[subject] = self._loop.create_future()
        try:
            await woken
        finally:
            del self._woken[subject]
            subjects.remove(subject)
            if not subjects and self._batches.get(end) is batch:
                timer.cancel()
                del self._batches[end]

    def _wake_batch(self, end: float) -> None:
        for subject in self._batches.pop(end)[1]:
            self.wake(subject)

    def wake(self, subject: object) -> None:
        """End the sleep on a subject, if there is one. None ends all."""
        for woken in self._woken.values() if subject is None else [self._woken.get(subject)]:
            if woken is not None and not woken.done():
                woken.set_result(None)
