"""One client's socket: TLS, backpressure in both directions, and a limit on the time that one read may take."""

import asyncio
import contextlib
import ssl
from concurrent.futures import ThreadPoolExecutor
from math import inf
from time import perf_counter
from typing import Any

from gossip_grpc.common.platforms.sockets import count_unacknowledged_bytes
from gossip_grpc.errors import ProtocolError
from gossip_grpc.node.memory_budget import MemoryBudget
from gossip_grpc.node.server.access.handshakes import HandshakeLog
from gossip_grpc.node.server.transport.deadlines import Deadlines
from gossip_grpc.node.server.transport.http2.authority import AuthorityRepair
from gossip_grpc.node.server.transport.http2.dispatch import Dispatcher
from gossip_grpc.node.server.transport.http2.lifetime import Action, Lifetime
from gossip_grpc.node.server.transport.http2.limits import Limits
from gossip_grpc.node.server.transport.http2.session import Session
from gossip_grpc.process.runtime.logs import get_logger
from gossip_grpc.process.security import ReloadingCredentials
from gossip_grpc.process.security.tls import TrustCheck, read_chain
lazy from gossip_grpc.process.security.tls_sessions import TlsSession

PARSE_BYTES = 4 << 10
"""Input is parsed in pieces of this size, because HPACK can expand it two thousand times."""

READ_SLICE, READ_PAUSE = 0.003, 0.001
"""Seconds after which a connection's further input has to wait, and for how long, so that a flood delays no others."""

WRITE_BYTES = 256 << 10
"""The most output that is passed to the socket at once. The rest that the socket does not take stays in memory."""

MAX_BLOCKED_CONNECTIONS, SMALL_WRITE_BYTES = 32, 32 << 10
"""While this many sockets are full, output is passed in these smaller pieces."""

MAX_BLOCKED_SECONDS = 1.0
"""A slow reader whose socket has been full for longer loses its connection, because no reset can be sent."""

MAX_KEPT_BYTES = 16 << 10
"""Another flush follows any larger output. More may be waiting, and ngh2 keeps its last output until the next call."""

MAX_UNANSWERED_BYTES = 256 << 10
"""Input that is still read while the node cannot respond. Each frame of it may queue another in response."""

PING_ACK_DELAY = 0.04
"""Seconds for which the acknowledgement of a ping waits for the next response. grpc-go pings after each response."""

CHECK_RESOLUTION = 0.1
"""Seconds by which the timeouts of connections may be late, so that they share the node's wakeups."""

HANDSHAKE_THREADS = 2


class ConnectionGroup:
    """The connections of one listener, and the timers and threads that they share."""

    def __init__(self, limits: Limits, budget: MemoryBudget) -> None:
        self.loop = asyncio.get_running_loop()
        self.limits = limits
        self.dispatcher = Dispatcher(budget)
        self.certificates: ReloadingCredentials | None = None
        self.handshake_log = HandshakeLog("client")
        self.connections: set[Connection] = set()
        self.blocked: dict[Connection, float] = {}  # since when their sockets are full
        self.unflushed: dict[Connection, None] = {}
        self.delayed_flushes = Deadlines(Connection.flush)
        self.checks = Deadlines(Connection.check_timeouts, CHECK_RESOLUTION)
        self.handshaker = ThreadPoolExecutor(HANDSHAKE_THREADS, "handshakes")
        self._connection_closed = asyncio.Event()

    def flush_connections(self) -> None:
        connections, self.unflushed = self.unflushed, {}
        for connection in connections:
            connection.flush()

    def remove_connection(self, connection: Connection) -> None:
        self.connections.discard(connection)
        self.blocked.pop(connection, None)
        self.checks.discard(connection)
        self._connection_closed.set()

    async def close(self, grace: float) -> None:
        """Close all connections. Calls in progress get `grace` seconds to finish."""
        for connection in list(self.connections):
            connection.drain()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(grace):
                await self._wait_until_empty()
        for connection in list(self.connections):
            connection.end_drain()
        await self._wait_until_empty()
        await asyncio.gather(*self.dispatcher.tasks, return_exceptions=True)
        self.dispatcher.stalls.stop()
        self.handshaker.shutdown(wait=False)
        self.dispatcher.inflater.shutdown(wait=False)

    async def _wait_until_empty(self) -> None:
        while self.connections:
            self._connection_closed.clear()
            await self._connection_closed.wait()


