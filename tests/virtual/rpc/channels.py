"""Channels: each has at most one usable connection, and dials again with a backoff."""

from functools import partial, partialmethod
from types import SimpleNamespace

import grpc.aio
from grpc import ChannelConnectivity, StatusCode

from tests.virtual.network import network
from tests.virtual.randomness import hash_by_first_use
from tests.virtual.rpc.calls import AsyncCall, BlockingCall, BlockingMethod, Method
from tests.virtual.rpc.connections import Changes, Connection, parse_target
from tests.virtual.rpc.servers import Server
from tests.virtual.rpc.tunnels import dial_proxy
from tests.virtual.scheduler import scheduler

CONNECT_FAILURE = "failed to connect to all addresses; last error: UNKNOWN: ipv4:{}: {}"
NO_CONNECTION = "Failed to connect to remote host"
BACKOFF_MULTIPLIER = 1.6
SYN_INTERVAL = 1.0


class Channel:
    __hash__ = hash_by_first_use

    def __init__(self, target, options=None, compression=None, interceptors=None):
        self.host, self.options, self.calls, self.is_closed = scheduler.host, dict(options or ()), [], False
        if interceptors or "grpc.service_config" in self.options:
            scheduler.reject("the interceptors and service configs of gRPC")
        self._target, self._connections, self._changes = target, [], Changes()
        self._is_dialing, self._failure = False, None
        try:
            self._address = parse_target(target)
        except OSError, ValueError:
            self._is_dialing, self._failure = True, f"errors resolving {target}: Domain name not found"

    def get_state(self, try_to_connect=False):
        if self.is_closed:
            return ChannelConnectivity.SHUTDOWN
        if self._is_dialing:
            return ChannelConnectivity.TRANSIENT_FAILURE if self._failure else ChannelConnectivity.CONNECTING
        if any(one.client_end.is_open and not one.is_draining for one in self._connections[-1:]):
            return ChannelConnectivity.READY
        if try_to_connect:
            self._is_dialing = True
            self._dial(self.options.get("grpc.initial_reconnect_backoff_ms", 1000) / 1000)
        return ChannelConnectivity.IDLE

    def dispatch(self, call):
        """Start a call, fail it, or leave it until the dial has a result."""
        state = self.get_state(try_to_connect=True)
        if state is ChannelConnectivity.READY:
            call.start(self._connections[-1])
        elif state is ChannelConnectivity.TRANSIENT_FAILURE and not call.waits_for_ready:
            call.fail(StatusCode.UNAVAILABLE, self._failure)

    def _dial(self, backoff):
        deadline = scheduler.now + self.options.get("grpc.min_reconnect_backoff_ms", 20_000) / 1000
        scheduler.call_later(network.draw_delay(), self._shake_hands, backoff, deadline)

    def _shake_hands(self, backoff, deadline):
        if self.is_closed:
            return
        server = None if self.host.is_crashed else network.find_listener(*self._address)
        if server is None:
            self._fail_dial(backoff, f"{NO_CONNECTION}: Connection refused")
        elif not isinstance(server, Server):
            dial_proxy(self._address, deadline, self._connect, partial(self._fail_dial, backoff))
        elif not network.is_cut(self.host, server.host):
            self._connect(server)
        elif scheduler.now < deadline:
            scheduler.call_at(min(scheduler.now + SYN_INTERVAL, deadline), self._shake_hands, backoff, deadline)
        else:
            self._fail_dial(backoff, f"{NO_CONNECTION}: Timeout occurred: FD Shutdown")

    def _connect(self, server, *tunnels):
        self._connections.append(Connection(self, server, *tunnels))
        self._is_dialing, self._failure = False, None
        self._dispatch_waiting_calls()
        if self.is_closed:  # during the handshake
            self._disconnect()

    def _fail_dial(self, backoff, cause):
        self._failure = CONNECT_FAILURE.format(self._target, cause)
        longest = self.options.get("grpc.max_reconnect_backoff_ms", 120_000) / 1000
        scheduler.call_later(backoff, self._dial, min(backoff * BACKOFF_MULTIPLIER, longest))
        self._dispatch_waiting_calls()

    def _dispatch_waiting_calls(self):
        self._changes.notify()
        for call in [call for call in self.calls if call.connection is None]:
            self.dispatch(call)

    def _disconnect(self):
        self.is_closed = True
        self._changes.notify()
        for connection in self._connections:
            connection.client_end.close()

    def _create_method(self, kind, path, request_serializer=None, response_deserializer=None, _registered_method=False):
        return self._bind_method(Method(kind, path, request_serializer or bytes, response_deserializer or bytes))

    unary_unary = partialmethod(_create_method, "unary_unary")
    unary_stream = partialmethod(_create_method, "unary_stream")
    stream_unary = partialmethod(_create_method, "stream_unary")
    stream_stream = partialmethod(_create_method, "stream_stream")


@grpc.aio.Channel.register
class AsyncChannel(Channel):
    def _bind_method(self, method):
        return partial(AsyncCall, self, method)

    def check_open(self):
        if self.is_closed:
            raise grpc.aio.UsageError("Channel is closed.")

    async def wait_for_state_change(self, state):
        """The loss of a connection is reported only with the result of the next dial."""
        count = len(self._connections)
        await self._changes.wait(lambda: self.get_state() is not state or len(self._connections) > count)

    async def channel_ready(self):
        await self._changes.wait(lambda: self.is_closed or self.get_state(True) is ChannelConnectivity.READY)
        self.check_open()

    async def close(self, *_, grace=None):
        for call in list(self.calls):
            call.cancel()
        self._disconnect()

    async def __aenter__(self):
        return self

    __aexit__ = close


@grpc.Channel.register
class BlockingChannel(Channel):
    @property
    def _channel(self):
        """The client reads the state from here."""
        return SimpleNamespace(check_connectivity_state=lambda connects: self.get_state(connects).value[0])

    def _bind_method(self, method):
        start = partial(BlockingCall, self, method)
        return start if method.kind.endswith("stream") else BlockingMethod(start)

    def check_open(self):
        if self.is_closed:
            raise ValueError("Cannot invoke RPC on closed channel!")

    def subscribe(self, *_, **__):
        scheduler.reject("subscriptions to the state of a channel")

    def close(self, *_):
        for call in list(self.calls):
            call.fail(StatusCode.CANCELLED, "Channel closed!")
        self._disconnect()

    def __enter__(self):
        return self

    __exit__ = close
