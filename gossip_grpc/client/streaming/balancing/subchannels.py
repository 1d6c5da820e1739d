"""The gRPC channel to one instance, and its connectivity."""

import threading
import time
from typing import Any
from urllib.parse import unquote

from grpc import ChannelConnectivity, StatusCode

from gossip_grpc.client.transport.forks import guard_call
from gossip_grpc.common.instance_lists import is_ip_text

WATCH_PERIOD = 0.1
"""Seconds for which a thread waits inside gRPC. That wait cannot be cancelled, and delays a `close` or a fork."""

_STATES = {state.value[0]: state for state in ChannelConnectivity}

_NOT_CONNECTED = (
    "connections to all backends failing",
    "failed to connect to all addresses",
    "ring hash cannot find a connected endpoint",
)
"""How gRPC's message begins if a call has found no connection, depending on the balancing policy."""


def has_host_name(address: str) -> bool:
    """Whether the address of a subchannel is a host name with a port. A pool has only IP addresses."""
    return bool(address) and not is_ip_text(address.rpartition(":")[0])


class Subchannel:
    """The asyncio channel to an instance or a pool, and the base of the blocking one.

    Attributes:
        address: HOST:PORT, several of them with commas for a pool, or nothing for the empty subchannel.
        free_lanes: the lanes of a pool that no call is using. None stands for the pool's own channel.
        lane_count: the number of lanes that were opened.
        is_shared: whether calls without a lane use the pool's own channel.
        twin: the channel to the same addresses for request streams, once one that a retry policy covers has started.
    """

    max_lane_addresses = 2_048
    """The most lanes of a pool, multiplied by its addresses. Among many instances, few retries reach the same one."""

    def __init__(self, address: str, channel: Any) -> None:
        self.address = address
        self.channel = channel
        self.free_lanes: list[Subchannel | None] = [None]
        self.lane_count = 0
        self.is_shared = False
        self.twin: Subchannel | None = None

    def read_state(self) -> ChannelConnectivity:
        """Return the connectivity, and connect an idle channel."""
        state: ChannelConnectivity = self.channel.get_state(True)
        return state

    def is_unsent(self, code: StatusCode, details: str) -> bool:
        """Whether a call with this status has failed for lack of a connection, so that the instance cannot have it.

        gRPC reports that only in its message. A server may pass on that message from a call of its own, but then the
        message names another address, and the server is still connected.
        """
        if code is not StatusCode.UNAVAILABLE:
            return False
        return not self.address or (
            details.startswith(_NOT_CONNECTED)
            and any(ending in unquote(details) for ending in self._list_endings())
            and self.read_state() is not ChannelConnectivity.READY
        )

    def _list_endings(self) -> list[str]:
        """Return how gRPC's messages spell the addresses. Of a host name, they have only the port."""
        addresses = [self.address.rpartition(":")[2]] if has_host_name(self.address) else self.address.split(",")
        return [f":{address}:" for address in addresses]


class BlockingSubchannel(Subchannel):
    """The blocking channel to an instance. It needs a thread only while a caller waits for its connectivity."""

    max_lane_addresses = 512  # gRPC runs a thread for each channel that has a future or a stream

    def __init__(self, address: str, channel: Any) -> None:
        super().__init__(address, channel)
        self._connectivity = _find_core_channel(channel) or _Subscription(channel)

    def read_state(self) -> ChannelConnectivity:
        """Return the connectivity, and connect an idle channel."""
        try:
            return _STATES[self._connectivity.check_connectivity_state(True)]
        except ValueError:
            return ChannelConnectivity.SHUTDOWN

    def wait_for_change(self, state: ChannelConnectivity) -> None:
        """Wait until the connectivity differs from `state`, but at most for `WATCH_PERIOD`."""
        try:
            with guard_call():
                self._connectivity.watch_connectivity_state(state.value[0], time.time() + WATCH_PERIOD)
        except ValueError:  # the channel is closed
            return


def _find_core_channel(channel: Any) -> Any:
    """Return gRPC's private object that has the connectivity, or None. Interceptors add layers of `_channel`."""
    while (channel := getattr(channel, "_channel", None)) is not None:
        if hasattr(channel, "check_connectivity_state") and hasattr(channel, "watch_connectivity_state"):
            break
    return channel


class _Subscription:
    """Provides the methods of that private object through the public API, which costs a permanent thread."""

    def __init__(self, channel: Any) -> None:
        self._channel = channel
        self._states = states = [ChannelConnectivity.IDLE]
        self._changed = changed = threading.Condition()

        def on_state(state: ChannelConnectivity) -> None:  # without `self`, so that `__del__` can run
            with changed:
                states[0] = state
                changed.notify_all()

        self._on_state = on_state
        channel.subscribe(on_state, try_to_connect=True)

    def check_connectivity_state(self, try_to_connect: bool) -> Any:
        if self._states[0] is ChannelConnectivity.IDLE:
            self._channel.unsubscribe(self._on_state)
            self._channel.subscribe(self._on_state, try_to_connect=try_to_connect)
        return self._states[0].value[0]

    def watch_connectivity_state(self, state: int, _deadline: float) -> None:
        with self._changed:
            if self._states[0] is _STATES[state]:
                self._changed.wait(WATCH_PERIOD)

    def __del__(self) -> None:
        self._channel.unsubscribe(self._on_state)
