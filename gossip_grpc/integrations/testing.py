"""Fresh rate limits, or none, for the tests of a Django or ASGI application. Neither needs a node."""

import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from gossip_grpc.client import LimitResult
from gossip_grpc.common.rate_limit import RateLimit, check_rate_limit
from gossip_grpc.integrations.http_limits import RequestCounter, RequestRate

__all__ = ["fresh_limits", "no_limits"]


@contextmanager
def fresh_limits() -> Iterator[None]:
    """Count the requests of this process from zero, in memory, for the duration of a `with` block.

    A limit's first window begins at its first request, so that a test does not depend on the time of day.
    """
    with RequestCounter.substitute(_MemoryCounts().count_hit):
        yield


@contextmanager
def no_limits() -> Iterator[None]:
    """Allow every request of this process, for the duration of a `with` block."""
    with RequestCounter.substitute(lambda rate, *_: LimitResult(True, rate.limit, rate.window)):
        yield


class _MemoryCounts:
    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._windows: dict[tuple[str, int], tuple[float, Counter[int]]] = {}  # the first hit's time, and the totals

    def count_hit(self, rate: RequestRate, key: str, sliding: bool, now: float | None) -> LimitResult:
        rule = RateLimit(rate.limit, round(rate.window * 1000), sliding)
        with self._lock:
            now = time.time() if now is None else now
            start, totals = self._windows.setdefault((key, rule.length), (now, Counter()))
            number, elapsed = divmod(round(max(now - start, 0) * 1000), rule.length)
            allowed, remaining, wait = check_rate_limit(
                rule, 1, current=totals[number], previous=totals[number - 1], time_left=rule.length - elapsed
            )
            totals[number] += allowed
        return LimitResult(allowed, remaining, wait / 1000)
