"""Client managers for python-socketio, which connect several Socket.IO servers through events. See docs/socketio.md."""

import asyncio
import inspect
import logging
import threading
import time
import uuid
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from typing import Any

from gossip_grpc import (
    AsyncClient,
    Client,
    DeadlineError,
    GossipError,
    ResourceExhaustedError,
    SessionLostError,
    UnavailableError,
)
from gossip_grpc.client import ResetCause, ResultStream, SubscriptionEvent
from gossip_grpc.client.calls import ClientCall
from gossip_grpc.client.operations.events import publish_event
from gossip_grpc.client.transport.connections import DEFAULT_TIMEOUT
from gossip_grpc.errors import without_extra
from gossip_grpc.integrations._socketio_backlog import MessageBacklog, OutgoingMessage
from gossip_grpc.process.runtime.fork_safety import has_green_threads, use_threads
from gossip_grpc.process.runtime.green_threads import call_in_thread_pool, enable_gevent
from gossip_grpc.process.runtime.process import EXIT_TIMEOUT, ProcessLocal, call_at_exit
from gossip_grpc.process.runtime.tasks import run_at_exit

try:
    from socketio import PubSubManager
    from socketio.async_pubsub_manager import AsyncPubSubManager
except ModuleNotFoundError as error:
    if error.name != "socketio":
        raise
    raise ModuleNotFoundError(without_extra("python-socketio", "socketio"), name="socketio") from None

lazy from gossip_grpc import BlockingNode, Node

__all__ = ["AsyncGossipManager", "GossipManager"]

RESUBSCRIBE_INTERVAL = 1.0
"""Seconds between attempts to subscribe. A subscription that was live once reconnects by itself."""

SUBSCRIBE_TIMEOUT = 5.0
"""Seconds that the first Socket.IO connections wait for the subscription, so that they miss no message."""

EMIT_TIMEOUT = 1.0
"""Seconds for which a server's `emit` waits for a node, before the message is retried in the background."""

REPUBLISH_INTERVAL = 0.05
"""Seconds between those retries. Most of them end at the client's circuit breaker."""

CATCH_UP_DELAY = 0.005
"""Seconds for which `emit` pauses while the backlog is being sent, so that a loop of emits cannot outrun the sender."""

READ_TIMEOUT = 1.0
"""Seconds that one read of the subscription may take. At exit, eventlet waits for the threads of its pool."""

MAX_CHANNEL_BYTES = 500


_OUTAGE_ERRORS = (UnavailableError, DeadlineError)
"""A server retries a message after these."""

_TRANSIENT_ERRORS = (ResourceExhaustedError, SessionLostError)
"""A server logs these, as the Redis manager does: local clients have the message, and the handler should go on."""

_log = logging.getLogger("gossip_grpc.integrations.socketio")


