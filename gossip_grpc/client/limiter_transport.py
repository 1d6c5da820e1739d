"""Connects a limiter to a client or an embedded node. The package `gossip_grpc.client.limiter` decides on the hits."""

import asyncio
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, cast

from gossip_grpc.client.arguments import encode_duration
from gossip_grpc.client.calls import CancelToken, ClientCall, Stream
from gossip_grpc.client.limiter.backend import BackendOptions, LimiterBackend
from gossip_grpc.client.limiter.node.backends import DaemonBackend, EmbeddedBackend
from gossip_grpc.client.limiter.node.calls import NodeAnswer
from gossip_grpc.client.operations import cluster, counters
from gossip_grpc.client.runners import iter_pages
from gossip_grpc.common.rate_limit import RateLimit, RateLimitDecision
from gossip_grpc.errors import GossipError
from gossip_grpc.gen.gossip.v1 import common_pb2
from gossip_grpc.gen.gossip.v1 import counter_pb2 as pb
from gossip_grpc.process.runtime.fork_safety import has_green_threads
from gossip_grpc.process.runtime.process import ProcessLocal


@dataclass(frozen=True, slots=True)
class LimiterTransport:
    """How a limiter reaches its node.

    Attributes:
        run: executes a call in the current thread.
        run_async: executes a call in the current event loop. If None, `run` is used in another thread.
        stream: opens a stream to a daemon. None for an embedded node, which needs no allowances.
        try_hit: the fast path of an embedded node, which returns None to decline.
        close: closes the limiter's own connection.
        problem: says why an embedded node has stopped; returns None while it runs.
    """

    run: Callable[[ClientCall[Any]], Any]
    run_async: Callable[[ClientCall[Any]], Awaitable[Any]] | None = None
    stream: Callable[..., Iterator[Any]] | None = None
    try_hit: Callable[[str, RateLimit, int], RateLimitDecision | None] | None = None
    close: Callable[[], object] | None = None
    problem: Callable[[], str | None] | None = None

    def open_backend(self, options: BackendOptions) -> LimiterBackend:
        """Create the backend for this kind of node."""
        calls = _TransportCalls(self, options)
        if self.try_hit is None or self.problem is None:
            return DaemonBackend(calls, options)
        return EmbeddedBackend(calls, options, self.try_hit, self.problem)


