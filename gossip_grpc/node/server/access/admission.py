"""Admission control for the calls of peers, which draw nothing from the budget of clients, and so always have room.

gRPC buffers a whole message before a handler sees it, however many messages are arriving. So a call stays unread until
it has a permit, and HTTP/2 flow control holds its sender back. A peer limits its own calls, and never needs all permits
for long. A call that will be rejected anyway is never read.
"""

import asyncio
import contextlib
from collections import Counter, deque
from collections.abc import AsyncIterator, Awaitable
from types import TracebackType
from typing import Self

from gossip_grpc.errors import LimitError, Reason
from gossip_grpc.process.runtime.shared_timeout import SharedTimeout

PERMITS_PER_PEER = 16
"""A permit covers a request that is being read, or a large request that is being handled."""

SMALL_MESSAGE_BYTES = 64 << 10
"""A request up to this size counts as part of its call, because HTTP/2 lets a caller send that much unasked."""

MAX_REQUEST_STREAMS, MAX_LONG_LIVED_STREAMS = 32, 24
"""The request streams of a peer, since each may have a large message in flight, and how many of them may last."""

REQUEST_READ_TIMEOUT = 60.0
"""Seconds within which a request must arrive."""


class AdmissionControl:
    """Tracks the permits and request streams of all peers.

    Attributes:
        read_timeout: the time limit of all requests that are being read.
    """

    def __init__(self) -> None:
        self.read_timeout = SharedTimeout(REQUEST_READ_TIMEOUT)
        self._permits: Counter[str] = Counter()
        self._waiting: dict[str, deque[asyncio.Future[None]]] = {}
        self._streams: Counter[str] = Counter()
        self._stream_ended: dict[str, asyncio.Event] = {}  # by client: set when one of its streams ends

    async def acquire_permit(self, peer: str) -> Permit:
        """Wait for a permit to read one of a peer's requests. The caller must release it."""
        if self._permits[peer] < PERMITS_PER_PEER:
            self._permits[peer] += 1
            return Permit(self, peer)
        woken: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.setdefault(peer, deque()).append(woken)
        try:
            await woken
        except asyncio.CancelledError:
            if woken.done() and not woken.cancelled():
                self.release_permit(peer)
            raise
        return Permit(self, peer)

    def release_permit(self, peer: str) -> None:
        """Release a permit, and pass it to the peer's next waiting request."""
        waiting = self._waiting.get(peer)
        while waiting:
            woken = waiting.popleft()
            if not waiting:
                del self._waiting[peer]
            if not woken.done():
                woken.set_result(None)
                return
        self._permits[peer] -= 1
        if not self._permits[peer]:
            del self._permits[peer]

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

    __slots__ = ("_admission", "_peer")

    def __init__(self, admission: AdmissionControl, peer: str) -> None:
        self._admission: AdmissionControl | None = admission
        self._peer = peer

    async def read_request[T: bytes](self, reading: Awaitable[T]) -> T:
        """Read a request, and release the permit if the request is small.

        Raises:
            LimitError: the request did not arrive in time.
        """
        assert self._admission is not None  # noqa: S101  the permit is held
        request = await read_in_time(reading, self._admission.read_timeout)
        if len(request) <= SMALL_MESSAGE_BYTES:
            self.release()
        return request

    def release(self) -> None:
        """Release the permit. Further calls do nothing."""
        if self._admission is not None:
            self._admission.release_permit(self._peer)
            self._admission = None

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.release()


async def read_in_time[T](reading: Awaitable[T], patience: SharedTimeout) -> T:
    """Await a part of a request, or raise LimitError if it does not arrive in time."""
    task = patience.start()
    try:
        return await reading
    finally:
        if patience.finish(task):
            raise late_request_error(patience.seconds) from None


def late_request_error(seconds: float) -> LimitError:
    return LimitError(
        f"the request has not arrived within {seconds:g} s; send less at a time", reason=Reason.MESSAGE_LIMIT
    )
