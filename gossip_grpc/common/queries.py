"""The limits of queries, and the clock arithmetic by which nodes and responders enforce their deadlines."""

from math import inf

MAX_PAYLOAD_BYTES = 64 << 10
"""The size limit of a query's payload, and of each answer."""

MAX_ERROR_LENGTH = 1_000
"""Characters after which a handler's error is truncated."""

MAX_RUNNING_HANDLERS = 32
"""The most queries that one responder handles concurrently."""

DEFAULT_QUERY_TIMEOUT, MAX_QUERY_TIMEOUT = 5.0, 3_600.0
"""Seconds that members have to answer."""

MAX_CLOCK_DRIFT = 1e-4
"""The assumed bound on the difference between the rates of two monotonic clocks."""


class RemoteClock:
    """A lower bound on another process's monotonic clock, from the readings that it has sent.

    A message can wait in a socket for any time, during a partition or while its receiver is paused, so a relative
    timeout cannot enforce a deadline. Wall clocks could, but only while they agree.
    """

    __slots__ = ("_reading", "_received_at")

    def __init__(self) -> None:
        self._reading, self._received_at = -inf, 0.0

    def record_reading(self, reading: float, now: float) -> None:
        """Record a reading that has arrived at the local time `now`. The least delayed one gives the best bound."""
        if reading > self.to_remote(now):
            self._reading, self._received_at = reading, now

    def to_remote(self, local: float) -> float:
        """Return a time that the remote clock has reached by a local time."""
        return self._reading + (local - self._received_at) * (1 - MAX_CLOCK_DRIFT)
