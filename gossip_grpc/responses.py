"""What nodes and clients agree on beside the schema: how streams are read, their silences, and names of clusters."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterable
from contextlib import aclosing
from functools import cache
from typing import Any, TypeVar, cast

from google.protobuf.message import Message

MAX_SILENCE = "gossip-max-silence"
"""Metadata of a stream: how many seconds may pass without a response. Proxies end a silent stream, so the node then
sends an empty one. Callers who do not ask get none, since they might take it for an event."""

CLUSTER = "gossip-cluster"
"""Metadata with the name of a cluster. A node says to which one it belongs, in its answers to health checks and at
the beginning of streams. A client repeats that in all later calls, and nodes of other clusters refuse them."""

DOMAIN = "gossip-grpc"
"""The domain of google.rpc.ErrorInfo in the errors of nodes."""

DEPARTED_SECONDS = 60.0
"""After so long a member that has left in order is of the past: it is neither shown nor counted."""

T = TypeVar("T")


@cache
def empty(kind: Any) -> Message:
    """The response of this type that only ends a silence. A list of instances may be empty, so there it has a sign."""
    response: Any = kind()
    if "unchanged" in kind.DESCRIPTOR.fields_by_name:
        response.unchanged = True
    return cast("Message", response)


def is_empty(response: Any) -> bool:
    """Whether a response only ends a silence."""
    kind: Any = type(response)
    return bool(response == empty(kind))


def reading(call: AsyncIterable[T]) -> aclosing[AsyncGenerator[T, None]]:
    """Gives the iterator of a call's responses to an `async with`, and closes it at the end.

    A call and the iterator of its responses refer to each other until the iterator is closed. So a call that was left
    in the middle would exist until the next garbage collection. As long as it exists, gRPC dials its address again and
    again, even if its channel is closed.
    """
    return aclosing(cast("AsyncGenerator[T, None]", aiter(call)))
