"""The connection pool: opens, replaces and closes a client's gRPC channels.

An address is not a node. Behind a Kubernetes Service or a TCP proxy, each connection may reach another node, so the
state of a node belongs to a `Connection`. The pool keeps one connection per address for new calls. A connection that
it has replaced stays open until its last call or stream has ended.

Each process, event loop and re-entrant call has its own pool. A pool has no lock, because a signal handler or a
finalizer may re-enter the client at any line.
"""

import math
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from gossip_grpc.client.calls import CancelToken, Stream, Stubs
from gossip_grpc.client.transport import connections
from gossip_grpc.client.transport.connections import MetadataChannel
from gossip_grpc.client.transport.connector import Connector, DialSettings
from gossip_grpc.client.transport.failover import Attempts, Target
from gossip_grpc.client.transport.failures import Failure
from gossip_grpc.client.transport.interruptible import InterruptibleChannel
from gossip_grpc.client.transport.node_state import NodeState
from gossip_grpc.client.transport.open_channels import ChannelHandle, OpenChannels
from gossip_grpc.client.transport.retries import FailureClass
from gossip_grpc.client.transport.stream_liveness import StreamLiveness
from gossip_grpc.common.backoff import Backoff
from gossip_grpc.errors import Reason
from gossip_grpc.process.runtime.fork_safety import use_grpc
from gossip_grpc.process.security import Credentials, tls

CONNECT_TIMEOUTS = Backoff(2.0, 16.0)
"""The timeout of a connection attempt, which grows while handshakes are too slow: 2, 2, 8, 8, then 16 seconds.

If a fleet that connects at once gave up and redialled every two seconds, its node would complete no handshake at all.
Each timeout is tried twice, because a proxy may just have chosen a hung node.
"""

REDIAL_MARGIN = 1.25
"""The multiple of its connect timeout for which a channel is kept, so that gRPC can first report a slow handshake."""

type OnResponse = Callable[[Any], object]
type OnEnd = Callable[[Any], object]
"""Receives gRPC's error, or None if the stream has ended without one."""


@dataclass(eq=False, slots=True, weakref_slot=True)
class Connection:
    """One gRPC channel to an address. It stays open for as long as the pool or a call refers to this object.

    Attributes:
        stubs: for the application's calls, which are pipelined and traced.
        plain_channel: for the monitor's calls. It only adds the token and the cluster name.
        calls: the unary calls in flight.
        is_polled: whether the node has rejected WatchNode, so that health checks replace it.
        is_aborted: whether the monitor has ended the channel's calls, so that they are retried at another node.
    """

    target: Target
    settings: DialSettings
    handle: ChannelHandle[Any]
    interruptible: InterruptibleChannel
    pipeline: Any
    stubs: Stubs
    plain_channel: Any
    connect_timeout: float
    node: NodeState
    calls: set[Attempts] = field(default_factory=set)
    opened_at: float = field(default_factory=time.monotonic)
    is_polled: bool = False
    is_aborted: bool = False

    @property
    def may_be_redialled(self) -> bool:
        """Whether the channel has had its time to connect. This also limits a client's rate of TLS handshakes."""
        return time.monotonic() >= self.opened_at + REDIAL_MARGIN * self.connect_timeout

    def is_overloaded(self, failure: Failure, timeout: float) -> bool:
        """Whether an attempt has failed at a node that is full or slow, but works. Other calls then stay with it."""
        if not failure.is_timeout:
            return failure.error.reason in (Reason.WATCH_LIMIT, Reason.QUEUE_LIMIT)
        node, now = self.node, time.monotonic()
        return node.heard_at > now - timeout and not (node.is_silent(now) or node.report.has_disk_problem)

    def should_redial(self, failure: Failure) -> bool:
        """Whether a failed attempt at the only address is worth a new connection, which may lead to another node."""
        if not self.may_be_redialled:
            return False
        if failure.is_timeout:  # the monitor replaces a watched connection, and only once another node has responded
            now = time.monotonic()
            is_due = now >= self.opened_at + CONNECT_TIMEOUTS.delay(self.target.failures)
            return is_due and not (self.node.is_watched(now) or failure.is_overload)
        is_rejected_by_node = failure.error.reason not in (None, Reason.NOT_IMPLEMENTED, Reason.QUEUE_LIMIT)
        return is_rejected_by_node and failure.effect in (FailureClass.LATER, FailureClass.ELSEWHERE)


