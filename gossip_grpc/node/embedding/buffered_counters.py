"""The `counter` methods of embedded nodes, which try the node's hit buffer before making a call.

Only plainly valid arguments take this path. All others take the ordinary one, which raises the proper error.
"""

import asyncio
import sys
import time
from collections.abc import Callable
from functools import wraps
from itertools import count
from math import inf
from typing import Any

from gossip_grpc.client.arguments import check_timeout, encode_duration
from gossip_grpc.client.groups import AsyncCounters, Counters
from gossip_grpc.client.limiter.limiter import make_rule
from gossip_grpc.client.results import LimitResult
from gossip_grpc.common.rate_limit import RateLimit, RateLimitDecision
from gossip_grpc.core.model.limits import MAX_TTL
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.writing.hit_buffer import MAX_BUFFERED_TOTAL, HitBuffer
from gossip_grpc.errors import InvalidArgumentError
from gossip_grpc.process.config import Config
from gossip_grpc.process.runtime.process import Process, current_process

HITS_PER_YIELD = 200
"""A loop of buffered calls never suspends, so one in this many yields to the event loop."""

CONTENTION_PAUSE, MAX_CONTENTION_PAUSES = 0.0002, 10
"""Seconds for which a hit releases the GIL so that the node's thread can finish an input, and how often."""

MAX_OVERDUE = 0.02
"""Seconds by which a flush may be late. The next hit then takes the ordinary path, so that the node gets to run."""


class BufferedCalls:
    """Access to a node's hit buffer from any thread. Each method returns None to decline a call."""

    def __init__(self, config: Config) -> None:
        self._durabilities = ("memory",) if config.data_dir else ("memory", None)
        self._is_traced = config.tracing != "off"
        self._process: Process | None = None  # while the buffer is in use
        self.used_at = -inf  # on the monotonic clock
        self._hits: HitBuffer
        self._store: Store

    def attach(self, hits: HitBuffer, store: Store) -> None:
        """Use the buffer of a node that has started. The buffer relies on the GIL, and records no traces."""
        self._hits, self._store = hits, store
        if not self._is_traced and sys._is_gil_enabled():  # noqa: SLF001  public, despite its underscore
            self._process = current_process()

    def detach(self) -> None:
        """Decline all calls, because the node is stopping."""
        self._process = None

    def _node_time(self) -> int:
        """The node's clock in Unix milliseconds, or 0 if the buffer must not be used."""
        # `is_current` would be a tenth of a hit. After a fork without hooks, the flush is soon overdue.
        if (process := self._process) is None or process.is_ancestor:
            return 0
        if (now := time.monotonic()) > self._hits.deadline + MAX_OVERDUE:
            return 0
        self.used_at = now
        return int((now + self._store.leases.wall_offset) * 1000)

    def try_hit(self, key: str, rule: RateLimit, amount: int) -> RateLimitDecision | None:
        """Decide on a request whose arguments have the right types."""
        if not (unix := self._node_time()):
            return None
        keep = rule.length if rule.sliding else 0
        return self._hits.try_hit(key, rule, amount, keep, unix) or self._retry_hit(key, rule, amount, keep)

    def _retry_hit(self, key: str, rule: RateLimit, amount: int, keep: int) -> RateLimitDecision | None:
        """Try again after a race with the node's thread. The ordinary path would flush all keys early."""
        for _ in range(MAX_CONTENTION_PAUSES):
            if not self._hits.is_contended:
                break
            time.sleep(CONTENTION_PAUSE)
        unix = self._node_time()
        return self._hits.try_hit(key, rule, amount, keep, unix) if unix else None

    def limit(
        self, key: str, limit: int, window: object = 60, amount: int = 1, sliding: bool = False, **options: Any
    ) -> LimitResult | None:
        """Try `counter.limit`."""
        if not self._is_bufferable(key, amount, **options):
            return None
        decision = self.try_hit(key, make_rule(limit, window, sliding), amount)
        return None if decision is None else LimitResult(decision[0], decision[1], decision[2] / 1000)

    def add(
        self, key: str, amount: int = 1, *, window: object = None, keep: object = None, **options: Any
    ) -> int | None:
        """Try `counter.add`."""
        if not self._is_bufferable(key, amount, **options) or not (unix := self._node_time()):
            return None
        if window is None:
            return self._hits.try_add(key, amount) if keep is None else None
        rule = make_rule(MAX_BUFFERED_TOTAL, window, False)
        kept = rule.length if keep is None else encode_duration("keep", keep).ToMilliseconds()
        decision = self._hits.try_hit(key, rule, amount, kept, unix) if kept <= MAX_TTL else None
        return None if decision is None else rule.limit - decision.remaining

    def _is_bufferable(
        self,
        key: object,
        amount: object,
        *,
        request_id: object = None,
        durability: object = None,
        timeout: float | None = None,
    ) -> bool:
        if timeout is not None:
            check_timeout(timeout)
        return (
            type(key) is str and type(amount) is int and request_id in (None, "") and durability in self._durabilities
        )


def use_buffer(counters: Counters | AsyncCounters, calls: BufferedCalls) -> None:
    """Make `counters.limit` and `counters.add` try the buffer first."""
    wrap = _wrap_blocking if isinstance(counters, Counters) else _wrap_async
    vars(counters).update(limit=wrap(calls.limit, counters.limit), add=wrap(calls.add, counters.add))


def _wrap_blocking(buffered: Callable[..., Any], ordinary: Callable[..., Any]) -> Callable[..., Any]:
    def method(*args: Any, **kwargs: Any) -> Any:
        try:
            result = buffered(*args, **kwargs)
        except TypeError, InvalidArgumentError:
            result = None
        return ordinary(*args, **kwargs) if result is None else result

    return wraps(ordinary, updated=())(method)


def _wrap_async(buffered: Callable[..., Any], ordinary: Callable[..., Any]) -> Callable[..., Any]:
    calls = count(1)

    async def method(*args: Any, **kwargs: Any) -> Any:
        if not next(calls) % HITS_PER_YIELD:
            await asyncio.sleep(0)
        try:
            result = buffered(*args, **kwargs)
        except TypeError, InvalidArgumentError:
            result = None
        return await ordinary(*args, **kwargs) if result is None else result

    return wraps(ordinary, updated=())(method)
