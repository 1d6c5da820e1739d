"""The events that an application has published at its embedded node.

Its waits for copies cover all that the node holds. That is not enough for events, which the node soon drops.
"""

from __future__ import annotations

from copy import deepcopy
from dataclasses import replace
from typing import Any

from gossip_grpc.client.calls import ClientCall
from gossip_grpc.client.own_writes import OwnWrites
from gossip_grpc.client.results import Session
from gossip_grpc.client.transport.retries import is_provable_write
from gossip_grpc.errors import SessionLostError
from gossip_grpc.gen.gossip.v1.cluster_pb2 import ClusterServiceWaitForCopiesRequest
from gossip_grpc.gen.gossip.v1.event_pb2 import EventServicePublishRequest


class OwnEvents:
    """Use it in the caller's thread or task, to which a loss is reported."""

    def __init__(self) -> None:
        self._writes = OwnWrites()
        self._has_published = self._has_reported_loss = False

    def attach[T](self, call: ClientCall[T]) -> ClientCall[T]:
        """Add the events to a wait for copies that has no session."""
        if type(call.request) is not ClusterServiceWaitForCopiesRequest or call.request.HasField("session"):
            return call
        request, receipt = deepcopy(call.request), call.receipt or self._writes
        token = receipt.unconfirmed.select(request, receipt.build_token(Session()))
        if call.receipt is None and self._has_published:  # until then, no wait can report a loss
            self._writes.claim_waits()
        request.session.MergeFromString(token.to_bytes())
        request.all_writes = True
        return replace(call, request=request, receipt=receipt)

    def on_result(self, call: ClientCall[Any], result: Any) -> None:
        """Record the success of a call from `attach`. Any write releases the events that were reported as lost."""
        if type(call.request) is EventServicePublishRequest:
            self._has_published = True
            for receipt in {self._writes, call.receipt or self._writes}:
                receipt.add(result)
        elif type(call.request) is ClusterServiceWaitForCopiesRequest:
            for receipt in {self._writes, call.receipt or self._writes}:
                receipt.unconfirmed.on_confirmed(call.request)
        elif self._has_reported_loss and is_provable_write(call.message):
            self._writes.drop_reported()

    def on_loss(self, call: ClientCall[Any], error: SessionLostError) -> None:
        """Record the error of a call."""
        if call.receipt is self._writes:
            self._has_reported_loss = True
            self._writes.on_loss_reported(error.metadata["lost"])