class _EventChannel:
    """The parts of both managers that do no IO."""

    def __init__(
        self,
        cluster: Any,
        channel: str,
        logger: logging.Logger | None,
        client_type: type[Client | AsyncClient],
        options: dict[str, Any],
    ) -> None:
        if not channel or "*" in channel or len(channel.encode()) > MAX_CHANNEL_BYTES:
            raise ValueError(f"channel must have 1 to {MAX_CHANNEL_BYTES} bytes and no '*', but is {channel[:60]!r}")
        self.topic = f"socketio/{channel}"
        self.owns_client = cluster is None or isinstance(cluster, Sequence)
        self.is_closed = False
        self._log = logger or _log
        self._is_failing = False
        if self.owns_client:
            address = {} if cluster is None else {"address": cluster}
            cluster = client_type.from_env(**{"sessions": False} | address | options)
        elif options:
            raise TypeError(f"the option {min(options)!r} is for a new client; pass addresses, or leave it out")
        elif not hasattr(cluster, "event") or _is_async(cluster) != _is_async(client_type):
            raise TypeError(
                f"cannot use {type(cluster).__name__} here: GossipManager takes addresses, a Client or a BlockingNode, "
                "and AsyncGossipManager takes addresses, an AsyncClient or a Node"
            )
        self.cluster: Any = cluster
        self._backlogs = ProcessLocal(lambda: MessageBacklog(self.log_publish_error))  # a parent sends its own messages

    @property
    def backlog(self) -> MessageBacklog:
        return self._backlogs.get()

    @property
    def timeout(self) -> float:
        return getattr(self.cluster, "timeout", DEFAULT_TIMEOUT)

    @property
    def is_breaker_open(self) -> bool:
        return isinstance(self.cluster, Client | AsyncClient) and self.cluster.problem is not None

    def create_message(self, payload: str | bytes) -> OutgoingMessage:
        return OutgoingMessage(payload, str(uuid.uuid4()), time.monotonic() + self.timeout)

    def create_call(self, message: OutgoingMessage, timeout: float) -> ClientCall[Any]:
        """Describe an attempt that uses the circuit breaker, even if the client's other calls do not."""
        timeout = min(timeout, self.timeout)
        call = publish_event(self.topic, message.payload, request_id=message.request_id, timeout=timeout)
        return replace(call, fail_fast=True)

    def on_retry_failed(self, error: Exception) -> float:
        """Handle a failure of the backlog's oldest message. Returns the seconds until the next attempt."""
        if isinstance(error, _OUTAGE_ERRORS) and not self.is_closed:
            self.backlog.drop_expired(error)
            return REPUBLISH_INTERVAL
        self.backlog.remove_oldest()
        self.log_publish_error(error)
        return 0.0

    def wait_for_backlog(self, seconds: float) -> None:
        """Block while another thread sends the backlog."""
        deadline = time.monotonic() + seconds
        while len(self.backlog) and time.monotonic() < deadline:
            time.sleep(CATCH_UP_DELAY)

    def flush_at_exit(self, seconds: float) -> None:
        self.wait_for_backlog(seconds)
        if count := len(self.backlog):
            self.log_publish_error(f"the process is exiting, and {count} messages are still waiting for a node")

    def read_payload(self, message: SubscriptionEvent) -> str | bytes | None:
        self._is_failing = False
        if message.reset_cause is ResetCause.EVENTS_MAY_BE_LOST:
            self._log.warning("Socket.IO messages from other servers may have been lost: %s", message.cause)
        return None if message.event is None else message.event.payload

    def log_publish_error(self, error: object) -> None:
        self._log.error("cannot publish a Socket.IO message to other servers: %s", error)

    def log_subscribe_error(self, error: GossipError) -> None:
        if not (self._is_failing or self.is_closed):
            self._log.error("cannot receive Socket.IO messages from other servers, retrying: %s", error)
        self._is_failing = True


def _is_async(cluster: Any) -> bool:
    return inspect.iscoroutinefunction(cluster.run)


class _ManagerClosed(BaseException):
    """Ends the listener of the base class, which retries after any `Exception` and logs an error after a return."""


