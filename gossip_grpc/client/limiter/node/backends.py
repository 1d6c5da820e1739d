"""The backends for a daemon and for an embedded node. They differ only in how a hit can avoid a call."""

import os
import time
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from functools import partial

from gossip_grpc.client.limiter.backend import BackendOptions, LimiterBackend, LimiterClosedError
from gossip_grpc.client.limiter.node.calls import NodeAnswer, NodeCalls
from gossip_grpc.client.limiter.node.reporter import Reporter
from gossip_grpc.common import parsing
from gossip_grpc.common.rate_limit import BusyDetector, RateLimit, RateLimitDecision
from gossip_grpc.errors import ConfigError, GossipError
from gossip_grpc.process.runtime.process import EXIT_TIMEOUT, ProcessLocal

MIN_CALLS_BEFORE_BATCHING = 1_000
"""The default of GOSSIP_BATCH_AFTER. A short job never takes an allowance, so it loses no hit, however it ends."""


class _NodeBackend(LimiterBackend):
    """Calls the node for every hit that `try_hit` declines. A forked child leaves the unreported hits to its parent."""

    def __init__(self, calls: NodeCalls, options: BackendOptions, *, is_daemon: bool) -> None:
        self._calls, self._prefix, self._outage = calls, options.prefix, options.outage
        self._reporters = ProcessLocal(partial(Reporter, calls, options, is_daemon=is_daemon))
        self._last_reporter = self._reporters.get()  # spares `try_hit` a system call
        self._batch_after = _read_batch_after()
        self._load = BusyDetector()
        self._is_closed = False

    # Hits

    def hit(self, key: str, suffix: str | None, rule: RateLimit, amount: int) -> RateLimitDecision:
        if (decision := self.try_hit(key, suffix, rule, amount)) is not None:
            return decision
        resets, sent_at = self._prepare_call().ledger.resets, time.monotonic()
        answer = self._calls.hit(key, rule, amount)
        return self._record_answer(answer, key, suffix, rule, amount, resets, sent_at)

    async def hit_async(self, key: str, suffix: str | None, rule: RateLimit, amount: int) -> RateLimitDecision:
        resets, sent_at = self._prepare_call().ledger.resets, time.monotonic()
        answer = await self._calls.hit_async(key, rule, amount)
        return self._record_answer(answer, key, suffix, rule, amount, resets, sent_at)

    def _prepare_call(self) -> Reporter:
        if self._is_closed:
            raise LimiterClosedError("the limiter is closed; create a new one")
        self._last_reporter = self._reporters.get()
        return self._last_reporter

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
        """Remember the key's total, and ask for an allowance if the process is busy."""
        decision, unix = answer
        reporter, now = self._last_reporter, time.monotonic()
        self._outage.on_success()
        reporter.adopt_node_time(unix, sent_at)
        unix = unix or reporter.node_time()
        with reporter.lock:
            ledger = reporter.ledger
            reporter.calls += 1
            is_busy = (
                suffix is not None
                and (self._load.record_call(now) or ledger.has_allowance)
                and now >= reporter.unsupported_until
                and resets == ledger.resets
                and reporter.calls > self._batch_after
            )
            decision = ledger.record_decision(key, suffix or "", rule, amount, decision, now, unix, is_busy=is_busy)
            if is_busy:
                reporter.schedule_report()
        return decision

    # Reads and resets

    def read_totals(self, key: str, suffix: str | None, rule: RateLimit) -> tuple[int, int]:
        if (totals := self.try_read_totals(key, suffix, rule)) is not None:
            return totals
        current = self._calls.read_total(key, rule.length, ago=0)
        return current, self._calls.read_total(key, rule.length, ago=1) if rule.sliding else 0

    def try_read_totals(self, key: str, suffix: str | None, rule: RateLimit) -> tuple[int, int] | None:
        reporter = self._reporters.get()
        with reporter.lock:
            unix = reporter.node_time()
            if reporter.ledger.is_counting(key, suffix or "", rule, time.monotonic(), unix):
                return reporter.ledger.estimate_totals(key, suffix or "", rule, unix)
        return None

    def list_lengths(self) -> list[int]:
        return self._calls.list_lengths()

    def reset(self, key: str, lengths: Iterable[int]) -> None:
        try:
            self._reporters.get().flush()
            for length in lengths:
                self._calls.reset(key, length)
        finally:
            self._forget_key(key)

    def reset_all(self, lengths: Iterable[int]) -> int:
        self._reporters.get().flush()
        self._wait_for_limiters()  # for their hits
        count = 0
        for length in lengths:
            keys = self._calls.list_keys(length, ago=0) | self._calls.list_keys(length, ago=1)
            for key in keys:
                self._calls.reset(key, length, skip_reports=True)
            count += len(keys)
        self._wait_for_limiters()  # so that none repeats a rejection
        self._forget_key(None)
        return count

    def _wait_for_limiters(self) -> None:
        """Any reset below the prefix makes the node exchange reports with the busy limiters of all processes."""
        self._calls.reset(self._prefix, 1_000)

    def _forget_key(self, key: str | None) -> None:
        with self.local_lock:
            self._reporters.get().ledger.forget_key(key)

    # Local counts

    @property
    def local_lock(self) -> AbstractContextManager[object]:
        return self._reporters.get().lock

    def estimate_totals(self, key: str, suffix: str | None, rule: RateLimit, unix: int) -> tuple[int, int]:
        return self._reporters.get().ledger.estimate_totals(key, suffix or "", rule, unix)

    def defer_hits(self, key: str, suffix: str | None, rule: RateLimit, amount: int, unix: int, total: int) -> None:
        reporter = self._reporters.get()
        reporter.ledger.defer_hits(key, suffix or "", rule, amount, time.monotonic(), unix)
        reporter.schedule_report()

    def is_valid_key(self, key: str) -> bool:
        return self._reporters.get().ledger.is_valid_key(key)

    # Status

    @property
    def clock_offset(self) -> float:
        return self._reporters.get().clock_offset

    def is_healthy(self) -> bool:
        try:
            return self._calls.is_ready()
        except GossipError:
            return False

    def close(self) -> None:
        self._is_closed = True
        if (reporter := self._reporters.peek()) is not None:
            reporter.finish(EXIT_TIMEOUT)
        self._calls.close()