class Connection(asyncio.Protocol):
    """One accepted connection. It has a session from the end of the TLS handshake until it starts to close."""

    def __init__(self, group: ConnectionGroup, peer: str, tls: TlsSession | None) -> None:
        self.lifetime = Lifetime(group.limits, group.loop.time())
        self._group, self._loop, self._peer, self._tls = group, group.loop, peer, tls
        self._credentials = group.certificates and group.certificates.current
        self._transport: asyncio.Transport
        self._repair = AuthorityRepair() if peer == "unix:" else None
        self._session: Session | None = None
        self._handshake: asyncio.Future[bytes] | None = None
        self._is_closing = self._is_write_blocked = self._has_unparsed_input = self._is_flush_delayed = False
        self._unanswered_bytes = self._written_bytes = 0

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        transport.set_write_buffer_limits(MAX_KEPT_BYTES)
        self._group.connections.add(self)
        self.schedule_check()
        if self._tls is None:
            self._start_session({})

    def _start_session(self, identity: dict[str, list[bytes]]) -> None:
        self._session = Session(self, self._group.dispatcher, self._group.limits, self._peer, identity)
        self.flush_soon()

    # Input

    def data_received(self, data: bytes) -> None:
        if self._is_write_blocked or self._is_closing:
            self._unanswered_bytes += len(data)
            self._update_reading()
        if self._tls is None:
            self._parse(self._repair.filter(data) if self._repair and self._repair.is_needed else data)
        elif self._session is not None:
            if (certificates := self._group.certificates) and certificates.current is not self._credentials:
                self._check_trust(self._session, certificates)
            try:
                self._parse(self._tls.decrypt(data))
            except ssl.SSLError:
                self.abort()
            if self._tls.is_closed_by_client:
                self.abort()
        elif not self._is_closing:
            # The handshakes of a whole fleet would stall the loop for seconds.
            # unsupervised: the callback takes its result
            self._handshake = self._loop.run_in_executor(self._group.handshaker, self._tls.decrypt, data)
            self._handshake.add_done_callback(self._continue_handshake)
            self._update_reading()

    def _continue_handshake(self, step: asyncio.Future[bytes]) -> None:
        self._handshake, tls = None, self._tls
        if step.cancelled():
            self.abort()
            return
        error = step.exception()
        if tls is None or self._transport.is_closing():
            return
        self._write(tls.take_output())
        if error is None and tls.is_established:
            try:
                identity = tls.identify_grpc_client()
            except ValueError as rejection:
                error = rejection.with_traceback(None)
            else:
                self._start_session(identity)
                self._parse(step.result())
        if error is not None:
            self._group.handshake_log.log_failure(self._peer, error)
            self._close()
        self._update_reading()

    def _check_trust(self, session: Session, certificates: ReloadingCredentials) -> None:
        """Refuse the calls of a client whose CA was removed. gRPC repeats them with its renewed certificate, if any."""
        self._credentials = certificates.current
        try:
            TrustCheck(certificates).check_chain(read_chain(session.identity))
        except ProtocolError:
            session.drain()
            session.refuse_calls()

    def _parse(self, data: bytes, offset: int = 0) -> None:
        session, slice_end = self._session, perf_counter() + READ_SLICE
        now = self.lifetime.received_at = self._loop.time()
        try:
            while session is not None and offset < len(data) and not session.is_over:
                session.receive(data[offset : offset + PARSE_BYTES], now)
                offset += PARSE_BYTES
                if offset < len(data) and perf_counter() > slice_end:
                    self._has_unparsed_input = True
                    self._update_reading()
                    # unsupervised: a failure closes the connection
                    self._loop.call_later(READ_PAUSE, self._parse, data, offset)
                    return
        except Exception as error:  # noqa: BLE001  a bug must end only this connection
            self._fail(error)
        if self._has_unparsed_input:
            self._has_unparsed_input = False
            self._update_reading()

    def _update_reading(self) -> None:
        if self._transport.is_closing():
            return
        if self._handshake is not None or self._has_unparsed_input or self._unanswered_bytes > MAX_UNANSWERED_BYTES:
            self._transport.pause_reading()
        else:
            self._transport.resume_reading()

    # Output

    def flush_soon(self) -> None:
        """Flush in the next iteration of the loop, so that the frames of this one share a system call."""
        group = self._group
        if not group.unflushed:
            # unsupervised: `flush` never raises
            self._loop.call_soon(group.flush_connections)
        group.unflushed[self] = None

    def flush_later(self, now: float) -> None:
        self._is_flush_delayed = True
        self._group.delayed_flushes.add(self, now + PING_ACK_DELAY)

    def flush(self) -> None:
        """Write the frames that flow control and the socket allow."""
        if self._is_flush_delayed:
            self._is_flush_delayed = False
            self._group.delayed_flushes.discard(self)
        if (session := self._session) is None or self._transport.is_closing():
            return
        if self._is_write_blocked and not session.is_over:
            return
        is_crowded = len(self._group.blocked) >= MAX_BLOCKED_CONNECTIONS and not session.is_over
        try:
            data = session.take_output(SMALL_WRITE_BYTES if is_crowded else WRITE_BYTES)
            if self._tls is None:
                self._write(data)
            elif data:
                self._tls.encrypt(data)
                self._write(self._tls.take_output())
            if session.is_over:
                self._close()
            elif len(data) > MAX_KEPT_BYTES:
                self.flush_soon()
        except Exception as error:  # noqa: BLE001  a bug must end only this connection
            self._fail(error)

    def _write(self, data: bytes) -> None:
        self._written_bytes += len(data)
        self._transport.write(data)

    def pause_writing(self) -> None:
        self._is_write_blocked = True
        self._group.blocked[self] = self._loop.time()

    def abort_if_blocked(self) -> None:
        if self._loop.time() - self._group.blocked.get(self, inf) > MAX_BLOCKED_SECONDS:
            self.abort()

    def resume_writing(self) -> None:
        self._is_write_blocked, self._unanswered_bytes = False, 0
        self._group.blocked.pop(self, None)
        self._update_reading()
        self.flush_soon()

    # Timeouts and closing

    def schedule_check(self) -> None:
        """Set the timer, after a change of `lifetime.due`."""
        self._group.checks.discard(self)
        self._group.checks.add(self, self.lifetime.due)

    def check_timeouts(self) -> None:
        now, transport = self._loop.time(), self._transport
        if not transport.is_closing():
            queued = transport.get_write_buffer_size() + count_unacknowledged_bytes(transport.get_extra_info("socket"))
            self.lifetime.record_output(now, self._written_bytes, self._written_bytes - queued)
        action = self.lifetime.take_action(now)
        self.schedule_check()
        if action is Action.CLOSE:
            self.abort()
        elif self._session is not None:
            if action is Action.PING:
                self._session.ping()
            elif action is Action.DRAIN:
                self._session.drain()
            elif action is Action.REFUSE_CALLS:
                self._session.refuse_calls()

    def drain(self) -> None:
        """Close the connection once its calls have ended."""
        if self._session is not None:
            self._session.drain()
        elif not self._is_closing:
            self.abort()

    def end_drain(self) -> None:
        """Send the remaining responses, and cancel all other calls."""
        if self._session is not None:
            self._session.refuse_calls()
            self.flush()
        self.abort()

    def _close(self) -> None:
        """Wait for the client to close too, because a TCP reset could destroy responses that it has not read."""
        self._end_session()
        self.lifetime.on_closing(self._loop.time())
        self.schedule_check()
        if not self._transport.is_closing():
            with contextlib.suppress(OSError):
                self._transport.write_eof()

    def abort(self) -> None:
        self._end_session()
        self._transport.abort()

    def _fail(self, error: Exception) -> None:
        get_logger().error("handler failed", error=repr(error), exc_info=error)
        self.abort()

    def _end_session(self) -> None:
        session, self._session, self._is_closing = self._session, None, True
        if session is not None:
            session.close()
        if self._handshake is not None:
            self._handshake.cancel()

    def eof_received(self) -> None:
        self.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self._end_session()
        self._group.remove_connection(self)
