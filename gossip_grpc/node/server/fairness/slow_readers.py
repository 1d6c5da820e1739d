"""Frees the unsent response of a reader that is too slow, on any transport. This module does not depend on gRPC."""

from __future__ import annotations

from typing import Any
from urllib.parse import unquote

from gossip_grpc.node.server.access.closing import ConnectionCloser
from gossip_grpc.process.runtime.logs import LogRateLimiter, get_logger

LOG_PERIOD, MAX_LOGGED_HOSTS = 60.0, 20


class SlowReaders:
    """Ends the calls that `ResponseBudget` names."""

    def __init__(self) -> None:
        self._closer = ConnectionCloser(0.0)
        self._limiter = LogRateLimiter(again=LOG_PERIOD, most=MAX_LOGGED_HOSTS)

    def drop_reader(self, caller: Any) -> None:
        """Reset a call. grpc.aio cannot do so, and queues a status behind the response, so its connection is closed."""
        if (caller := getattr(caller, "carrier", caller)) is None:
            return
        host = unquote(caller.peer()).partition(":")[2].rpartition(":")[0]
        if self._limiter.should_log(host):
            get_logger().warning("dropped a slow reader", host=host)
        if hasattr(caller, "reset_call"):
            caller.reset_call()
        else:
            self._closer.close_soon(caller.peer())
