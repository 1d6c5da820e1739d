"""Holds back a client's calls after a rejection, even if the application retries immediately. No IO.

A rejection costs a node more CPU than a pipelined call. After QUEUE_LIMIT, all calls therefore wait for the node's
retry delay. While the node rejects the credentials, one call at a time is sent, and the others fail with its error.
They wait for that error, because a retry loop would otherwise spin.

Threads share the throttle without a lock: at worst, one more call is sent.
"""

import math
from collections.abc import Callable
from copy import copy
from dataclasses import replace

from gossip_grpc.client.transport.backoff import add_jitter
from gossip_grpc.client.transport.failures import Failure
from gossip_grpc.common.backoff import Backoff
from gossip_grpc.errors import Reason

FREE_REFUSALS = 3
"""Consecutive UNAUTHENTICATED errors before calls are held back."""

PROBE_BACKOFF = Backoff(0.05, 0.5)
"""The time between two calls that are sent nonetheless."""

VERDICT_POLL_INTERVAL = 0.25
"""Maximum seconds between a waiting call's checks whether another call has been answered."""


class Throttle:
    """The recent rejections of one client.

    Attributes:
        cause: the last rejection, while calls may have to wait.
        refusals: the consecutive calls that were rejected as UNAUTHENTICATED.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self.cause: Failure | None = None
        self.refusals = 0
        self._clock = clock
        self._paused_until = self._probe_at = -math.inf

    def on_failure(self, failure: Failure) -> None:
        """Record a failed attempt."""
        if failure.error.reason == Reason.UNAUTHENTICATED:
            self.cause = _detach(failure)
            self.refusals += 1
        elif failure.error.reason == Reason.QUEUE_LIMIT:
            self.cause, self.refusals = _detach(failure), 0
            if (now := self._clock()) >= self._paused_until:
                self._paused_until = now + add_jitter(1.5 * (failure.retry_after or 1.0), 1 / 3)
        elif failure.error.reason is not None:
            self.on_success()

    def on_success(self) -> None:
        """Record that the node has accepted the client's credentials."""
        self.refusals = 0
        if self.cause is not None and self._clock() >= self._paused_until:
            self.cause = None

    def take_turn(self, *, needs_probe: bool) -> float:
        """Return 0 if a call may be sent, or the seconds after which it should ask again.

        Args:
            needs_probe: False for a stream, which has its own backoff after UNAUTHENTICATED.
        """
        now = self._clock()
        if now < self._paused_until:
            return self._paused_until - now
        if not needs_probe or self.refusals < FREE_REFUSALS:
            return 0.0
        if now < self._probe_at:
            return min(self._probe_at - now, VERDICT_POLL_INTERVAL)
        self._probe_at = now + PROBE_BACKOFF.delay(self.refusals - FREE_REFUSALS)
        return 0.0


def _detach(failure: Failure) -> Failure:
    """Copy a failure, so that its error gets neither the traceback nor the message of the call that has failed."""
    return replace(failure, error=copy(failure.error))
