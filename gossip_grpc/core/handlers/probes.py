"""Handles probes, which failure detection, the voters, ID conflicts and the search for bridges all send.

This module decides which of them a request or a result belongs to, and which probes are relayed over links.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial
from typing import cast

from gossip_grpc.core.handlers.calls import CallHandler
from gossip_grpc.core.liveness.failure_detection import FailureDetection
from gossip_grpc.core.liveness.probing import DetourProbe
from gossip_grpc.core.liveness.reconfiguration import Reconfiguration, VotersProbe
from gossip_grpc.core.liveness.silence import SilenceProbe
from gossip_grpc.core.members.membership import Membership
from gossip_grpc.core.messages import (
    Call,
    Effect,
    PathProbe,
    ProbeReply,
    ProbeRequest,
)
from gossip_grpc.core.model.records import Origin, UnreachableReason
from gossip_grpc.core.node.lifecycle import Lifecycle
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.sites.coordinator import SiteCoordinator


@dataclass(frozen=True, slots=True)
class ProbeHandler:
    """Passes each probe and each result to the component that it concerns."""

    store: Store
    membership: Membership
    failure_detection: FailureDetection
    reconfiguration: Reconfiguration
    lifecycle: Lifecycle
    sites: SiteCoordinator
    calls: CallHandler

    def on_request(self, sender: str, request: ProbeRequest, now: float) -> Call | ProbeReply:
        """Return the reply to a probe, or for an indirect probe the call that will determine it."""
        if request.voters:
            return self.reconfiguration.on_request(sender, request, now)
        return self.failure_detection.on_probe(request, self.lifecycle.stage, now)

    def on_relayed_request(self, sender: str, request: ProbeRequest) -> ProbeReply:
        """Return the reply to a probe of this node that has arrived over links."""
        now = self.store.now
        reply = cast("ProbeReply", self.on_request(sender, request, now))  # this node is the target
        if not request.voters:
            reply.unix_time = now + self.store.wall_offset
        return reply

    def on_reply(self, call: Call, sender: Origin, address: str, reply: ProbeReply, now: float) -> None:
        """Handle the response to a probe that was sent as a call."""
        if isinstance(call.request, PathProbe):
            self.calls.record_response(call, sender, address, now)
            self.sites.finder.on_probe_ended(call, now, has_responded=True)
            return
        self.calls.record_response(call, sender, address, now)
        if self.lifecycle.is_conflict_probe(call):
            is_vacant = sender.node_id != self.store.origin.node_id or address == self.membership.directory.own_address
            self.lifecycle.on_conflict_probe(
                call, reply, now, UnreachableReason.REPLACED if is_vacant else UnreachableReason.NO_ANSWER
            )
        else:
            self._on_probe_result(call, reply, now)

    def on_failure(self, call: Call, error: str, now: float, *, answered: bool, silence: UnreachableReason) -> None:
        """Handle the failure of a probe that was sent as a call; see `Engine.on_failure`."""
        request = cast("ProbeRequest", call.request)
        if isinstance(request, PathProbe):
            self.sites.finder.on_probe_ended(call, now, has_responded=False)
            return
        if isinstance(request, SilenceProbe | VotersProbe):
            self._on_probe_result(call, None, now)
            return
        if not answered:
            self.calls.record_silence(call.peer, error, silence, now)
        if self.lifecycle.is_conflict_probe(call):
            self.lifecycle.on_conflict_probe(call, None, now, silence)
        else:
            self.failure_detection.on_probe_failed(call, request.target, now, silence)

    def route_effects(self, effects: Iterable[Effect]) -> None:
        """In a cluster with sites, relay the probes that need it, and pass the other effects to the bridges."""
        for effect in effects:
            if isinstance(effect, Call) and self._must_relay(effect):
                request = cast("ProbeRequest", effect.request)
                self.sites.relay.send_probe(
                    request, partial(self._on_probe_result, effect), self.store.now, effect.timeout
                )
            else:
                self.sites.pass_effect(effect, self.store.now)

    def _must_relay(self, call: Call) -> bool:
        """Whether a call travels over links. Those are open already, and a handshake may take seconds."""
        request, name = call.request, call.peer.node_id or ""
        if isinstance(request, SilenceProbe | VotersProbe):
            return self.membership.is_remote(name)
        is_direct = type(request) is ProbeRequest and not request.relay
        return isinstance(request, DetourProbe) or (is_direct and not self.membership.can_dial(name))

    def _on_probe_result(self, call: Call, reply: ProbeReply | None, now: float) -> None:
        """Handle the response to a probe, or with None its failure."""
        request = cast("ProbeRequest", call.request)
        if isinstance(request, VotersProbe):
            self.reconfiguration.on_result(call, reply, now)
        elif isinstance(request, SilenceProbe):
            pass  # any message ends the silence
        elif reply is None:
            self.failure_detection.on_probe_failed(call, request.target, now, UnreachableReason.NO_ANSWER)
        else:
            self.failure_detection.on_probe_reply(call, request.target, reply, now)
