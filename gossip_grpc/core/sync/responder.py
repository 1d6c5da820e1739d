"""The responding side of an anti-entropy round. scheduler.py is the side that starts it."""

from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.liveness.cluster_size import ClusterSize
from gossip_grpc.core.members.membership import Membership, Peer
from gossip_grpc.core.messages import (
    PullReply,
    PullRequest,
    PushReply,
)
from gossip_grpc.core.model.records import Origin, Record
from gossip_grpc.core.node.lifecycle import Lifecycle
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.sync.inbound import Inbound
from gossip_grpc.core.sync.scheduler import Scheduler

MAX_SITE_MEMBERS = 3
"""The members of its own site that are named to a joining node."""


class RoundResponder:
    """Builds the replies to pulls and pushes."""

    def __init__(
        self,
        store: Store,
        membership: Membership,
        size: ClusterSize,
        lifecycle: Lifecycle,
        inbound: Inbound,
        scheduler: Scheduler,
    ) -> None:
        self._store = store
        self._membership = membership
        self._size = size
        self._lifecycle = lifecycle
        self._inbound = inbound
        self._scheduler = scheduler

    def build_pull_reply(self, sender: Origin | None, request: PullRequest) -> PullReply:
        """Compare digests, or return the delta that a fetch asks for."""
        forgotten = False
        purged_up_to = 0
        if sender is not None:
            forgotten = self._membership.is_reaped(sender)
            purged_up_to = self._store.leases.returned.get(sender, 0)
        if request.digest is not None:
            if sender is not None:
                self._inbound.check_fetch()
                self._store.on_peer_coverage(sender.node_id, request.digest.coverage)
            return PullReply(delta=self._store.delta(request.digest, repair=request.repair))
        reply = PullReply(forgotten=forgotten, purged_up_to=purged_up_to, joins=not self._lifecycle.stage.ready)
        reply.has_unverified = bool(self._membership.unverified_members())
        reply.has_given_up = self._lifecycle.has_given_up
        self._size.describe_in_reply(reply, with_voters=request.wants_voters)
        if request.wants_voters:
            reply.site_voters = self._store.promise.voters
        may_have_old_disk = request.wants_voters and sender is not None and sender.generation > 0
        if reply.joins:
            reply.members = sorted(self._lifecycle.joining.met_voters)
        elif forgotten or may_have_old_disk:
            reply.members = tuple(self._store.members())
        if request.joining_zone is not None:
            reply.site_members = self._list_site_members(request.joining_zone, sender)
        reply.waits = reply.joins and self._lifecycle.joining.expects_cluster
        if sender is not None and self._inbound.is_busy:
            return reply
        if request.digest_hash != self._scheduler.digest_hash():
            reply.digest = self._scheduler.digest()
            return reply
        if sender is not None:
            self._scheduler.record_agreement(sender, self._store.coverage)
        reply.agreed = True
        return reply

    def _list_site_members(self, zone: str, caller: Origin | None) -> list[Peer]:
        """The members from which a joining node can fetch the data without crossing to this site."""
        sites, records = self._membership.sites, self._store.members()
        if sites is None or caller is None or sites.site_of_zone(zone) == sites.own_site:
            return []
        names = [name for name in sites.list_live_members(sites.site_of_zone(zone)) if name != caller.node_id]
        local = [name for name in names if member_of(records[name]).zone == zone]
        return [Peer(member_of(records[name]).peer_address, name) for name in local[:MAX_SITE_MEMBERS]]

    def build_push_reply(self, sender: Origin, fresh: list[Record], digest_hash: int | None) -> PushReply:
        """Acknowledge a push, and compare digests if the sender included its hash."""
        reply = PushReply(
            len(fresh), forgotten=self._membership.is_reaped(sender), joins=not self._lifecycle.stage.ready
        )
        reply.purged_up_to = self._store.leases.returned.get(sender, 0)
        # A leaving node does not report what it holds, or another leaving node would count it as a safe replica.
        if digest_hash is not None and not self._lifecycle.stage.leaving and not self._inbound.is_busy:
            reply.agreed = digest_hash == self._scheduler.digest_hash()
            if reply.agreed:
                self._scheduler.record_agreement(sender, self._store.coverage)
            else:
                reply.digest = self._scheduler.digest()
        return reply
