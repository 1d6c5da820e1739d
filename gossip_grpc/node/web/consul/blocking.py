"""Blocking queries: a read that waits until its result differs from the one that its client has.

A query sleeps on the node's change log, which only tells it when to read again. Every result comes from a native call,
so a token that was withdrawn meanwhile gets none.
"""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from typing import NamedTuple

from gossip_grpc.core.model.changes import RegisterUpdate
from gossip_grpc.errors import NotReadyError, Reason
from gossip_grpc.gen.gossip.v1 import cluster_pb2
from gossip_grpc.node.calls.caller import client_of
from gossip_grpc.node.response_budget import NoRoomError, Reservation, require_room
from gossip_grpc.node.watch.feeds import Interest
from gossip_grpc.node.watch.wakeups import fan_out_pause
from gossip_grpc.node.web.consul.requests import ConsulRequest, parse_seconds
from gossip_grpc.node.web.consul.results import Result

DEFAULT_WAIT, MAX_WAIT = 300.0, 600.0
"""Seconds for which a query blocks, as in Consul."""

MISMATCH_DELAY = 0.1
"""Seconds for which a query is held if its index is outdated on arrival. Otherwise a client would alternate at full
speed between two nodes that disagree behind a load balancer."""

MIN_PAUSE, MAX_PAUSE = 0.05, 0.75
"""Seconds before the next read, after a change that has left the result as it was."""

type Read = Callable[[], Awaitable[Result]]


class Query(NamedTuple):
    """A read, and what it depends on.

    Attributes:
        follow: yields once it follows the data, and then whenever the result may have changed. None if it cannot block.
        read_locally: the same read without the voters, if `read` asks them.
    """

    read: Read
    follow: Callable[[], AsyncGenerator[None]] | None = None
    read_locally: Read | None = None


def check_synced(request: ConsulRequest, *, needs_majority: bool = False) -> None:
    """Raise NotReadyError if the node may lack data, because an empty result would erase routes and configuration."""
    state = request.node.sync_state
    if not state.has_synced:
        raise NotReadyError(f"the node {state.problem}, so its result may be incomplete; retry, or use another node")
    if needs_majority and not state.has_majority:
        raise NotReadyError("the node has no majority; use another node, or add ?stale to accept this node's view")


async def follow_keys(
    request: ConsulRequest, prefixes: tuple[str, ...] = (), keys: tuple[str, ...] = ()
) -> AsyncGenerator[None]:
    """Follow some stored keys, and the node's sync status. This takes one of `max_watchers`."""
    node, log = request.node, request.node.keys.log
    with node.keys.track_watcher(client_of(request.caller), Interest(RegisterUpdate, prefixes, keys)) as feed:
        while not log.closed:
            seen, status = log.number, node.sync_state.status
            yield
            node.keys.refresh(if_store_changed=True)
            is_same = log.can_resume(feed, seen) and not feed.count_after(seen) and status is node.sync_state.status
            if is_same and not log.closed:
                await log.waits.wait(feed)
    raise NotReadyError("the node is stopping; use another one", reason=Reason.STOPPING)


async def follow_members(request: ConsulRequest) -> AsyncGenerator[None]:
    """Follow the members, and the node's sync status."""
    asked = cluster_pb2.ClusterServiceWatchMembersRequest(report_sync=True)
    async with aclosing(request.open_stream("ClusterService/WatchMembers", asked)) as events:
        async for event in events:
            if event.resume_token:  # the snapshot has none
                yield


class QueryRun:
    """The reads of one request. Each takes room in the node's budget for responses, and a sleeping query holds none."""

    def __init__(self, request: ConsulRequest, query: Query, reservation: Reservation) -> None:
        self._request = request
        self._query = query
        self._reservation = reservation
        self._index = request.read_number("index")
        self._has_slept = False
        wait = parse_seconds(request.read_text("wait") or "0", "wait") or DEFAULT_WAIT
        self._deadline = asyncio.get_running_loop().time() + min(wait, MAX_WAIT)

    async def read_if_changed(self) -> Result | None:
        """Return the result; None if the client has it already, and wants to wait."""
        if not self._index:
            return await self._read(self._query.read)
        if not await self._has_changed(self._query.read):
            return None
        await asyncio.sleep(MISMATCH_DELAY)
        return await self._read_news(self._query.read)

    async def wait_for_change(self) -> Result:
        """Return the first different result, or the same one once the query's time is up."""
        query, pause = self._query, 0.0
        assert query.follow is not None  # noqa: S101  other endpoints reject `index`
        async with aclosing(query.follow()) as changes:
            is_ahead = False
            while await self._sleep(pause, None if is_ahead else changes):
                # The deciding member may still lack a write that this node has, and its arrival there is no event here.
                is_ahead = query.read_locally is not None and await self._has_changed(query.read_locally)
                if (is_ahead or query.read_locally is None) and (result := await self._read_news(query.read)):
                    return result
                pause = self._find_pause(pause, is_ahead=is_ahead)
        return await self._read(query.read)

    def _find_pause(self, last: float, *, is_ahead: bool) -> float:
        if is_ahead:
            return min(max(2 * last, MIN_PAUSE), MAX_PAUSE)
        if not self._has_slept:  # so that the first change is delivered at once
            self._has_slept = True
            return 0.0
        return fan_out_pause(self._request.node.watchers.count, MIN_PAUSE, MAX_PAUSE)

    async def _sleep(self, pause: float, changes: AsyncGenerator[None] | None) -> bool:
        """Pause, and then wait for a change. Return False if the query's time is up first."""
        try:
            async with asyncio.timeout_at(self._deadline):
                if pause:
                    await asyncio.sleep(pause)
                if changes is not None:
                    await anext(changes)
        except TimeoutError:
            return False
        return asyncio.get_running_loop().time() < self._deadline

    async def _has_changed(self, read: Read) -> bool:
        has_changed = (await self._read(read)).index != self._index
        self._reservation.release()
        return has_changed

    async def _read_news(self, read: Read) -> Result | None:
        if (result := await self._read(read)).index != self._index:
            return result
        self._reservation.release()
        return None

    async def _read(self, read: Read) -> Result:
        while True:
            self._reservation.bind_task(is_stream=False)
            try:
                return _with_room(await read())
            except NoRoomError:
                pass
            finally:
                self._reservation.unbind_task()
            await self._reservation.wait_for_room()


def _with_room(result: Result) -> Result:
    require_room(len(result.body))
    return result
