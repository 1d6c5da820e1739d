"""Tells from late timers whether a node is short of CPU, so that it can do less background work.

Lateness makes digests differ and calls time out. A node that answered with more rounds and retries would fall further
behind, and take its peers along. The driver measures the lateness; this module has no clock.

A node that is behind runs fewer timed rounds, retries and redials, batches its frames and membership records, extends
the timeouts of dials and probes, and puts off clock comparisons. A closed connection is still probed immediately.
"""

from collections import deque
from math import inf

MIN_LAG, LAG_SAMPLES = 0.02, 6
"""A node is *behind* if two of its last `LAG_SAMPLES` timers fired more than `MIN_LAG` seconds late."""

OVERLOAD_LAG = 0.1
"""A node is *overloaded* if it is behind by more seconds than this."""

RECOVERY_TIME = 10.0
"""Seconds for which a node counts as recently behind."""

WAITS_PER_CALL, MAX_CALL_DELAY = 24, 15.0
"""A call on a new connection waits for the CPU about 24 times. Timeouts grow by 24 lags, up to 15 seconds."""


class LoopLagDetector:
    """The recent lateness of one node's timers. A single stall, such as at startup, does not count.

    Attributes:
        seconds: by how much the node is behind; 0 if it is not.
    """

    def __init__(self) -> None:
        self.seconds = 0.0
        self._behind_at = -inf
        self._samples = deque([0.0], maxlen=LAG_SAMPLES)

    def record_lag(self, lateness: float, now: float) -> None:
        """Record that a timer fired `lateness` seconds late."""
        self._samples.append(lateness if lateness > MIN_LAG else 0.0)
        self.seconds = sorted(self._samples)[-2]
        if self.seconds:
            self._behind_at = now

    @property
    def call_delay(self) -> float:
        """Seconds that the lag adds to a call. A caller that gave up sooner would only ever repeat its work."""
        return min(WAITS_PER_CALL * self.seconds, MAX_CALL_DELAY)

    def was_recently_behind(self, now: float) -> bool:
        """Whether the node was behind within the last `RECOVERY_TIME`."""
        return now - self._behind_at < RECOVERY_TIME

    @property
    def is_overloaded(self) -> bool:
        """Whether the node is so far behind that even writes should be batched."""
        return self.seconds > OVERLOAD_LAG
