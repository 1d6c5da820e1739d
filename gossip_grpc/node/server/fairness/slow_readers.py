"""Frees the unsent response of a reader that is too slow, on any transport. This module does not depend on gRPC."""

import asyncio
from collections import OrderedDict
from typing import Any
from urllib.parse import unquote

from gossip_grpc.node.memory_budget import MemoryBudget
from gossip_grpc.node.server.access.closing import ConnectionCloser, close_unix_connections
from gossip_grpc.process.runtime.logs import LogRateLimiter, get_logger

LOG_PERIOD, MAX_LOGGED_HOSTS = 60.0, 20

UNREAD_SHARE, MAX_UNREAD_BYTES = 0.4, 256 << 20
"""The share of the memory budget, and the most bytes, for calls that have ended with an unread response.

That is more than one client can have open, so that a commit which ends all its calls drops none.
"""

KEPT_SHARE = 0.2
"""The share of the memory budget for all `KeptCalls`."""

GRPCIO_CALL_BYTES = 32 << 10
"""The memory of a call in grpcio, without a large response."""


class KeptCalls:
    """The dropped calls that grpcio keeps in memory, because they came through a Unix socket.

    Their connections cannot be told from those of other clients. So they stay until they take too much memory, and
    then all clients of the socket must reconnect.

    Attributes:
        max_bytes: that limit. The node that serves the socket sets it.
    """

    def __init__(self) -> None:
        self.max_bytes = MAX_UNREAD_BYTES
        self._sizes: dict[Any, int] = {}
        self._total = 0

    def add(self, caller: Any, size: int) -> None:
        """Count a call and its unread response until `discard`."""
        size += GRPCIO_CALL_BYTES
        self._sizes[caller] = self._sizes.get(caller, 0) + size  # a pipeline has several responses
        self._total += size
        if self._total > self.max_bytes:
            self._sizes, self._total = {}, 0
            close_unix_connections()

    def discard(self, caller: Any) -> None:
        """The call has left memory."""
        self._total -= self._sizes.pop(caller, 0)


kept_calls = KeptCalls()


class SlowReaders:
    """Ends the calls that `ResponseBudget` or `UnreadCalls` names."""

    def __init__(self) -> None:
        self._closer = ConnectionCloser(0.0)
        self._limiter = LogRateLimiter(again=LOG_PERIOD, most=MAX_LOGGED_HOSTS)

    def drop_reader(self, caller: Any, peer: str, size: int = 0) -> None:
        """Reset a call. grpc.aio cannot do so, and queues a status behind the response, so its connection is closed.

        `peer` was read earlier, because grpcio crashes if a call that has just ended is asked for its peer.
        """
        if (caller := getattr(caller, "carrier", caller)) is None:
            return
        host = unquote(peer).partition(":")[2].rpartition(":")[0]
        if self._limiter.should_log(host):
            get_logger().warning("dropped a slow reader", host=host)
        if hasattr(caller, "reset_call"):
            caller.reset_call()
        elif peer.startswith("unix:"):
            kept_calls.add(caller, size)
        else:
            self._closer.close_soon(peer)


class UnreadCalls:
    """The calls of a listener that have ended, but whose last response has not left the process.

    Small responses take no room in `ResponseBudget`, but each keeps its call in memory. Above the limit, the oldest is
    dropped, since a client that reads has its responses within moments.

    Args:
        call_bytes: the memory of one call.
    """

    def __init__(self, budget: MemoryBudget, call_bytes: int) -> None:
        self._budget, self._call_bytes = budget, call_bytes
        self._callers: OrderedDict[Any, str] = OrderedDict()  # with their peers
        self._readers = SlowReaders()
        self._follow_budget()
        budget.on_resize.append(self._follow_budget)
        budget.gauges.append(lambda: len(self._callers) * call_bytes)

    def _follow_budget(self) -> None:
        self._limit = int(min(UNREAD_SHARE * self._budget.division.calls, MAX_UNREAD_BYTES)) // self._call_bytes

    def add(self, caller: Any) -> None:
        """Count a call until `discard`."""
        self._callers[caller] = caller.peer()
        if len(self._callers) > self._limit:
            # unsupervised: it only resets calls, which may be on the connection that is sending now
            asyncio.get_running_loop().call_soon(self._drop_oldest)

    def _drop_oldest(self) -> None:
        if len(self._callers) > self._limit:
            self._readers.drop_reader(*self._callers.popitem(last=False))

    def discard(self, caller: Any) -> None:
        """The call's response has left, or the call was cancelled."""
        self._callers.pop(caller, None)
