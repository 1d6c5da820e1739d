"""gRPC channels that balance calls across the healthy instances of a service, as they come and go.

A service channel watches its service, and `balancing/` sends each call to an instance.
"""

import asyncio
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
from gossip_grpc.client.calls import DEFAULT_RECONNECT, Stream
from gossip_grpc.client.logs import client_log
from gossip_grpc.client.operations.discovery import watch_service_conservatively
from gossip_grpc.client.results import InstanceList
from gossip_grpc.client.runners import AsyncStreamRunner, StreamRunner
from gossip_grpc.client.streaming.background_stream import AsyncBackgroundStream, BackgroundStream, BaseBackgroundStream
from gossip_grpc.client.streaming.balancing.async_calls import AsyncMethod, AsyncWaits
from gossip_grpc.client.streaming.balancing.attempts import Method, Wait
from gossip_grpc.client.streaming.balancing.balancer import Balancer
from gossip_grpc.client.streaming.balancing.blocking_calls import BlockingMethod
from gossip_grpc.client.streaming.balancing.blocking_waits import BlockingWaits
from gossip_grpc.client.streaming.balancing.service_config import ServiceConfig
from gossip_grpc.client.streaming.balancing.subchannels import BlockingSubchannel, Subchannel, has_host_name
from gossip_grpc.client.transport.connections import ClosedError
from gossip_grpc.common.instance_lists import SERVICE_NAME_RULE, is_service_name
from gossip_grpc.errors import DeadlineError, InvalidArgumentError, UnavailableError
from gossip_grpc.process.runtime.fork_safety import use_threads
from gossip_grpc.process.runtime.process import ProcessLocal
from gossip_grpc.process.security import tls

VALIDATION_TIMEOUT = 1.0
"""Seconds that a new blocking channel waits for a node to accept or reject its watch."""

CONNECT_WAIT_TIMEOUT = 1.0
"""Seconds for which entering an asyncio channel waits for a connection to an instance."""


