"""The responding side of an anti-entropy round. scheduler.py is the side that starts it."""

from __future__ import annotations

from gossip_grpc.core.liveness.cluster_size import ClusterSize
from gossip_grpc.core.members.membership import Membership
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
            return PullReply(delta=self._store.delta(request.digest, repair=request.repair))
        reply = PullReply(forgotten=forgotten, purged_up_to=purged_up_to, joins=not self._lifecycle.stage.ready)
        reply.has_unverified = bool(self._membership.unverified_members())
        self._size.describe_in_reply(reply, with_voters=request.wants_voters)
        may_have_old_disk = request.wants_voters and sender is not None and sender.generation > 0
        reply.members = tuple(self._store.members()) if forgotten or may_have_old_disk else ()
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
