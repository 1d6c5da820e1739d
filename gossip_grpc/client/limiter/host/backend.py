"""The backend that decides on hits with the table of this host."""

import socket
import time
from _thread import RLock
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, suppress
from functools import partial
from math import inf
from typing import NamedTuple

from gossip_grpc.client.limiter.backend import BackendOptions, LimiterBackend
from gossip_grpc.client.limiter.host import table
from gossip_grpc.client.limiter.host.database import TableLockedError
from gossip_grpc.client.limiter.host.holder import NODE_POLL_INTERVAL, get_holder
from gossip_grpc.client.limiter.host.table import MAX_TOTAL, NO_ROW, HitRow, RowId
from gossip_grpc.client.limiter.outage import limiter_log
from gossip_grpc.common.rate_limit import RateLimit, RateLimitDecision, check_rate_limit, is_near_limit
from gossip_grpc.errors import GossipError, ResourceExhaustedError
from gossip_grpc.process.config import Config
from gossip_grpc.process.runtime.process import ProcessLocal

MAX_BACKLOG_KEYS = 20_000
"""The keys that a process counts by itself during an outage: at most 16 MiB."""

BACKLOG_RETRY_INTERVAL = 0.2

NODE_WAIT_SHARE = 0.9
"""The part of its timeout for which a first call may wait for the node. The rest is for the table."""

_new_tuple = tuple.__new__  # twice as fast as the constructor of a named tuple


class HostTableSource(NamedTuple):
    """The host table whose node has these settings."""

    config: Config

    def open_backend(self, options: BackendOptions) -> HostBackend:
        table.check_sqlite_version()
        return HostBackend(self.config, options)


class _WorkerState:
    """The state of a backend that belongs to one process.

    Attributes:
        is_started: whether the first call has finished its wait for the node.
        lock_timeout: seconds to wait for the table: 0 once a call has timed out, until a hit succeeds.
        backlog: the hits that were admitted while the table failed.
    """

    def __init__(self, config: Config, options: BackendOptions) -> None:
        self.holder = get_holder(config)
        self.table = self.holder.table
        self.is_started = False
        self.lock_timeout = options.timeout
        self.backlog: dict[RowId, HitRow] = {}
        self.backlog_lock = RLock()
        options.outage.clear()

    def query[T](self, work: Callable[..., T], *arguments: object) -> T:
        try:
            return self.table.database.run(self.lock_timeout, work, *arguments)
        except TableLockedError:
            self.lock_timeout = 0
            raise

    def flush_backlog(self) -> None:
        try:
            while self.backlog:
                self.table.database.run(BACKLOG_RETRY_INTERVAL, self.table.add_backlog, self.backlog)
        except GossipError as error:
            limiter_log.warning("the hits of %d keys are lost: %s", len(self.backlog), error)


