"""Round-robin over one gRPC channel for each instance, because Python has no API for resolvers or balancers.

A channel's target is its instance's address, so TLS verifies that address, and a change of the list leaves the other
connections alone. The channel of a removed instance is dropped and not closed, which lets its calls finish.

A call on such a channel stays with its instance. The calls that must not, because gRPC retries them or no instance
is connected, use a *pool*: one channel to all instances, which gRPC balances itself.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from typing import Any
from weakref import WeakSet

from grpc import ChannelConnectivity

from gossip_grpc.security.tls import Options

_STATES = {state.value[0]: state for state in ChannelConnectivity}

_NO_ADDRESSES = "ipv4:"
"""A target whose calls fail with UNAVAILABLE."""

_CONNECTING = (ChannelConnectivity.IDLE, ChannelConnectivity.CONNECTING)

_SERVICE_CONFIG, _AUTHORITY = "grpc.service_config", "grpc.default_authority"

_ROUND_ROBIN = (_SERVICE_CONFIG, json.dumps({"loadBalancingConfig": [{"round_robin": {}}]}))


class Subchannel:
    """The blocking or asyncio channel to one instance, or a pool. It starts to connect immediately."""

    def __init__(self, channel: Any) -> None:
        self.channel = channel
        self.poll_state = _find_state_reader(channel)
        """Returns the connectivity, and reconnects an idle channel."""
        self.poll_state()


def _find_state_reader(channel: Any) -> Callable[[], ChannelConnectivity]:
    if hasattr(channel, "get_state"):
        return lambda: channel.get_state(True)
    # A blocking channel has only `subscribe`, which costs a polling thread. Interceptors add layers of `_channel`.
    inner = channel
    while (inner := getattr(inner, "_channel", None)) is not None:
        if (check := getattr(inner, "check_connectivity_state", None)) is not None:
            return lambda: _STATES[check(True)]
    return _StateSubscription(channel).read_state


class _StateSubscription:
    """Follows a channel's connectivity through the public API, until this object is dropped."""

    def __init__(self, channel: Any) -> None:
        self._channel = channel
        self._states = states = [ChannelConnectivity.IDLE]
        self._on_state = lambda state: states.__setitem__(0, state)
        channel.subscribe(self._on_state, try_to_connect=True)

    def read_state(self) -> ChannelConnectivity:
        if self._states[0] is ChannelConnectivity.IDLE:
            self._channel.unsubscribe(self._on_state)
            self._channel.subscribe(self._on_state, try_to_connect=True)
        return self._states[0]

    def __del__(self) -> None:
        self._channel.unsubscribe(self._on_state)


class Balancer:
    """Picks an instance for each call. Threads may pick while one thread sets the addresses.

    Args:
        connect: creates the channel to a gRPC target, with options.
        options: the application's options for all channels.
        has_tls: whether the channels verify their servers.

    Attributes:
        subchannels: empty until the addresses are first set.
    """

    def __init__(self, connect: Callable[[str, Options], Any], options: Options, *, has_tls: bool) -> None:
        names = {name for name, _ in options}
        has_server_name = not names.isdisjoint((_AUTHORITY, "grpc.ssl_target_name_override"))
        self._options = options
        self._has_server_name = has_server_name
        self._can_pool = has_server_name or not has_tls  # a pool verifies one name for all instances
        self._is_pooled = self._can_pool and _SERVICE_CONFIG in names
        self._addresses: list[str] = []
        self._last_addresses: list[str] = []
        self._pool: tuple[list[str], Subchannel] | None = None
        self.subchannels: list[Subchannel] = []
        self._connect = connect
        self._by_target: dict[str, Subchannel] = {}
        self._opened: WeakSet[Subchannel] = WeakSet()
        self._turn = 0

    def _open_subchannel(self, target: str, options: Options) -> Subchannel:
        self._opened.add(subchannel := Subchannel(self._connect(target, options)))
        return subchannel

    def set_addresses(self, addresses: Iterable[str]) -> None:
        """Send new calls to these HOST:PORT addresses. Without any, calls fail."""
        self._addresses = list(addresses)
        self._last_addresses = self._addresses or self._last_addresses
        if self._pool is not None and self._pool[0] != sorted(self._addresses):
            self._pool = None
        if self._is_pooled and (pool := self.open_pool()) is not None:
            self.subchannels = [pool]
            return
        self._by_target = {
            target: self._by_target.get(target) or self._open_subchannel(target, self._options)
            for target in [f"{_scheme_of(address)}:{address}" for address in self._addresses] or [_NO_ADDRESSES]
        }
        self.subchannels = list(self._by_target.values())

    def open_pool(self, *, wait_for_ready: bool = False) -> Subchannel | None:
        """Return the pool of the instances that have the first one's address family; None if there can be no pool.

        If no instance is left, a call with `wait_for_ready` gets the last ones, because they may be restarting.
        """
        addresses, pool = self._addresses, self._pool
        if len(addresses) == 1 and self.subchannels and not self._is_pooled:
            return self.subchannels[0]
        if wait_for_ready and not addresses:
            addresses = self._last_addresses if self._can_pool else self._last_addresses[:1]
        elif not (addresses and self._can_pool):
            return None
        if pool is None:
            scheme = _scheme_of(addresses[0])
            target = f"{scheme}:{','.join(address for address in addresses if _scheme_of(address) == scheme)}"
            # The default authority is the whole list, which may exceed a server's limit on metadata.
            authority = () if self._has_server_name else ((_AUTHORITY, addresses[0]),)
            subchannel = self._open_subchannel(target, (*self._options, *authority, _ROUND_ROBIN))
            pool = self._pool = sorted(addresses), subchannel
        return pool[1]

    def list_channels(self) -> list[Any]:
        """Return the channels that get new calls, or that a call still refers to."""
        return [subchannel.channel for subchannel in self._opened]

    def pick(self) -> tuple[Subchannel, ChannelConnectivity]:
        """Return the next connected instance; failing that, one that is connecting, or any. Also return its state."""
        subchannels, start = self.subchannels, self._turn
        self._turn += 1
        best = subchannels[start % len(subchannels)], ChannelConnectivity.TRANSIENT_FAILURE
        for skipped in range(len(subchannels)):
            subchannel = subchannels[(start + skipped) % len(subchannels)]
            if (state := subchannel.poll_state()) is ChannelConnectivity.READY:
                if not self._is_pooled:
                    self._pool = None  # its connections end with its calls
                self._turn += skipped  # otherwise this instance would also get the turns of the skipped ones
                return subchannel, state
            if state in _CONNECTING and best[1] is ChannelConnectivity.TRANSIENT_FAILURE:
                best = subchannel, ChannelConnectivity.CONNECTING
        return best

    def read_state(self) -> ChannelConnectivity:
        """Return the best state of any instance."""
        states = {subchannel.poll_state() for subchannel in self.subchannels}
        if ChannelConnectivity.READY in states:
            return ChannelConnectivity.READY
        return (
            ChannelConnectivity.TRANSIENT_FAILURE if states.isdisjoint(_CONNECTING) else ChannelConnectivity.CONNECTING
        )


def _scheme_of(address: str) -> str:
    return "ipv6" if address.startswith("[") else "ipv4"
