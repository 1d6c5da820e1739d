"""What a connection remembers of each set of headers, because a client repeats a few of them in all of its calls."""

from collections.abc import Awaitable, Callable
from math import inf
from typing import Any, NamedTuple

from gossip_grpc.node.server.fairness.clients import Client, ClientTable
from gossip_grpc.node.server.fairness.fair_queue import Flow
from gossip_grpc.node.server.transport.handlers import Handlers
from gossip_grpc.node.server.transport.http2.headers import RequestHead


class BatchKey(NamedTuple):
    """What the calls of a batch have in common. `owner` is their token or host."""

    handlers: Handlers
    clients: ClientTable
    client: Client
    owner: str
    method: str
    peer: str


class Route:
    """The destination of a connection's calls with the same headers.

    Attributes:
        serve: the handler.
        is_charged: whether that handler charges its calls to the memory budget.
        head_bytes: the size of the metadata, which a client may change with each call.
        unary_handlers: the table that has the method, if the calls can be batched.
        keys: the key of the connection's own batch, and the same without the peer. Valid until `admitted_until`.
        closed_lane: stands for the lane of lone reads, which open none. Valid for as long.
    """

    serve: Callable[[None, Any], Awaitable[bytes | None]]
    has_one_request = is_read = is_charged = False
    unary_handlers: Handlers | None = None
    keys: tuple[BatchKey, BatchKey]
    closed_lane: Flow
    admitted_until = -inf

    def __init__(self, head: RequestHead) -> None:
        self.head = head
        self.head_bytes = sum([len(value) for _, value in head.invocation_metadata])
