"""The HTTP/2 state of one connection. This is the only module that imports `ngh2`, and it does not touch the socket.

libnghttp2 validates all frames, and does HPACK and flow control. It accepts no further command once it has found a
fatal error or has sent its last frame. Only `receive` and `take_output` can get it there, and then cancel all calls.
"""

import asyncio
import struct
from collections.abc import Callable, Iterable, Mapping
from enum import IntEnum, auto
from math import inf
from typing import Any, Protocol

import ngh2
from grpc import StatusCode

from gossip_grpc.node.server.transport.http2.dispatch import Dispatcher
from gossip_grpc.node.server.transport.http2.headers import (
    MAX_METADATA_BYTES,
    NOT_GRPC_HEADERS,
    Headers,
    NotGrpcError,
    RequestHead,
    TransportError,
    encode_status,
    parse_head,
    split_timeout,
)
from gossip_grpc.node.server.transport.http2.lifetime import Lifetime
from gossip_grpc.node.server.transport.http2.limits import Limits
from gossip_grpc.node.server.transport.http2.routes import Route
from gossip_grpc.node.server.transport.http2.stream import Stream

CONNECTION_WINDOW = (1 << 31) - 1
"""The largest possible, so that unread calls never block others. The windows of the streams bound the memory."""

MIN_CONNECTION_WINDOW = CONNECTION_WINDOW // 4
"""A connection with less is drained, because all its calls would hang once half of the window is lost.

If a call ends while a frame of its request is arriving, ngh2 neither delivers nor credits the first part of that frame.
"""

MAX_ROUTES = 16
"""The sets of headers that a connection keeps in parsed form."""

RESET_BURST, RESETS_PER_SECOND = 100_000, 10_000
"""A client that cancels more calls is disconnected. libnghttp2's default of 33 a second is too low for a busy proxy."""

CATCH_UP_TIMEOUT = 1.0
"""Seconds for which new calls wait for the response to the ping after a stall. It may be behind a large response."""

_CONFIGURATION = ngh2.Configuration(
    auto_window_update=False,
    stream_reset_rate_limit=(RESET_BURST, RESETS_PER_SECOND),
    glitch_rate_limit=(RESET_BURST, RESETS_PER_SECOND),  # counts frames that cross the end of their stream
)
_KEEPALIVE_PING, _DRAIN_PING = b"is alive", b"draining"
_ROUND_ROBIN = ngh2.Priority(incremental=True)  # by default, a response waits for those of all older calls
_NO_ROUTE = Route(RequestHead())


class _State(IntEnum):
    """The states of a session, in their order."""

    AWAITING_SETTINGS = auto()
    OPEN = auto()
    DRAINING = auto()  # the first GOAWAY was sent, but calls that have crossed it are served
    REFUSING_CALLS = auto()  # the second GOAWAY has named the last call


class SessionOwner(Protocol):
    """What a session needs of its `Connection`, which documents it."""

    lifetime: Lifetime

    def flush(self) -> None: ...

    def flush_soon(self) -> None: ...

    def flush_later(self, now: float) -> None: ...

    def schedule_check(self) -> None: ...

    def abort_if_blocked(self) -> None: ...


