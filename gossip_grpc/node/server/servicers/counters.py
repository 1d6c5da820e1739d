"""Serves calls about counters, windowed counters and rate limits."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterator
from functools import partial
from math import inf
from typing import Any

from gossip_grpc.common.rate_limit import MAX_WINDOW, RateLimit, RateLimitDecision, is_near_limit
from gossip_grpc.core.model.limits import MAX_TTL
from gossip_grpc.core.model.records import COUNTER_KINDS, CounterKey, Dot, Kind, Window
from gossip_grpc.core.writing.hit_buffer import FLUSH_INTERVAL, MAX_BUFFERED_KEYS
from gossip_grpc.errors import LimitError, LocalError
from gossip_grpc.gen.gossip.v1 import common_pb2, counter_pb2_grpc
from gossip_grpc.gen.gossip.v1 import counter_pb2 as pb
from gossip_grpc.node.calls.page_tokens import ListedData
from gossip_grpc.node.server.running_node import RunningNode
from gossip_grpc.node.server.servicers.limiters import LimiterCalls
from gossip_grpc.node.server.servicers.removals import write_batch_removal, write_removal
from gossip_grpc.node.watch.key_views import CounterView, iter_keys
from gossip_grpc.node.wire import common
from gossip_grpc.process.security.access import Data

MAX_LIMIT_ENTRIES = 1_000
"""The most entries in one LimitBatch call."""

MAX_DELETE_ENTRIES = 100
"""The most entries in one DeleteMany call. Each counter has a record for every node that has added to it."""

LAGGING_DISK_WAIT = 0.25
"""The most seconds for which a hit waits for a lagging disk."""

MAX_LISTED_LENGTHS = 1_000


class CounterServicer(counter_pb2_grpc.CounterServiceServicer):
    """Serves CounterService."""

    def __init__(self, node: RunningNode) -> None:
        self._node = node
        self._store = node.engine.store
        self._writes = node.engine.writes
        self._hits = node.engine.hits
        self._unsent_hits: dict[str, int] = {}
        self._batch_end = -inf
        self.limiters = LimiterCalls(node)

    @property
    def may_suspend(self) -> bool:
        """Whether a hit may have to wait, for limiters or for a lagging disk."""
        return self.limiters.allowances.is_active or self._node.driver.is_disk_lagging

    def record_embedded_call(self, now: float) -> None:
        """Record an increment of the embedding application, whose further ones are buffered if there are many."""
        if not self.limiters.allowances.is_active:
            self._hits.record_unbuffered(self._node.driver, now)

    # Permanent counters

    async def Get(self, request: pb.CounterServiceGetRequest, context: Any) -> pb.CounterServiceGetResponse:
        await self._prepare_read(request, context)
        counter = common.encode_counter(request.key, self.read_value(request.key))
        session = common.encode_read_session(self._store.counters.session_records(request.key))
        return pb.CounterServiceGetResponse(counter=counter, session=session)

    def read_value(self, key: str) -> int:
        """Validate a key, and return its counter's value."""
        self._node.limits.check_key(key, held=True)
        return self._store.counters.value(key) + self._hits.unsent_amount(key)

    async def Add(self, request: pb.CounterServiceAddRequest, context: Any) -> pb.CounterServiceAddResponse:
        def add(now: float) -> tuple[pb.CounterServiceAddResponse, list[Dot]]:
            response = pb.CounterServiceAddResponse()
            value, response.repeated_request, dots = self.apply_add(request, now)
            common.fill_counter(response.counter, request.key, value)
            return response, dots

        return await self._node.write(request, context, add)

    def apply_add(self, request: pb.CounterServiceAddRequest, now: float) -> tuple[int, bool, list[Dot]]:
        """Validate and apply an increment. Call it inside `RunningNode.apply_write`.

        Returns:
            The new value, whether the request was a duplicate, and the dots for the session token.
        """
        key = request.key
        self._node.limits.check_key(key)
        is_repeated, dots = self._add_once(key, request.amount, request.request_id, now)
        return self._store.counters.value(key), is_repeated, dots

    async def Reset(self, request: pb.CounterServiceResetRequest, context: Any) -> pb.CounterServiceResetResponse:
        def reset(now: float) -> tuple[pb.CounterServiceResetResponse, list[Dot]]:
            self._node.limits.check_key(request.key, held=True)
            self._writes.reset(request.key, now)
            return pb.CounterServiceResetResponse(), self._list_resets(request.key)

        return await write_removal(self._node, request, context, reset)

    async def Delete(self, request: pb.CounterServiceDeleteRequest, context: Any) -> pb.CounterServiceDeleteResponse:
        def delete(now: float) -> tuple[pb.CounterServiceDeleteResponse, list[Dot]]:
            self._node.limits.check_key(request.key, held=True)
            found = bool(self._writes.delete_counter(request.key, now))
            return pb.CounterServiceDeleteResponse(found=found), self._list_resets(request.key)

        return await write_removal(self._node, request, context, delete)

    async def DeleteMany(
        self, request: pb.CounterServiceDeleteManyRequest, context: Any
    ) -> pb.CounterServiceDeleteManyResponse:
        def delete(now: float) -> tuple[pb.CounterServiceDeleteManyResponse, list[Dot]]:
            if not 1 <= (count := len(request.entries)) <= MAX_DELETE_ENTRIES:
                raise LocalError(f"entries has {count} items; give 1 to {MAX_DELETE_ENTRIES}", field="entries")
            keys = [entry.key for entry in request.entries]
            for index, key in enumerate(keys):
                self._node.limits.check_key(key, f"entries[{index}].key", held=True)
            distinct = dict.fromkeys(keys)
            deleted = {record.slot[0]: True for record in self._writes.delete_counters(distinct, now)}
            response = pb.CounterServiceDeleteManyResponse(found=[deleted.pop(key, False) for key in keys])
            return response, [dot for key in distinct for dot in self._list_resets(key)]

        return await write_batch_removal(self._node, request, context, delete)

    def _list_resets(self, key: CounterKey) -> list[Dot]:
        """Return the resets of a counter, old or new, because a repeated reset must be in the session too."""
        resets = (self._store.get(Kind.COUNTER_RESET, (key, actor)) for actor in self._store.counters.actors(key))
        return [record.dot for record in resets if record is not None]

    async def Compact(self, request: pb.CounterServiceCompactRequest, context: Any) -> pb.CounterServiceCompactResponse:
        def compact(now: float) -> tuple[pb.CounterServiceCompactResponse, list[Dot]]:
            self._node.limits.check_key(request.key, held=True)
            shares = self._node.engine.compact_counter(request.key, now)
            last_write = Dot(self._store.origin, self._store.coverage.sequence(self._store.origin))
            return pb.CounterServiceCompactResponse(shares=shares), [last_write] if shares else []

        return await self._node.write(request, context, compact)

    async def List(self, request: pb.CounterServiceListRequest, context: Any) -> pb.CounterServiceListResponse:
        await self._prepare_read(request, context)
        parts = self._node.guard.find_readable(context, Data.COUNTER, request.prefix)

        def counters(_: str, last: str | None) -> Iterator[tuple[str, pb.Counter]]:
            for key in iter_keys(self._store.counters.keys, parts, last):
                yield key, self._encode_counter(key)

        items, token = await self._node.list_page(
            "counter", request, counters, ListedData(COUNTER_KINDS, request.prefix)
        )
        return pb.CounterServiceListResponse(counters=items, next_page_token=token)

    async def Watch(
        self, request: pb.CounterServiceWatchRequest, context: Any
    ) -> AsyncIterator[pb.CounterServiceWatchResponse]:
        view = partial(CounterView, parts=self._node.guard.find_readable(context, Data.COUNTER, request.prefix))
        self._hits.counter_watchers += 1
        try:
            self._node.flush_hits()
            async with contextlib.aclosing(self._node.watch(view, request, context)) as responses:
                async for response in responses:
                    yield response
                    del response  # an idle stream must not keep it
        finally:
            self._hits.counter_watchers -= 1

    # Windows

    async def Limit(self, request: pb.CounterServiceLimitRequest, context: Any) -> pb.CounterServiceLimitResponse:
        def limit(now: float) -> tuple[pb.CounterServiceLimitResponse, list[Dot]]:
            verdict, dots = self.apply_limit(request, now)
            unix = self._store.unix_milliseconds(now)
            return pb.CounterServiceLimitResponse(**_encode_decision(verdict), unix_milliseconds=unix), dots

        await self._wait_for_disk()
        if self.limiters.allowances.is_active:
            await self._wait_for_reports(request, context, *self._decode_limit(request, round_down=request.round_down))
        return await self._node.write(request, context, limit)

    def apply_limit(self, request: pb.CounterServiceLimitRequest, now: float) -> tuple[RateLimitDecision, list[Dot]]:
        """Validate a rate-limited request, and count it if it is allowed. Call it inside `RunningNode.apply_write`."""
        if request_id := request.request_id:
            self._node.limits.check_request_id(request_id)
        rule, amount = self._decode_limit(request, round_down=request.round_down)
        return self._count_hit(request.key, rule, amount, request_id, now, may_wait=_may_wait(request))

    async def LimitBatch(
        self, request: pb.CounterServiceLimitBatchRequest, context: Any
    ) -> pb.CounterServiceLimitBatchResponse:
        if (count := len(request.entries)) > MAX_LIMIT_ENTRIES:
            raise LocalError(f"entries has {count} entries; at most {MAX_LIMIT_ENTRIES} are allowed", field="entries")
        entries = [(one.key, *self._decode_limit(one, f"entries[{at}].")) for at, one in enumerate(request.entries)]
        self._node.sessions.check_joined()
        response, deadline = pb.CounterServiceLimitBatchResponse(), self.limiters.recall_deadline(context)
        for entry in entries:
            await self.limiters.wait_for_reports(*entry, deadline)
            try:
                verdict, _ = self._node.apply_write(partial(self._count_hit, *entry, "", may_wait=True), context)
                response.outcomes.add(**_encode_decision(verdict))
            except LimitError:
                response.outcomes.add(node_full=True)
        return response

    async def ReportHits(
        self, request: pb.CounterServiceReportHitsRequest, context: Any
    ) -> pb.CounterServiceReportHitsResponse:
        await self._wait_for_disk()
        return self.limiters.handle_report(request, context)

    def WatchRecalls(
        self, request: pb.CounterServiceWatchRecallsRequest, context: Any
    ) -> AsyncIterator[pb.CounterServiceWatchRecallsResponse]:
        return self.limiters.watch_recalls(request)

    async def AddWindow(
        self, request: pb.CounterServiceAddWindowRequest, context: Any
    ) -> pb.CounterServiceAddWindowResponse:
        def add(now: float) -> tuple[pb.CounterServiceAddWindowResponse, list[Dot]]:
            value, is_repeated, dots = self.apply_add_window(request, now)
            counter = common.encode_counter(request.key, value)
            return pb.CounterServiceAddWindowResponse(
                counter=counter, repeated_request=is_repeated, unix_milliseconds=self._store.unix_milliseconds(now)
            ), dots

        await self._wait_for_disk()
        if self.limiters.allowances.is_active and request.HasField("limit"):
            self._node.limits.check_key(request.key)
            await self._wait_for_reports(
                request, context, RateLimit(request.limit, _decode_length(request)), request.amount
            )
        return await self._node.write(request, context, add)

    def apply_add_window(self, request: pb.CounterServiceAddWindowRequest, now: float) -> tuple[int, bool, list[Dot]]:
        """Like `apply_add`, for the current window of a windowed counter."""
        self._node.limits.check_key(request.key)
        window = self._find_window(request, request.key, now)
        keep = window.length
        if request.HasField("keep"):
            keep = common.decode_milliseconds(request.keep, "keep", 0, MAX_TTL)
        is_repeated, dots = self._add_once(window, request.amount, request.request_id, now, keep)
        total = self._store.window_total(window, now)
        if (limit := request.limit) and request.amount > 0 and not is_repeated:
            self._schedule_hit(request.key, limit, limit - total, request.amount, now, may_wait=_may_wait(request))
        return total, is_repeated, dots

    async def GetWindow(
        self, request: pb.CounterServiceGetWindowRequest, context: Any
    ) -> pb.CounterServiceGetWindowResponse:
        await self._prepare_read(request, context)
        self._node.limits.check_key(request.key, held=True)
        now = self._node.driver.now()
        window = self._find_window(request, request.key, now, request.ago)
        return pb.CounterServiceGetWindowResponse(
            counter=self._encode_window(window, now),
            session=common.encode_read_session(self._store.counters.session_records(window)),
            end_time=common.encode_timestamp(max(window.end, 0)),
        )

    async def ResetWindow(
        self, request: pb.CounterServiceResetWindowRequest, context: Any
    ) -> pb.CounterServiceResetWindowResponse:
        def reset(now: float) -> tuple[pb.CounterServiceResetWindowResponse, list[Dot]]:
            window = self._find_window(request, request.key, now)
            # The previous window too, since a sliding limit counts it.
            self._writes.reset(window.earlier(), now)
            self._writes.reset(window, now)
            return pb.CounterServiceResetWindowResponse(), self._list_resets(window.earlier()) + self._list_resets(
                window
            )

        self._node.limits.check_key(request.key, held=True)
        if not request.skip_reports:
            # An invalid request must not wait for the limiters.
            self._find_window(request, request.key, self._node.driver.now())
            self._node.resolve_durability(request.durability)
            await self._node.sessions.wait_for_session(request, context)
            await self.limiters.collect_reports(request.key, self.limiters.recall_deadline(context))
        return await write_removal(self._node, request, context, reset)

    async def ListWindow(
        self, request: pb.CounterServiceListWindowRequest, context: Any
    ) -> pb.CounterServiceListWindowResponse:
        await self._prepare_read(request, context)
        now, windows = self._node.driver.now(), self._store.windows
        _, length, number = self._find_window(request, "", now, request.ago)
        parts = self._node.guard.find_readable(context, Data.COUNTER, request.prefix)

        def counters(_: str, last: str | None) -> Iterator[tuple[str, pb.Counter]]:
            for key in iter_keys(windows.keys(length, number), parts, last):
                window = Window(key, length, number)
                if windows.is_readable(window, self._store.unix_milliseconds(now)):
                    yield key, self._encode_window(window, now)

        items, token = await self._node.list_page(f"window {length} {request.ago}", request, counters)
        in_use = sorted({length for prefix in parts for length in windows.lengths(prefix)})
        lengths = [common.encode_duration(one / 1000) for one in in_use[:MAX_LISTED_LENGTHS]]
        return pb.CounterServiceListWindowResponse(counters=items, next_page_token=token, window_lengths=lengths)

    async def _wait_for_disk(self) -> None:
        """Slow a caller down to the speed of the disk, but do not hang with it."""
        if self._node.driver.is_disk_lagging:
            with contextlib.suppress(TimeoutError, LocalError):
                async with asyncio.timeout(LAGGING_DISK_WAIT):
                    await self._node.wait_durable(common_pb2.DURABILITY_DISK)

    async def _prepare_read(self, request: Any, context: Any) -> None:
        await self._node.sessions.wait_for_session(request, context)
        self._node.flush_hits()

    async def _wait_for_reports(self, request: Any, context: Any, rule: RateLimit, amount: int) -> None:
        # The session first, so that nothing suspends between the last report and the decision.
        await self._node.sessions.wait_for_session(request, context)
        await self.limiters.wait_for_reports(request.key, rule, amount, self.limiters.recall_deadline(context))

    def _decode_limit(self, request: Any, path: str = "", *, round_down: bool = False) -> tuple[RateLimit, int]:
        """Validate a rate-limited request, and return its rule and its amount."""
        self._node.limits.check_key(request.key, f"{path}key")
        if not (limit := request.limit) and not request.HasField("limit"):
            raise LocalError(
                f"{path}limit is not set; give the maximum number of hits per window", field=f"{path}limit"
            )
        amount = request.amount or (0 if request.HasField("amount") else 1)
        _check_not_negative(f"{path}limit", limit)
        _check_not_negative(f"{path}amount", amount)
        return RateLimit(limit, _decode_length(request, path), request.sliding, round_down), amount

    def _count_hit(
        self, key: str, rule: RateLimit, amount: int, request_id: str, now: float, *, may_wait: bool
    ) -> tuple[RateLimitDecision, list[Dot]]:
        verdict, dot = self._writes.limit(key, rule, amount, now, request_id=request_id)
        if dot is None:
            return verdict, []
        self._schedule_hit(key, rule.limit, verdict.remaining, amount, now, may_wait=may_wait)
        return verdict, [dot]

    def _schedule_hit(self, key: str, limit: int, remaining: int, amount: int, now: float, *, may_wait: bool) -> None:
        """Replicate the hit that was just written at once if its key is near the limit, and otherwise in a batch."""
        if now >= self._batch_end:
            self._unsent_hits, self._batch_end = {}, now + FLUSH_INTERVAL
        unsent = self._unsent_hits.pop(key, 0) + amount
        if is_near_limit(limit, remaining, amount, unsent, is_busy=True):  # commits are paced only on a busy node
            self._node.driver.disk.is_commit_urgent = True
        elif len(self._unsent_hits) < MAX_BUFFERED_KEYS:
            self._unsent_hits[key] = unsent
            if may_wait and not is_near_limit(limit, remaining, amount, unsent):
                self._node.engine.hold_last_write(self._batch_end)

    def _add_once(
        self, key: CounterKey, amount: int, request_id: str, now: float, keep: int = 0
    ) -> tuple[bool, list[Dot]]:
        """Increment unless the request is a duplicate. Returns whether it is one, and the increment's dot."""
        if request_id:
            self._node.limits.check_request_id(request_id)
            if (earlier := self._writes.find_duplicate(key, amount, request_id)) is not None:
                return True, [earlier]
        record = self._writes.add(key, amount, now, request_id=request_id, keep=keep)
        return False, [record.dot] if record else []

    def _find_window(self, request: Any, key: str, now: float, ago: int = 0) -> Window:
        _check_not_negative("ago", ago)
        return self._writes.current_window(key, _decode_length(request), now).earlier(ago)

    def _encode_counter(self, key: str) -> pb.Counter:
        return common.encode_counter(key, self._store.counters.value(key))

    def _encode_window(self, window: Window, now: float) -> pb.Counter:
        return common.encode_counter(window.key, self._store.window_total(window, now))


def _may_wait(request: pb.CounterServiceLimitRequest | pb.CounterServiceAddWindowRequest) -> bool:
    """Whether a hit is like a limiter's: no session, retry or disk depends on its prompt replication."""
    return request.durability == common_pb2.DURABILITY_MEMORY and not (
        request.request_id or request.HasField("session")
    )


def _encode_decision(verdict: RateLimitDecision) -> dict[str, Any]:
    reset_after = common.encode_duration(verdict.reset_after / 1000)
    return {"allowed": verdict.allowed, "remaining": common.clamp_int64(verdict.remaining), "reset_after": reset_after}


def _decode_length(request: Any, path: str = "") -> int:
    """The length of a request's window in milliseconds."""
    return common.decode_milliseconds(request.window, f"{path}window", 1, MAX_WINDOW)


def _check_not_negative(field: str, number: int) -> None:
    if number < 0:
        raise LocalError(f"{field} is {number}; it must not be negative", field=field)
