"""The client API over HTTP: the Connect protocol, gRPC-Web, and JSON lines for watching with curl.

Connect: https://connectrpc.com/docs/protocol. gRPC-Web: PROTOCOL-WEB.md in grpc/grpc. A unary Connect call is a plain
POST. Streams use envelopes: one byte of flags, a 4-byte length, and the message. The two protocols differ in their
content types, their timeout header, and how they report the final status.
"""

import asyncio
import base64
import binascii
import contextlib
import itertools
import json
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial
from typing import Any
from urllib.parse import parse_qsl

from google.rpc.status_pb2 import Status

from gossip_grpc.common import parsing
from gossip_grpc.common.responses import empty
from gossip_grpc.core.model.limits import FairQuota
from gossip_grpc.errors import LimitError, LocalError, ProtocolError, Reason
from gossip_grpc.node.calls.caller import client_of
from gossip_grpc.node.response_budget import FREE_RESPONSE_BYTES, Reservation
from gossip_grpc.node.server.access.admission import SMALL_MESSAGE_BYTES
from gossip_grpc.node.server.fairness.clients import CALL_BYTES, REQUEST_COPIES, Call, ClientTable
from gossip_grpc.node.server.methods import MAX_DATA_REQUEST_BYTES, MethodTable, RpcMethod, slow_consumer_error
from gossip_grpc.node.server.transport.handlers import KeepaliveTimer, keepalive_interval_of
from gossip_grpc.node.server.transport.statuses import RETRY_SECONDS, status_of
from gossip_grpc.node.web import http
from gossip_grpc.node.web.connection_limits import ConnectionLimits, find_connection_limits
from gossip_grpc.node.web.http import HttpExchange, TooLargeError
from gossip_grpc.node.web.requests import UNSUPPORTED_CONDITION, is_condition_name
from gossip_grpc.node.web.wire_formats import (
    CODES,
    COMPRESSED_FLAG,
    NDJSON_TYPE,
    THREAD_DECODE_MIN_BYTES,
    WIRE_FORMATS,
    StreamEncoder,
    WireFormat,
    connect_error,
    encode_envelope,
    encode_trailer,
    is_write,
    wire_format_of,
)

MAX_BODY_BYTES = 2 * MAX_DATA_REQUEST_BYTES
"""The largest message that is read. It exceeds the gRPC limit because JSON is larger than protobuf."""

JSON_COPIES = 8
"""The multiple of its size that a large JSON body takes. Python keeps text in up to four bytes for each character."""

SLEEPING_CALL_BYTES, STREAM_TASK_BYTES = 6 << 10, 20 << 10
"""The memory of a long call without its connection, and that of the two further tasks of a stream."""

ABANDONED_AFTER = 1.0
"""Seconds in the queue after which a call is dropped if its client has closed the connection. Some clients close their
side as soon as they have sent the request, and still read the response.
"""

_TIME_UNITS = {"H": 3600.0, "M": 60.0, "S": 1.0, "m": 1e-3, "u": 1e-6, "n": 1e-9}
"""The units of the grpc-timeout header, in seconds."""


class HttpCaller:
    """The call context that servicers see for an HTTP request (see `calls.caller.Caller`)."""

    def __init__(self, exchange: HttpExchange, seconds: float | None = None) -> None:
        self.is_exempt = exchange.is_exempt
        self._exchange = exchange
        self._end = None if seconds is None else exchange.received_at + seconds

    def peer(self) -> str:
        return f"http:{self._exchange.peer}"

    def time_remaining(self) -> float | None:
        return None if self._end is None else max(self._end - time.monotonic(), 0.0)

    def reset_call(self) -> None:
        """End the call at once, and drop its unsent responses."""
        self._exchange.abort()

    async def has_given_up(self) -> bool:
        """Whether the deadline has passed, or the client has left, while the call was queued or the node stalled."""
        now, received_at = time.monotonic(), self._exchange.received_at
        is_late = self._end is not None and received_at < self._end < now
        has_left = now - self._exchange.body_read_at > ABANDONED_AFTER and self._exchange.is_closed_by_client
        return is_late or has_left or await self._exchange.is_abandoned(ABANDONED_AFTER)

    def invocation_metadata(self) -> Iterable[tuple[str, str | bytes]]:
        return tuple(self._exchange.headers.items())

    def auth_context(self) -> Mapping[str, Iterable[bytes]]:
        """Return no TLS identity, because this port asks for no client certificate."""
        return {}


