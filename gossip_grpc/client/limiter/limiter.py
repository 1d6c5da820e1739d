"""`Limiter`, and the engine behind it that the storages for `limits` share."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Sequence
from dataclasses import replace
from datetime import timedelta
from functools import lru_cache
from typing import Any, Literal, Self, TypeAlias, get_args

from gossip_grpc.client import arguments as checked
from gossip_grpc.client.calls import ClientCall
from gossip_grpc.client.limiter.calls import LimiterTransport, NodeAnswer, hit_call
from gossip_grpc.client.limiter.reporter import Reporter
from gossip_grpc.client.results import LimitResult
from gossip_grpc.client.transport import environment, forks
from gossip_grpc.common.rate_limit import (
    MAX_WINDOW,
    BusyDetector,
    RateLimit,
    RateLimitDecision,
    decide_without_counting,
)
from gossip_grpc.errors import DeadlineError, GossipError, InvalidArgumentError, PermissionDeniedError, UnavailableError
from gossip_grpc.runtime.process import EXIT_TIMEOUT

OutagePolicy: TypeAlias = Literal["local", "allow", "reject", "raise"]

RESTART_POLL_INTERVAL = 0.05
"""Seconds between the attempts of a call that waits for a node to restart."""

MIN_CALLS_BEFORE_BATCHING = 1_000
"""The default of GOSSIP_BATCH_AFTER. A short job never takes an allowance, so it loses no hit, however it ends."""


class LimiterEngine:
    """Decides on hits: locally if possible, otherwise by a call, and by the outage policy if that call fails.

    Keys include the prefix and the suffix, and must be valid text. With a suffix of None, the node decides on every
    hit.
    """

    def __init__(self, transport: LimiterTransport, prefix: str, on_outage: str, timeout: float) -> None:
        if on_outage not in get_args(OutagePolicy):
            raise checked.invalid_argument("on_outage", f"must be local, allow, reject or raise, not {on_outage!r}")
        self.transport = transport
        self.timeout = timeout
        self.reporter = Reporter(transport, prefix, timeout)
        self.policy = on_outage
        self._batch_after = environment.read_batch_after(MIN_CALLS_BEFORE_BATCHING)
        self._load = BusyDetector()
        self._has_reached_node = False
        forks.track(self)

    def try_hit(self, key: str, suffix: str | None, rule: RateLimit, amount: int) -> RateLimitDecision | None:
        """Decide without IO. None if the node must decide."""
        if (embedded := self.transport.try_hit) is not None:
            return embedded(key, rule, amount)
        if suffix is None:
            return None
        reporter = self.reporter
        with reporter.lock:
            if reporter.is_deciding:  # a signal handler has interrupted a hit, which would overwrite this one
                return None
            try:
                reporter.is_deciding = True
                decision = reporter.ledger.try_hit(key, suffix, rule, amount, time.monotonic(), reporter.node_time())
            finally:
                reporter.is_deciding = False
            if reporter.ledger.is_report_due:
                reporter.schedule_report()
        return decision

    def ask_node(self, key: str, suffix: str | None, rule: RateLimit, amount: int) -> RateLimitDecision:
        """Decide by a blocking call."""
        resets, sent_at = self._check_process().ledger.resets, time.monotonic()
        try:
            answer = self.run(hit_call(key, rule, amount, self.timeout))
        except GossipError as error:
            return self._apply_policy(error, key, suffix or "", rule, amount)
        return self._record_answer(answer, key, suffix, rule, amount, resets, sent_at)

    async def ask_node_async(self, key: str, suffix: str | None, rule: RateLimit, amount: int) -> RateLimitDecision:
        """Decide by a call that does not block the event loop."""
        if self.transport.run_async is None:
            return await asyncio.to_thread(self.ask_node, key, suffix, rule, amount)
        resets, sent_at = self._check_process().ledger.resets, time.monotonic()
        try:
            answer = await self.transport.run_async(hit_call(key, rule, amount, self.timeout))
        except GossipError as error:
            return self._apply_policy(error, key, suffix or "", rule, amount)
        return self._record_answer(answer, key, suffix, rule, amount, resets, sent_at)

    def run(self, call: ClientCall[Any]) -> Any:
        """Execute a call. Without a fallback, the first calls of an outage wait in case a node restarts."""
        deadline = time.monotonic() + self.timeout - RESTART_POLL_INTERVAL
        while True:
            try:
                result = self.transport.run(call)
            except GossipError as error:
                if not isinstance(error, UnavailableError | DeadlineError):
                    raise
                if self.policy != "raise" or not self._has_reached_node or time.monotonic() >= deadline:
                    self._has_reached_node = False
                    raise
                call = replace(call, timeout=max(deadline - time.monotonic(), RESTART_POLL_INTERVAL))
                time.sleep(RESTART_POLL_INTERVAL)
            else:
                self._has_reached_node = True
                return result

    def report_failure(self, error: GossipError) -> None:
        """Record a failed call, and raise its error unless the outage policy handles it."""
        if isinstance(error, InvalidArgumentError | PermissionDeniedError):
            raise error
        self.reporter.on_failure(error)
        if self.policy == "raise":
            raise error

    def close(self) -> None:
        """Report the last hits, and close the connection."""
        reporter = self.reporter
        reporter.is_closed = True
        if reporter.process == os.getpid():
            reporter.finish(EXIT_TIMEOUT)
        if self.transport.close is not None:
            self.transport.close()

    def _record_answer(
        self,
        answer: NodeAnswer,
        key: str,
        suffix: str | None,
        rule: RateLimit,
        amount: int,
        resets: int,
        sent_at: float,
    ) -> RateLimitDecision:
        (decision, unix), reporter, now = answer, self.reporter, time.monotonic()
        reporter.on_success()
        reporter.adopt_node_time(unix, sent_at)
        unix = unix or reporter.node_time()
        if isinstance(decision, int):
            decision = RateLimitDecision(
                decision <= rule.limit, rule.limit - decision, rule.length - unix % rule.length
            )
        with reporter.lock:
            ledger = reporter.ledger
            is_busy = suffix is not None and (self._load.record_call(now) or ledger.has_allowance)
            is_busy = is_busy and now >= reporter.unsupported_until and resets == ledger.resets
            reporter.calls += 1
            is_busy = is_busy and reporter.calls > self._batch_after
            decision = ledger.record_decision(key, suffix or "", rule, amount, decision, now, unix, is_busy=is_busy)
            if is_busy:
                reporter.schedule_report()
        return decision

    def _apply_policy(
        self, error: GossipError, key: str, suffix: str, rule: RateLimit, amount: int
    ) -> RateLimitDecision:
        self.report_failure(error)
        reporter = self.reporter
        unix = reporter.node_time()
        if not reporter.ledger.is_valid_key(key):  # it must not bypass the limit
            raise checked.invalid_argument("key", "is empty, too long, or begins with U+0000") from error
        if self.policy != "local":
            return decide_without_counting(rule, amount, unix, allowed=self.policy == "allow")
        with reporter.lock:
            decision = reporter.ledger.hit_offline(key, suffix, rule, amount, time.monotonic(), unix)
            reporter.schedule_report()
        return decision

    def _check_process(self) -> Reporter:
        if self.reporter.process != os.getpid():  # some servers fork without Python's hooks
            self._reset_after_fork()
        if self.reporter.is_closed:
            raise GossipError("the limiter is closed; create a new one")
        return self.reporter

    def _blocking_channels(self) -> Sequence[Any]:
        return ()

    def _reset_after_fork(self) -> None:
        """Leave the allowances and the unreported hits to the parent."""
        parent, self.reporter = self.reporter, Reporter(self.transport, self.reporter.ledger.prefix, self.timeout)
        self.reporter.is_closed = parent.is_closed
        forks.keep_inherited(parent)


class Limiter:
    """A rate limiter that all processes share, from `counter.limiter()`. Create one for each process, and keep it.

    A busy limiter decides most hits by itself, and reports them to its node in batches. It is safe to use from several
    threads and event loops, and across a fork. The last hits are reported at `close`, or when the process exits.
    """

    def __init__(self, transport: LimiterTransport, prefix: str, on_outage: OutagePolicy, timeout: float) -> None:
        self._prefix = checked.check_text("prefix", prefix)
        self._engine = LimiterEngine(transport, prefix, on_outage, timeout)

    @property
    def problem(self) -> str | None:
        """Why the outage policy is being applied, as readable text. None while a node counts the hits."""
        describe_stop = self._engine.transport.problem
        return (describe_stop() if describe_stop else None) or self._engine.reporter.health.problem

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
        decision = self._engine.try_hit(key, "", rule, amount) or self._engine.ask_node(key, "", rule, amount)
        return LimitResult(decision[0], decision[1], decision[2] / 1000)

    async def hit_async(
        self, key: str, limit: int, window: float | timedelta = 60, amount: int = 1, sliding: bool = False
    ) -> LimitResult:
        """Like `hit`, but never blocks the event loop."""
        key, rule = self._check_arguments(key, limit, window, amount, sliding)
        engine = self._engine
        decision = engine.try_hit(key, "", rule, amount) or await engine.ask_node_async(key, "", rule, amount)
        return LimitResult(decision[0], decision[1], decision[2] / 1000)

    def close(self) -> None:
        """Report the last hits, and close the limiter's connection. This blocks for up to one timeout."""
        self._engine.close()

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
    """Validate a limit as a node would, since no node may see the request."""
    length = checked.encode_duration("window", window).ToMilliseconds()
    if not 0 < length <= MAX_WINDOW:
        raise checked.invalid_argument("window", f"is {length / 1000:.12g} s; give 0.001 to {MAX_WINDOW // 1000} s")
    if checked.check_integer("limit", limit, 64) < 0:
        raise checked.invalid_argument("limit", f"is {limit}; it must not be negative")
    return RateLimit(limit, length, checked.check_flag("sliding", sliding))
