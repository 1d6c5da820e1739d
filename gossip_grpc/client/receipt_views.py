"""The views from `with_receipt`, which collect the writes of one request for its wait for copies."""

from dataclasses import replace
from typing import NoReturn

from gossip_grpc.client.calls import ClientCall
from gossip_grpc.client.groups import AsyncDataGroups, DataGroups
from gossip_grpc.client.methods import MethodGroup, async_unary_method, reroute_calls, unary_method
from gossip_grpc.client.operations import copies
from gossip_grpc.client.receipts import Receipt
from gossip_grpc.client.schema import is_provable_write
from gossip_grpc.errors import InvalidArgumentError, Reason
from gossip_grpc.gen.gossip.v1.cluster_pb2 import ClusterServiceWaitForCopiesRequest as _WaitRequest

__all__ = ["AsyncReceiptView", "ReceiptView"]


class _BaseView(MethodGroup):
    def __reduce__(self) -> NoReturn:
        raise TypeError("a view from with_receipt() cannot be pickled; pass the client, and create the view there")


class ReceiptView(_BaseView):
    """A view of a client for one request of your service, from `client.with_receipt()`.

    Its `wait_for_copies` waits for the writes of this view, in whichever threads they were made. If one of them is
    lost or has an unknown outcome, every wait fails, so repeat the writes with a new view. A view needs no closing.
    """

    wait_for_copies = unary_method(copies.wait_for_copies)

    def __init__(self, client: DataGroups) -> None:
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
        return self._client.run(_bind(call, self._receipt))


class AsyncReceiptView(_BaseView):
    """A view of an asyncio client for one request of your service, from `client.with_receipt()`.

    Its `wait_for_copies` waits for the writes of this view, in whichever tasks they were made. If one of them is
    lost or has an unknown outcome, every wait fails, so repeat the writes with a new view. A view needs no closing.
    """

    wait_for_copies = async_unary_method(copies.wait_for_copies)

    def __init__(self, client: AsyncDataGroups) -> None:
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
        return await self._client.run(_bind(call, self._receipt))


def _bind[T](call: ClientCall[T], receipt: Receipt) -> ClientCall[T]:
    """Give a call a view's receipt. After a fork, neither copy of it would have the other process's writes."""
    request = call.message
    if not receipt.process.is_current() and (is_provable_write(request) or type(request) is _WaitRequest):
        raise InvalidArgumentError(
            "this view belongs to the parent process, so no wait for copies could cover the writes of both; call "
            "`with_receipt()` after the fork",
            reason=Reason.INVALID_ARGUMENT,
        )
    return replace(call, receipt=receipt)


def _add_receipt[Group](group: Group, receipt: Receipt) -> Group:
    return reroute_calls(group, lambda run, call: run(_bind(call, receipt)))