class _BaseServiceWatcher(BaseBackgroundStream[InstanceList]):
    """Watches a service on behalf of its channel.

    Attributes:
        rejection: the error of the last attempt to watch, unless that attempt merely reached no node.
    """

    rejection: Exception | None = None

    def _init_watch(self, service: str, channel: _BaseChannel) -> str:
        self._watch = watch_service_conservatively(service, reconnect=DEFAULT_RECONNECT, report_sync=True)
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
        self._cancel_start_warning()  # the channel starts it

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
        if not is_service_name(service):  # a node would report that it has no instances
            raise checked.invalid_argument("service", f"is {service[:80]!r}; expected {SERVICE_NAME_RULE}")
        self._service = service
        self._credentials = credentials
        self._timeout = timeout
        config = ServiceConfig(tuple(options), has_tls=credentials is not None)
        self._balancer: Balancer[Any] = Balancer(service, config, self._connect, self._on_subchannels_changed)

    @property
    def target(self) -> str:
        """The IP addresses of the current instances, in the form of a gRPC target; empty if there are none."""
        near = [replace(one, address=one.ip) if one.ip else one for one in self._balancer.list_instances()]
        near = [one for one in near if not has_host_name(str(one))]
        return f"{'ipv6' if ':' in near[0].address else 'ipv4'}:{','.join(sorted(map(str, near)))}" if near else ""

    def _update_instances(self, instances: InstanceList) -> None:
        """Send new calls to the nearest of these instances."""
        self._balancer.update(instances)
        if self._balancer.has_had_instances:
            self._wake_waiters()

    def _require_instances(self) -> None:
        """Raise the reason why there has not been any instance yet."""
        if not self._balancer.has_had_instances:
            raise self._no_instance_error()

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
    def _on_subchannels_changed(self) -> None:
        """Wake the calls and observers that are waiting for the channel's state to change."""

    @abstractmethod
    def _connect(self, address: str, options: tls.Options) -> Subchannel:
        """Create the blocking or asyncio channel to an instance or a pool.

        Tracing libraries do not see the empty subchannel, because they would record each placeholder as a call.
        """

    @abstractmethod
    def _make_callable(self, method: Method) -> Any:
        """Return the callable that a stub uses for a method."""

    def unary_unary(self, *args: Any, **options: Any) -> Any:
        """Return a callable for a unary method."""
        return self._make_callable(Method(self._balancer, "unary_unary", *args, **options))

    def unary_stream(self, *args: Any, **options: Any) -> Any:
        """Return a callable for a server-streaming method."""
        return self._make_callable(Method(self._balancer, "unary_stream", *args, **options))

    def stream_unary(self, *args: Any, **options: Any) -> Any:
        """Return a callable for a client-streaming method."""
        return self._make_callable(Method(self._balancer, "stream_unary", *args, **options))

    def stream_stream(self, *args: Any, **options: Any) -> Any:
        """Return a callable for a bidirectional streaming method."""
        return self._make_callable(Method(self._balancer, "stream_stream", *args, **options))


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
        self._waits = ProcessLocal(lambda: BlockingWaits(self._balancer))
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

    def _admit_call(self) -> BlockingWaits:
        if not self._balancer.has_had_instances:
            self.current()
        if self._balancer.is_closed:
            raise ValueError("Cannot invoke RPC on closed channel!")
        return self._waits.get()

    def _make_callable(self, method: Method) -> BlockingMethod:
        return BlockingMethod(method, self._admit_call)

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
            reported, waits = None, self._waits.get()
            while True:
                with waits.lock:  # so that the notification of `unsubscribe` cannot get lost
                    state = self._balancer.read_state()
                    if cancelled.is_set() or state is grpc.ChannelConnectivity.SHUTDOWN:
                        return
                    if state is reported:
                        waits.wait(Wait(state))
                        continue
                try:
                    callback(reported := state)
                except Exception:  # noqa: BLE001  as on a gRPC channel, later states are still reported
                    client_log.exception("a connectivity callback has failed")

        threading.Thread(target=report_states, name=f"gossip-grpc: state of {self._service}", daemon=True).start()

    def unsubscribe(self, callback: Callable[[grpc.ChannelConnectivity], None]) -> None:
        """Remove a callback that `subscribe` has added."""
        if subscription := next((one for one in self._subscriptions if one[0] == callback), None):
            self._subscriptions.remove(subscription)
            subscription[1].set()
            self._waits.get().notify()

    def close(self) -> None:
        """Cancel the calls in progress, and stop watching the service."""
        self._watcher.close()
        self._waits.get().close()

    def _wake_waiters(self) -> None:
        self._found.set()

    def _on_subchannels_changed(self) -> None:
        self._waits.get().notify()

    def _connect(self, address: str, options: tls.Options) -> Subchannel:
        channel = tls.connect(_target_of(address), options, self._credentials, is_ours=not address)
        return BlockingSubchannel(address, channel)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class AsyncServiceChannel(_BaseChannel, grpc.aio.Channel):
    """A `grpc.aio.Channel` to the healthy instances of a service. Create it with `client.channel()`.

    Use it inside `async with`, which waits up to the client's timeout for the first instance, and raises
    `UnavailableError` if there is none. It then waits up to a second for a connection. Keep the client open.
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
        self._waits = AsyncWaits(self._balancer)
        self._is_closing = False
        self._watcher: _AsyncServiceWatcher = _AsyncServiceWatcher(client, service, self)

    def current(self) -> grpc.aio.Channel:
        """Return this channel, if it has had an instance.

        Raises:
            UnavailableError: the service has had no healthy instance yet, or no node is reachable.
            GossipError: the node has rejected the lookup.
        """
        self._require_instances()
        return self

    def _admit_call(self) -> AsyncWaits:
        self._require_instances()
        if self._is_closing:
            raise grpc.aio.UsageError("Channel is closed.")
        return self._waits

    def _make_callable(self, method: Method) -> AsyncMethod:
        return AsyncMethod(method, self._admit_call)

    def get_state(self, try_to_connect: bool = False) -> grpc.ChannelConnectivity:  # noqa: ARG002  it always connects
        """Return the connectivity of the channel, which is READY while any instance is connected."""
        self._require_instances()
        return self._balancer.read_state()

    async def wait_for_state_change(self, last_observed_state: grpc.ChannelConnectivity) -> None:
        """Wait until the connectivity differs from `last_observed_state`."""
        while self.get_state() is last_observed_state:
            if last_observed_state is grpc.ChannelConnectivity.SHUTDOWN:
                raise grpc.aio.UsageError("Channel is closed.")
            await self._waits.wait(Wait(last_observed_state))

    async def channel_ready(self) -> None:
        """Wait until the channel is connected to an instance."""
        while (state := self.get_state()) is not grpc.ChannelConnectivity.READY:
            await self.wait_for_state_change(state)

    async def close(self, grace: float | None = None) -> None:
        """Cancel the calls in progress after `grace` seconds, and stop watching the service."""
        self._is_closing = True
        try:
            await self._waits.close(grace)  # first, because a waiting call may still find an instance
        finally:
            await self._watcher.close()

    def _wake_waiters(self) -> None:
        self._found.set()

    def _on_subchannels_changed(self) -> None:
        self._waits.on_subchannels_changed()

    def _connect(self, address: str, options: tls.Options) -> Subchannel:
        channel = tls.connect_async(_target_of(address), options, self._credentials, is_ours=not address)
        return Subchannel(address, channel)

    async def __aenter__(self) -> Self:
        self._waits.loop = asyncio.get_running_loop()
        self._watcher.connect()
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(self._timeout):
                    await self._found.wait()
            self.current()
            with suppress(TimeoutError):
                async with asyncio.timeout(CONNECT_WAIT_TIMEOUT):
                    await self.wait_for_state_change(grpc.ChannelConnectivity.CONNECTING)
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


def _target_of(address: str) -> str:
    if has_host_name(address):
        return f"dns:///{address}"
    return f"{'ipv6' if address.startswith('[') else 'ipv4'}:{address}"