class HostBackend(LimiterBackend):
    """Starts at the first call of each process, and again at the first call after `close`."""

    def __init__(self, config: Config, options: BackendOptions) -> None:
        self._prefix, self._timeout, self._outage = options.prefix, options.timeout, options.outage
        self._workers = ProcessLocal(partial(_WorkerState, config, options))
        self._next_retry = self._next_eviction = self._alone_until = -inf

    def _start_worker(self) -> _WorkerState:
        worker = self._workers.get()
        if not worker.is_started:
            worker.holder.users[worker] = _WorkerState.flush_backlog
            worker.holder.start()
            try:
                worker.holder.wait_for_totals(NODE_WAIT_SHARE * self._timeout)
            except TableLockedError:
                worker.lock_timeout = 0
                raise
            finally:
                worker.is_started = True
        return worker

    # Hits

    def hit(self, key: str, suffix: str | None, rule: RateLimit, amount: int) -> RateLimitDecision:
        worker = self._workers.get()
        if not worker.is_started:
            self._start_worker()
        is_healthy = worker.lock_timeout > 0 and not worker.backlog and self._outage.problem is None
        try:
            if is_healthy and rule.counts_rejected and 0 < amount < MAX_TOTAL and table.HAS_UPSERT:
                return self._count_in_one_statement(worker, key, rule, amount)
            decision, port = worker.query(worker.table.decide, key, rule, amount, worker.backlog)
        except TableLockedError:
            worker.lock_timeout = 0
            raise
        except ResourceExhaustedError as error:
            return self._hit_full_table(worker, error, key, rule, amount)
        _wake_node(port)
        if not is_healthy:
            self._recover(worker)
        return decision

    def try_hit(self, key: str, suffix: str | None, rule: RateLimit, amount: int) -> RateLimitDecision | None:
        worker = self._workers.get()
        if not worker.is_started or worker.backlog or self._outage.problem:
            return None
        try:
            decision, port = worker.table.database.run(0, worker.table.decide, key, rule, amount, worker.backlog)
        except GossipError:
            return None
        _wake_node(port)
        return decision

    def _count_in_one_statement(
        self, worker: _WorkerState, key: str, rule: RateLimit, amount: int
    ) -> RateLimitDecision:
        """A rule that also counts rejected hits need not read before it writes, which is much cheaper."""
        limit, length = rule.limit, rule.length
        unix, hits = time.time_ns() // 1_000_000, worker.table
        number = unix // length
        total, unsent = hits.database.run(self._timeout, hits.add_hits, (length, number, key, amount, limit))
        remaining = limit - total - amount
        if is_near_limit(limit, remaining, amount, unsent + amount):
            self._send_now(worker, (length, number, key))
        return _new_tuple(RateLimitDecision, (remaining >= 0, remaining, length - unix % length))

    def _send_now(self, worker: _WorkerState, name: RowId) -> None:
        if (now := time.monotonic()) < self._alone_until:
            return
        try:
            port = worker.table.database.run(NODE_POLL_INTERVAL, worker.table.mark_urgent, name)
        except GossipError:
            return  # the hit is counted, and leaves with the next batch
        if port is None:
            self._alone_until = now + NODE_POLL_INTERVAL
        _wake_node(port)

    def _hit_full_table(
        self, worker: _WorkerState, error: GossipError, key: str, rule: RateLimit, amount: int
    ) -> RateLimitDecision:
        """Count a known key in the table's reserve, and keep rejecting an exhausted one. Otherwise raise `error`."""
        unix = time.time_ns() // 1_000_000
        current, previous = worker.query(table.read_totals, key, rule, unix)
        with suppress(GossipError):
            if current or worker.query(worker.table.drop_expired):
                decision, port = worker.query(worker.table.decide_in_reserve, key, rule, amount, worker.backlog)
                _wake_node(port)
                return decision
        time_left = rule.length - unix % rule.length
        decision = check_rate_limit(rule, amount, current=current, previous=previous, time_left=time_left)
        if decision.allowed:
            raise error
        return decision

    # Reads and resets

    def read_totals(self, key: str, suffix: str | None, rule: RateLimit) -> tuple[int, int]:
        worker = self._start_worker()
        unix = time.time_ns() // 1_000_000
        current, previous = worker.query(table.read_totals, key, rule, unix)
        deferred, deferred_before = _find_deferred(worker, key, rule, unix)
        return current + deferred.unsent, previous + deferred_before.unsent

    def list_lengths(self) -> set[int]:
        worker = self._start_worker()
        return {window[0] for window in worker.query(table.list_windows)} | {name[0] for name in list(worker.backlog)}

    def reset(self, key: str, lengths: Iterable[int]) -> None:
        self._clear_range(key, key)

    def reset_all(self, lengths: Iterable[int]) -> int:
        return self._clear_range(*table.span_prefix(self._prefix))

    def _clear_range(self, first: str, last: str) -> int:
        worker = self._start_worker()
        for name in list(worker.backlog):
            if first <= name[2] <= last:
                worker.backlog.pop(name, None)
        count = worker.query(worker.table.clear_keys, first, last)
        _wake_node(worker.query(table.read_report).port)
        return count

    # Local counts

    @property
    def local_lock(self) -> AbstractContextManager[object]:
        return self._workers.get().backlog_lock

    def estimate_totals(self, key: str, suffix: str | None, rule: RateLimit, unix: int) -> tuple[int, int]:
        worker = self._workers.get()
        current = previous = 0
        with suppress(GossipError):  # a table that is locked or full can still be read
            current, previous = worker.table.database.run(0, table.read_totals, key, rule, unix)
        deferred, deferred_before = _find_deferred(worker, key, rule, unix)
        return max(current + deferred.unsent, deferred.total), previous + deferred_before.unsent

    def defer_hits(self, key: str, suffix: str | None, rule: RateLimit, amount: int, unix: int, total: int) -> None:
        backlog, name = self._workers.get().backlog, (rule.length, unix // rule.length, key)
        if name in backlog or self._make_room(backlog, unix):
            backlog[name] = backlog.get(name, NO_ROW)._replace(total=total).add_hits(amount, rule.limit, rule.sliding)

    def _make_room(self, backlog: dict[RowId, HitRow], unix: int) -> bool:
        """Whether the backlog can take another key, after forgetting those that are not at their limit."""
        if len(backlog) >= MAX_BACKLOG_KEYS and (now := time.monotonic()) >= self._next_eviction:
            self._next_eviction = now + BACKLOG_RETRY_INTERVAL
            for name, row in backlog.copy().items():
                length, number, _ = name
                if row.total < row.quota or number + row.sliding < unix // length:
                    backlog.pop(name, None)
        return len(backlog) < MAX_BACKLOG_KEYS

    def _recover(self, worker: _WorkerState) -> None:
        """End an outage after a successful write, once its hits are in the table."""
        worker.lock_timeout, now = self._timeout, time.monotonic()
        if worker.backlog and now >= self._next_retry:
            try:
                worker.table.database.run(0, worker.table.add_backlog, worker.backlog)
            except GossipError:
                self._next_retry = now + BACKLOG_RETRY_INTERVAL
        if not worker.backlog:
            self._outage.on_success()

    # Status

    def describe_problem(self) -> str | None:
        worker = self._workers.get()
        if self._outage.problem or not worker.is_started:  # a failure of the table matters more than the node
            return None
        return worker.holder.describe_problem(worker.lock_timeout)

    def is_healthy(self) -> bool:
        """Whether the table accepts writes. Gives a starting node the timeout, even on a lone host."""
        try:
            worker = self._start_worker()
            worker.query(worker.table.decide, "", RateLimit(0, 1), 0, worker.backlog)
            worker.holder.wait_for_node(self._timeout)
        except GossipError as error:
            self._outage.on_failure(error)
            return False
        self._recover(worker)
        return True

    def close(self) -> None:
        """Hand the node over to another process, unless this one still uses it."""
        if (worker := self._workers.pop()) is not None:
            worker.flush_backlog()
            worker.holder.users.pop(worker, None)
            if not worker.holder.users:
                worker.holder.stop()


def _find_deferred(worker: _WorkerState, key: str, rule: RateLimit, unix: int) -> tuple[HitRow, HitRow]:
    """Return a key's backlog in the current and the previous window."""
    number, find = unix // rule.length, worker.backlog.get
    return find((rule.length, number, key), NO_ROW), find((rule.length, number - 1, key), NO_ROW)


def _wake_node(port: int | None) -> None:
    if port:
        with suppress(OSError, OverflowError), socket.socket(type=socket.SOCK_DGRAM) as sender:
            sender.sendto(b"\0", ("127.0.0.1", port))
