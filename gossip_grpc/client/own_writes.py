"""The one rule that feeds receipts. Clients and embedded nodes report the end of every call here.

Every write whose response has a `session` counts. If its outcome is unknown, no later wait of its receipt succeeds.
"""

from typing import Any

from gossip_grpc.client.calls import ClientCall
from gossip_grpc.client.receipts import LOSS_ADVICE, Receipt
from gossip_grpc.client.results import Session
from gossip_grpc.client.results.session import read_error_token
from gossip_grpc.client.schema import is_provable_write
from gossip_grpc.errors import GossipError, SessionLostError
from gossip_grpc.gen.gossip.v1.cluster_pb2 import ClusterServiceWaitForCopiesRequest as _WaitRequest


class OwnWrites(Receipt):
    """The receipt of a whole client or embedded node. It also feeds the receipt of the view that has made a call."""

    def on_response[T](self, call: ClientCall[T], response: Any, token: Session | None = None) -> None:
        """Record a call that has succeeded. `token` is the response's session, if the caller has decoded it already."""
        if is_provable_write(call.message):
            # After a conflict, the session names the write of another caller.
            if not (getattr(call.request, "return_conflict", False) and response.HasField("conflict")):
                self._add_write(call, token or Session.from_message(response.session))
        elif type(call.request) is _WaitRequest:
            for receipt in {self, call.receipt or self}:
                receipt.on_confirmed(call.request)

    def on_error[T](self, call: ClientCall[T], error: BaseException) -> None:
        """Record a call that has failed, or was interrupted or cancelled."""
        if is_provable_write(call.message):
            if isinstance(error, GossipError) and "written" in error.metadata and (token := read_error_token(error)):
                self._add_write(call, token)  # an upload's earlier batches stay written
            elif not isinstance(error, GossipError) or error.may_have_taken_effect:
                self.has_unknown_write = (call.receipt or self).has_unknown_write = True
        elif call.receipt and type(call.request) is _WaitRequest and isinstance(error, SessionLostError):
            error.args = (f"{error}. {LOSS_ADVICE}",)

    def _add_write[T](self, call: ClientCall[T], token: Session) -> None:
        self.add(token)
        if call.receipt is not None:
            call.receipt.add(token)
