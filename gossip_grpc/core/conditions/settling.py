"""Keeps a restarted node out of sync while it may lack a conditional write that was acknowledged.

After a crash of all voters, the last chosen group is only *held* on the disks of a quorum, and is in no store until the
next barrier. Nodes whose stores agree can therefore all lack it. So a node that starts in a site with voters waits:

1. until the group that it holds itself is in its store, and
2. until it has had a barrier chosen as the deciding member, or has caught up with a deciding voter that is in sync.

Without a majority, the node is not in sync anyway. A node that holds a group also waits for as long as the voters have
no quorum. Otherwise the wait is limited, because a deciding member may be out of sync for other reasons.
"""

from math import inf

from gossip_grpc.core.conditions.site_voters import VoterRules
from gossip_grpc.core.liveness.silence import SilenceProbe
from gossip_grpc.core.members.membership import Membership
from gossip_grpc.core.messages import Call, Outbox, ProbeReply
from gossip_grpc.core.model.records import Origin
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.sync.catch_up import CatchUp
from gossip_grpc.core.sync.scheduler import Scheduler

MAX_SETTLING_SECONDS, MAX_HOPELESS_SECONDS = 60.0, 10.0
"""The limit of the wait, and the limit if no barrier can come, or if one has not replaced the held group."""

PROBE_INTERVAL = 0.2


class Settling:
    """The wait of one node after its start.

    Attributes:
        is_waiting: whether the node must not call itself in sync. Once this is False, it stays False.
        deadline: when `advance` must be called again, unless an input comes first.
    """

    def __init__(
        self, store: Store, membership: Membership, scheduler: Scheduler, rules: VoterRules, outbox: Outbox
    ) -> None:
        self._store = store
        self._membership = membership
        self._scheduler = scheduler
        self._rules = rules
        self._outbox = outbox
        self._held = store.promise.held.records
        self._needs_member = bool(store.promise.voters.list_names() - {store.origin.node_id})
        self._catch_up: CatchUp | None = None
        self._probe_at, self._since = -inf, inf
        self.is_waiting, self.deadline = bool(self._held) or self._needs_member, inf

    def advance(self, member: str, now: float, *, has_chosen_barrier: bool, has_majority: bool) -> None:
        """Follow the deciding member. Call this after each input, once the node is ready."""
        store = self._store
        if all(store.coverage.covers(*record.dot) for record in self._held):
            self._held = ()
        else:
            self._held = store.promise.held.records  # a barrier may have replaced it
        self.deadline = inf
        if has_chosen_barrier or (self._catch_up is not None and self._catch_up.advance(now)):
            self._since = now if self._needs_member else self._since
            self._needs_member, self._catch_up = False, None
        elif self._catch_up is not None:
            self.deadline = self._catch_up.deadline
        elif self._needs_member and has_majority and member in self._rules.view.running.keys() - {store.origin.node_id}:
            self._probe_member(member, now)
        give_up_at = self._find_limit(now, has_majority=has_majority)
        self.is_waiting = (bool(self._held) or self._needs_member) and now < give_up_at
        self.deadline = min(self.deadline, give_up_at)

    def _find_limit(self, now: float, *, has_majority: bool) -> float:
        lacks_quorum = bool(self._rules.list_missing_voters())
        if not has_majority or (self._held and lacks_quorum):
            self._since = inf
            return inf
        self._since = min(self._since, now)
        is_hopeless = lacks_quorum or not self._rules.view.may_decide or not self._needs_member
        return self._since + (MAX_HOPELESS_SECONDS if is_hopeless else MAX_SETTLING_SECONDS)

    def _probe_member(self, name: str, now: float) -> None:
        if now >= self._probe_at:
            self._probe_at, target = now + PROBE_INTERVAL, self._store.members()[name].origin
            self._outbox.add(Call(self._membership.directory.peer(name), _SettlingProbe(target)))
        self.deadline = self._probe_at

    def on_probe_reply(self, call: Call, sender: Origin, reply: ProbeReply) -> None:
        """Begin to catch up with a deciding member that is in sync."""
        if isinstance(call.request, _SettlingProbe) and (reply.in_sync_seconds or 0.0) > 0 and self._needs_member:
            self._catch_up = self._catch_up or CatchUp(self._scheduler, self._membership, sender)


class _SettlingProbe(SilenceProbe):
    """Asks whether the deciding member is in sync. Its failure accuses nobody."""
