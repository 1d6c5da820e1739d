"""gRPC channels that balance calls across the healthy instances of a service, as they come and go.

A service channel watches its service, and `balancer.py` picks an instance for each call.
"""

from __future__ import annotations

import asyncio
import math
import threading
import time
from abc import abstractmethod
from collections.abc import Callable
from concurrent.futures import wait
from contextlib import suppress
from dataclasses import replace
from typing import Any, Self
from weakref import WeakKeyDictionary

import grpc
import grpc.aio

from gossip_grpc.client import arguments as checked
from gossip_grpc.client.calls import Stream
from gossip_grpc.client.logs import client_log
from gossip_grpc.client.operations.discovery import watch_service
from gossip_grpc.client.operations.instance_lists import current_list
from gossip_grpc.client.results import Instance, InstanceList, SyncStatus
from gossip_grpc.client.runners import AsyncStreamRunner, StreamRunner
from gossip_grpc.client.streaming.background_stream import AsyncBackgroundStream, BackgroundStream, BaseBackgroundStream
from gossip_grpc.client.streaming.balancer import Balancer, Subchannel
from gossip_grpc.client.streaming.frozen_clocks import sleep_unless_frozen
from gossip_grpc.client.transport.connections import ClosedError
from gossip_grpc.errors import DeadlineError, InvalidArgumentError, UnavailableError
from gossip_grpc.runtime.fork_safety import use_threads
from gossip_grpc.security import tls

VALIDATION_TIMEOUT = 1.0
"""Seconds that a new blocking channel waits for a node to accept or reject the service's name."""

CONNECT_WAIT_TIMEOUT = 1.0
"""Seconds for which a caller waits for any instance to connect, before it settles for one that is still connecting."""

CONNECT_POLL_INTERVAL, STATE_POLL_INTERVAL = 0.002, 0.05
"""Seconds between checks of the connections: for such a caller, and for an observer of the channel's connectivity."""

_CALL_OPTIONS = "timeout", "metadata", "credentials", "wait_for_ready", "compression"

_READY, _CONNECTING = grpc.ChannelConnectivity.READY, grpc.ChannelConnectivity.CONNECTING


class _BaseServiceWatcher(BaseBackgroundStream[InstanceList]):
    """Watches a service on behalf of its channel.

    Attributes:
        rejection: the error of the last attempt to watch, unless that attempt merely reached no node.
    """

    rejection: Exception | None = None

    def _init_watch(self, service: str, channel: _BaseChannel) -> str:
        self._watch = watch_service(service, report_sync=True)
        self._channel = channel
        return f"the channel to {service}"

    def _new_stream(self) -> Stream[InstanceList]:
        return replace(self._watch, waiting=self._waiting)

    def _apply_event(self, event: InstanceList) -> bool:
        self.rejection = None
        self._waiting.on_recovery()
        self._channel._update_instances(event)  # noqa: SLF001  # internal to this module
        return True

    def _on_error(self, error: Exception, begun: Any, *, is_first: bool) -> float | None:
        if not isinstance(error, UnavailableError | DeadlineError):
            self.rejection = error
            self._channel._wake_waiters()  # noqa: SLF001  as above
        return super()._on_error(error, begun, is_first=is_first)


class _ServiceWatcher(_BaseServiceWatcher, BackgroundStream[InstanceList]):
    def __init__(self, client: StreamRunner, service: str, channel: _BaseChannel) -> None:
        super().__init__(client, self._init_watch(service, channel))

    def connect(self) -> None:
        wait([self._start(wait=False)], VALIDATION_TIMEOUT)
        if isinstance(rejection := self.rejection, InvalidArgumentError | ClosedError):
            self.close()
            raise rejection


class _AsyncServiceWatcher(_BaseServiceWatcher, AsyncBackgroundStream[InstanceList]):
    def __init__(self, client: AsyncStreamRunner, service: str, channel: _BaseChannel) -> None:
        super().__init__(client, self._init_watch(service, channel))

    def connect(self) -> None:
        self._start_in_background()


