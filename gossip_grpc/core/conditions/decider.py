"""Routes, decides and confirms the conditional writes of one node.

A server or the simulator serves each call with these steps:

    member = decider.route_call(change)               # if it is another node, forward the call there
    while isinstance(result := engine.decide(change, now, ...), Wait):
        sleep()                                       # until `DecisionProgress(None)`, or for `RETRY_BACKOFF`
    if isinstance(result, DecidedWrite):              # otherwise it is a `Conflict`
        commit()                                      # if that fails, the outcome is unknown
        while (is_safe := engine.check_outcome(result, now)) is None:
            sleep()                                   # until `DecisionProgress(result)`, or for `RETRY_BACKOFF`

A rejection never has an effect. After one for which `may_retry` holds, the node that the client has called routes the
call again. Nothing else is retried, so no change is applied twice.
"""

from __future__ import annotations

from math import inf
from typing import NamedTuple

from gossip_grpc.common.backoff import Backoff
from gossip_grpc.core.conditions.changes import Change, Conflict, find_conflict, find_last_writes, write_change
from gossip_grpc.core.conditions.fitness import Fitness
from gossip_grpc.core.conditions.handover import Handover
from gossip_grpc.core.conditions.promises import Promises
from gossip_grpc.core.conditions.reservation import DecidedWrite, Reservation
from gossip_grpc.core.conditions.site_voters import VoterRules
from gossip_grpc.core.liveness.failure_detection import FailureDetection
from gossip_grpc.core.liveness.quorum import Quorum
from gossip_grpc.core.liveness.sync_state import SyncTracker
from gossip_grpc.core.members.deciding import DecidingOrder
from gossip_grpc.core.members.membership import Membership
from gossip_grpc.core.messages import Outbox
from gossip_grpc.core.model.atomic_batches import MAX_ATOMIC_KEYS
from gossip_grpc.core.model.promise import Promise, Vote, VoteRequest
from gossip_grpc.core.model.records import Origin
from gossip_grpc.core.node.lifecycle import Lifecycle
from gossip_grpc.core.node.write_order import WriteOrder
from gossip_grpc.core.replica.compatibility import has_strict_conditions
from gossip_grpc.core.replica.session import Session
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.settings import EngineSettings
from gossip_grpc.core.sync.scheduler import Scheduler
from gossip_grpc.core.writing.writes import Writes
from gossip_grpc.errors import LocalError, NotReadyError, ProtocolError, Reason

RETRY_BACKOFF = Backoff(0.01, 0.2)
"""Seconds between two attempts of a call, while the deciding member changes, waits, or cannot be reached."""

MAX_UNCONFIRMED_WRITES = 1_000
"""The writes that may wait for the voters at a time. Further calls wait before they write."""

MAX_NAMED_MEMBERS = 5
"""The most members that an error names."""

_RETRIED_REASONS = frozenset(
    {
        Reason.NOT_READY,
        Reason.STOPPING,
        Reason.DISK_FAILED,
        Reason.CLOCK_WRONG,
        Reason.FOREIGN_CLUSTER,
        Reason.SESSION_LIMIT,
        Reason.MEMBER_UNREACHABLE,
        Reason.NO_MAJORITY,
    }
)


class Wait(NamedTuple):
    """The node cannot decide yet. If the call's time runs out first, it fails with `error`."""

    error: ProtocolError


