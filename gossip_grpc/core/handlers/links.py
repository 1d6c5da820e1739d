"""Handles the links to neighbours: their opening and closing, their messages, and the digests in their heartbeats."""

from dataclasses import dataclass, field

from gossip_grpc.core.broadcast import Broadcast
from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.liveness.failure_detection import FailureDetection
from gossip_grpc.core.liveness.sync_state import SyncTracker
from gossip_grpc.core.members.membership import Membership, Peer
from gossip_grpc.core.members.reachability import ReachabilityTracker
from gossip_grpc.core.messages import (
    GossipStats,
    Graft,
    Have,
    Heartbeat,
    LinkEnd,
    Message,
    ProbeRequest,
    Prune,
    Records,
    RelayedProbe,
    Stage,
)
from gossip_grpc.core.model.loop_lag import LoopLagDetector
from gossip_grpc.core.model.records import Origin, UnreachableReason
from gossip_grpc.core.node.contact_recorder import ContactRecorder
from gossip_grpc.core.node.lifecycle import Lifecycle
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.sites.coordinator import SiteCoordinator
from gossip_grpc.core.sync.inbound import Inbound
from gossip_grpc.core.sync.scheduler import Scheduler

CONTACT_RESOLUTION = 0.1
"""Seconds after a neighbour's sign of life in which its data is merged without counting as another one.

Recording a contact and deriving the node's state again would be a fifth of the cost of each replicated write.
"""


