"""The circuit breaker behind `fail_fast`: rejects calls while no node responds. No IO: monitor.py runs the probes.

The breaker opens when a call has found no node, and closes when a health check finds one. Unlike the half-open state of
the classic pattern, a health check costs no request of the application its timeout.

A node whose disk hangs passes the health check, and only its writes time out. So if a write opens the breaker again,
reads are still sent, until one of them fails too.

Threads share the breaker without a lock, as they share the client. At worst, one more call is sent or rejected.
"""

import logging
import math
import time
from collections.abc import Callable

from gossip_grpc.client.logs import log_visibly
from gossip_grpc.common.backoff import Backoff
from gossip_grpc.errors import GossipError, UnavailableError

VERDICT_WAIT, VERDICT_POLL_INTERVAL = 0.02, 0.004
"""Seconds after opening during which calls wait for the first probe, and between their checks.

If only one node has failed, the probe finds another one within this time, and no further call fails.
"""

REOPEN_BACKOFF = Backoff(0.5, 8.0)
"""The delay of the first probe if the breaker opens again without a successful call in between."""

PROBE_OVERDUE_TIMEOUT = 15.0
"""Seconds without a probe after which one call is let through. Some servers do not run an application's threads."""


class CircuitBreaker:
    """The breaker of one client.

    Args:
        on_open: called after the breaker has opened.

    Attributes:
        problem: the error that has opened the breaker; None while it is closed.
        probe_at: when probing may begin.
        has_served: whether a node has served a call, and the breaker has not opened since.
    """

    def __init__(self, on_open: Callable[[], object], clock: Callable[[], float] = time.monotonic) -> None:
        self.problem: str | None = None
        self.probe_at = -math.inf
        self.has_served = False
        self._on_open = on_open
        self._clock = clock
        self._opened_at = self._trial_at = -math.inf
        self._openings = 0  # since the last successful call
        self._admits_reads = False

    def is_open(self, *, for_write: bool) -> bool:
        """Whether a call has to pass `admit_call`."""
        return self.problem is not None and (for_write or not self._admits_reads)

    def admit_call(self) -> float:
        """Return 0 if a call may be sent, or the seconds after which it should ask again.

        Raises:
            UnavailableError: the breaker is open.
        """
        if (problem := self.problem) is None:
            return 0.0
        now = self._clock()
        if now < self._opened_at + VERDICT_WAIT:
            return VERDICT_POLL_INTERVAL
        if now >= self._trial_at:
            self._trial_at = now + PROBE_OVERDUE_TIMEOUT
            return 0.0
        raise UnavailableError(
            f"the call was not sent, because no node has responded for {now - self._opened_at:.1f} s: {problem}"
        )

    def on_call_failed(self, error: GossipError, *, is_write: bool = False) -> None:
        """Open the breaker, because a call has found no node."""
        if self.problem is not None:
            self._admits_reads &= is_write
            return
        self._admits_reads = is_write and self._openings > 0
        now = self._opened_at = self._clock()
        # A node may pass its health checks although its calls time out.
        period = REOPEN_BACKOFF.delay(self._openings - 1) if self._openings else 0.0
        self._openings += 1
        self.has_served = False
        self.probe_at, self._trial_at = now + period, now + PROBE_OVERDUE_TIMEOUT
        self.problem = str(error)
        self._on_open()
        log_visibly(logging.WARNING, "calls fail immediately until a node responds: %s", error)

    def on_call_served(self) -> None:
        """Record that a node has responded to a call, even if with an error."""
        self.has_served = True
        if self._openings:
            self._openings = 0
            self.close()

    def on_probe_failed(self) -> None:
        """Record that the probes are running, so that no call has to be a trial."""
        self._trial_at = self._clock() + PROBE_OVERDUE_TIMEOUT
        self._admits_reads = False

    def close(self) -> None:
        """Let calls through again."""
        if self.problem is not None:
            self.problem = None
            log_visibly(logging.INFO, "a node responds again after %.1f s", self._clock() - self._opened_at)
