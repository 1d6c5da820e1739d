"""One gRPC call on an HTTP/2 stream: its length-prefixed messages, and its status."""

import asyncio
import zlib
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from math import inf
from typing import Any, NoReturn, Protocol

import grpc.aio
from grpc import StatusCode

from gossip_grpc.node.response_budget import FREE_RESPONSE_BYTES
from gossip_grpc.node.server.access.admission import SMALL_MESSAGE_BYTES
from gossip_grpc.node.server.transport.batches import Batch, BatchedCall
from gossip_grpc.node.server.transport.http2.headers import (
    RESPONSE_HEADERS,
    STATUS_OK,
    ZLIB_FORMATS,
    Headers,
    Metadata,
    TransportError,
    encode_metadata,
    encode_status,
)
from gossip_grpc.node.server.transport.http2.limits import Limits
from gossip_grpc.node.server.transport.http2.routes import Route

PREFIX_BYTES = 5
"""Each message starts with a flag for compression, and its length in four bytes."""

MAX_WRITE_AHEAD_BYTES = FREE_RESPONSE_BYTES
"""A handler continues while one response of up to this size is unsent, which saves each watcher a wakeup per change."""


class StreamOwner(Protocol):
    """What a stream needs of its `Session`, which documents it."""

    loop: asyncio.AbstractEventLoop
    limits: Limits
    inflater: ThreadPoolExecutor
    peer: str
    identity: Mapping[str, Iterable[bytes]]
    streams: dict[int, Stream]
    count_unsent_bytes: Callable[[int], int]

    def open_window(self, stream: Stream, message_bytes: int) -> None: ...

    def send(self, stream: Stream, headers: Headers, data: bytes | None, trailers: Headers | None) -> None: ...

    async def wait_sent(self, stream: Stream) -> None: ...

    def expire_call(self, stream: Stream) -> None: ...

    def reset_call(self, stream: Stream) -> None: ...


