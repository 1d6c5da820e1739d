"""The writes of an application that its embedded node may no longer hold.

Its waits for copies cover all that the node holds. That is not enough for events, which the node soon drops, or for the
writes from before a restart.
"""

from __future__ import annotations

from copy import deepcopy
from dataclasses import replace
from typing import Any
from weakref import WeakSet

from gossip_grpc.client.calls import ClientCall
from gossip_grpc.client.own_writes import OwnWrites, Receipt
from gossip_grpc.client.results import Dot, Origin, Session
from gossip_grpc.client.transport.retries import is_provable_write
from gossip_grpc.core.replica.store import Store
from gossip_grpc.errors import SessionLostError
from gossip_grpc.gen.gossip.v1.cluster_pb2 import ClusterServiceWaitForCopiesRequest
from gossip_grpc.gen.gossip.v1.event_pb2 import EventServicePublishRequest


class OwnEvents:
    """Call `attach` in the application's thread or task, because only one of them may wait without a receipt."""

    def __init__(self) -> None:
        self._writes = OwnWrites()
        self._receipts: WeakSet[Receipt] = WeakSet()  # of the views that have written
        self._can_report_loss = self._has_reported_loss = False

    def on_stop(self, store: Store) -> None:
        """Make later waits prove all writes of a run in which the application has written."""
        self._can_report_loss = True
        token = Session(complete=(Dot(Origin(*store.origin), store.coverage.sequence(store.origin)),))
        for receipt in self._receipts.copy():
            receipt.add(token)
        self._writes.add(token, Receipt())  # with a receipt, because a stop repeats no lost write

    def attach[T](self, call: ClientCall[T]) -> ClientCall[T]:
        """Add the events to a wait for copies that has no session."""
        if call.receipt is not None and is_provable_write(call.message):
            self._receipts.add(call.receipt)
        if type(call.request) is not ClusterServiceWaitForCopiesRequest or call.request.HasField("session"):
            return call
        request, receipt = deepcopy(call.request), call.receipt or self._writes
        token = receipt.unconfirmed.select(request, receipt.build_token(Session()))
        if call.receipt is None and self._can_report_loss:
            self._writes.claim_waits()
        request.session.MergeFromString(token.to_bytes())
        request.all_writes = True
        return replace(call, request=request, receipt=receipt)

    def on_result(self, call: ClientCall[Any], result: Any) -> None:
        """Record the success of a call from `attach`. Any write releases the events that were reported as lost."""
        if type(call.request) is EventServicePublishRequest:
            self._can_report_loss = True
            self._writes.add(result, call.receipt)
        elif type(call.request) is ClusterServiceWaitForCopiesRequest:
            self._writes.on_confirmed(call.request, call.receipt)
        elif self._has_reported_loss and call.receipt is None and is_provable_write(call.message):
            self._writes.drop_reported()

    def on_loss(self, call: ClientCall[Any], error: SessionLostError) -> None:
        """Record the error of a call."""
        if call.receipt is self._writes:
            self._has_reported_loss = True
            self._writes.on_loss_reported(error.metadata["lost"])
