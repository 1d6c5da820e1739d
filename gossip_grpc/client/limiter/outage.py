"""Remembers and logs why a limiter's backend fails."""

import logging
import time
from math import inf

from gossip_grpc.errors import GossipError, Reason

PROBLEM_RETENTION = 10.0
"""Seconds for which a full node or table stays a problem, because hits of known keys succeed all the while."""

# Not the client's logger, which is silent until logging is configured: an outage policy must not hide an outage.
limiter_log = logging.getLogger("gossip_grpc.limiter")


class OutageState:
    """The current outage of one limiter.

    Attributes:
        problem: the last failure as readable text; None while the backend works.
    """

    def __init__(self) -> None:
        self.clear()

    def clear(self) -> None:
        """Forget the outage, as a forked process does with its parent's."""
        self.problem: str | None = None
        self._logged_reasons: set[object] = set()
        self._full_until = -inf

    def on_failure(self, error: GossipError) -> None:
        """Record a failed call. Each reason is logged once in an outage."""
        self.problem = str(error) or repr(error)
        if error.reason == Reason.RECORD_LIMIT:
            self._full_until = time.monotonic() + PROBLEM_RETENTION
        if error.reason not in self._logged_reasons:
            self._logged_reasons.add(error.reason)
            limiter_log.warning("the shared rate limit has failed and is retrying: %s", self.problem)

    def on_success(self) -> None:
        """Record that the backend has counted a hit."""
        if self.problem is not None and time.monotonic() >= self._full_until:
            self.clear()
            limiter_log.info("the shared rate limit works again")
