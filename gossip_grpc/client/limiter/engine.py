"""Passes a limiter's calls to its backend, and applies the outage policy to those that fail.

`Limiter` and the storages for `limits` share this class. The arguments are described in backend.py.
"""

import time
from typing import Literal, get_args

from gossip_grpc.client.limiter.backend import BackendOptions, BackendSource, LimiterClosedError, NestedCallError
from gossip_grpc.client.limiter.outage import OutageState
from gossip_grpc.common.arguments import invalid_argument
from gossip_grpc.common.rate_limit import RateLimit, RateLimitDecision, check_rate_limit
from gossip_grpc.errors import GossipError, InvalidArgumentError, PermissionDeniedError

OutagePolicy = Literal["local", "allow", "reject", "raise"]

OUTAGE_RETRY_AFTER = 1_000
"""The `reset_after` of a request that is rejected because of an outage, in milliseconds."""


def check_outage_policy(given: object) -> None:
    """Raise `InvalidArgumentError` unless `given` names a policy."""
    if given not in get_args(OutagePolicy):
        raise invalid_argument("on_outage", f"must be local, allow, reject or raise, not {given!r}")


class LimiterEngine:
    """A backend with an outage policy."""

    def __init__(self, source: BackendSource, prefix: str, on_outage: str, timeout: float) -> None:
        check_outage_policy(on_outage)
        self._policy = on_outage
        self._outage = OutageState()
        self.backend = source.open_backend(BackendOptions(prefix, timeout, on_outage != "raise", self._outage))

    @property
    def problem(self) -> str | None:
        """Why hits are not being shared, as readable text."""
        return self.backend.describe_problem() or self._outage.problem

    def hit(self, key: str, suffix: str | None, rule: RateLimit, amount: int) -> RateLimitDecision:
        """Decide on a request, and count it."""
        try:
            return self.backend.hit(key, suffix, rule, amount)
        except GossipError as error:
            return self._apply_policy(error, key, suffix, rule, amount)

    async def hit_async(self, key: str, suffix: str | None, rule: RateLimit, amount: int) -> RateLimitDecision:
        """Like `hit`, without blocking the event loop."""
        backend = self.backend
        try:
            return backend.try_hit(key, suffix, rule, amount) or await backend.hit_async(key, suffix, rule, amount)
        except GossipError as error:
            return self._apply_policy(error, key, suffix, rule, amount)

    def read_totals(self, key: str, suffix: str | None, rule: RateLimit) -> tuple[int, int]:
        """Return the totals of the current and the previous window. In an outage they agree with the policy."""
        try:
            return self.backend.read_totals(key, suffix, rule)
        except GossipError as error:
            self.report_failure(error)
        if self._policy == "allow":
            return 0, 0
        if self._policy == "reject":
            return rule.limit, 0
        with self.backend.local_lock:
            return self.backend.estimate_totals(key, suffix, rule, self._read_clock())

    def report_failure(self, error: GossipError) -> None:
        """Record a failed call, and raise its error unless the outage policy handles it."""
        if isinstance(error, InvalidArgumentError | PermissionDeniedError | LimiterClosedError):
            raise error
        self._outage.on_failure(error)
        if self._policy == "raise":
            raise error

    def _apply_policy(
        self, error: GossipError, key: str, suffix: str | None, rule: RateLimit, amount: int
    ) -> RateLimitDecision:
        if isinstance(error, NestedCallError):
            return self._decide_locally(key, suffix, rule, amount)
        self.report_failure(error)
        if not self.backend.is_valid_key(key):  # it must not bypass the limit
            raise invalid_argument("key", "is empty, too long, or begins with U+0000") from error
        if self._policy == "allow":
            return RateLimitDecision(True, max(rule.limit - amount, 0), rule.length - self._read_clock() % rule.length)
        if self._policy == "reject":
            return RateLimitDecision(False, -1 if rule.counts_rejected else 0, OUTAGE_RETRY_AFTER)
        return self._decide_locally(key, suffix, rule, amount)

    def _decide_locally(self, key: str, suffix: str | None, rule: RateLimit, amount: int) -> RateLimitDecision:
        """Apply the limit to this process alone, from the last known totals."""
        unix = self._read_clock()
        time_left = rule.length - unix % rule.length
        with self.backend.local_lock:
            current, previous = self.backend.estimate_totals(key, suffix, rule, unix)
            decision = check_rate_limit(rule, amount, current=current, previous=previous, time_left=time_left)
            if decision.allowed or rule.counts_rejected:
                self.backend.defer_hits(key, suffix, rule, amount, unix, current)
        return decision

    def _read_clock(self) -> int:
        return int((time.time() + self.backend.clock_offset) * 1000)