@dataclass(eq=False, slots=True)
class OpenStream:
    """The gRPC call that currently carries one of the application's streams.

    Attributes:
        connection: the connection that reports the state of the stream's node. It may be newer than the stream's own.
        cancel: cancels the call, from any thread.
        move_cause: why `move_away` has cancelled the call; empty if it has not.
        overlap: ends the duplicate call that keeps a registration alive during a move.
        has_duplicate: whether that call has been opened.
        liveness: what the responses say about the stream's node.
    """

    stream: Stream[Any]
    request: Any
    connection: Connection
    cancel: Callable[[], object]
    move_cause: str = ""
    overlap: CancelToken = field(default_factory=CancelToken)
    has_duplicate: bool = False
    liveness: StreamLiveness | None = None

    def move_away(self, cause: str) -> None:
        """Cancel the call, so that the stream resumes over the current connection. Any thread may call this."""
        self.move_cause = cause
        self.cancel()


class PoolUnavailableError(Exception):
    """The pool's event loop has stopped, or is blocked."""


class ConnectionPool(ABC):
    """The connections of one process, event loop or re-entrant call.

    Attributes:
        streams: the application's streams on all connections.
        created_at: the monotonic time of the pool's first use.
        used_at: the monotonic time of the application's last call, or of the end of its last stream.
    """

    def __init__(self, connector: Connector) -> None:
        self.connector = connector
        self.streams: set[OpenStream] = set()
        self.created_at = time.monotonic()
        self.used_at = -math.inf
        self._connections: dict[Target, Connection] = {}
        self._channels: OpenChannels[Any] = OpenChannels()

    # An event loop's pool allows these two only in its loop. Other threads go through `invoke`.

    def get_connection(self, target: Target) -> Connection:
        """Return the connection for new calls to an address, and open it if necessary.

        Raises:
            ClosedError: the client is closed.
        """
        self.connector.check_open()
        if (connection := self._connections.get(target)) is not None:
            is_unchanged = self.connector.has_fixed_credentials and connection.settings.resolved == target.resolved
            if is_unchanged or connection.settings == self.connector.settings_for(target):
                return connection
            self.discard_connection(connection)
            del connection  # so that the channel can be closed
        # If threads race, the first wins, and the other channels never connect.
        return self._connections.setdefault(target, self.open_connection(target))

    def open_connection(self, target: Target, doublings: int = 0) -> Connection:
        """Open another connection, which gets no calls unless it is adopted. `doublings` extends its timeout."""
        self.close_unused()
        connector, settings = self.connector, self.connector.settings_for(target)
        doublings = max(doublings, 2 * (target.slow_handshakes // 2))
        connect_timeout = CONNECT_TIMEOUTS.delay(doublings)
        if connector.user_channel is None:
            use_grpc()
            options: dict[str, int | str] = dict(connections.OPTIONS)
            if doublings:
                options["grpc.min_reconnect_backoff_ms"] = round(1000 * connect_timeout)
            if settings.resolved:
                options["grpc.default_authority"] = target.address
            address = settings.resolved or target.address
            handle = self._channels.add(self._create_channel(address, tuple(options.items()), settings.credentials))
        else:
            handle = ChannelHandle(connector.user_channel)
        connector.check_open()
        interruptible = InterruptibleChannel(handle.channel)
        traced: Any = interruptible
        if connector.tracing:
            # Not `lazy`: it fails without an extra, and tools such as freezegun read every name of a module.
            from gossip_grpc.process.runtime.tracing import TracedChannel  # noqa: PLC0415  see above

            traced = TracedChannel(interruptible, target.address, is_async=interruptible.is_async)
        pipeline = self._create_pipeline(
            MetadataChannel(traced, settings.token, connector.cluster, connector.introduction)
        )
        plain = MetadataChannel(handle.channel, settings.token, connector.cluster, connector.introduction)
        stubs = Stubs(pipeline, handle.channel)
        if connector.introduction:
            stubs.check_health = connections.add_metadata(stubs.check_health, connector.introduction)
        node = NodeState(target.address)
        return Connection(target, settings, handle, interruptible, pipeline, stubs, plain, connect_timeout, node)

    # Any thread

    def find_connection(self, target: Target) -> Connection | None:
        """Return the connection for new calls to an address, if there is one."""
        return self._connections.get(target)

    def adopt_connection(self, connection: Connection) -> None:
        """Send new calls to a connection's address over this connection."""
        previous = self._connections.get(connection.target)
        self._connections[connection.target] = connection
        if previous is not None and previous is not connection:
            self._schedule(previous.pipeline.retire)

    def discard_connection(self, connection: Connection) -> None:
        """Send no more calls over a connection. The next call to its address dials again."""
        if self._connections.get(connection.target) is connection:
            self._connections.pop(connection.target, None)
            self._schedule(connection.pipeline.retire)

    def on_slow_handshake(self, connection: Connection) -> None:
        """Replace a connection by one that waits longer for its node."""
        if self._connections.get(connection.target) is not connection or self.connector.user_channel is not None:
            return
        if connection.node.has_missed_heartbeat(time.monotonic()):
            self._schedule(partial(self._replace_silent_connection, connection))
        else:
            connection.target.slow_handshakes += 1
            self.discard_connection(connection)

    def _replace_silent_connection(self, old: Connection) -> None:
        """The successor inherits the node's state, so that the monitor's search continues."""
        if self._connections.get(old.target) is old and not self.connector.closed.is_set:
            old.target.slow_handshakes += 1
            new = self.open_connection(old.target)
            new.node = old.node
            self.adopt_connection(new)

    def abort_connection(self, connection: Connection) -> None:
        """Close a discarded connection now, which fails its calls."""
        connection.is_aborted = True
        self._close_channel(connection.handle.channel)

    def interrupt_calls(self, connection: Connection) -> None:
        """Fail the calls of a discarded connection, and keep its registrations open."""
        connection.is_aborted = True
        self._schedule(connection.interruptible.interrupt_calls)

    def close_unused(self) -> None:
        """Close the channels that neither the pool nor a call refers to."""
        for connection in self._connections.copy().values():
            if connection.target.is_removed:
                self.discard_connection(connection)
        for channel in self._channels.take_unused():
            self._close_channel(channel)

    def movable_streams(self) -> list[OpenStream]:
        """Return the streams that can continue at another node."""
        return [one for one in self.streams.copy() if one.stream.can_move and not one.move_cause]

    def relabel_streams(self, old: Connection, new: Connection) -> None:
        """Take the state of the streams' node from another connection to the same node."""
        for one in self.movable_streams():
            if one.connection is old:
                one.connection = new
                new.interruptible.is_enabled |= old.interruptible.is_enabled

    # The monitor's thread

    @abstractmethod
    def can_be_monitored(self) -> bool:
        """Whether the monitor may use this pool's connections now."""

    @abstractmethod
    def is_established(self, connection: Connection) -> bool:
        """Whether a connection has completed its handshake. This neither blocks nor dials."""

    @abstractmethod
    def invoke[T](self, function: Callable[[], T]) -> T:
        """Call a function in a thread that may open this pool's connections, and wait for its result."""

    @abstractmethod
    def call_once(self, method: Any, request: object, timeout: float) -> tuple[Any, Any]:
        """Make a unary call without retries, and return its response and its trailing metadata.

        Raises:
            grpc.RpcError: the call has failed.
        """

    @abstractmethod
    def read_in_background(
        self, method: Any, request: object, ending: CancelToken, on_response: OnResponse, on_end: OnEnd
    ) -> None:
        """Open a stream without retries, and pass on its responses until it ends or `ending` is cancelled."""

    # The differences between blocking and asyncio channels

    @abstractmethod
    def _create_channel(self, address: str, options: tls.Options, credentials: Credentials | None) -> Any: ...

    @abstractmethod
    def _create_pipeline(self, channel: Any) -> Any: ...

    @abstractmethod
    def _close_channel(self, channel: Any) -> None:
        """Close a channel, from any thread."""

    @abstractmethod
    def _schedule(self, function: Callable[[], object]) -> None:
        """Like `invoke`, but without waiting."""
