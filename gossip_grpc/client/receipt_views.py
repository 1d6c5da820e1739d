"""The views from `with_receipt`, which collect the writes of one request for its wait for copies."""

from __future__ import annotations

from copy import copy
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NoReturn

from gossip_grpc.client.calls import ClientCall
from gossip_grpc.client.methods import (
    MethodGroup,
    async_unary_method,
    unary_method,
)
from gossip_grpc.client.operations import (
    copies,
)
from gossip_grpc.client.own_writes import Receipt

if TYPE_CHECKING:
    from gossip_grpc.client.clusters import AsyncCluster, Cluster

__all__ = ["AsyncReceiptView", "ReceiptView"]


class _BaseView(MethodGroup):
    def __reduce__(self) -> NoReturn:
        raise TypeError("a view from with_receipt() cannot be pickled; pass the client, and create the view there")


class ReceiptView(_BaseView):
    """A view of a client for one request of your service, from `client.with_receipt()`.

    Its `wait_for_copies` waits for the writes of this view, in whichever threads they were made. If one of them is
    lost, every wait fails, so repeat the writes with a new view. A view needs no closing.
    """

    wait_for_copies = unary_method(copies.wait_for_copies)

    def __init__(self, client: Cluster) -> None:
        self._client, self._receipt = client, Receipt()
        self.kv = _add_receipt(client.kv, self._receipt)
        """Like `client.kv`."""
        self.counter = _add_receipt(client.counter, self._receipt)
        """Like `client.counter`."""
        self.set = _add_receipt(client.set, self._receipt)
        """Like `client.set`."""
        self.event = _add_receipt(client.event, self._receipt)
        """Like `client.event`."""

    def run[T](self, call: ClientCall[T], /) -> T:
        """Execute a unary call."""
        return self._client.run(replace(call, receipt=self._receipt))


class AsyncReceiptView(_BaseView):
    """A view of an asyncio client for one request of your service, from `client.with_receipt()`.

    Its `wait_for_copies` waits for the writes of this view, in whichever tasks they were made. If one of them is
    lost, every wait fails, so repeat the writes with a new view. A view needs no closing.
    """

    wait_for_copies = async_unary_method(copies.wait_for_copies)

    def __init__(self, client: AsyncCluster) -> None:
        self._client, self._receipt = client, Receipt()
        self.kv = _add_receipt(client.kv, self._receipt)
        """Like `client.kv`."""
        self.counter = _add_receipt(client.counter, self._receipt)
        """Like `client.counter`."""
        self.set = _add_receipt(client.set, self._receipt)
        """Like `client.set`."""
        self.event = _add_receipt(client.event, self._receipt)
        """Like `client.event`."""

    async def run[T](self, call: ClientCall[T], /) -> T:
        """Execute a unary call."""
        return await self._client.run(replace(call, receipt=self._receipt))


def _add_receipt[Group](group: Group, receipt: Receipt) -> Group:
    """Return a copy of a group of methods, which shares its mirrors and its queues of updates."""
    view: Any = copy(group)
    for name in vars(group).keys() & vars(type(group)).keys():
        delattr(view, name)  # an embedded node's shortcuts are bound to the original, and would bypass the receipt
    run = view.run
    view.run = lambda call: run(replace(call, receipt=receipt))
    result: Group = view
    return result