class Stream(BatchedCall):
    """One call. It has the part of `grpc.aio.ServicerContext` that the handlers use.

    Attributes:
        buffer: the received bytes that no handler has read.
        uncredited_bytes: the received bytes for which the client's window has not been opened again.
        is_half_closed: whether the client has sent its last request.
        is_over: whether the call has its status, or was cancelled.
        batch: the batch in which the call is open, if any.
    """

    # These defaults are in the class, because most calls never change them.
    buffer: bytes | bytearray = b""
    uncredited_bytes = window_bytes = 0
    is_started = is_over = has_sent_headers = False
    batch: Batch[Stream] | None = None
    _expects_data = True
    _trailers: Headers = ()
    _readable: asyncio.Future[None] | None = None

    def __init__(
        self, session: StreamOwner, stream_id: int, route: Route, deadline: float, is_half_closed: bool
    ) -> None:
        self.session, self.id, self.route, self.deadline = session, stream_id, route, deadline
        self.method, self.is_half_closed = route.head.method, is_half_closed

    def peer(self) -> str:
        return self.session.peer

    def time_remaining(self) -> float | None:
        return None if self.deadline == inf else max(self.deadline - self.session.loop.time(), 0.0)

    def invocation_metadata(self) -> Metadata:
        return self.route.head.invocation_metadata

    def auth_context(self) -> Mapping[str, Iterable[bytes]]:
        return self.session.identity

    # Requests

    def on_data(self, data: bytes, is_last: bool) -> None:
        self.uncredited_bytes += len(data)
        self.is_half_closed = is_last
        if not self._expects_data:
            return
        if not self.buffer:
            self.buffer = data
        elif data:
            if type(self.buffer) is bytes:
                self.buffer = bytearray(self.buffer)
            self.buffer += data
        if self._readable is not None and not self._readable.done():
            self._readable.set_result(None)

    async def peek_size(self) -> int:
        """Wait for the start of the next request, and return the most bytes that it can have once it is read."""
        while len(self.buffer) < PREFIX_BYTES and not (self.is_over or self.is_half_closed):
            await self._wait_for_data(0)
        if len(self.buffer) < PREFIX_BYTES:
            return 0
        limit, size = self.session.limits.max_receive_bytes, int.from_bytes(self.buffer[1:PREFIX_BYTES])
        return 0 if size > limit else limit if self.buffer[0] else size  # `read` rejects an oversized one unread

    async def _wait_for_data(self, message_bytes: int) -> None:
        self.session.open_window(self, message_bytes)
        self._readable = self.session.loop.create_future()
        await self._readable

    def discard_requests(self) -> None:
        """Drop what the client has sent and will send, because the call is about to be rejected."""
        self.buffer, self._expects_data = b"", False

    async def read(self) -> Any:
        """Return the next request, or `grpc.aio.EOF`. A malformed message ends the call, and cancels its handler."""
        try:
            message = await self._read_message()
            if self.session.loop.time() < self.deadline:
                return message
            self.session.expire_call(self)  # its timer has yet to run
        except TransportError as error:
            self.fail(error.code, str(error))
        self.cancel()
        raise asyncio.CancelledError

    async def _read_message(self) -> Any:
        """The client's window opens only while a handler waits here, so admission control bounds the memory."""
        limit = self.session.limits.max_receive_bytes
        while len(self.buffer) < (end := PREFIX_BYTES + (size := int.from_bytes(self.buffer[1:PREFIX_BYTES]))):
            if size > limit:
                raise TransportError(
                    StatusCode.RESOURCE_EXHAUSTED, f"Received message larger than max ({size} vs. {limit})"
                )
            if self.is_over:  # EOF would pass an interrupted upload off as complete
                raise asyncio.CancelledError
            if self.is_half_closed:
                if self.buffer:
                    raise TransportError(StatusCode.INTERNAL, "the request ends inside a message")
                return grpc.aio.EOF
            await self._wait_for_data(size)
        flag, message = self.buffer[0], bytes(memoryview(self.buffer)[PREFIX_BYTES:end])
        if self.route.has_one_request:  # whatever follows would stay in memory for as long as a watch lasts
            self.buffer, self._expects_data = b"", False
        else:
            if type(self.buffer) is bytearray:
                del self.buffer[:end]
            else:
                self.buffer = self.buffer[end:]
            if self.buffer:  # a window full of tiny messages must not be a single step of the fair queue
                await asyncio.sleep(0)
        return await self._decompress(flag, message, limit) if flag else message

    async def _decompress(self, flag: int, message: bytes, limit: int) -> bytes:
        encoding = self.route.head.encoding
        if flag != 1 or encoding == b"identity":
            raise TransportError(
                StatusCode.INTERNAL, f"a message has the flag {flag}, which its grpc-encoding does not allow"
            )
        plain = _inflate(message, encoding, SMALL_MESSAGE_BYTES) if len(message) <= SMALL_MESSAGE_BYTES else None
        if plain is None:  # a few kilobytes of input can take long enough to delay other clients
            # unsupervised: awaited here
            plain = await self.session.loop.run_in_executor(self.session.inflater, _inflate, message, encoding, limit)
        if plain is None:
            raise TransportError(
                StatusCode.RESOURCE_EXHAUSTED, f"Received message larger than max ({limit}) after decompression"
            )
        return plain

    # Responses

    async def send_initial_metadata(self, metadata: Metadata) -> None:
        if not self.is_over:
            self.session.send(self, RESPONSE_HEADERS + encode_metadata(metadata), None, None)

    def set_trailing_metadata(self, metadata: Metadata) -> None:
        self._trailers = encode_metadata(metadata)

    async def write(self, response: bytes) -> None:
        """Send a response of a stream. This waits while the client does not read."""
        if self.is_over or self._fail_if_oversized(response):
            raise asyncio.CancelledError
        session = self.session
        prefix = len(response).to_bytes(PREFIX_BYTES)
        if len(response) > MAX_WRITE_AHEAD_BYTES:
            session.send(self, RESPONSE_HEADERS, prefix, None)
            session.send(self, RESPONSE_HEADERS, response, None)  # ngh2 makes no copy, so all watchers share it
            await session.wait_sent(self)
        else:
            must_wait = session.count_unsent_bytes(self.id)
            session.send(self, RESPONSE_HEADERS, prefix + response, None)
            if must_wait:
                await session.wait_sent(self)

    def finish(self, response: bytes | None, status: Headers = STATUS_OK) -> None:
        """Send the last response, if any, and the status."""
        if self.is_over:
            return
        if response is not None:
            if len(response) > SMALL_MESSAGE_BYTES and self._fail_if_oversized(response):
                return
            response = len(response).to_bytes(PREFIX_BYTES) + response
        self.is_over, self.buffer, self._expects_data = True, b"", False
        self.session.send(self, RESPONSE_HEADERS, response, status + self._trailers)

    def _fail_if_oversized(self, response: bytes) -> bool:
        if is_oversized := len(response) > (limit := self.session.limits.max_send_bytes):
            self.fail(StatusCode.RESOURCE_EXHAUSTED, f"Sent message larger than max ({len(response)} vs. {limit})")
        return is_oversized

    def fail(self, code: StatusCode, details: str, metadata: Metadata = ()) -> None:
        self._trailers = encode_metadata(metadata) or self._trailers
        self.finish(None, encode_status(code, details))

    async def abort(self, code: StatusCode, details: str, metadata: Metadata = ()) -> NoReturn:
        self.fail(code, details, metadata)
        raise grpc.aio.AbortError

    def cancel(self) -> None:
        """Stop the handler, if it still runs, and free what the call holds."""
        self.is_over, self.buffer, self._expects_data = True, b"", False
        if self.batch is not None:
            self.batch.cancel_call(self)
        elif (task := self.task) is not None:
            self.task = None
            task.cancel()
        if self.reservation is not None:
            self.reservation.close()

    def reset_call(self) -> None:
        """End the call at once, and drop its unsent responses."""
        self.session.reset_call(self)


def _inflate(message: bytes, encoding: bytes, limit: int) -> bytes | None:
    """Decompress a message. Returns None if the result would exceed `limit`."""
    inflater = zlib.decompressobj(ZLIB_FORMATS[encoding])
    try:
        if len(plain := inflater.decompress(message, limit + 1)) > limit:
            return None
        if (inflater.eof and not inflater.unused_data) or not message:  # some libraries flag an empty message too
            return plain
    except zlib.error:
        pass
    raise TransportError(StatusCode.INTERNAL, f"a message is not valid {encoding.decode()}")