class Decider:
    """One node's part in conditional writes: as the called node, as the deciding member, and as a voter.

    Attributes:
        deadline: when `update` must be called again, unless an input comes first.
        is_strict: whether this node has the setting `strict_conditions`.
    """

    def __init__(
        self,
        store: Store,
        membership: Membership,
        failure_detection: FailureDetection,
        quorum: Quorum,
        sync: SyncTracker,
        write_order: WriteOrder,
        lifecycle: Lifecycle,
        writes: Writes,
        scheduler: Scheduler,
        outbox: Outbox,
        settings: EngineSettings,
        now: float,
    ) -> None:
        self.deadline = inf
        self.is_strict = has_strict_conditions(lifecycle.member)
        self.order = DecidingOrder(store, membership)
        self.handover = Handover(store, membership, self.order, scheduler, outbox)
        self.fitness = Fitness(
            store,
            self.order,
            lifecycle,
            sync,
            failure_detection,
            write_order,
            writes,
            self.handover,
            settings,
            now,
        )
        self.rules = VoterRules(store, membership, quorum, sync)
        self._promises = Promises(store, membership, scheduler)
        self.reservation = Reservation(store, membership, scheduler, self.rules, self._promises, outbox)
        self._store = store
        self._membership = membership
        self._quorum = quorum
        self._lifecycle = lifecycle
        self._writes = writes
        self._revision = -1
        self._is_selected = False
        if not self.is_strict:
            store.promise = Promise()  # it would be outdated when the setting returns

    @property
    def is_enforced(self) -> bool:
        """Whether a majority confirms the writes that this node decides."""
        return self.is_strict and self.rules.is_enforced

    def update(self, now: float) -> None:
        """Follow the changes of the members, and continue the calls to the voters. Runs after every input."""
        if self._revision == self._quorum.revision and not self.reservation.is_active and now < self.deadline:
            return
        if self._revision != self._quorum.revision or now >= self.fitness.deadline:
            self._revision = self._quorum.revision
            self.fitness.review_role(now)
            self._lifecycle.update_derived_state(now)  # it may have renewed the member record
            if self.is_strict or self._is_selected:
                self._is_selected = self.order.select_member() == self._store.origin.node_id
            if not self._is_selected:
                self.handover.end_turn()
        self.deadline = self.fitness.deadline
        if self.is_strict and self._lifecycle.stage.ready:
            if (discovery_end := self.fitness.find_discovery_end()) > now:
                self.deadline = min(self.deadline, discovery_end)
            is_fit = self._is_selected and discovery_end <= now and self.fitness.has_joined
            self.reservation.advance(now, is_deciding=is_fit and self.is_enforced and self._may_vote())
            self.deadline = min(self.deadline, self.reservation.deadline)

    # At the node that the client has called

    def route_call(self, change: Change | None = None) -> str:
        """Return the deciding member for a change, or for one that may read any key.

        Raises:
            LocalError: the client should use another node.
        """
        self.fitness.check_joined(needs_data=change is None or self._needs_cluster_data(change))
        if self.is_enforced and (unreached := self.rules.list_unreached()):
            raise _no_majority_error(f"this node does not reach {_join_names(unreached)}")
        name = self.order.select_member()
        if name != self._store.origin.node_id:
            self._writes.check_writable()  # the response waits until this node has the write
        return name

    def _needs_cluster_data(self, change: Change) -> bool:
        """Whether a change needs voters, or reads a key. Any other is as safe as a plain put."""
        return self.is_strict or bool(change.read_keys)

    def add_seen_writes(self, session: Session, change: Change) -> Session:
        """Extend the session of a forwarded call, since its client may have read what the deciding member lacks."""
        seen = tuple(record.dot for record in find_last_writes(self._store, change.read_keys))
        return session.merge(Session(dots=seen), exact=2 * MAX_ATOMIC_KEYS)

    def may_retry(self, rejection: ProtocolError) -> bool:
        """Whether another attempt at this node may get another result."""
        return rejection.reason in _RETRIED_REASONS and self._writes.is_writable()

    # At the deciding member

    def decide(
        self, change: Change, now: float, give_up_at: float, deadline: float, *, is_disk_failing: bool
    ) -> DecidedWrite | Conflict | Wait:
        """Check the conditions and write the change, if this node is fit to (fitness.py).

        Args:
            change: the conditions and the writes.
            now: the monotonic time.
            give_up_at: until when the caller repeats the call after a `Wait`.
            deadline: until when it waits for the outcome of a write.
            is_disk_failing: whether the disk fails or hangs.

        Raises:
            LocalError: the call is rejected, and nothing was changed.
        """
        own, fitness = self._store.origin.node_id, self.fitness
        if self.route_call(change) == own:
            fitness.resign_if_faulty(now, is_disk_failing=is_disk_failing)
        self._writes.check_writable()
        if (name := self.order.select_member()) != own:
            raise NotReadyError(f"{own} takes {name} for the deciding member")
        self._is_selected = True
        if (wait := self._find_obstacle(change, now, give_up_at)) is not None:
            return wait
        fitness.check_clock(change, now)
        if (conflict := find_conflict(self._store, change, now)) is not None:
            return conflict
        next_clock = self._store.clock.time + 1
        records = write_change(self._store, self._writes, change, now)
        write = DecidedWrite(records, records[0].clock if records else next_clock, now, deadline)
        if self.is_enforced:
            self.reservation.confirm_write(write)
        return write

    def _find_obstacle(self, change: Change, now: float, give_up_at: float) -> Wait | None:
        own, is_enforced = self._store.origin.node_id, self.is_enforced
        discovery_end = self.fitness.find_discovery_end() if self._needs_cluster_data(change) else -inf
        # Without the setting, a call that cannot wait that long is decided at once, as a single node always has.
        if now < discovery_end and (is_enforced or discovery_end < give_up_at):
            return Wait(NotReadyError(f"{own} has just started without data, and may still be found by its cluster"))
        self.fitness.find_last_stall(now)
        if name := self.handover.find_awaited_member(now, takes_over=not is_enforced):
            return Wait(NotReadyError(f"{own} has not yet received the last writes of {name}"))
        if not is_enforced:
            return None
        if not self._may_vote():
            return Wait(_no_majority_error("this node has started a new cluster, and most of its seeds are missing"))
        if len(self.reservation.unconfirmed) >= MAX_UNCONFIRMED_WRITES:
            return Wait(NotReadyError(f"{MAX_UNCONFIRMED_WRITES:,} writes are waiting for the voters of {own}"))
        if not self.reservation.try_reserve(now):
            return Wait(_no_majority_error(f"{own} is waiting for {_join_names(self.reservation.list_missing())}"))
        return None

    def check_outcome(self, write: DecidedWrite, now: float) -> bool | None:
        """Return whether a committed write may be acknowledged, or None if that is not known yet.

        After False the outcome is unknown: the write has been made, but may lose against those of another member.
        """
        if write.is_confirmed and not write.votes and self.fitness.find_last_stall(now) > write.time:
            if self.handover.find_awaited_member(now, takes_over=False):
                return None if now < write.deadline else False
            return self.order.select_member() == self._store.origin.node_id
        return write.is_confirmed

    def holds_up_leave(self) -> bool:
        """Whether this node, which is leaving, is still needed to confirm writes or to change the voters."""
        return self.is_strict and (bool(self.reservation.unconfirmed) or self.rules.is_needed_to_shrink())

    # At a voter

    def vote(self, sender: Origin, request: VoteRequest, now: float) -> Vote | None:
        """Handle a request of the deciding member. Returns None if this node does not vote."""
        if not (self.is_strict and self._lifecycle.stage.ready) or self._membership.is_remote(sender.node_id):
            return None
        self._promises.learn_voters(request.voters)
        self.reservation.is_active = True  # the voters may have changed
        return self._promises.vote(sender, request, now) if self._may_vote() else None

    def _may_vote(self) -> bool:
        """New nodes that cannot reach their seeds may start a cluster, but must not appoint its first voters."""
        return bool(self.rules.voters.clock) or not (
            self.fitness.started_empty and self._lifecycle.joining.has_started_without_seeds()
        )


def _join_names(names: list[str]) -> str:
    return ", ".join(names[:MAX_NAMED_MEMBERS]) + ", ..." * (len(names) > MAX_NAMED_MEMBERS)


def _no_majority_error(cause: str) -> LocalError:
    return LocalError(
        f"strict_conditions needs a majority of the site's voters, but {cause}; nothing was changed. Use another "
        "node, or retry. Remove voters that will not return with `gossip-grpc members forget`",
        reason=Reason.NO_MAJORITY,
    )
