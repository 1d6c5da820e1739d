"""gRPC channels that balance calls across the healthy instances of a service, as they come and go.

gRPC's name resolution cannot be extended from Python. So a service channel wraps an ordinary channel to the current
instances, and replaces that channel after each change. Calls in progress stay on the old one.
"""

from __future__ import annotations

import asyncio
import json
import threading
from abc import abstractmethod
from collections.abc import Callable
from concurrent.futures import wait
from contextlib import suppress
from dataclasses import replace
from typing import Any, Self

import grpc
import grpc.aio

from gossip_grpc.client import arguments as checked
from gossip_grpc.client.calls import Stream
from gossip_grpc.client.operations.discovery import watch_service
from gossip_grpc.client.results import Instance, InstanceList
from gossip_grpc.client.runners import AsyncStreamRunner, StreamRunner
from gossip_grpc.client.streaming.background_stream import AsyncBackgroundStream, BackgroundStream, BaseBackgroundStream
from gossip_grpc.client.transport.connections import ClosedError
from gossip_grpc.errors import DeadlineError, InvalidArgumentError, UnavailableError
from gossip_grpc.runtime.fork_safety import use_threads
from gossip_grpc.security import tls

VALIDATION_TIMEOUT = 1.0
"""Seconds that a new blocking channel waits for a node to accept or reject the service's name."""

_ROUND_ROBIN_POLICY = ("grpc.service_config", json.dumps({"loadBalancingConfig": [{"round_robin": {}}]}))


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
        self.target = ""
        """The gRPC target of the current instances."""
        self._service = service
        self._credentials = credentials
        self._options = (*options, _ROUND_ROBIN_POLICY)
        self._timeout = timeout
        self._current_channel: Any = None
        self._has_synced = False

    def _update_instances(self, instances: InstanceList) -> None:
        """Send new calls to these instances.

        If there are none, keep the old ones, so that calls report why they fail.
        """
        has_synced = instances.sync is None or instances.sync.has_synced
        target = target_of(instances)
        if not target or (self._has_synced and not has_synced):  # an unsynced node may know only some instances
            return
        self._has_synced = has_synced
        if target != self.target:
            self._current_channel, self.target = self._connect(target), target
        self._wake_waiters()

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
    def _connect(self, target: str) -> Any:
        """Create the underlying blocking or asyncio channel."""

    @abstractmethod
    def current(self) -> Any:
        """Return the underlying channel to the current instances."""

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
        self._watcher: _ServiceWatcher = _ServiceWatcher(client, service, self)
        self._watcher.connect()

    def current(self) -> grpc.Channel:
        """Return the underlying channel to the current instances.

        Raises:
            UnavailableError: the service has had no healthy instance yet, or no node is reachable.
            GossipError: the node has rejected the lookup.
        """
        self._found.wait(self._timeout)
        if self._current_channel is None:
            raise self._no_instance_error()
        channel: grpc.Channel = self._current_channel
        return channel

    def subscribe(self, callback: Callable[[grpc.ChannelConnectivity], None], try_to_connect: bool = False) -> None:
        """Subscribe to the connectivity of the channel to the current instances."""
        self.current().subscribe(callback, try_to_connect)

    def unsubscribe(self, callback: Callable[[grpc.ChannelConnectivity], None]) -> None:
        """Remove a callback that `subscribe` has added."""
        self.current().unsubscribe(callback)

    def close(self) -> None:
        """Cancel the calls in progress, and stop watching the service."""
        self._watcher.close()
        if self._current_channel is not None:
            self._current_channel.close()

    def _wake_waiters(self) -> None:
        self._found.set()

    def _connect(self, target: str) -> grpc.Channel:
        return tls.connect(target, self._options, self._credentials, is_ours=False)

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
        """Return the underlying channel to the current instances.

        Raises:
            UnavailableError: the service has had no healthy instance yet, or no node is reachable.
            GossipError: the node has rejected the lookup.
        """
        if self._current_channel is None:
            raise self._no_instance_error()
        channel: grpc.aio.Channel = self._current_channel
        return channel

    def get_state(self, try_to_connect: bool = False) -> grpc.ChannelConnectivity:
        """Return the connectivity of the channel to the current instances."""
        return self.current().get_state(try_to_connect)

    async def wait_for_state_change(self, last_observed_state: grpc.ChannelConnectivity) -> None:
        """Wait until the connectivity differs from `last_observed_state`."""
        await self.current().wait_for_state_change(last_observed_state)

    async def channel_ready(self) -> None:
        """Wait until the channel is connected to an instance."""
        await self.current().channel_ready()

    async def close(self, grace: float | None = None) -> None:
        """Cancel the calls in progress after `grace` seconds, and stop watching the service."""
        await self._watcher.close()
        if self._current_channel is not None:
            await self._current_channel.close(grace)

    def _wake_waiters(self) -> None:
        self._found.set()

    def _connect(self, target: str) -> grpc.aio.Channel:
        return tls.connect_async(target, self._options, self._credentials, is_ours=False)

    async def __aenter__(self) -> Self:
        self._watcher.connect()
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(self._timeout):
                    await self._found.wait()
            self.current()
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class _ServiceMethod:
    """A stub method that looks up the current underlying channel on each call."""

    def __init__(self, channel: _BaseChannel, kind: str, args: tuple[Any, ...], options: dict[str, Any]) -> None:
        self._channel = channel
        self._spec = (kind, args, options)
        self._cached: tuple[Any, Any] = (None, None)

    def __call__(self, *args: Any, **options: Any) -> Any:
        return self._current_method()(*args, **options)

    def with_call(self, *args: Any, **options: Any) -> Any:
        return self._current_method().with_call(*args, **options)

    def future(self, *args: Any, **options: Any) -> Any:
        return self._current_method().future(*args, **options)

    def _current_method(self) -> Any:
        channel, (made_for, method) = self._channel.current(), self._cached
        if made_for is not channel:
            kind, args, options = self._spec
            method = getattr(channel, kind)(*args, **options)
            self._cached = (channel, method)
        return method


def target_of(instances: list[Instance]) -> str:
    """Return the gRPC target of the nearest instances; empty if there are none. A target has one address family."""
    if not instances:
        return ""
    first = instances[0]
    near = [
        str(instance)
        for instance in instances
        if instance.zone == first.zone and (":" in instance.address) == (":" in first.address)
    ]
    return f"{'ipv6' if ':' in first.address else 'ipv4'}:{','.join(sorted(near))}"