class DaemonBackend(_NodeBackend):
    """A busy process admits hits within an allowance from its daemon, and reports them in batches."""

    def __init__(self, calls: NodeCalls, options: BackendOptions) -> None:
        super().__init__(calls, options, is_daemon=True)

    def try_hit(self, key: str, suffix: str | None, rule: RateLimit, amount: int) -> RateLimitDecision | None:
        reporter = self._last_reporter
        if suffix is None or reporter.process.is_ancestor:
            return None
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


class EmbeddedBackend(_NodeBackend):
    """A busy process counts in the hit buffer of its own node, which needs no allowance."""

    def __init__(
        self,
        calls: NodeCalls,
        options: BackendOptions,
        try_buffer: Callable[[str, RateLimit, int], RateLimitDecision | None],
        describe_stop: Callable[[], str | None],
    ) -> None:
        super().__init__(calls, options, is_daemon=False)
        self._try_buffer, self._describe_stop = try_buffer, describe_stop

    def try_hit(self, key: str, suffix: str | None, rule: RateLimit, amount: int) -> RateLimitDecision | None:
        return self._try_buffer(key, rule, amount)

    def describe_problem(self) -> str | None:
        return self._describe_stop()


def _read_batch_after() -> int:
    """Return the number of calls that a limiter makes in each process before it may batch hits."""
    given = parsing.unquote(os.environ.get("GOSSIP_BATCH_AFTER", "")).strip()
    if given and not given.isdecimal():
        raise ConfigError(
            f"the environment variable GOSSIP_BATCH_AFTER must be a number of calls, such as 0, not {given!r}"
        )
    return int(given or MIN_CALLS_BEFORE_BATCHING)