class GossipManager(PubSubManager):
    """The client manager for `socketio.Server` and Flask-SocketIO: `Server(client_manager=GossipManager(address))`.

    `emit` raises `InvalidArgumentError` for a message above the event payload limit, and `PermissionDeniedError` if the
    token may not publish. If no node is available, a write-only manager raises. A server's manager retries the message
    in the background for the client's `timeout`, and then logs an error.

    Args:
        cluster: one or more client addresses, or an existing client or node, which the caller closes. By default
            GOSSIP_ADDRESS or the default address.
        channel: the same on all servers of an application. Messages use the topic `socketio/CHANNEL`.
        write_only: only emit, as a process without a Socket.IO server does.
        logger: receives this manager's log.
        json: a module with `dumps` for a write-only manager. A server's manager uses that of the server.
        options: arguments of `Client.from_env`, such as `security`, `token` and `timeout`.
    """

    name = "gossip"

    def __init__(
        self,
        cluster: str | Sequence[str] | Client | BlockingNode | None = None,
        channel: str = "socketio",
        write_only: bool = False,
        logger: logging.Logger | None = None,
        json: Any = None,
        **options: Any,
    ) -> None:
        super().__init__(channel=channel, write_only=write_only, logger=logger, json=json)
        self._events = _EventChannel(cluster, channel, logger, Client, options)
        self._subscription: ResultStream[SubscriptionEvent] | None = None
        self._first_attempt: Any = None
        self._hub_thread: int | None = None  # runs the server's green threads, if the client's threads are native

    def set_server(self, server: Any) -> None:
        """Attach the manager to its server, whose constructor calls this.

        Raises:
            GossipError: eventlet has patched threads, so that the server could not receive messages.
        """
        super().set_server(server)
        self._prepare_threads()

    def _prepare_threads(self) -> None:
        if not self.write_only:
            enable_gevent()
            use_threads("a GossipManager that is not write-only")

    def initialize(self) -> None:
        """Start listening. The server calls this at its first connection, and so after a fork."""
        self.host_id = uuid.uuid4().hex  # forked workers with one ID would ignore each other's messages
        self._prepare_threads()  # again, because gunicorn patches a preloaded application in each worker
        if self.server.async_mode != "threading" and not has_green_threads():
            self._hub_thread = threading.get_ident()
        if not self.write_only:
            self._first_attempt = self.server.eio.create_event()
        super().initialize()

    def pre_connect(self, *args: Any, **kwargs: Any) -> Any:
        """Register a Socket.IO client, once this server receives the messages of other servers."""
        if self._first_attempt is not None and not self._events.is_breaker_open:
            self._first_attempt.wait(SUBSCRIBE_TIMEOUT)
            self._first_attempt.set()  # a hung node must not delay later connections too
        return super().pre_connect(*args, **kwargs)

    def close(self) -> None:
        """Send the waiting messages within 5 s, stop listening, and close the client if it was created here."""
        self._call_blocking(partial(self._events.wait_for_backlog, EXIT_TIMEOUT))
        self._events.is_closed = True
        if self._subscription is not None:
            self._subscription.close()
        if self._events.owns_client:
            self._events.cluster.close()

    def _publish(self, data: dict[str, Any]) -> None:
        events, payload = self._events, self.json.dumps(data)
        if self.write_only:  # no client has received the message, so the caller gets every error
            self._send(publish_event(events.topic, payload))
            return
        message = events.create_message(payload)
        if not events.backlog.has_sender:
            try:
                with suppress(*_OUTAGE_ERRORS):
                    self._send(events.create_call(message, EMIT_TIMEOUT))
                    return
            except _TRANSIENT_ERRORS as error:
                events.log_publish_error(error)
                return
        if events.backlog.add(message):
            call_at_exit(events.flush_at_exit)
            threading.Thread(target=self._send_backlog, name="gossip-grpc Socket.IO", daemon=True).start()
        elif not events.is_breaker_open:
            self._call_blocking(partial(time.sleep, CATCH_UP_DELAY))

    def _send_backlog(self) -> None:
        events = self._events
        while (message := events.backlog.next_message()) is not None:
            try:
                self._send(events.create_call(message, events.timeout))
            except Exception as error:  # noqa: BLE001  without a sender, all later messages would be lost
                time.sleep(events.on_retry_failed(error))
            else:
                events.backlog.remove_oldest()

    def _send(self, call: ClientCall[Any]) -> None:
        try:
            self._call_blocking(partial(self._events.cluster.run, call))
        except SessionLostError:  # concerns earlier writes of a shared client, and nothing was published
            self._call_blocking(partial(self._events.cluster.run, call))

    def _call_blocking[T](self, function: Callable[[], T]) -> T:
        """Call a function that blocks its thread. python-socketio uses green threads even if nothing is patched."""
        if threading.get_ident() != self._hub_thread:
            return function()
        return call_in_thread_pool(function, is_gevent=self.server.async_mode != "eventlet")

    def _wait_for[T](self, read: Callable[[float], T]) -> T:
        while True:
            with suppress(TimeoutError):
                return self._call_blocking(partial(read, READ_TIMEOUT))

    def _thread(self) -> None:
        with suppress(_ManagerClosed):
            super()._thread()

    def _listen(self) -> Iterator[str | bytes]:
        events = self._events
        while True:
            try:
                subscription = self._subscription = events.cluster.event.subscribe(events.topic)
                if events.is_closed:  # checked after the assignment, so that `close` cannot miss the subscription
                    raise _ManagerClosed
                with closing(subscription):
                    self._wait_for(subscription.wait_live)
                    self._first_attempt.set()
                    while True:
                        if payload := events.read_payload(self._wait_for(subscription.read)):
                            yield payload
            except GossipError as error:
                events.log_subscribe_error(error)
            except EOFError:  # the subscription was closed
                pass
            self._first_attempt.set()
            if events.is_closed:
                raise _ManagerClosed
            self.server.sleep(RESUBSCRIBE_INTERVAL)


