"""Conventions that nodes and clients share outside the schema: stream keepalives, cluster names and error domains."""

from collections.abc import AsyncGenerator, AsyncIterable
from contextlib import aclosing
from functools import cache
from typing import Any, cast

from google.protobuf.message import Message

__all__ = [
    "CLUSTER",
    "DEPARTED_SECONDS",
    "DOMAIN",
    "MAX_SILENCE",
    "PREFER_IN_SYNC",
    "REASON",
    "VOTE",
    "empty",
    "is_empty",
    "reading",
]

MAX_SILENCE = "gossip-max-silence"
"""Metadata key for a stream's keepalive interval in seconds.

Proxies close idle streams, so the node sends an empty response at this interval. Callers must opt in, because they
might otherwise mistake it for an event.
"""

PREFER_IN_SYNC = "gossip-prefer-in-sync"
"""Metadata key with which a client asks a partitioned node to end its streams. The value identifies the client."""

VOTE = "gossip-vote"
"""A health check with this metadata gets it back, as `counts` or `pending`: the state of the node's vote."""

CLUSTER = "gossip-cluster"
"""Metadata key for the cluster name.

A node sends it with health checks and at the start of streams. The client sends it back in all later calls, so that
nodes of other clusters reject them.
"""

DOMAIN = "gossip-grpc"
"""The `domain` of google.rpc.ErrorInfo in a node's errors."""

REASON = "gossip-reason"
"""Trailer with an error's reason in plain text, for clients that do not decode the status details."""

DEPARTED_SECONDS = 60.0
"""Seconds after which a member that has left gracefully is no longer shown or counted."""


@cache
def empty(kind: Any) -> Message:
    """Return the keepalive response of a message type.

    An empty instance list is valid data, so that type has a flag.
    """
    response: Any = kind()
    if "unchanged" in kind.DESCRIPTOR.fields_by_name:
        response.unchanged = True
    return cast("Message", response)


def is_empty(response: Any) -> bool:
    """Whether a response is only a keepalive."""
    kind: Any = type(response)
    return bool(response == empty(kind))


def reading[T](call: AsyncIterable[T]) -> aclosing[AsyncGenerator[T]]:
    """Return a context manager that yields the iterator of a call's responses, and closes it on exit.

    A call and its iterator form a reference cycle until the iterator is closed, so an abandoned call would survive
    until the next garbage collection. While the call exists, gRPC keeps reconnecting to its address, even if the
    channel is closed.
    """
    return aclosing(cast("AsyncGenerator[T]", aiter(call)))