_NO_BUFFERING_HEADER = ("x-accel-buffering", "no")
"""Disables response buffering in nginx, which would otherwise hold back the first 4 KiB."""

KEEPALIVE_INTERVAL = 20.0
"""Seconds after which an idle JSON lines stream gets a space, because proxies close idle streams. JSON allows
whitespace before a value. Other streams get keepalives only on request.
"""

MAX_KEEPALIVE_BLANKS = 50_000
"""Keepalive spaces per stream, enough for eleven idle days. Some readers limit a line to 64 KiB."""


class JsonCalls:
    """Serves the client API of one node over HTTP."""

    def __init__(
        self, methods: MethodTable, clients: ClientTable | None = None, limits: ConnectionLimits | None = None
    ) -> None:
        self._limits = limits or find_connection_limits()
        self._long_calls = FairQuota(self._limits.long_calls)
        self._requests: dict[HttpExchange, Call] = {}
        self._methods = methods
        self._clients = clients or ClientTable()
        self._decoding = asyncio.Lock()

    def set_limits(self, limits: ConnectionLimits) -> None:
        """Follow a new memory limit."""
        self._limits, self._long_calls.capacity = limits, limits.long_calls

    async def serve_in_turns(self, exchange: HttpExchange, route: http.Handler, *, is_essential: bool = False) -> None:
        """Serve any request within the memory budget, and in its client's turns of the fair queue."""

        async def serve() -> None:
            await route(exchange)

        is_essential = is_essential or exchange.path in self._methods.essential_names
        with self._clients.open_call(HttpCaller(exchange), exchange.path, is_essential=is_essential) as call:
            call.client.calls += 1
            if len(self._requests) >= self._limits.requests and not is_essential:
                advice = f"the node already serves {len(self._requests):,} HTTP requests; nothing was done; retry soon"
                await send_error(exchange, LimitError(advice, reason=Reason.QUEUE_LIMIT))
                return
            try:
                call.charge.reserve(_estimate_call(exchange))
            except LimitError as error:
                await self.reject(exchange, error)
                return
            with self._count_request(exchange, call):
                await call.run(serve())

    @contextlib.contextmanager
    def _count_request(self, exchange: HttpExchange, call: Call) -> Iterator[None]:
        # An essential request beyond the limit must not take the place of a probe.
        exchange.is_counted = len(self._requests) < self._limits.requests
        self._requests[exchange], exchange.admit_body = call, partial(_admit_body, exchange, call)
        try:
            yield
        finally:
            exchange.admit_body = None
            del self._requests[exchange]

    @contextlib.contextmanager
    def admit_long_call(self, exchange: HttpExchange, size: int = 0) -> Iterator[None]:
        """Let a request that has been read keep its connection for a long time, and `size` more bytes than a call.

        Raises:
            LimitError: its client has no slot for another long call, or the node has no memory for one.
        """
        client = client_of(HttpCaller(exchange))
        if (call := self._requests.get(exchange)) is not None:
            call.start_waiting(SLEEPING_CALL_BYTES + REQUEST_COPIES * exchange.head_bytes + size)
        if not self._long_calls.try_acquire(client):
            raise LimitError(
                f"the node already has {self._long_calls.used:,} streams and waiting calls on its HTTP port, and "
                "keeps the other connections for further clients and for short calls; use another node or gRPC, or "
                "raise the node's limits on memory and open files",
                reason=Reason.WATCH_LIMIT,
            )
        try:
            yield
        finally:
            self._long_calls.release(client)

    def _admit_if_long(self, exchange: HttpExchange, method: RpcMethod, request: Any) -> AbstractContextManager[None]:
        if not (method.server_streaming or method.has_wait(request)):
            return contextlib.nullcontext()
        size = len(request) if isinstance(request, bytes) else request.ByteSize()
        return self.admit_long_call(exchange, STREAM_TASK_BYTES + REQUEST_COPIES * size)

    async def reject(self, exchange: HttpExchange, error: ProtocolError, *, is_counted: bool = False) -> None:
        """Send the error for a call that is not admitted, after the delay that slows its client down."""
        caller = HttpCaller(exchange)
        if not is_counted:
            self._clients.count_failure(caller, error)
        with self._clients.open_call(caller, exchange.path) as call:
            await call.delay_rejection(caller)
        await send_error(exchange, error)

    async def admit(self, exchange: HttpExchange) -> bool:
        """Authorize a request that is not an RPC. On failure, send the error and return False."""
        try:
            self._methods.admit(self._methods.find("/gossip.v1.ClusterService/GetStatus"), HttpCaller(exchange))
        except ProtocolError as error:
            await self.reject(exchange, error, is_counted=True)
            return False
        return True

    async def handle_request(self, exchange: HttpExchange) -> None:
        form = wire_format_of(exchange)
        if exchange.method != "POST" or form is None:
            await _reject_unsupported(exchange)
            return
        if "connect-protocol-version" in exchange.headers:  # usually a generated client
            form = replace(form, is_strict=False)
        try:
            method = self._methods.find(exchange.path)
        except ProtocolError as error:
            await send_error(exchange, error, 404)
            return
        try:
            caller = HttpCaller(exchange, _parse_timeout(exchange.headers, form))
            _check_encoding(exchange.headers, form)
            self._methods.admit(method, caller)
            if is_write(method.name):
                _check_unconditional(exchange, method.name)
            _check_no_query(exchange, method.name)
        except ProtocolError as error:
            await self.reject(exchange, error, is_counted=True)
            return
        if form.envelopes:
            await self._serve_enveloped(exchange, form, method, caller)
        elif not (method.client_streaming or method.server_streaming):
            await self._serve_unary(exchange, form, method, caller)
        elif form.is_json and not method.client_streaming:
            await self._serve_ndjson(exchange, form, method, caller)
        else:
            await _reject_unsupported(exchange)

    async def _decode(self, form: WireFormat, method: RpcMethod, raw: bytes) -> Any:
        """Decode a request. One thread at a time does so, since each takes the GIL away from the fair queue."""
        if not form.is_json or len(raw) < THREAD_DECODE_MIN_BYTES:
            return await form.decode(method, raw)
        async with self._decoding:
            return await form.decode(method, raw)

    async def _serve_unary(
        self, exchange: HttpExchange, form: WireFormat, method: RpcMethod, caller: HttpCaller
    ) -> None:
        """Serve a unary call without envelopes."""
        client = self._clients.find_client(caller)
        with contextlib.closing(Reservation(self._clients.responses, client, caller, method.name)) as reservation:
            try:
                async with _enforce_deadline(caller):
                    request = await self._decode(form, method, await read_body(exchange))
                    await _check_waiting(caller)
                    with self._admit_if_long(exchange, method, request):
                        body = await self._methods.build_response(method.name, request, reservation, form.encode)
            except (ProtocolError, _DeadlineExceededError) as error:
                await send_error(exchange, error)
            else:
                del request
                self._release_body(exchange)
                await _write_counted(exchange.respond(200, body, [("content-type", form.media)]), body, reservation)

    def _release_body(self, exchange: HttpExchange) -> None:
        if (call := self._requests.get(exchange)) is not None:
            call.resize_request(0)

    async def _serve_ndjson(
        self, exchange: HttpExchange, form: WireFormat, method: RpcMethod, caller: HttpCaller
    ) -> None:
        """Serve a server stream as one JSON object per line, for curl. An error is the last line."""
        try:
            longest = keepalive_interval_of(caller) or KEEPALIVE_INTERVAL
            request = await self._decode(form, method, await read_body(exchange))
        except ProtocolError as error:
            await send_error(exchange, error)
            return
        blanks = itertools.repeat(b" ", MAX_KEEPALIVE_BLANKS)
        stream = StreamEncoder(
            NDJSON_TYPE,
            lambda response: form.encode(response) + b"\n",
            lambda status: json.dumps({"error": connect_error(status)}).encode() + b"\n" if status.code else b"",
            lambda: next(blanks, b""),
            longest,
        )
        await self._serve_while_connected(exchange, stream, method, request, caller)

    async def _serve_enveloped(
        self, exchange: HttpExchange, form: WireFormat, method: RpcMethod, caller: HttpCaller
    ) -> None:
        """Serve a call whose messages are in envelopes."""
        requests = self._iter_requests(exchange, form, method)
        kind: Any = method.response
        nothing = encode_envelope(form, 0, form.encode(empty(kind)))
        try:
            stream = StreamEncoder(
                form.media,
                lambda response: encode_envelope(form, 0, form.encode(response)),
                lambda status: encode_trailer(form, status),
                lambda: nothing,
                keepalive_interval_of(caller) if method.server_streaming else None,
            )
            if method.client_streaming:
                with self.admit_long_call(exchange, http.UNREAD_BYTES + 2 * SMALL_MESSAGE_BYTES):
                    await self._send_responses(exchange, stream, method, requests, caller)
                return
            request = await _single_request(requests)
        except ProtocolError as error:
            await send_error(exchange, error)
            return
        await self._serve_while_connected(exchange, stream, method, request, caller)

    async def _serve_while_connected(
        self, exchange: HttpExchange, stream: StreamEncoder, method: RpcMethod, request: Any, caller: HttpCaller
    ) -> None:
        with contextlib.ExitStack() as stack:
            try:
                stack.enter_context(self._admit_if_long(exchange, method, request))
            except LimitError as error:
                await self.reject(exchange, error)
            else:
                await exchange.run_while_connected(self._send_in_turns(exchange, stream, method, request, caller))

    async def _send_in_turns(
        self, exchange: HttpExchange, stream: StreamEncoder, method: RpcMethod, request: Any, caller: HttpCaller
    ) -> None:
        """Like `_send_responses`, for a task of its own, which `serve_in_turns` does not cover."""
        with self._clients.open_call(caller, exchange.path) as call:
            if method.server_streaming:
                call.start_stream()
            sending = self._send_responses(exchange, stream, method, request, caller)
            await call.run(sending, is_stream=method.server_streaming)

    async def _send_responses(
        self, exchange: HttpExchange, stream: StreamEncoder, method: RpcMethod, request: Any, caller: HttpCaller
    ) -> None:
        """Send the responses of a call, followed by its status."""
        reservation = Reservation(self._clients.responses, self._clients.find_client(caller), caller, method.name)
        head = (200, [("content-type", stream.media), _NO_BUFFERING_HEADER])
        has_begun = method.server_streaming  # a client stream gets its headers only after the whole request
        if has_begun:
            await exchange.start_response(*head)
        end = Status()
        with (
            contextlib.closing(reservation),
            KeepaliveTimer(stream.keepalive_interval, lambda: exchange.write_if_idle(stream.keepalive())) as silence,
        ):
            async with contextlib.aclosing(self._iter_responses(method, request, reservation, stream)) as responses:
                async for data, response in responses:
                    if not has_begun:
                        has_begun = True
                        await exchange.start_response(*head)
                    if data is None:
                        end = response
                        break
                    silence.record_activity()
                    try:
                        await _write_counted(exchange.write(data), data, reservation)
                    except TimeoutError:
                        end = status_of(slow_consumer_error(response, http.WRITE_TIMEOUT))
                        break
                    del data, response  # an idle stream must not keep them
            await exchange.end_response(stream.end(end))
            if reservation.size:  # the unread response still takes its room
                with contextlib.suppress(TimeoutError):
                    await exchange.wait_written()
                exchange.abort()

    async def _iter_responses(
        self, method: RpcMethod, request: Any, reservation: Reservation, stream: StreamEncoder
    ) -> AsyncGenerator[tuple[bytes | None, Any]]:
        """Yield each response after its encoding, and finally the call's status after None."""
        end, caller = Status(), reservation.caller
        try:
            if method.server_streaming:
                reservation.bind_task()
                async with contextlib.aclosing(self._methods.handle_stream(method.name, request, caller)) as source:
                    while (response := await _next_response(source, caller)) is not None:
                        yield reservation.encode(response, stream.media, stream.encode), response
                        del response
            else:
                await _check_waiting(caller)
                async with _enforce_deadline(caller):
                    data = await self._methods.build_response(method.name, request, reservation, stream.encode)
                yield data, None
        except ProtocolError as error:
            end = status_of(error)
        except _DeadlineExceededError as error:
            end = error.status
        yield None, end

    async def _iter_requests(self, exchange: HttpExchange, form: WireFormat, method: RpcMethod) -> AsyncIterator[Any]:
        """Yield the messages of an enveloped request body."""
        buffer, is_admitted = bytearray(), form.base64  # which is admitted as a whole
        pieces = _read_base64_body(exchange) if form.base64 else exchange.iter_body()
        async for piece in pieces:
            buffer += piece
            while len(buffer) >= 5:
                size = int.from_bytes(buffer[1:5], "big")
                if size > MAX_BODY_BYTES:
                    raise _too_large(size, MAX_BODY_BYTES)
                if not is_admitted and (size > SMALL_MESSAGE_BYTES or not method.client_streaming):
                    is_admitted = True
                    await exchange.make_room(size)
                if len(buffer) < 5 + size:
                    break
                if buffer[0] & COMPRESSED_FLAG:
                    raise LocalError(
                        "a message is compressed, but no header declares that; send it uncompressed",
                        reason=Reason.INTERNAL,
                    )
                data = bytes(buffer[5 : 5 + size])
                del buffer[: 5 + size]
                yield await self._decode(form, method, data)
                del data
                if is_admitted and method.client_streaming and not form.base64:
                    is_admitted = False
                    self._release_body(exchange)
                    await exchange.make_room(0)
        if buffer:
            raise LocalError(f"the request ends within a message, after {len(buffer):,} of its bytes")


