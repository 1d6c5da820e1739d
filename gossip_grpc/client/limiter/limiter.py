"""The public limiter, and the validation of hits, which no node may ever see."""

from datetime import timedelta
from functools import lru_cache
from typing import Self

from gossip_grpc.client.limiter.backend import BackendSource
from gossip_grpc.client.limiter.engine import LimiterEngine, OutagePolicy
from gossip_grpc.common import arguments as checked
from gossip_grpc.common.rate_limit import MAX_WINDOW, LimitResult, RateLimit


class Limiter:
    """A rate limiter that all processes share, from `counter.limiter()`. Create one for each process, and keep it.

    A busy limiter decides most hits by itself, and reports them to its node in batches. It is safe to use from several
    threads and event loops, and across a fork. The last hits are reported at `close`, or when the process exits.
    """

    def __init__(self, transport: BackendSource, prefix: str, on_outage: OutagePolicy, timeout: float) -> None:
        self._prefix = checked.check_text("prefix", prefix)
        self._engine = LimiterEngine(transport, prefix, on_outage, timeout)

    @property
    def problem(self) -> str | None:
        """Why the outage policy is being applied, as readable text. None while a node counts the hits."""
        return self._engine.problem

    def hit(
        self, key: str, limit: int, window: float | timedelta = 60, amount: int = 1, sliding: bool = False
    ) -> LimitResult:
        """Check a rate limit, and count `amount` hits if they are within it. The arguments are as in `counter.limit`.

        Far from the limit, `remaining` may omit the hits of other processes.

        Raises:
            InvalidArgumentError: an argument is invalid, such as a key that is too long.
            PermissionDeniedError: the token may not write the key.
        """
        key, rule = self._check_arguments(key, limit, window, amount, sliding)
        decision = self._engine.hit(key, "", rule, amount)
        return LimitResult(decision[0], decision[1], decision[2] / 1000)

    async def hit_async(
        self, key: str, limit: int, window: float | timedelta = 60, amount: int = 1, sliding: bool = False
    ) -> LimitResult:
        """Like `hit`, but never blocks the event loop."""
        key, rule = self._check_arguments(key, limit, window, amount, sliding)
        decision = await self._engine.hit_async(key, "", rule, amount)
        return LimitResult(decision[0], decision[1], decision[2] / 1000)

    def close(self) -> None:
        """Report the last hits, and close the limiter's connection. This blocks for up to one timeout."""
        self._engine.backend.close()

    def _check_arguments(
        self, key: str, limit: int, window: object, amount: int, sliding: bool
    ) -> tuple[str, RateLimit]:
        if checked.check_integer("amount", amount, 64) < 0:
            raise checked.invalid_argument("amount", f"is {amount}; it must not be negative")
        try:
            rule = make_rule(limit, window, sliding)
        except TypeError:  # an argument cannot be hashed
            rule = make_rule.__wrapped__(limit, window, sliding)
        return self._prefix + checked.check_text("key", key), rule

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


@lru_cache(1024, typed=True)
def make_rule(limit: int, window: object, sliding: bool) -> RateLimit:
    """Validate a limit as a node would."""
    length = checked.to_milliseconds("window", window)
    if not 0 < length <= MAX_WINDOW:
        raise checked.invalid_argument("window", f"is {length / 1000:.12g} s; give 0.001 to {MAX_WINDOW // 1000} s")
    if checked.check_integer("limit", limit, 64) < 0:
        raise checked.invalid_argument("limit", f"is {limit}; it must not be negative")
    return RateLimit(limit, length, checked.check_flag("sliding", sliding))
