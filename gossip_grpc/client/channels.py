"""A gRPC channel to a service: each call goes to a healthy instance, and the channel follows them as they come and go.

gRPC's own way to find addresses cannot be extended in Python. So this channel has one of gRPC's for the instances that
there are now, and makes another one after each change. Calls that have begun stay with theirs.
"""

from __future__ import annotations

import asyncio
import json
import threading
from abc import abstractmethod
from collections.abc import Callable
from contextlib import aclosing, suppress
from typing import Any, Self

import grpc
import grpc.aio

from gossip_grpc.client.calls import Ending
from gossip_grpc.client.lasting import Streams, StreamsAsync
from gossip_grpc.client.results import Instance
from gossip_grpc.client.verbs.discovery import watch_service
from gossip_grpc.errors import GossipError, UnavailableError
from gossip_grpc.security import tls

PAUSE = 1.0
"""Seconds until a node is asked again after none could tell."""

_POLICY = ("grpc.service_config", json.dumps({"loadBalancingConfig": [{"round_robin": {}}]}))

_Found = list[Instance]


class _BaseChannel:
    """What both kinds of channel are made of.

    Args:
        credentials: with which; None to call without TLS.
        timeout: seconds that a caller waits for the first instance.
    """

    def __init__(
        self, service: str, credentials: grpc.ChannelCredentials | None, options: tls.Options, timeout: float
    ) -> None:
        self.target = ""
        """What gRPC calls the instances that there are now."""
        self._service = service
        self._credentials = credentials
        self._options = (*options, _POLICY)
        self._timeout = timeout
        self._now: Any = None

    def _take(self, found: _Found) -> bool:
        """Call these instances from now on; whether there are any. Without any, calls say why the last ones fail."""
        target = target_of(found)
        if target not in ("", self.target):
            self._now, self.target = self._connect(target), target
        return self._now is not None

    def _none(self) -> UnavailableError:
        return UnavailableError(f"there is no healthy instance of {self._service}")

    @abstractmethod
    def _connect(self, target: str) -> Any:
        """A channel of this kind."""

    @abstractmethod
    def current(self) -> Any:
        """The channel to the instances that there are now."""

    def unary_unary(self, *args: Any, **options: Any) -> Any:
        """A method with one request and one response."""
        return _Method(self, "unary_unary", args, options)

    def unary_stream(self, *args: Any, **options: Any) -> Any:
        """A method with many responses."""
        return _Method(self, "unary_stream", args, options)

    def stream_unary(self, *args: Any, **options: Any) -> Any:
        """A method with many requests."""
        return _Method(self, "stream_unary", args, options)

    def stream_stream(self, *args: Any, **options: Any) -> Any:
        """A method with many of both."""
        return _Method(self, "stream_stream", args, options)