class _BaseChannel:
    """The state shared by blocking and asyncio service channels.

    Args:
        credentials: TLS credentials for the instances; None for plaintext.
        timeout: seconds that a caller waits for the first instance.
    """

    _watcher: _BaseServiceWatcher

    def __init__(
        self, service: str, credentials: grpc.ChannelCredentials | None, options: tls.Options, timeout: float
    ) -> None:
        if not checked.check_text("service", service):
            raise checked.invalid_argument("service", "is empty; give the name of the service to call")
        self._service = service
        self._credentials = credentials
        self._timeout = timeout
        self._balancer = Balancer(self._connect, tuple(options), has_tls=credentials is not None)
        self._instances = InstanceList()
        self._update_lock = threading.RLock()
        self._is_closed = False

    @property
    def target(self) -> str:
        """The addresses of the current instances, in the form of a gRPC target; empty if there are none."""
        self._expire_instances()
        near = _nearest_zone(self._instances)
        return f"{'ipv6' if ':' in near[0].address else 'ipv4'}:{','.join(sorted(map(str, near)))}" if near else ""

    def _update_instances(self, instances: InstanceList) -> None:
        """Send new calls to the nearest of these instances."""
        with self._update_lock:
            # A node that is out of sync may have lost sight of instances that this process still reaches.
            is_trusted = instances.sync is None or instances.sync.status is SyncStatus.IN_SYNC
            if not self._is_closed and (instances or (is_trusted and self._balancer.subchannels)):
                self._balancer.set_addresses(map(str, _nearest_zone(instances)))
                self._instances = instances
                self._wake_waiters()

    def _expire_instances(self) -> None:
        if current_list(self._instances) is not self._instances:
            with self._update_lock:
                self._update_instances(current_list(self._instances))

    def _require_instances(self) -> None:
        """Bring the balancer up to date, or raise the reason why there has not been any instance yet."""
        if not self._balancer.subchannels:
            raise self._no_instance_error()
        self._expire_instances()

    def _read_state(self) -> grpc.ChannelConnectivity:
        with self._update_lock:
            if self._is_closed:
                return grpc.ChannelConnectivity.SHUTDOWN
            self._expire_instances()
            return self._balancer.read_state()

    def _open_pool(self, *, wait_for_ready: bool) -> Subchannel | None:
        """Return the channel on which a call can wait for any instance, without blocking its caller."""
        with self._update_lock:
            return None if self._is_closed else self._balancer.open_pool(wait_for_ready=wait_for_ready)

    def _stop_updates(self) -> list[Any]:
        """Return the channels to close."""
        with self._update_lock:
            self._is_closed = True
            return self._balancer.list_channels()

    def _no_instance_error(self) -> Exception:
        """Return the error that explains why there is no instance to call."""
        if self._watcher.rejection is not None:
            return self._watcher.rejection
        if (problem := self._watcher.problem) is not None:
            return UnavailableError(f"cannot look up the instances of {self._service}: {problem}")
        return UnavailableError(f"there is no healthy instance of {self._service}")

    @abstractmethod
    def _wake_waiters(self) -> None:
        """Wake the callers that are waiting for the first instance."""

    @abstractmethod
    def _connect(self, target: str, options: tls.Options) -> Any:
        """Create the underlying blocking or asyncio channel."""

    @abstractmethod
    def _pick_instance(self, options: dict[str, Any], can_block: bool) -> Subchannel:
        """Return the instance for a call with these options. Time spent waiting is taken off their `timeout`."""

    def unary_unary(self, *args: Any, **options: Any) -> Any:
        """Return a callable for a unary method."""
        return _ServiceMethod(self, "unary_unary", args, options)

    def unary_stream(self, *args: Any, **options: Any) -> Any:
        """Return a callable for a server-streaming method."""
        return _ServiceMethod(self, "unary_stream", args, options)

    def stream_unary(self, *args: Any, **options: Any) -> Any:
        """Return a callable for a client-streaming method."""
        return _ServiceMethod(self, "stream_unary", args, options)

    def stream_stream(self, *args: Any, **options: Any) -> Any:
        """Return a callable for a bidirectional streaming method."""
        return _ServiceMethod(self, "stream_stream", args, options)


