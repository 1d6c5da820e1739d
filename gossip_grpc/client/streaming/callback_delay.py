"""Estimates how far a mirror lags because of its callbacks, during which it receives nothing. No IO."""

MAX_DELAY = 2.0
"""Seconds of delay from which a mirror counts as stale."""

IDLE_WEIGHT = 20
"""How much delay a second without callbacks makes up for. A mirror with a backlog is hardly ever idle."""


class CallbackDelay:
    """Adds up the time of callbacks that follow each other closely. Any thread may read it."""

    def __init__(self) -> None:
        self._state = 0.0, 0.0, False  # a delay, its time, and whether a callback has been running since

    def set_running(self, now: float, *, is_running: bool) -> None:
        """Record that callbacks start or end."""
        self._state = min(self._compute_delay(now), 2 * MAX_DELAY), now, is_running

    def read_staleness(self, now: float) -> float:
        """Return the delay in seconds, or 0.0 if it is tolerable."""
        delay = self._compute_delay(now)
        return delay if delay > MAX_DELAY else 0.0

    def _compute_delay(self, now: float) -> float:
        delay, since, is_running = self._state
        return max(delay + (now - since) * (1 if is_running else -IDLE_WEIGHT), 0.0)