class _DeadlineExceededError(Exception):
    """The call has exceeded its caller's deadline."""

    status = Status(code=4, message="the node did not respond before the caller's deadline")


def _estimate_call(exchange: HttpExchange) -> int:
    return CALL_BYTES + REQUEST_COPIES * exchange.head_bytes


async def _admit_body(exchange: HttpExchange, call: Call, size: int) -> None:
    form = wire_format_of(exchange)
    copies = JSON_COPIES if form is not None and form.is_json else REQUEST_COPIES
    if size:
        await call.admit_request(size, copies=copies, unread_bytes=http.UNREAD_BYTES)


async def _write_counted(writing: Awaitable[None], data: bytes, reservation: Reservation) -> None:
    """Write a response. If that fails, the response stays counted."""
    if reservation.reserved or len(data) > FREE_RESPONSE_BYTES:
        reservation.start_write(data)
    await writing
    reservation.end_write()


async def _check_waiting(caller: HttpCaller) -> None:
    """Drop a call whose caller has given up."""
    if await caller.has_given_up():
        raise _DeadlineExceededError


@contextlib.asynccontextmanager
async def _enforce_deadline(caller: HttpCaller) -> AsyncIterator[None]:
    """Cancel the block when the caller's deadline passes."""
    deadline = asyncio.timeout(caller.time_remaining())
    try:
        async with deadline:
            yield
    except TimeoutError:
        if deadline.expired():
            raise _DeadlineExceededError from None
        raise


