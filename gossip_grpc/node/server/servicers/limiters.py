"""Serves the calls of limiters, and makes rate-limited requests wait for their reports (allowances.py)."""

import asyncio
import contextlib
import random
import secrets
from collections.abc import AsyncIterator
from functools import partial
from typing import Any

from gossip_grpc.common.rate_limit import (
    LEASE_GRACE,
    LEASE_PERIOD,
    MAX_REPORTED_HITS,
    MAX_REPORTED_KEYS,
    MAX_REPORTS,
    MAX_WINDOW,
    RateLimit,
)
from gossip_grpc.core.model.limits import MAX_REQUEST_ID_BYTES
from gossip_grpc.errors import LocalError
from gossip_grpc.gen.gossip.v1 import counter_pb2 as pb
from gossip_grpc.node.server.allowances import Allowances, Grant, PoolId
from gossip_grpc.node.server.running_node import RunningNode
from gossip_grpc.node.wire.common import clamp_int64


class LimiterCalls:
    """The part of CounterService that deals with allowances."""

    def __init__(self, node: RunningNode) -> None:
        self._node = node
        self._store = node.engine.store
        self.allowances = Allowances(self._store, random.SystemRandom())
        node.memory.add_part("limiters", lambda: self.allowances.memory_bytes)
        self._reported = asyncio.Event()
        self._first_reset_version = secrets.randbits(52)  # so that a failover counts as a reset

    def recall_deadline(self, context: Any) -> float:
        """When a call stops waiting for reports. A hung limiter must not make it miss its own deadline."""
        left: float = (context and context.time_remaining()) or float("inf")
        return self._node.driver.now() + min(LEASE_PERIOD + LEASE_GRACE, left / 2)

    async def wait_for_reports(self, key: str, rule: RateLimit, amount: int, deadline: float) -> None:
        """Wait until no unreported hit can change the outcome of a request. Decide without another await."""
        while self.allowances.is_active:
            now = self._node.driver.now()
            if now >= deadline or not self.allowances.recall_if_needed(key, rule, amount, now):
                return
            await self._wait_for_any_report(deadline - now)

    async def collect_reports(self, key: str, deadline: float) -> None:
        """Wait until the limiters of a key have reported their hits so far, and have learnt of earlier resets."""
        # Two reports, because the next one may already be on its way.
        wanted = {lease: lease.sequence + 2 for lease in self.allowances.list_busy_leases(key)}
        while (now := self._node.driver.now()) < deadline:
            late = [one for one, last in wanted.items() if one.is_busy and one.sequence < last and now < one.expires_at]
            if not late:
                return
            for lease in late:
                if lease.wake is not None:
                    lease.wake()
            await self._wait_for_any_report(deadline - now)

    async def _wait_for_any_report(self, seconds: float) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(min(seconds, LEASE_GRACE)):
                await self._reported.wait()

    def handle_report(
        self, request: pb.CounterServiceReportHitsRequest, context: Any = None
    ) -> pb.CounterServiceReportHitsResponse:
        self._check_request(request)
        reports = dict(
            self._decode_report(request.prefix, one, f"reports[{at}]") for at, one in enumerate(request.reports)
        )
        if len(reports) < len(request.reports):
            raise LocalError("reports has the same limit and window twice; combine them", field="reports")
        response = self._node.apply_write(partial(self._apply_report, request, reports), context)
        self._reported.set()
        self._reported.clear()
        return response

    async def watch_recalls(
        self, request: pb.CounterServiceWatchRecallsRequest
    ) -> AsyncIterator[pb.CounterServiceWatchRecallsResponse]:
        lease, is_needed = self.allowances.find_lease(request.prefix, request.limiter_id), asyncio.Event()
        if lease is None:
            return
        lease.wake = is_needed.set
        while lease.wake == is_needed.set and lease.pools and self._node.driver.now() < lease.expires_at:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LEASE_GRACE):
                    await is_needed.wait()
            if self._node.engine.leaving:
                return
            if is_needed.is_set():
                is_needed.clear()
                yield pb.CounterServiceWatchRecallsResponse(report_now=True)

    def _check_request(self, request: pb.CounterServiceReportHitsRequest) -> None:
        self._node.limits.check_prefix(request.prefix, held=False)
        _check_range("limiter_id", len(request.limiter_id.encode()), 1, MAX_REQUEST_ID_BYTES, " bytes")
        _check_range("sequence", request.sequence, 1, 2**64 - 1)
        _check_range("reports", len(request.reports), 0, MAX_REPORTS, " reports")
        _check_range("reports", sum(len(report.keys) for report in request.reports), 0, MAX_REPORTED_KEYS, " keys")

    def _decode_report(self, prefix: str, report: pb.HitReport, path: str) -> tuple[PoolId, dict[str, int]]:
        limits, keys, hits, suffix = self._node.limits, report.keys[:], report.hits[:], report.suffix
        _check_range(f"{path}.limit", report.limit, 0, 2**63 - 1)
        _check_range(f"{path}.window_milliseconds", report.window_milliseconds, 1, MAX_WINDOW)
        limits.check_prefix(suffix, f"{path}.suffix", held=False)
        amounts = dict(zip(keys, hits, strict=False))
        if not len(amounts) == len(keys) == len(hits):
            raise LocalError(f"{path}.keys must be distinct, and as many as hits", field=f"{path}.keys")
        if keys:
            for amount in (min(hits), max(hits)):
                _check_range(f"{path}.hits", amount, 1, MAX_REPORTED_HITS)
            # All keys have the prefix if the first and the last in order have it. An empty or reserved key is first.
            first, longest = min(keys), max(keys, key=len if "".join(keys).isascii() else lambda key: len(key.encode()))
            if not (first.startswith(prefix) and max(keys).startswith(prefix)):
                raise LocalError(f"{path}.keys must all begin with the prefix", field=f"{path}.keys")
            for key in (first, longest):
                limits.check_key(key, f"{path}.keys")
        rule = RateLimit(report.limit, report.window_milliseconds, report.sliding)
        return PoolId(prefix, suffix, rule, report.window_number), amounts

    def _apply_report(
        self, request: pb.CounterServiceReportHitsRequest, reports: dict[PoolId, dict[str, int]], now: float
    ) -> pb.CounterServiceReportHitsResponse:
        engine, windows = self._node.engine, self._store.windows
        engine.writes.check_windows_writable()
        engine.hits.close(now)  # the buffer does not know about allowances
        lease = self.allowances.open_lease(request.prefix, request.limiter_id, now)
        if lease is None or request.sequence > lease.sequence:
            for name, amounts in reports.items():
                self._count_hits(name, amounts, now)
        grants = {}
        if lease is not None and request.sequence >= lease.sequence:
            pairs = zip(reports, request.reports, strict=True)
            cursors = {name: report.cursor for name, report in pairs if report.wants_allowance}
            grants = self.allowances.renew_lease(
                lease, request.sequence, cursors, max(engine.sync_state.reachable, 1), now
            )
        response = pb.CounterServiceReportHitsResponse(
            lease_milliseconds=int(1000 * LEASE_PERIOD),
            unix_milliseconds=self._store.unix_milliseconds(now),
            reset_version=self._first_reset_version + windows.reset_version,
            longest_key_bytes=self._node.limits.max_key_bytes,
        )
        for name, amounts in reports.items():
            grant = grants.get(name, Grant())
            response.allowances.add(
                hits=grant.hits if engine.writes.free_records > 0 else 0,  # so that a new key gets an error
                recalled_keys=grant.recalled_keys,
                cursor=grant.cursor,
                totals=self._read_totals(name, amounts, ago=0, default=-1),
                previous_totals=self._read_totals(name, amounts, ago=1, default=0) if name.rule.sliding else (),
            )
        return response

    def _count_hits(self, name: PoolId, amounts: dict[str, int], now: float) -> None:
        writes, rule = self._node.engine.writes, name.rule
        if not amounts or abs(self._store.unix_milliseconds(now) // rule.length - name.number) > 1:
            return
        if len(amounts) > writes.free_records:
            known = self._store.windows.table(rule.length, name.number).totals
            discarded = set([key for key in amounts if key not in known][max(writes.free_records, 0) :])
            amounts = {key: amount for key, amount in amounts.items() if key not in discarded}
        writes.add_accepted((rule.length, name.number, (rule.length if rule.sliding else 0)), amounts, now)

    def _read_totals(self, name: PoolId, keys: dict[str, int], *, ago: int, default: int) -> list[int]:
        get = self._store.windows.table(name.rule.length, name.number - ago).totals.get
        totals = [get(key, default) for key in keys]
        return totals if max(map(abs, totals), default=0) < 2**63 else list(map(clamp_int64, totals))


def _check_range(field: str, number: int, least: int, most: int, unit: str = "") -> None:
    if not least <= number <= most:
        raise LocalError(f"{field} {'has' if unit else 'is'} {number}{unit}; give {least} to {most}", field=field)
