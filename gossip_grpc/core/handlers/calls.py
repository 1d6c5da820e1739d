"""Handles pulls and pushes: what their responses and failures mean for joining, the voters, sites and rounds."""

import random
from dataclasses import dataclass
from typing import cast

from gossip_grpc.core.conditions.decider import Decider
from gossip_grpc.core.departure import Departure
from gossip_grpc.core.liveness.failure_detection import FailureDetection
from gossip_grpc.core.liveness.quorum import Quorum
from gossip_grpc.core.liveness.reconfiguration import Reconfiguration
from gossip_grpc.core.liveness.sync_state import SyncTracker
from gossip_grpc.core.members.membership import Membership, MemberState, Peer
from gossip_grpc.core.messages import (
    Call,
    Outbox,
    PullReply,
    PushReply,
    PushRequest,
    Round,
)
from gossip_grpc.core.model.records import Origin, Record, UnreachableReason
from gossip_grpc.core.node.contact_recorder import ContactRecorder
from gossip_grpc.core.node.lifecycle import Lifecycle
from gossip_grpc.core.node.write_order import WriteOrder
from gossip_grpc.core.replica.digests import Chunk, Digest
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.sites.coordinator import SiteCoordinator
from gossip_grpc.core.sync.inbound import Inbound
from gossip_grpc.core.sync.responder import RoundResponder
from gossip_grpc.core.sync.scheduler import Scheduler

URGENT_PUSH_FANOUT = 2
"""Number of peers that receive each urgent push."""