async def _next_response(source: AsyncGenerator[Any], caller: HttpCaller) -> Any:
    """Return the next response, or None at the end. The deadline applies here, and never interrupts a write."""
    async with _enforce_deadline(caller):
        return await anext(source, None)


async def _single_request(requests: AsyncIterator[Any]) -> Any:
    """Return the only message of a request stream, or raise LocalError."""
    found = None
    async for request in requests:
        if found is not None:
            raise LocalError("the call takes 1 message, and got more", reason=Reason.NOT_IMPLEMENTED)
        found = request
    if found is None:
        raise LocalError("the call takes 1 message, and got none", reason=Reason.NOT_IMPLEMENTED)
    return found


async def read_body(exchange: HttpExchange, most: int = 0) -> bytes:
    """Read the whole body. Raise LimitError if it exceeds `most` bytes, by default `MAX_BODY_BYTES`."""
    most = most or MAX_BODY_BYTES
    try:
        return await exchange.read_body(most)
    except TooLargeError:
        raise _too_large(most + 1, most) from None


async def _read_base64_body(exchange: HttpExchange) -> AsyncIterator[bytes]:
    """Read and decode a base64 body."""
    try:
        yield base64.b64decode(await read_body(exchange), validate=True)
    except binascii.Error as error:
        raise LocalError(f"the request is not base64: {error}") from None


