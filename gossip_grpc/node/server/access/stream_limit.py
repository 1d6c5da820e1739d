"""Keeps a connection's streams from taking all of its HTTP/2 slots, because gRPC would silently queue further calls."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from gossip_grpc.common.client_names import CLIENT
from gossip_grpc.errors import LimitError, Reason

MAX_STREAMS = 995
"""Of a connection's 1,000 calls. The others remain for heartbeats, pipelines and unary calls."""

_LASTING_METHODS = ("/Watch", "/WatchMembers", "/Subscribe", "/Hold", "/Respond")
_QUEUEING_AGENTS = ("grpc-c/", "grpc-go/", "grpc-java-", "grpc-node-js/", "tonic/")
"""The user agents of libraries that queue the calls of a full connection. Others may open another one instead."""

_PROXY_HEADERS = ("x-forwarded-", "x-envoy-", "l5d-", "forwarded")


class StreamLimit:
    """Counts the long-lived streams of each connection to one listener."""

    def __init__(self) -> None:
        self._streams: Counter[str] = Counter()

    @contextmanager
    def admit_stream(self, method: str, caller: Any) -> Iterator[None]:
        """Count a stream while it is open.

        Raises:
            LimitError: its connection is full. The reason is not WATCH_LIMIT, after which clients change their node.
        """
        if not method.endswith(_LASTING_METHODS):
            yield
            return
        peer = caller.peer()
        if self._streams[peer] >= MAX_STREAMS and _needs_limit(caller):
            raise LimitError(
                f"this connection already has {MAX_STREAMS} watches, subscriptions and registrations, and more would "
                "block its other calls; watch a common prefix instead, or open another connection",
                reason=Reason.MESSAGE_LIMIT,
            )
        self._streams[peer] += 1
        try:
            yield
        finally:
            self._streams[peer] -= 1
            if not self._streams[peer]:
                del self._streams[peer]


def _needs_limit(caller: Any) -> bool:
    metadata = dict(caller.invocation_metadata() or ())
    if any(name.startswith(_PROXY_HEADERS) for name in metadata):
        return False  # a proxy opens another connection once this one is full
    if "gossip-grpc-python" in metadata.get(CLIENT, ""):
        return False  # it has its own limit, and may reopen many streams before their old calls have ended here
    if not any(agent in metadata.get("user-agent", "") for agent in _QUEUEING_AGENTS):
        return False
    return bool(caller.peer().startswith("ipv"))  # all connections to a Unix socket look alike
