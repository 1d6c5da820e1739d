"""Admission control for gRPC and HTTP calls: limits the large requests that each client has in flight.

gRPC buffers a whole message before a handler sees it, however many messages are arriving. A client that sent a thousand
large requests concurrently could therefore exhaust the node's memory. Instead, a call stays unread until it has a
permit, and HTTP/2 flow control holds its sender back. A call that will be rejected anyway is never read.
"""

import asyncio
import contextlib
from collections import Counter, deque
from collections.abc import AsyncIterator, Awaitable, Hashable
from types import TracebackType
from typing import Self

from gossip_grpc.errors import LimitError, Reason
from gossip_grpc.process.runtime.shared_timeout import SharedTimeout

MAX_PERMITS = 16
"""Permits per client. A permit covers a request that is being read, or a large request that is being handled."""

MAX_NAMED_POOLS = 3
"""Clients with the same token or host that may hold permits of their own at once. Further ones share a set of permits.

Otherwise one client that sends slowly would block all others with its token. The number is limited because a client
chooses its own name.
"""

SMALL_MESSAGE_BYTES = 64 << 10
"""A request up to this size releases its permit once it has been read."""

MAX_REQUEST_STREAMS, MAX_LONG_LIVED_STREAMS = 32, 24
"""Maximum number of request streams per client, since each may have a large message in flight, and how many of them may
be long-lived pipelines.

The other slots are for uploads, which wait for a free one. All applications behind a proxy may count as one client.
"""

REQUEST_READ_TIMEOUT = 60.0
"""Seconds within which a request must arrive."""


type _Pool = tuple[str, Hashable]
"""The owner of a set of permits: a token or host, and a client's name or None."""


class AdmissionControl:
    """Tracks the permits and request streams of all clients.

    Attributes:
        read_timeout: the time limit of all requests that are being read.
    """

    def __init__(self) -> None:
        self.read_timeout = SharedTimeout(REQUEST_READ_TIMEOUT)
        self._permits: dict[str, dict[Hashable, int]] = {}  # the number taken, by the two parts of a pool
        self._waiting: dict[_Pool, deque[asyncio.Future[None]]] = {}
        self._streams: Counter[str] = Counter()
        self._stream_ended: dict[str, asyncio.Event] = {}  # by client: set when one of its streams ends

    async def acquire_permit(self, client: str, name: Hashable = None) -> Permit:
        """Wait for a permit to read one of a client's requests. The caller must release it.

        Args:
            client: the token or host.
            name: tells the clients with that token or host apart.
        """
        pool, taken = self._find_pool(client, name)
        if taken < MAX_PERMITS:
            return self._take_permit(pool, taken)
        woken: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.setdefault(pool, deque()).append(woken)
        try:
            await woken
        except asyncio.CancelledError:
            if woken.done() and not woken.cancelled():
                self.release_permit(pool)
            raise
        return Permit(self, pool)

    def release_permit(self, pool: _Pool) -> None:
        """Release a permit, and pass it to the client's next waiting request."""
        client, name = pool
        pools, waiting = self._permits[client], self._waiting.get(pool)
        while waiting:
            woken = waiting.popleft()
            if not waiting:
                del self._waiting[pool]
            if not woken.done():
                woken.set_result(None)
                return
        if left := pools.pop(name) - 1:
            pools[name] = left
        elif not pools:
            del self._permits[client]

    def _find_pool(self, client: str, name: Hashable) -> tuple[_Pool, int]:
        """Return the pool of a client's permits, and the number that are taken."""
        if (pools := self._permits.get(client)) is None:
            return (client, name), 0
        if name not in pools and len(pools) >= MAX_NAMED_POOLS:
            name = None
        return (client, name), pools.get(name, 0)

    def _take_permit(self, pool: _Pool, taken: int) -> Permit:
        self._permits.setdefault(pool[0], {})[pool[1]] = taken + 1
        return Permit(self, pool)

    @contextlib.asynccontextmanager
    async def admit_stream(self, client: str, *, lasts: bool) -> AsyncIterator[None]:
        """Count a request stream while it is open. A short-lived stream waits for a free slot.

        Raises:
            LimitError: the client has too many long-lived streams.
        """
        if lasts and self._streams[client] >= MAX_LONG_LIVED_STREAMS:
            raise LimitError(
                f"this client has {MAX_LONG_LIVED_STREAMS} request streams open already; close one of them first",
                reason=Reason.WATCH_LIMIT,
            )
        while self._streams[client] >= MAX_REQUEST_STREAMS:
            await self._stream_ended.setdefault(client, asyncio.Event()).wait()
        self._streams[client] += 1
        try:
            yield
        finally:
            self._streams[client] -= 1
            if not self._streams[client]:
                del self._streams[client]
            if (ended := self._stream_ended.pop(client, None)) is not None:
                ended.set()


class Permit:
    """The permit of one request. As a context manager, it is released on exit."""

    __slots__ = ("_admission", "_pool")

    def __init__(self, admission: AdmissionControl, pool: _Pool) -> None:
        self._admission: AdmissionControl | None = admission
        self._pool = pool

    async def read_request[T: bytes](self, reading: Awaitable[T]) -> T:
        """Read a request, and release the permit if the request is small.

        Raises:
            LimitError: the request did not arrive in time.
        """
        assert self._admission is not None  # noqa: S101  the permit is held
        timeout = self._admission.read_timeout
        task = timeout.start()
        try:
            request = await reading
        finally:
            if timeout.finish(task):
                raise LimitError(
                    f"the request has not arrived within {timeout.seconds:g} s; send less at a time",
                    reason=Reason.MESSAGE_LIMIT,
                ) from None
        if len(request) <= SMALL_MESSAGE_BYTES:
            self.release()
        return request

    def release(self) -> None:
        """Release the permit. Further calls do nothing."""
        if self._admission is not None:
            self._admission.release_permit(self._pool)
            self._admission = None

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.release()
