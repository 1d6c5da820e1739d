"""Blocking queries: reads that wait until their result differs from the one that their client has.

Equal queries of one token form a *group*, which exists while any of them waits. It sleeps on the node's change log,
reads once for each change, and writes the response to all its connections. A waiting query therefore has no task of its
own. Every result comes from a native call, so a token that was withdrawn meanwhile gets none.

A group answers only the queries that had its previous result before its read began, because an earlier read could be
older than what a client has seen. Any other query is *outdated*, and reads for itself.
"""

import asyncio
import time
from collections.abc import Hashable
from contextlib import aclosing, closing, suppress
from dataclasses import dataclass

from gossip_grpc.node.discovery.consul_definitions import parse_seconds
from gossip_grpc.node.response_budget import FREE_RESPONSE_BYTES, Reservation
from gossip_grpc.node.watch.wakeups import MAX_WAKEUPS_PER_STEP, fan_out_pause
from gossip_grpc.node.web.consul.queries import Query, Read, read_with_room
from gossip_grpc.node.web.consul.requests import ConsulRequest
from gossip_grpc.node.web.consul.results import Result, Version, list_headers
from gossip_grpc.node.web.http import HttpExchange, encode_response

DEFAULT_WAIT, MAX_WAIT = 300.0, 600.0
"""Seconds for which a query blocks, as in Consul."""

MISMATCH_DELAY = 0.1
"""Seconds for which an outdated query is held. Otherwise a client would alternate at full speed between two nodes that
disagree behind a load balancer."""

MIN_PAUSE, MAX_PAUSE = 0.05, 0.75
"""Seconds before the next read, after a change that has left the result as it was."""

GROUP_BYTES = 6 << 10
"""The memory of a group and its task, besides that of its queries."""

MAX_WRITES_PER_STEP = 1_024
"""Responses in one iteration of the event loop, which take about 25 ms. Between two steps the clients' next requests
arrive, and delay the other responses."""


def parse_wait(request: ConsulRequest) -> float:
    """Return the seconds for which a query may block."""
    text = request.read_parameter("wait")
    return min((text and parse_seconds(text, "wait")) or DEFAULT_WAIT, MAX_WAIT)


@dataclass(slots=True, eq=False)
class _Waiter:
    """A waiting query. Its connection's task watches for a disconnect until `timer` expires."""

    exchange: HttpExchange
    reservation: Reservation
    index: int
    timer: asyncio.Timeout
    is_answered: bool = False
    error: Exception | None = None

    def wake(self) -> None:
        if not self.timer.expired():
            self.timer.reschedule(0)


class BlockingQueries:
    """The waiting queries of one port."""

    def __init__(self) -> None:
        self._groups: dict[Hashable, _Group] = {}

    async def serve(
        self, exchange: HttpExchange, request: ConsulRequest, query: Query, wait: float, reservation: Reservation
    ) -> Result | None:
        """Wait up to `wait` seconds for another result. Return None if it was sent, or the client has left."""
        loop, index = asyncio.get_running_loop(), request.read_number("index")
        deadline = loop.time() + wait
        while True:
            waiter = _Waiter(exchange, reservation, index, asyncio.timeout_at(deadline))
            if not await self._wait_in_group(request, query, waiter):
                return None
            await asyncio.sleep(min(MISMATCH_DELAY, max(deadline - loop.time(), 0)))
            result = await read_with_room(query.read, reservation)
            if not result.version.has_index(index) or loop.time() >= deadline:
                return result
            del result
            reservation.release()

    async def _wait_in_group(self, request: ConsulRequest, query: Query, waiter: _Waiter) -> bool:
        """Return whether the query still needs a response."""
        key = request.identify()
        group = self._groups.get(key)
        if group is None or group.has_ended:
            group = self._groups[key] = _Group(request, query)
        elif group.version is not None and not group.version.has_index(waiter.index):
            return True
        group.waiters[waiter] = None
        try:
            with suppress(TimeoutError):
                async with waiter.timer:
                    await waiter.exchange.wait_disconnected()
        finally:
            del group.waiters[waiter]
            if not group.waiters:
                group.task.cancel()
                if self._groups.get(key) is group:
                    del self._groups[key]
        if waiter.is_answered:
            await waiter.exchange.drain()
        elif waiter.error is not None:
            raise waiter.error.with_traceback(None)
        return waiter.timer.expired() and not waiter.is_answered