class ServiceChannel(_BaseChannel, grpc.Channel):
    """A `grpc.Channel` to the healthy instances of a service. Create it with `client.channel()`.

    Pass it to any generated stub, and keep the client open. Calls wait up to the client's timeout for the first
    instance, and raise `UnavailableError` if there is none.
    """

    def __init__(
        self,
        client: StreamRunner,
        service: str,
        credentials: grpc.ChannelCredentials | None,
        options: tls.Options,
        timeout: float,
    ) -> None:
        super().__init__(service, credentials, options, timeout)
        use_threads("a channel to a service")
        self._found = threading.Event()
        self._subscriptions: list[tuple[Callable[[grpc.ChannelConnectivity], None], threading.Event]] = []
        self._watcher: _ServiceWatcher = _ServiceWatcher(client, service, self)
        self._watcher.connect()

    def current(self) -> grpc.Channel:
        """Wait for the first instance, and return this channel.

        Raises:
            UnavailableError: the service has had no healthy instance yet, or no node is reachable.
            GossipError: the node has rejected the lookup.
        """
        self._found.wait(self._timeout)
        self._require_instances()
        return self

    def _pick_instance(self, options: dict[str, Any], can_block: bool) -> Subchannel:
        self.current()
        subchannel, state = self._balancer.pick()
        if state is _READY:
            return subchannel
        if pool := self._open_pool(wait_for_ready=not can_block and bool(options.get("wait_for_ready"))):
            return pool
        # A call stays with its instance, so it would fail there even if another one connected a moment later.
        started, timeout = time.monotonic(), options.get("timeout")
        is_patient = can_block and options.get("wait_for_ready")
        max_wait = min(math.inf if timeout is None else timeout, math.inf if is_patient else CONNECT_WAIT_TIMEOUT)
        while (state is _CONNECTING or (is_patient and state is not _READY)) and time.monotonic() < started + max_wait:
            time.sleep(CONNECT_POLL_INTERVAL if state is _CONNECTING else STATE_POLL_INTERVAL)
            self._expire_instances()
            subchannel, state = self._balancer.pick()
        if timeout is not None:
            options["timeout"] = max(timeout - (time.monotonic() - started), 0)
        return subchannel

    def subscribe(
        self,
        callback: Callable[[grpc.ChannelConnectivity], None],
        try_to_connect: bool = False,  # noqa: ARG002  a service channel always connects
    ) -> None:
        """Subscribe to the connectivity of the channel, which is READY while any instance is connected."""
        self.current()
        cancelled = threading.Event()
        self._subscriptions.append((callback, cancelled))

        def report_states() -> None:
            reported = None
            while not cancelled.is_set() and (state := self._read_state()) is not grpc.ChannelConnectivity.SHUTDOWN:
                if state is not reported:
                    try:
                        callback(reported := state)
                    except Exception:  # noqa: BLE001  as on a gRPC channel, later states are still reported
                        client_log.exception("a connectivity callback has failed")
                cancelled.wait(STATE_POLL_INTERVAL)

        threading.Thread(target=report_states, name=f"gossip-grpc: state of {self._service}", daemon=True).start()

    def unsubscribe(self, callback: Callable[[grpc.ChannelConnectivity], None]) -> None:
        """Remove a callback that `subscribe` has added."""
        if subscription := next((one for one in self._subscriptions if one[0] == callback), None):
            self._subscriptions.remove(subscription)
            subscription[1].set()

    def close(self) -> None:
        """Cancel the calls in progress, and stop watching the service."""
        self._watcher.close()
        for channel in self._stop_updates():
            channel.close()

    def _wake_waiters(self) -> None:
        self._found.set()

    def _connect(self, target: str, options: tls.Options) -> grpc.Channel:
        return tls.connect(target, options, self._credentials, is_ours=False)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class AsyncServiceChannel(_BaseChannel, grpc.aio.Channel):
    """A `grpc.aio.Channel` to the healthy instances of a service. Create it with `client.channel()`.

    Use it inside `async with`, which waits up to the client's timeout for the first instance, and raises
    `UnavailableError` if there is none. Keep the client open.
    """

    def __init__(
        self,
        client: AsyncStreamRunner,
        service: str,
        credentials: grpc.ChannelCredentials | None,
        options: tls.Options,
        timeout: float,
    ) -> None:
        super().__init__(service, credentials, options, timeout)
        self._found = asyncio.Event()
        self._watcher: _AsyncServiceWatcher = _AsyncServiceWatcher(client, service, self)

    def current(self) -> grpc.aio.Channel:
        """Return this channel, if it has had an instance.

        Raises:
            UnavailableError: the service has had no healthy instance yet, or no node is reachable.
            GossipError: the node has rejected the lookup.
        """
        self._require_instances()
        return self

    def _pick_instance(self, options: dict[str, Any], can_block: bool) -> Subchannel:  # noqa: ARG002  cannot wait
        self._require_instances()
        subchannel, state = self._balancer.pick()
        pool = self._open_pool(wait_for_ready=bool(options.get("wait_for_ready"))) if state is not _READY else None
        return pool or subchannel

    def get_state(self, try_to_connect: bool = False) -> grpc.ChannelConnectivity:  # noqa: ARG002  it always connects
        """Return the connectivity of the channel, which is READY while any instance is connected."""
        self._require_instances()
        return self._read_state()

    async def wait_for_state_change(self, last_observed_state: grpc.ChannelConnectivity) -> None:
        """Wait until the connectivity differs from `last_observed_state`."""
        interval = CONNECT_POLL_INTERVAL if last_observed_state is _CONNECTING else STATE_POLL_INTERVAL
        while self.get_state() is last_observed_state:  # polled, because the set of connections changes meanwhile
            await sleep_unless_frozen(interval)

    async def channel_ready(self) -> None:
        """Wait until the channel is connected to an instance."""
        while (state := self.get_state()) is not _READY:
            if state is grpc.ChannelConnectivity.SHUTDOWN:
                raise grpc.aio.UsageError("Channel is closed.")
            await self.wait_for_state_change(state)

    async def close(self, grace: float | None = None) -> None:
        """Cancel the calls in progress after `grace` seconds, and stop watching the service."""
        await self._watcher.close()
        await asyncio.gather(*(channel.close(grace) for channel in self._stop_updates()))

    def _wake_waiters(self) -> None:
        self._found.set()

    def _connect(self, target: str, options: tls.Options) -> grpc.aio.Channel:
        return tls.connect_async(target, options, self._credentials, is_ours=False)

    async def __aenter__(self) -> Self:
        self._watcher.connect()
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(self._timeout):
                    await self._found.wait()
            self.current()
            with suppress(TimeoutError):  # so that the first calls avoid the instances that are down
                async with asyncio.timeout(CONNECT_WAIT_TIMEOUT):
                    await self.wait_for_state_change(_CONNECTING)
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class _ServiceMethod:
    """A stub method that picks an instance for each call."""

    def __init__(self, channel: _BaseChannel, kind: str, args: tuple[Any, ...], options: dict[str, Any]) -> None:
        self._channel = channel
        self._spec = (kind, args, options)
        self._methods: WeakKeyDictionary[Subchannel, Any] = WeakKeyDictionary()

    def __call__(self, *args: Any, **options: Any) -> Any:
        return self._invoke("__call__", args, options, can_block=self._spec[0].endswith("_unary"))

    def with_call(self, *args: Any, **options: Any) -> Any:
        return self._invoke("with_call", args, options, can_block=True)

    def future(self, *args: Any, **options: Any) -> Any:
        return self._invoke("future", args, options, can_block=False)

    def _invoke(self, form: str, call_args: tuple[Any, ...], call_options: dict[str, Any], *, can_block: bool) -> Any:
        call_options.update(zip(_CALL_OPTIONS, call_args[1:], strict=False))
        subchannel = self._channel._pick_instance(call_options, can_block)  # noqa: SLF001  internal to this module
        if (method := self._methods.get(subchannel)) is None:
            kind, args, options = self._spec
            method = self._methods[subchannel] = getattr(subchannel.channel, kind)(*args, **options)
        result = getattr(method, form)(*call_args[:1], **call_options)
        if not can_block or isinstance(self._channel, AsyncServiceChannel):  # the call is still running
            with suppress(AttributeError):  # an interceptor may return a generator
                result._gossip_subchannel = subchannel  # noqa: SLF001  so that `close` finds a dropped channel
        return result


def _nearest_zone(instances: list[Instance]) -> list[Instance]:
    return [instance for instance in instances if instance.zone == instances[0].zone]