def _too_large(size: int, most: int) -> LimitError:
    return LimitError(
        f"the message has at least {size:,} bytes; the limit is {most:,}. Split it into several calls",
        reason=Reason.MESSAGE_LIMIT,
    )


def _parse_timeout(headers: Mapping[str, str], form: WireFormat) -> float | None:
    """Return the call's timeout in seconds, or None."""
    name = "grpc-timeout" if form.envelopes == "grpc-web" else "connect-timeout-ms"
    text = headers.get(name)
    if text is None:
        return None
    digits, unit = (text[:-1], _TIME_UNITS.get(text[-1:])) if name == "grpc-timeout" else (text, 1e-3)
    if unit is None or not (digits.isascii() and digits.isdecimal() and len(digits) <= 10):
        raise LocalError(f"the header {name} is {text[:40]!r}; expected an integer of up to 10 digits")
    return int(digits) * unit


def _check_unconditional(exchange: HttpExchange, method: str) -> None:
    """Reject a write of keys whose headers or query ask for a condition, which it would otherwise ignore."""
    if not method.startswith("/gossip.v1.KeyValueService/"):
        return  # a proxy that counts or limits a browser's request passes on its headers and its query
    for name in ("if-match", "if-none-match"):
        if exchange.headers.get(name):
            raise LocalError(f"the header {name} {UNSUPPORTED_CONDITION}")
    for name, _ in parse_qsl(exchange.query):
        if is_condition_name(name):
            raise LocalError(f"the query parameter {name[:80]} {UNSUPPORTED_CONDITION}")