class _Group:
    """Equal queries. It calls as the first of them, even after that has left.

    Attributes:
        waiters: an ordered set. Each removes itself, and the last one cancels `task`.
        version: that of the last result; None before the first one.
    """

    def __init__(self, request: ConsulRequest, query: Query) -> None:
        self.waiters: dict[_Waiter, None] = {}
        self.version: Version | None = None
        self.has_ended = False
        self._request = request
        self._query = query
        # unsupervised: its waiters get any error, also that of the node's stop, and start a new group when they retry
        self.task = asyncio.create_task(self._run())

    async def _run(self) -> None:
        clients, caller, path = self._request.node.clients, self._request.caller, self._request.path
        try:
            with (
                clients.open_call(caller, path) as call,
                closing(Reservation(clients.responses, call.client, caller, path)) as reservation,
            ):
                call.start_waiting(GROUP_BYTES)
                call.start_stream()
                await call.run(self._follow(reservation), is_stream=True)
        except asyncio.CancelledError:
            return  # a cancelled task keeps its traceback, whose frames refer to this group, and so to the task
        except Exception as error:  # noqa: BLE001  each waiter raises it
            self.has_ended = True
            for waiter in self.waiters:
                waiter.error = error
            await self._wake(list(self.waiters))

    async def _follow(self, reservation: Reservation) -> None:
        query, node = self._query, self._request.node
        assert query.follow is not None  # noqa: S101  other endpoints reject `index`
        async with aclosing(query.follow()) as changes:
            async for readers in changes:
                began, version = time.monotonic(), self.version
                if version is None or query.read_locally is None or not node.sync_state.has_majority:
                    await self._read_and_answer(reservation)
                # The deciding member may still lack a write that this node has, and its arrival there is no event here.
                pause = MIN_PAUSE
                while query.read_locally is not None and await self._differs(query.read_locally, reservation):
                    if not await self._read_and_answer(reservation):
                        await asyncio.sleep(pause)
                        pause = min(2 * pause, MAX_PAUSE)
                if self.version == version:
                    shortest = max(MIN_PAUSE, 4 * (time.monotonic() - began))
                    await asyncio.sleep(fan_out_pause(readers, shortest, MAX_PAUSE))

    async def _differs(self, read: Read, reservation: Reservation) -> bool:
        differs = (await read_with_room(read, reservation)).version != self.version
        reservation.release()
        return differs

    async def _read_and_answer(self, reservation: Reservation) -> bool:
        """Return whether the result has changed."""
        former = self.version
        settled = [] if former is None else list(self.waiters)
        result = await read_with_room(self._query.read, reservation)
        self.version = version = result.version
        if version != former:
            await self._answer(settled, result)
        del result
        reservation.release()
        if version != former:
            await self._wake([one for one in self.waiters if one.is_answered or not version.has_index(one.index)])
        return version != former

    async def _answer(self, waiters: list[_Waiter], result: Result) -> None:
        """Send a result to each waiter that has room for it. Their tasks have much more to do, so they wake later."""
        size, form, data = len(result.body), None, b""
        for count, waiter in enumerate(waiters, 1):
            if count % MAX_WRITES_PER_STEP == 0:
                await asyncio.sleep(0)
            exchange, room = waiter.exchange, waiter.reservation
            is_due = waiter in self.waiters and not (waiter.is_answered or result.version.has_index(waiter.index))
            if not (is_due and room.try_reserve(size)):
                continue
            if (waiter.index, exchange.extra_headers) != form:
                form = waiter.index, exchange.extra_headers
                headers = list_headers(self._request.node, result, waiter.index)
                data = encode_response(result.status, result.body, [*headers, *exchange.extra_headers])
            waiter.is_answered = True
            if exchange.send_encoded(data):
                room.release()
            elif size > FREE_RESPONSE_BYTES:
                room.start_write(result.body)

    async def _wake(self, waiters: list[_Waiter]) -> None:
        for count, waiter in enumerate(waiters, 1):
            if waiter in self.waiters:
                waiter.wake()
            if count % MAX_WAKEUPS_PER_STEP == 0:
                await asyncio.sleep(0)