class _TransportCalls:
    """Implements `NodeCalls`."""

    def __init__(self, transport: LimiterTransport, options: BackendOptions) -> None:
        self._transport = transport
        self._prefix, self._timeout = options.prefix, options.timeout
        self._waits_for_restart = not options.has_fallback
        self._recalls = ProcessLocal(CancelToken)

    def run[T](self, call: ClientCall[T], /) -> T:
        result: T = self._transport.run(replace(call, waits_for_restart=self._waits_for_restart))
        return result

    def hit(self, key: str, rule: RateLimit, amount: int) -> NodeAnswer:
        answer: NodeAnswer = self._transport.run(self._describe_hit(key, rule, amount))
        return answer

    async def hit_async(self, key: str, rule: RateLimit, amount: int) -> NodeAnswer:
        if self._transport.run_async is None:
            return await asyncio.to_thread(self.hit, key, rule, amount)
        answer: NodeAnswer = await self._transport.run_async(self._describe_hit(key, rule, amount))
        return answer

    def _describe_hit(self, key: str, rule: RateLimit, amount: int) -> ClientCall[NodeAnswer]:
        """The call has no request ID, whose receipt would take memory on every node.

        It is retried nonetheless, because a hit that counts twice does less harm than a failed request.
        """
        fields: dict[str, Any] = {
            "key": key,
            "limit": rule.limit,
            "window": encode_duration("window", rule.length / 1000),
            "amount": amount,
            "durability": common_pb2.DURABILITY_MEMORY,
        }
        options: dict[str, Any] = {
            "timeout": self._timeout,
            "idempotent": True,
            "waits_for_restart": self._waits_for_restart,
        }
        if rule.counts_rejected:
            addition = pb.CounterServiceAddWindowRequest(**fields, keep=encode_duration("keep", 0))
            return ClientCall(
                lambda stubs: stubs.counter.AddWindow, addition, partial(_read_total, rule), None, **options
            )
        request = pb.CounterServiceLimitRequest(**fields, sliding=rule.sliding, round_down=rule.round_down)
        return ClientCall(lambda stubs: stubs.counter.Limit, request, read_decision, None, **options)

    def report_hits(
        self, request: pb.CounterServiceReportHitsRequest, timeout: float
    ) -> pb.CounterServiceReportHitsResponse:
        call = ClientCall(
            lambda stubs: stubs.counter.ReportHits, request, lambda one: one, None, timeout, idempotent=True
        )
        response: pb.CounterServiceReportHitsResponse = self._transport.run(call)
        return response

    def add_hits(self, key: str, hits: int, length: int, keep: int, timeout: float) -> None:
        self._transport.run(
            counters.add_to_counter(
                key, hits, window=length / 1000, keep=keep / 1000, durability="memory", timeout=timeout
            )
        )

    def watch_recalls(self, limiter_id: str, on_recall: Callable[[], None]) -> None:
        open_stream, previous = self._transport.stream, self._recalls.peek()
        # A stream would block green threads. The node then waits for the regular reports.
        if open_stream is None or (previous is not None and not previous.is_set) or has_green_threads():
            return
        self.stop_recalls()
        ending = self._recalls.get()
        request = pb.CounterServiceWatchRecallsRequest(prefix=self._prefix, limiter_id=limiter_id)
        recalls = Stream(
            lambda stubs: stubs.counter.WatchRecalls, request, lambda one: one.report_now, is_reopened=True
        )

        def read_recalls() -> None:
            with suppress(GossipError):  # the reports notice an outage
                for _ in open_stream(recalls, ending=ending):
                    on_recall()
            ending.cancel()

        with suppress(RuntimeError):  # the interpreter is exiting
            threading.Thread(target=read_recalls, name="gossip-grpc recalls", daemon=True).start()

    def stop_recalls(self) -> None:
        if (ending := self._recalls.pop()) is not None:
            ending.cancel()

    def read_total(self, key: str, length: int, ago: int) -> int:
        return self.run(counters.get_counter(key, window=length / 1000, ago=ago, timeout=self._timeout))

    def list_lengths(self) -> list[int]:
        call: ClientCall[Any] = counters.list_counters(self._prefix, 1, window=1, timeout=self._timeout)("")
        lengths = self.run(replace(call, read=lambda response: response.window_lengths))
        return [length.ToMilliseconds() for length in lengths]

    def list_keys(self, length: int, ago: int) -> set[str]:
        listing = counters.list_counters(self._prefix, window=length / 1000, ago=ago, timeout=self._timeout)
        return {counter.key for page in iter_pages(self, listing) for counter in page if counter.value}

    def reset(self, key: str, length: int, *, skip_reports: bool = False) -> None:
        call = counters.reset_counter(key, window=length / 1000, timeout=self._timeout)
        cast("Any", call.request).skip_reports = skip_reports
        self.run(call)

    def is_ready(self) -> bool:
        return bool(self._transport.run(cluster.get_status(timeout=self._timeout)).ready)

    def close(self) -> None:
        if self._transport.close is not None:
            self._transport.close()


def _read_total(rule: RateLimit, response: pb.CounterServiceAddWindowResponse) -> NodeAnswer:
    """Decode the answer for a rule that counts rejected hits."""
    remaining = rule.limit - counters.read_number(response.counter)
    unix = response.unix_milliseconds or time.time_ns() // 1_000_000
    return RateLimitDecision(remaining >= 0, remaining, rule.length - unix % rule.length), response.unix_milliseconds


def read_decision(response: pb.CounterServiceLimitResponse) -> NodeAnswer:
    """Decode the answer for any other rule."""
    reset_after = round(response.reset_after.ToNanoseconds() / 1e6)
    return RateLimitDecision(response.allowed, response.remaining, reset_after), response.unix_milliseconds