class AsyncGossipManager(AsyncPubSubManager):
    """The client manager for `socketio.AsyncServer`. See `GossipManager`; this one takes an `AsyncClient` or `Node`."""

    name = "asyncgossip"

    def __init__(
        self,
        cluster: str | Sequence[str] | AsyncClient | Node | None = None,
        channel: str = "socketio",
        write_only: bool = False,
        logger: logging.Logger | None = None,
        json: Any = None,
        **options: Any,
    ) -> None:
        super().__init__(channel=channel, write_only=write_only, logger=logger, json=json)
        self._events = _EventChannel(cluster, channel, logger, AsyncClient, options)
        self._first_attempt = asyncio.Event()
        self._sender: asyncio.Task[None] | None = None
        self._has_dropped_backlog = False  # since the last successful call

    def initialize(self) -> None:
        """Start listening. The server calls this at its first connection, and so after a fork."""
        self.host_id = uuid.uuid4().hex  # forked workers with one ID would ignore each other's messages
        super().initialize()

    async def pre_connect(self, *args: Any, **kwargs: Any) -> Any:
        """Register a Socket.IO client, once this server receives the messages of other servers."""
        if hasattr(self, "thread") and not (self._first_attempt.is_set() or self._events.is_breaker_open):
            with suppress(TimeoutError):
                await asyncio.wait_for(self._first_attempt.wait(), SUBSCRIBE_TIMEOUT)
            self._first_attempt.set()  # a hung node must not delay later connections too
        return await super().pre_connect(*args, **kwargs)

    async def aclose(self) -> None:
        """Send the waiting messages within 5 s, stop listening, and close the client if it was created here."""
        for task in (getattr(self, "thread", None), self._sender):
            if task is not None and not task.get_loop().is_closed() and task.cancel():
                await asyncio.wait([task])
        self._events.is_closed = True
        if self._events.owns_client:
            await self._events.cluster.close()

    async def _publish(self, data: dict[str, Any]) -> None:
        events, payload = self._events, self.json.dumps(data)
        if self.write_only:  # no client has received the message, so the caller gets every error
            await self._send(publish_event(events.topic, payload))
            return
        if (sender := self._sender) is not None and sender.get_loop().is_closed():
            self._on_sender_ended(sender)  # a loop can be closed without cancelling its tasks
        message = events.create_message(payload)
        if not events.backlog.has_sender:
            try:
                with suppress(*_OUTAGE_ERRORS):
                    await self._send(events.create_call(message, EMIT_TIMEOUT))
                    return
            except _TRANSIENT_ERRORS as error:
                events.log_publish_error(error)
                return
        if events.backlog.add(message):
            sender = self._sender = asyncio.create_task(self._run_sender())
            sender.add_done_callback(self._on_sender_ended)
            call_at_exit(self._flush_at_exit)
            await asyncio.sleep(0)  # a task that is cancelled before its start could not send anything
        elif not events.is_breaker_open:
            await asyncio.sleep(CATCH_UP_DELAY)

    async def _run_sender(self) -> None:
        try:
            await self._send_backlog()
        except asyncio.CancelledError:  # by `aclose` or `asyncio.run`, which both wait for this task
            if self._has_dropped_backlog and self._events.is_breaker_open:
                raise  # an application with one loop for each request waits only once in an outage
            with suppress(TimeoutError):
                async with asyncio.timeout(EXIT_TIMEOUT):
                    await self._send_backlog()
            raise

    def _flush_at_exit(self, seconds: float) -> None:
        if (sender := self._sender) is not None and not (loop := sender.get_loop()).is_running():
            if not loop.is_closed():
                run_at_exit(loop, lambda: asyncio.wait([sender], timeout=seconds))
            seconds = 0
        self._events.flush_at_exit(seconds)

    async def _send_backlog(self) -> None:
        events = self._events
        while (message := events.backlog.next_message()) is not None:
            try:
                await self._send(events.create_call(message, events.timeout))
            except Exception as error:  # noqa: BLE001  without a sender, all later messages would be lost
                await asyncio.sleep(events.on_retry_failed(error))
            else:
                events.backlog.remove_oldest()

    async def _send(self, call: ClientCall[Any]) -> None:
        try:
            await self._events.cluster.run(call)
        except SessionLostError:  # concerns earlier writes of a shared client, and nothing was published
            await self._events.cluster.run(call)
        self._has_dropped_backlog = False

    def _on_sender_ended(self, sender: asyncio.Task[None]) -> None:
        if self._sender is sender and (sender.cancelled() or not sender.done()):
            self._sender, self._has_dropped_backlog = None, len(self._events.backlog) > 0
            self._events.backlog.drop_all("no node was available before the manager or its event loop was closed")

    async def _listen(self) -> AsyncIterator[str | bytes]:
        events = self._events
        while True:
            try:
                async with events.cluster.event.subscribe(events.topic) as subscription:
                    self._first_attempt.set()
                    async for message in subscription:
                        if payload := events.read_payload(message):
                            yield payload
            except GossipError as error:
                events.log_subscribe_error(error)
            self._first_attempt.set()
            await asyncio.sleep(RESUBSCRIBE_INTERVAL)