def _check_no_query(exchange: HttpExchange, method: str) -> None:
    """Reject a query, which has no effect: `Put?ttl=30s` would store a permanent key."""
    if exchange.query and not method.startswith("/gossip.v1.CounterService/"):  # see `_check_unconditional`
        raise LocalError("the URL has a query, which a call cannot read; put all fields into the body")


def _check_encoding(headers: Mapping[str, str], form: WireFormat) -> None:
    """Reject compressed requests."""
    name = {"": "content-encoding", "connect": "connect-content-encoding", "grpc-web": "grpc-encoding"}[form.envelopes]
    encoding = headers.get(name, "identity")
    if encoding not in ("identity", ""):
        raise LocalError(
            f"the header {name} is {encoding[:40]!r}, but only identity is supported; do not compress requests",
            reason=Reason.NOT_IMPLEMENTED,
        )


async def send_error(exchange: HttpExchange, error: ProtocolError | _DeadlineExceededError, code: int = 0) -> None:
    """Send an error in the call's wire format. No response may have been started.

    Args:
        code: overrides the HTTP status.
    """
    status = error.status if isinstance(error, _DeadlineExceededError) else status_of(error)
    form = wire_format_of(exchange)
    if form is not None and form.envelopes:
        await exchange.respond(200, encode_trailer(form, status), [("content-type", form.media)])
        return
    if isinstance(error, LimitError) and error.reason in RETRY_SECONDS:
        exchange.extra_headers.append(("retry-after", str(RETRY_SECONDS[error.reason])))
    body = parsing.escape_json_controls(json.dumps(connect_error(status), ensure_ascii=False)).encode()
    await exchange.respond(code or CODES.get(status.code, CODES[2])[1], body, [("content-type", "application/json")])


async def _reject_unsupported(exchange: HttpExchange) -> None:
    """Explain the supported method and content types in plain text, since the caller is probably a person."""
    text = f"call {exchange.path} with POST and one of these content types: {', '.join(WIRE_FORMATS)}\n"
    headers = [
        ("content-type", "text/plain; charset=utf-8"),
        ("accept-post", ", ".join(WIRE_FORMATS)),
        ("allow", "POST"),
    ]
    await exchange.respond(415 if exchange.method == "POST" else 405, text.encode(), headers)