class Session:
    """The streams of one connection.

    Attributes:
        identity: the client's certificate, as in gRPC's auth context.
        is_over: whether the connection must be closed, after its remaining output.
    """

    def __init__(
        self,
        connection: SessionOwner,
        dispatcher: Dispatcher,
        limits: Limits,
        peer: str,
        identity: Mapping[str, Iterable[bytes]],
    ) -> None:
        self.loop, self.limits, self.inflater = asyncio.get_running_loop(), limits, dispatcher.inflater
        self.peer, self.identity = peer, identity
        self.streams: dict[int, Stream] = {}
        self.is_over = False
        self._connection, self._lifetime = connection, connection.lifetime
        self._dispatcher, self._deadlines, self._unread = dispatcher, dispatcher.deadlines, dispatcher.unread
        self._state = _State.AWAITING_SETTINGS
        self._routes: dict[Headers, Route] = {}
        self._unstarted: dict[Stream, None] = {}
        self._writers: dict[int, asyncio.Future[None]] = {}
        self._still_sending: set[Stream] = set()  # calls that have their status, but whose client has not half-closed
        self._untimed: list[Stream] = []  # new calls with a deadline. Most reads end before they need its timer
        self._was_pinged = self._is_starting_calls = self._has_new_response = False
        self._last_stream_id = 0  # of the newest call that may run
        self._caught_up_at = self.loop.time() - CATCH_UP_TIMEOUT  # it may have waited in the kernel's queue
        self._catch_up_ping = b""  # while new calls are held back
        self._h2 = h2 = ngh2.Connection(ngh2.Role.SERVER, _CONFIGURATION)
        self.count_unsent_bytes: Callable[[int], int] = h2.queued_body_size
        h2.initiate_connection(
            {
                ngh2.Setting.MAX_CONCURRENT_STREAMS: self.limits.max_streams,
                ngh2.Setting.INITIAL_WINDOW_SIZE: self.limits.window_bytes,
                ngh2.Setting.MAX_HEADER_LIST_SIZE: MAX_METADATA_BYTES,
                ngh2.Setting.NO_RFC7540_PRIORITIES: 1,  # enables `set_stream_priority`
            }
        )
        h2.set_local_window_size(CONNECTION_WINDOW)

    # Input

    def receive(self, data: bytes, now: float) -> None:
        """Process the client's bytes, and start the calls in them."""
        h2, self._was_pinged = self._h2, False
        try:
            h2.receive_data(data)
        except ngh2.NGH2Error:
            self.close()
        else:
            self._handle_events(now)
        if self._unstarted and not self.is_over:
            if self._dispatcher.stalls.find_last_end(now) > self._caught_up_at:
                self._start_catch_up(now)
            elif not self._catch_up_ping:
                self._start_calls_and_respond(now)
        while self._untimed:
            if (stream := self._untimed.pop()).id in self.streams:
                self._deadlines.add(stream, stream.deadline)
        if not self.is_over and h2.local_window_size < MIN_CONNECTION_WINDOW:
            self.drain()
        if self.is_over:
            self._connection.flush_soon()
        elif h2.want_write:
            if self._was_pinged and not h2.queued_body_size():
                self._connection.flush_later(now)
            else:
                self._connection.flush_soon()

    def _start_calls_and_respond(self, now: float) -> None:
        """The responses of lone reads leave without waiting for the next iteration of the loop."""
        self._is_starting_calls, self._has_new_response = True, False
        self._start_calls(now)
        self._is_starting_calls = False
        if self._has_new_response:
            self._connection.flush()

    def _start_calls(self, now: float) -> None:
        streams, self._unstarted = self._unstarted, {}
        for stream in streams:
            if not stream.is_over:
                self._dispatcher.start_call(stream, now)

    def _start_catch_up(self, now: float) -> None:
        """Hold new calls back after a stall. The response to a ping follows the client's cancellations so far."""
        self._caught_up_at, self._catch_up_ping = now, struct.pack("d", now)
        self._h2.ping(self._catch_up_ping)
        self._connection.flush_soon()
        self._dispatcher.catch_ups.add(self._end_catch_up, now + CATCH_UP_TIMEOUT)

    def _end_catch_up(self) -> None:
        self._dispatcher.catch_ups.discard(self._end_catch_up)
        self._catch_up_ping = b""
        self._start_calls(self.loop.time())

    def _handle_events(self, now: float) -> None:
        if not self._h2.want_read:
            self.close()
        event: Any
        for event in self._h2.events():
            if self.is_over:
                return
            kind = type(event)
            if kind is ngh2.StreamClosed:
                self._close_stream(event.stream_id)
            elif kind is ngh2.RequestReceived:
                self._open_stream(event, now)
            elif kind is ngh2.DataReceived or kind is ngh2.TrailersReceived:
                stream = self.streams[event.stream_id]
                if kind is ngh2.DataReceived:
                    stream.on_data(event.data, event.end_stream)
                else:
                    stream.on_data(b"", is_last=True)
                if not stream.is_started and stream not in self._unstarted:
                    self._dispatcher.awaiting_request.discard(stream)
                    self._unstarted[stream] = None
            elif kind is not ngh2.WindowUpdated:
                self._handle_control_frame(event, now)

    def _handle_control_frame(self, event: ngh2.Event, now: float) -> None:
        if type(event) is ngh2.PingReceived:
            self._was_pinged = self._lifetime.has_responded
            if not self._lifetime.admit_ping(now):
                code = ngh2.ErrorCode.ENHANCE_YOUR_CALM
                self._h2.send_goaway(code, last_stream_id=self._last_stream_id, debug_data=b"too_many_pings")
                self.close()
        elif type(event) is ngh2.PingAcknowledged and event.opaque_data == _DRAIN_PING:
            self.refuse_calls()
        elif type(event) is ngh2.PingAcknowledged and event.opaque_data == self._catch_up_ping:
            self._end_catch_up()
        elif type(event) is ngh2.SettingsReceived and self._state is _State.AWAITING_SETTINGS:
            self._state = _State.OPEN
            self._lifetime.on_established()
            self._connection.schedule_check()

    def _open_stream(self, event: ngh2.RequestReceived, now: float) -> None:
        headers, timeout = split_timeout(event.headers)
        stream_id = event.stream_id
        if self._state is _State.REFUSING_CALLS:  # libnghttp2 accepts calls until it has sent the GOAWAY
            self._open_failed_stream(event).cancel()
            return
        self._last_stream_id = stream_id
        if (route := self._routes.get(headers)) is None:
            try:
                route = self._dispatcher.find_route(parse_head(headers))
            except NotGrpcError as error:
                (stream := self._open_failed_stream(event)).cancel()
                self.send(stream, NOT_GRPC_HEADERS, None, encode_status(error.code, str(error)))
                return
            except TransportError as error:
                self._open_failed_stream(event).fail(error.code, str(error))
                return
            if len(self._routes) >= MAX_ROUTES:
                self._routes.clear()
            self._routes[headers] = route
        stream = self.streams[stream_id] = Stream(self, stream_id, route, now + timeout, event.end_stream)
        self._unstarted[stream] = None
        if not timeout:
            self.expire_call(stream)
        elif timeout < inf:
            self._untimed.append(stream)

    def _open_failed_stream(self, event: ngh2.RequestReceived) -> Stream:
        stream = self.streams[event.stream_id] = Stream(self, event.stream_id, _NO_ROUTE, inf, event.end_stream)
        return stream

    def _close_stream(self, stream_id: int) -> None:
        if (stream := self.streams.pop(stream_id, None)) is None:  # libnghttp2 has rejected its headers
            return
        self._deadlines.discard(stream)
        self._unread.discard(stream)
        self._still_sending.discard(stream)
        if self._catch_up_ping:
            self._unstarted.pop(stream, None)
        if stream.uncredited_bytes and not self.is_over:
            self._h2.acknowledge_received_data(stream.uncredited_bytes, stream_id)
        stream.cancel()
        if self._writers and (writer := self._writers.pop(stream_id, None)) is not None:
            writer.cancel()

    def open_window(self, stream: Stream, message_bytes: int) -> None:
        """Let the client send the rest of a message, in a single round trip."""
        if message_bytes > max(stream.window_bytes, self.limits.window_bytes):
            stream.window_bytes = message_bytes + self.limits.window_bytes
            self._h2.set_local_window_size(stream.window_bytes, stream_id=stream.id)
        self._h2.acknowledge_received_data(stream.uncredited_bytes, stream.id)
        stream.uncredited_bytes = 0
        if self._h2.want_write:
            self._connection.flush_soon()

    # Output

    def send(self, stream: Stream, headers: Headers, data: bytes | None, trailers: Headers | None) -> None:
        """Queue a part of a response. The headers are sent only with the first part, and trailers end the call."""
        h2, stream_id = self._h2, stream.id
        try:
            if data is None and trailers is not None and not stream.has_sent_headers:
                h2.send_response(stream_id, headers + trailers, end_stream=True)  # clients retry only after this form
            else:
                if not stream.has_sent_headers:
                    stream.has_sent_headers = True
                    h2.set_stream_priority(stream_id, _ROUND_ROBIN, ignore_client_signal=True)
                    h2.send_response(stream_id, headers)
                if data is not None:
                    h2.send_data(stream_id, data)
                if trailers is not None:
                    h2.send_trailers(stream_id, trailers)
        except ngh2.StreamProtocolError, ValueError:  # the stream has been reset, and its event is yet to come
            return
        if trailers is not None:
            self._unread.add(stream)
            if not stream.is_half_closed:
                self._still_sending.add(stream)
        self._lifetime.has_responded = self._has_new_response = True
        if not self._is_starting_calls:
            self._connection.flush_soon()

    async def wait_sent(self, stream: Stream) -> None:
        """Wait until flow control has let all responses of a call pass."""
        if self.count_unsent_bytes(stream.id) and not self.is_over:
            sent = self._writers[stream.id] = self.loop.create_future()
            await sent

    def take_output(self, max_bytes: int) -> bytes:
        """Return the frames that flow control allows."""
        h2 = self._h2
        unsent_bytes = h2.queued_body_size()
        try:
            data = h2.data_to_send(max_bytes)
        except ngh2.ConnectionStateError:  # after a fatal error in the input
            return b""
        if h2.queued_body_size() < unsent_bytes:  # clients measure the bandwidth with pings throughout a long response
            self._lifetime.has_responded = True
        self._handle_events(0.0)  # sending only closes streams
        if self._writers:
            for stream_id in [each for each in self._writers if not h2.queued_body_size(each)]:
                if not (writer := self._writers.pop(stream_id)).done():
                    writer.set_result(None)
        if self._still_sending and len(data) < max_bytes:
            for stream in list(filter(self._has_sent_status, self._still_sending)):
                self._reset_stream(stream, ngh2.ErrorCode.NO_ERROR)
        return data

    def _has_sent_status(self, stream: Stream) -> bool:
        """After a body, libnghttp2 holds the trailers back while a window is closed."""
        h2 = self._h2
        return not stream.has_sent_headers or min(h2.remote_window_size, h2.stream_remote_window_size(stream.id)) > 0

    def _reset_stream(self, stream: Stream, code: ngh2.ErrorCode) -> None:
        self._still_sending.discard(stream)
        self._h2.reset_stream(stream.id, code)
        self._connection.flush_soon()

    def expire_call(self, stream: Stream) -> None:
        if self.count_unsent_bytes(stream.id):  # a status would wait behind the unread response
            self._reset_stream(stream, ngh2.ErrorCode.CANCEL)
        else:
            stream.fail(StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded")
        stream.cancel()

    def reset_call(self, stream: Stream) -> None:
        """Drop a call's unsent responses. libnghttp2 keeps them until it has sent the reset."""
        self._connection.abort_if_blocked()
        if stream.id in self.streams:
            self._reset_stream(stream, ngh2.ErrorCode.CANCEL)
        stream.cancel()

    # The end of the connection

    def ping(self) -> None:
        if not self.is_over:
            self._h2.ping(_KEEPALIVE_PING)
            self._connection.flush_soon()

    def drain(self) -> None:
        """Ask the client to make new calls on another connection. Its response to a ping shows that it has complied."""
        if self._state < _State.DRAINING and not self.is_over:
            self._state = _State.DRAINING
            self._h2.send_shutdown_notice()
            self._lifetime.on_draining(self.loop.time())
            self._connection.schedule_check()
            self._connection.flush()
            self._send_drain_ping()

    def _send_drain_ping(self) -> None:
        # A ping would overtake a GOAWAY that waits for the socket. The drain then ends at its timeout instead.
        if not (self.is_over or self._h2.want_write):
            self._h2.ping(_DRAIN_PING)
            self._connection.flush_soon()

    def refuse_calls(self) -> None:
        """Tell the client which call was the last, so that it can safely retry later ones."""
        if self._state is _State.DRAINING and not self.is_over:
            self._state = _State.REFUSING_CALLS
            self._h2.send_goaway(last_stream_id=self._last_stream_id)
            self._connection.flush_soon()

    def close(self) -> None:
        """Cancel all calls, and accept no more input."""
        self.is_over = True
        self._unstarted.clear()
        self._dispatcher.catch_ups.discard(self._end_catch_up)
        for stream_id in list(self.streams):
            self._close_stream(stream_id)
