"""Detects that the event loop has stalled, as in a long computation or a paused virtual machine.

A call's timeout starts when the node reads the call. So a call that has waited in a socket looks new, although its
client may have cancelled it, and written a newer value at another node. Its cancellation is further back in the input.

The node's samples of its loop lag are seconds apart, and would miss most stalls that outlast a short timeout.
"""

import asyncio
from math import inf

TICK_INTERVAL, MIN_STALL = 0.25, 0.5
"""Seconds between two ticks, and the seconds without a tick that count as a stall."""

CATCH_UP_PAUSE = 0.2
"""Seconds after a stall in which queued calls wait, so that the node reads their cancellations first."""


class StallDetector:
    """Notices the stalls between `start` and `stop`.

    Attributes:
        last_length: the most seconds that the stall of `find_last_end` can have lasted.
    """

    def __init__(self) -> None:
        self.last_length = 0.0
        self._last_end = -inf
        self._overdue_at = inf
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """A second start does nothing."""
        if self._timer is None:
            self._tick()

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._overdue_at = None, inf

    def find_last_end(self, now: float) -> float:
        """Return when the last stall ended, or minus infinity. Input may be read before the overdue tick has run."""
        if now > self._overdue_at:
            self.last_length = now - self._overdue_at + MIN_STALL
            self._last_end, self._overdue_at = now, now + MIN_STALL
        return self._last_end

    def _tick(self) -> None:
        loop = asyncio.get_running_loop()
        self.find_last_end(now := loop.time())
        self._overdue_at = now + MIN_STALL
        # unsupervised: it cannot fail
        self._timer = loop.call_later(TICK_INTERVAL, self._tick)