class ServiceChannel(_BaseChannel, grpc.Channel):
    """Works as any channel of gRPC does: give it to a stub. The client must stay open."""

    def __init__(
        self,
        client: Streams,
        service: str,
        credentials: grpc.ChannelCredentials | None,
        options: tls.Options,
        timeout: float,
    ) -> None:
        super().__init__(service, credentials, options, timeout)
        self._client = client
        self._ending = Ending()
        self._found = threading.Event()
        threading.Thread(target=self._follow, name=f"gossip-grpc {service}", daemon=True).start()

    def current(self) -> grpc.Channel:
        """The channel to the instances that there are now.

        Raises:
            UnavailableError: there have never been any.
        """
        if not self._found.wait(self._timeout):
            raise self._none()
        channel: grpc.Channel = self._now
        return channel

    def subscribe(self, callback: Callable[[grpc.ChannelConnectivity], None], try_to_connect: bool = False) -> None:
        """Hear how the connections to the present instances are."""
        self.current().subscribe(callback, try_to_connect)

    def unsubscribe(self, callback: Callable[[grpc.ChannelConnectivity], None]) -> None:
        """Hear it no more."""
        self.current().unsubscribe(callback)

    def close(self) -> None:
        """End all calls, and follow the service no more."""
        self._ending.end()
        if self._now is not None:
            self._now.close()

    def _follow(self) -> None:
        while not self._ending.is_set:
            with suppress(GossipError):  # the instances that are known may still be there
                for found in self._client.stream(watch_service(self._service), ending=self._ending):
                    if self._take(found):
                        self._found.set()
            self._ending.wait(PAUSE)

    def _connect(self, target: str) -> grpc.Channel:
        return tls.connect(target, self._options, self._credentials, is_ours=False)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class AsyncServiceChannel(_BaseChannel, grpc.aio.Channel):
    """The same for asyncio, inside of `async with`, which waits for the first instance."""

    def __init__(
        self,
        client: StreamsAsync,
        service: str,
        credentials: grpc.ChannelCredentials | None,
        options: tls.Options,
        timeout: float,
    ) -> None:
        super().__init__(service, credentials, options, timeout)
        self._client = client
        self._found = asyncio.Event()
        self._following: asyncio.Task[None] | None = None

    def current(self) -> grpc.aio.Channel:
        """The channel to the instances that there are now.

        Raises:
            UnavailableError: there have never been any.
        """
        if self._now is None:
            raise self._none()
        channel: grpc.aio.Channel = self._now
        return channel

    def get_state(self, try_to_connect: bool = False) -> grpc.ChannelConnectivity:
        """How the connections to the present instances are."""
        return self.current().get_state(try_to_connect)

    async def wait_for_state_change(self, last_observed_state: grpc.ChannelConnectivity) -> None:
        """Wait until they are otherwise."""
        await self.current().wait_for_state_change(last_observed_state)

    async def channel_ready(self) -> None:
        """Wait until there is a connection."""
        await self.current().channel_ready()

    async def close(self, grace: float | None = None) -> None:
        """End all calls, and follow the service no more."""
        if self._following is not None:
            self._following.cancel()
        if self._now is not None:
            await self._now.close(grace)

    async def _follow(self) -> None:
        while True:
            with suppress(GossipError):  # the instances that are known may still be there
                async with aclosing(self._client.stream(watch_service(self._service))) as changes:
                    async for found in changes:
                        if self._take(found):
                            self._found.set()
            await asyncio.sleep(PAUSE)

    def _connect(self, target: str) -> grpc.aio.Channel:
        return tls.connect_async(target, self._options, self._credentials, is_ours=False)

    async def __aenter__(self) -> Self:
        self._following = asyncio.create_task(self._follow())
        try:
            async with asyncio.timeout(self._timeout):
                await self._found.wait()
        except TimeoutError:
            await self.close()
            raise self._none() from None
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class _Method:
    """A method of a stub: finds the channel anew for each call."""

    def __init__(self, channel: _BaseChannel, kind: str, args: tuple[Any, ...], options: dict[str, Any]) -> None:
        self._channel = channel
        self._make = (kind, args, options)
        self._made: tuple[Any, Any] = (None, None)

    def __call__(self, *args: Any, **options: Any) -> Any:
        return self._current()(*args, **options)

    def with_call(self, *args: Any, **options: Any) -> Any:
        return self._current().with_call(*args, **options)

    def future(self, *args: Any, **options: Any) -> Any:
        return self._current().future(*args, **options)

    def _current(self) -> Any:
        channel, (made_for, method) = self._channel.current(), self._made
        if made_for is not channel:
            kind, args, options = self._make
            method = getattr(channel, kind)(*args, **options)
            self._made = (channel, method)
        return method


def target_of(found: _Found) -> str:
    """What gRPC calls the nearest instances; empty if there are none. One target has addresses of one kind."""
    if not found:
        return ""
    first = found[0]
    near = [str(one) for one in found if one.zone == first.zone and (":" in one.address) == (":" in first.address)]
    return f"{'ipv6' if ':' in first.address else 'ipv4'}:{','.join(sorted(near))}"