@dataclass(frozen=True, slots=True)
class CallHandler:
    """Applies the outcomes of the local node's pulls and pushes, and the deltas that peers push."""

    store: Store
    membership: Membership
    failure_detection: FailureDetection
    quorum: Quorum
    sync: SyncTracker
    reconfiguration: Reconfiguration
    write_order: WriteOrder
    lifecycle: Lifecycle
    inbound: Inbound
    scheduler: Scheduler
    conditions: Decider
    responder: RoundResponder
    sites: SiteCoordinator
    contacts: ContactRecorder
    departure: Departure
    outbox: Outbox
    rng: random.Random

    def on_push_chunk(
        self,
        sender: Origin,
        chunk: Chunk,
        now: float,
        *,
        transfer: int,
        number: int,
        digest_hash: int | None = None,
        joins: bool = False,
        has_unverified: bool = False,
        has_given_up: bool = False,
    ) -> PushReply:
        """Merge one chunk of a pushed delta; see `Engine.on_push_chunk`."""
        remote_header = chunk.header if self.membership.is_remote(sender.node_id) else None
        if remote_header is not None:
            self.inbound.check_remote_push(sender.node_id, remote_header)
        fresh = self.inbound.on_push_chunk(
            sender, transfer, number, chunk, now, joins=joins, has_unverified=has_unverified, has_given_up=has_given_up
        )
        if remote_header is not None:
            self._record_backlog(sender, remote_header.snapshot, now)
        return (
            self.responder.build_push_reply(sender, fresh, digest_hash)
            if chunk.complete
            else PushReply(fresh=len(fresh))
        )

    def push_urgent(self, records: list[Record]) -> None:
        """Push records that cannot wait for a failing disk to a few peers, which broadcast them."""
        peers = self.membership.directory.reachable_peers()
        for name in self.rng.sample(peers, min(len(peers), URGENT_PUSH_FANOUT)):
            self.outbox.add(Call(self.membership.directory.peer(name), PushRequest(records, is_urgent=True)))

    def on_pull_reply(self, call: Call, sender: Origin, address: str, reply: PullReply, now: float) -> None:
        """Handle the response to a digest exchange."""
        self.record_response(call, sender, address, now)
        # A ready node would keep this flag forever.
        waits = reply.waits and sender != self.store.origin and not self.lifecycle.stage.ready
        self.lifecycle.joining.record_peer_waiting(call.peer.address, waits=waits)
        if reply.joins and reply.agreed:
            self.lifecycle.joining.record_met([sender.node_id, *reply.members])
        current = cast("Round", call.round)  # only rounds pull
        current.has_unverified, current.has_given_up = reply.has_unverified, reply.has_given_up
        if not (reply.joins or reply.has_given_up):
            self.lifecycle.joining.record_synced_peer()
        if reply.members and not reply.joins and (reply.agreed or reply.digest is not None):
            covered = self.store.coverage if reply.digest is None else reply.digest.coverage
            self.failure_detection.reaper.drop_reaped_by_peer(set(reply.members), covered)
        self.conditions.offer_voters(sender.node_id, reply.site_voters)
        if not self.sync.state.has_majority:
            self.quorum.merge_voters(reply.voters)
            self.sync.size.on_pull_reply(reply)
        else:
            self.reconfiguration.on_pulled_voters(sender.node_id, reply.voters, now)
        if not self.lifecycle.stage.ready and reply.unix_time and sender.node_id != self.store.origin.node_id:
            # The driver compares clocks only once the node is ready, which is too late for its first writes.
            self.write_order.compare_with_peer(reply.unix_time, asked_at=current.begun, now=now)
        self._on_digest_reply(current, sender, reply, now)

    def on_push_reply(self, call: Call, sender: Origin, address: str, reply: PushReply, now: float) -> None:
        """Handle the response to a push."""
        self.record_response(call, sender, address, now)
        request = cast("PushRequest", call.request)
        name = sender.node_id
        self.departure.on_push_reply(call, name, reply, now)
        self.conditions.on_vote(call, sender, reply.vote, now)
        if request.delta is not None:
            self.scheduler.confirmations.record_coverage(name, request.delta.snapshot.coverage)
        if call.round is None:
            return
        if request.delta is None:
            self._on_digest_reply(call.round, sender, reply, now)
        else:
            self.scheduler.on_delta_pushed(call.round, name, now)
            self.departure.on_delta_pushed()

    def on_failure(self, call: Call, error: str, now: float, *, answered: bool, silence: UnreachableReason) -> None:
        """Handle a failed pull or push; see `Engine.on_failure`."""
        is_silent = not answered and not self._has_left(call.peer.node_id or "")
        if is_silent:
            self.record_silence(call.peer, error, silence, now)
        self.inbound.abort_fetch(call)
        self.departure.on_call_failed(call)
        self.conditions.on_vote(call, None, None, now)
        if is_silent:
            self.membership.directory.record_failure(call.peer)
            self.contacts.probe_if_failing(call.peer, now)
        if call.round is not None:  # otherwise it is a leave push, and `leave` selects the next peers
            self.scheduler.on_call_failed(call.round, error, answered=answered)

    def record_response(self, call: Call, sender: Origin, address: str, now: float) -> None:
        """A peer has responded to a call of any kind."""
        self.contacts.record_response(call, sender, address)
        self.sites.record_response(sender.node_id, call.peer.address, now)

    def record_silence(self, peer: Peer, error: str, silence: UnreachableReason, now: float) -> None:
        """A call of any kind has had no response."""
        self.sites.finder.on_dial_failure(peer.node_id or "", now)
        self.contacts.record_call_failure(peer, error, silence)
        # A seed that is merely paused still has the data.
        if not self.lifecycle.stage.ready and silence is not UnreachableReason.NO_ANSWER:
            self.lifecycle.joining.record_attempt(peer.address, answered=False)

    def _has_left(self, name: str) -> bool:
        """Such a member is expected to be silent, and must not count as unreachable when it returns."""
        return self.membership.status(name) is MemberState.LEFT and name not in self.membership.directory.peers()

    def _record_backlog(self, sender: Origin, theirs: Digest, now: float) -> None:
        if self.lifecycle.stage.ready:
            self.sites.report_missing_writes(sender, self.sync.backlog.record_digest(sender, theirs.coverage, now))

    def _on_digest_reply(self, current: Round, sender: Origin, reply: PullReply | PushReply, now: float) -> None:
        self.sync.backlog.clear_mismatch()
        if reply.digest is not None:
            self._record_backlog(sender, reply.digest, now)
        self.scheduler.on_digest_reply(current, sender, reply, now)