@dataclass(frozen=True, slots=True)
class LinkHandler:
    """Applies what happens on the local node's links."""

    store: Store
    membership: Membership
    reachability: ReachabilityTracker
    loop_lag: LoopLagDetector
    broadcast: Broadcast
    failure_detection: FailureDetection
    sync: SyncTracker
    lifecycle: Lifecycle
    inbound: Inbound
    scheduler: Scheduler
    sites: SiteCoordinator
    contacts: ContactRecorder
    stats: GossipStats
    _recent_contacts: dict[str, float] = field(default_factory=dict)  # when each `CONTACT_RESOLUTION` ends

    def on_link_up(self, origin: Origin, address: str, now: float) -> None:
        """A link to a neighbour has opened, or the neighbour has identified itself again."""
        self.failure_detection.check_local_pause(now)
        self.contacts.record_inbound_contact(origin, address)
        self.lifecycle.joining.record_ready_peer()  # only a ready node opens links
        self.broadcast.on_link_up(origin.node_id, is_far=self._is_cross_zone(origin.node_id))
        self.sites.on_link_up(origin.node_id, now)

    def on_link_down(self, origin: Origin, end: LinkEnd, now: float) -> None:
        """The last link to a neighbour has closed."""
        self.failure_detection.check_local_pause(now)
        if end is LinkEnd.ENDED and self.lifecycle.stage is Stage.READY:
            self.reachability.record_link_loss(origin.node_id)
            self.failure_detection.on_link_lost(origin, now)
        else:
            self.failure_detection.detector.on_link_closed(origin.node_id)
        self._recent_contacts.pop(origin.node_id, None)
        self.broadcast.on_link_down(origin.node_id)
        self.scheduler.lease_check.forget_neighbour(origin.node_id)
        self.sites.on_link_down(origin.node_id)

    def on_dial_failure(self, peer: Peer, error: str, now: float, silence: UnreachableReason) -> None:
        """A link to a neighbour could not be opened.

        Failure detection is normally left to the neighbour's monitors. But if its host keeps refusing connections and
        nothing arrives from it, the member may be forged, and so may its monitors.
        """
        self.contacts.record_call_failure(peer, error, silence)
        self.contacts.probe_if_failing(peer, now)
        self.sites.finder.on_dial_failure(peer.node_id or "", now)

    def try_merge_data(self, name: str, message: Message, now: float) -> bool:
        """Merge the records of a neighbour within its `CONTACT_RESOLUTION`. Returns False for any other message."""
        if type(message) is not Records or now >= self._recent_contacts.get(name, now):
            return False
        self.inbound.on_broadcast(name, list(message.records), now)
        self.stats.writes_discarded = self.store.discarded_writes
        return True

    def start_contact_period(self, name: str, now: float) -> None:
        """Begin a neighbour's `CONTACT_RESOLUTION`, once the state has been derived from its message."""
        # In all other cases, the time of each frame matters to the failure detector or to the sync state.
        if self.sync.state.is_in_sync and not (self.loop_lag.seconds or self.membership.is_remote(name)):
            self._recent_contacts[name] = now + CONTACT_RESOLUTION

    def on_message(self, origin: Origin, address: str, message: Message, now: float) -> None:
        """Count a message as a sign of life, and pass it to the component that it is for."""
        self.contacts.record_inbound_contact(origin, address)
        name = origin.node_id
        if is_remote := self.membership.is_remote(name):
            self.sites.bridges.record_frame(name, now)
            self.failure_detection.prober.record_contact(now)  # the heartbeats on a bridge may be seconds apart
        if isinstance(message, Records) or (is_remote and not isinstance(message, Heartbeat)):
            self.failure_detection.on_link_traffic(origin, now)
        if isinstance(message, Heartbeat):
            self._on_heartbeat(origin, message, now)
        elif isinstance(message, Records):
            self.inbound.on_broadcast(name, list(message.records), now)
        elif isinstance(message, Have):
            self.broadcast.on_have(name, message.dots, now)
        elif isinstance(message, Graft):
            self.broadcast.on_graft(name, message.dots)
        elif isinstance(message, Prune):
            self.broadcast.on_prune(name, message.dots, now)
        else:
            self.sites.on_message(name, message, now)
            probe = message.content if isinstance(message, RelayedProbe) else None
            if (
                isinstance(probe, ProbeRequest)
                and probe.relay
                and probe.target.node_id in self.failure_detection.detector.peers
            ):
                self.failure_detection.join_inquiry(probe.target, self.lifecycle.stage, now)

    def _is_cross_zone(self, name: str) -> bool:
        """Whether a member is in another zone of this site."""
        record = None if self.membership.is_remote(name) else self.store.members().get(name)
        return record is not None and member_of(record).zone != self.lifecycle.member.zone

    def _is_waiting_for_digest(self) -> bool:
        """Whether a live member has yet to respond to a round."""
        rounds = self.scheduler.active_rounds.values()
        return any(one.theirs is None and (one.peer.node_id or "") in self.membership.monitors for one in rounds)

    def _on_heartbeat(self, peer: Origin, message: Heartbeat, now: float) -> None:
        """Handle a heartbeat.

        If its digest hash keeps differing from ours, start a round without waiting for the timer.
        """
        ours = self.scheduler.digest_hash()
        agrees = message.digest_hash == ours
        self.failure_detection.check_local_pause(now)
        # Agreeing heartbeats let the scheduler skip rounds, but only a round tells this node that it was replaced.
        self.failure_detection.on_heartbeat(
            peer,
            message,
            now,
            agrees=self.scheduler.record_heartbeat(matches=agrees) and not self.sync.was_recently_behind(now),
        )
        if agrees:
            self.sync.backlog.clear_mismatch()
            self.scheduler.record_agreement(peer, self.store.coverage)
            if self.lifecycle.stage.ready:
                self.sync.record_sync(peer.node_id)
                self.scheduler.compare_leases(peer.node_id, message.leases, now)
        elif self.lifecycle.stage is Stage.READY:
            if self._is_waiting_for_digest() and not self.loop_lag.was_recently_behind(now):
                self.sync.backlog.record_mismatch(peer, now)
            differing = self.failure_detection.check_digest_mismatch(peer, ours, now)
            if self.membership.is_remote(peer.node_id):
                self.sites.on_digest_mismatch(peer.node_id, now, is_idle=differing is not None)
            elif differing is not None:
                self.scheduler.on_digest_mismatch(differing, now)
