"""A member decides only while it is fit to. The first row that applies says what happens otherwise.

| the member | passes the role on | until then, or if no member can take it |
| --- | --- | --- |
| is joining or leaving | (its leave record does) | rejects calls |
| has never synced, in this run or an earlier one | once it meets its cluster | rejects calls |
| started empty and alone, just now | once it meets its cluster | waits for the members whose seed it may be |
| has a failing disk | at the next call, unless the disk lacks an acknowledged write | rejects calls |
| gets no votes from a quorum | at the next call | waits |
| has a wrong clock | at the next call | rejects calls that depend on an expiry time |
| is a non-voter, and its site has a live voter | at once | decides |
| has stalled, or has just taken the role | if it was accused meanwhile | waits for the handover (handover.py) |

Without `strict_conditions`, a member that started empty still applies a batch that reads no key.

A member passes the role on by writing its member record again, which makes it the last in line (members/deciding.py).
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf

from gossip_grpc.core.conditions.changes import Change, list_hidden_records
from gossip_grpc.core.conditions.handover import Handover
from gossip_grpc.core.crdt.leases import lease_of
from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.liveness.failure_detection import FailureDetection
from gossip_grpc.core.liveness.sync_state import SyncTracker
from gossip_grpc.core.members.deciding import DecidingOrder
from gossip_grpc.core.members.membership import Membership
from gossip_grpc.core.messages import Stage
from gossip_grpc.core.model.limits import MAX_CLOCK_SKEW
from gossip_grpc.core.model.promise import Standing
from gossip_grpc.core.model.records import Record
from gossip_grpc.core.node.lifecycle import Lifecycle
from gossip_grpc.core.node.write_order import WriteOrder
from gossip_grpc.core.replica.compatibility import has_strict_conditions, is_non_voter
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.settings import EngineSettings
from gossip_grpc.core.writing.writes import Writes
from gossip_grpc.errors import NotReadyError, Reason

RESIGN_INTERVAL = 10.0
"""Minimum seconds between two resignations of a member, because the role would otherwise circle if all are unfit."""

RECONNECT_SECONDS, DISCOVERY_ROUNDS = 1.5, 1.5
"""Members find a seed that has restarted within the backoff of their connection, plus this many gossip intervals."""

RUN_ALONE_ADVICE = "To run this node alone, start it without `--join`"


class Fitness:
    """Applies the table above to one node.

    Attributes:
        deadline: when `review_role` must be called again, even if no member has changed.
        started_empty: whether the node started without any data of a cluster.
        stalled_at: when this process last ended a stall.
        has_saved: see `Engine.set_disk_check`.
    """

    def __init__(
        self,
        store: Store,
        membership: Membership,
        order: DecidingOrder,
        lifecycle: Lifecycle,
        sync: SyncTracker,
        failure_detection: FailureDetection,
        write_order: WriteOrder,
        writes: Writes,
        handover: Handover,
        settings: EngineSettings,
        now: float,
    ) -> None:
        self.deadline = inf
        self.has_saved: Callable[[Record], bool] = lambda _: True
        self._last_write: Record | None = None
        if not store.live_count and store.members().keys() <= {store.origin.node_id}:
            store.promise = store.promise._replace(standing=Standing.UNSYNCED)
        self.started_empty = store.promise.standing is Standing.UNSYNCED
        self._store = store
        self._membership = membership
        self._order = order
        self._lifecycle = lifecycle
        self._sync = sync
        self._failure_detection = failure_detection
        self._write_order = write_order
        self._writes = writes
        self._handover = handover
        self._discovery_end = (
            now + RECONNECT_SECONDS + DISCOVERY_ROUNDS * settings.gossip_interval if settings.may_be_seed else now
        )
        self._has_started_alone = False  # and so its member record is older than all others, whatever their age
        self._resigned_at = self.stalled_at = -inf

    def update_standing(self) -> bool:
        """Record that this node has met its cluster, if it has. Returns whether that is news."""
        promise, lifecycle = self._store.promise, self._lifecycle
        if not self._sync.state.has_synced:
            return False
        is_founder = has_strict_conditions(lifecycle.member) and not promise.voters.clock
        standing = Standing.FOUNDER if is_founder and self._lacks_seeds() else Standing.MEMBER
        self._store.save_promise(promise._replace(standing=standing))
        return standing is not promise.standing

    def _lacks_seeds(self) -> bool:
        """A ready node that names no voters may be just another founder, or a new worker."""
        joining = self._lifecycle.joining
        has_joined = joining.has_joined_cluster and self._lifecycle.former_run is None
        return joining.lacks_most_seeds() and not (has_joined and self._knows_voter_besides_founders())

    def _knows_voter_besides_founders(self) -> bool:
        """Whether the cluster has a voter at another site, or one without `strict_conditions`."""
        members = {name: member_of(record) for name, record in self._store.members().items()}
        return any(
            self._membership.is_remote(name) or not has_strict_conditions(member)
            for name, member in members.items()
            if not is_non_voter(member)
        )

    @property
    def may_vote(self) -> bool:
        """New or restored nodes that cannot reach their seeds know no voters, but must not appoint the first ones."""
        promise = self._store.promise
        return bool(promise.voters.clock) or (promise.standing is Standing.MEMBER and self._sync.state.has_synced)

    def review_role(self, now: float) -> None:
        """Pass the role on for the causes that cannot wait for a call. Call this whenever the members have changed."""
        self.deadline = inf
        if self._lifecycle.stage is not Stage.READY:
            return
        members, own = self._store.members(), self._store.origin
        if len(members) == 1:
            self._has_started_alone |= self.started_empty and not self._lifecycle.is_synced
        elif self._has_started_alone and any(one.origin.generation < own.generation for one in members.values()):
            self._has_started_alone = False
            self._handover.mark_stale()
            self._lifecycle.announce_again(now)
        elif self._order.is_doubted(own.node_id):
            self._lifecycle.announce_again(now)  # so that nodes which ignore the doubt agree on the order
        elif self.is_ahead_of_voters() and not self._resign(now):
            self.deadline = self._resigned_at + RESIGN_INTERVAL

    def is_ahead_of_voters(self) -> bool:
        """Whether this node is a non-voter that would decide before all live voters of its site."""
        if not is_non_voter(self._lifecycle.member):
            return False
        own = self._store.members().get(self._store.origin.node_id)
        voters = [record for record in self._order.list_successors() if not is_non_voter(member_of(record))]
        return own is not None and bool(voters) and min(own, *voters, key=DecidingOrder.rank) is own

    @property
    def has_wrong_clock(self) -> bool:
        """Whether this node's wall clock differs from those of most peers."""
        return abs(self._writes.clock_skew) > MAX_CLOCK_SKEW

    def record_memory_write(self, records: list[Record]) -> None:
        """Remember a conditional write that is acknowledged without a commit."""
        self._last_write = records[-1] if records else self._last_write

    @property
    def has_unsaved_write(self) -> bool:
        """Whether such a write is not on the disk yet. No peer can get it, so a successor would overwrite it."""
        last = self._last_write
        return last is not None and last.origin == self._store.origin and not self.has_saved(last)

    def resign_if_faulty(self, now: float, *, is_faulty: bool) -> None:
        """Pass the role on after a fault that the caller knows of, or another. Call this for each call to decide."""
        is_faulty = (is_faulty or not self._writes.is_writable()) and not self.has_unsaved_write
        if (is_faulty or self.has_wrong_clock) and self._order.list_successors():
            self._resign(now)

    def _resign(self, now: float) -> bool:
        if is_due := now >= self._resigned_at + RESIGN_INTERVAL:
            self._resigned_at = now
            self._lifecycle.announce_again(now)
        return is_due

    @property
    def has_joined(self) -> bool:
        """Whether `check_joined` passes for every call."""
        return self._lifecycle.stage is Stage.READY and (self._sync.state.has_synced or not self.started_empty)

    def check_joined(self, *, needs_data: bool) -> None:
        """Reject a call at a node that takes no writes, or that would take every key for absent.

        Raises:
            NotReadyError: the client should use another node.
        """
        if self._lifecycle.stage is not Stage.READY:
            self._writes.check_writable()
        if needs_data and not self.has_joined:
            raise NotReadyError(
                f"the node {self._sync.state.problem}, so it cannot check conditions, and nothing was changed; ask "
                f"another node. {RUN_ALONE_ADVICE}"
            )

    def check_clock(self, change: Change, now: float) -> None:
        """Reject a change that reads a key which only a doubtful clock has expired, and let another member try.

        Of two members whose clocks differ, neither can tell which one is wrong.

        Raises:
            NotReadyError: the outcome would depend on that clock.
        """
        if not self._is_clock_trusted and list_hidden_records(self._store, change, now):
            self._resign(now)
            raise NotReadyError(
                f"the clock of {self._store.origin.node_id} differs from its peers' clocks, so it cannot tell whether "
                "a key has expired; check NTP",
                reason=Reason.CLOCK_WRONG,
            )

    @property
    def _is_clock_trusted(self) -> bool:
        return self._write_order.is_wall_clock_trusted and not self.has_wrong_clock

    def find_certain_expiry(self, change: Change, now: float) -> float:
        """Return the time from which the expired keys that a change reads have expired by any tolerated clock.

        A timer never ends early. But it does not run while its node is down, so the tolerated skew limits the wait.
        """
        store, ends = self._store, [-inf]
        for record in list_hidden_records(store, change, now):
            skew = MAX_CLOCK_SKEW if self._is_clock_trusted else inf
            ends.append(
                min(store.timer_end(record) or now, lease_of(record).expires_at / 1000 - store.wall_offset + skew)
            )
        return max(ends)

    def find_discovery_end(self) -> float:
        """Return the time until which this node may be the restarted seed of a cluster that has not found it yet."""
        return self._discovery_end if self._has_started_alone and len(self._store.members()) == 1 else -inf

    def require_handover_if_stalled(self, now: float) -> None:
        """Make the node wait for a handover if this process has stalled since the last call."""
        self._failure_detection.check_local_pause(now)
        if self._failure_detection.stalled_at > self.stalled_at:
            self.stalled_at = self._failure_detection.stalled_at
            self._handover.mark_stale()
