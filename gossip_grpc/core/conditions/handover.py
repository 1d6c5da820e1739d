"""Makes the deciding member wait until it has everything that was decided before its turn.

| the member waits | until |
| --- | --- |
| when it takes the role, for a member record with a gap below it | it has that member's earlier writes |
| when it takes the role, for the record of a new generation | it has all that the member had then, which includes the
  last writes of the old generation |
| after it may have been replaced, as during a stall | it has synced with a member, and so knows of any accusation |

The writes may never arrive, for example if they are on a failed disk. So the member gives up after `HANDOVER_TIMEOUT`,
unless data is still arriving, and then warns that updates may be lost.
"""

from __future__ import annotations

from math import inf

from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.members.deciding import DecidingOrder
from gossip_grpc.core.members.membership import Membership
from gossip_grpc.core.messages import Outbox
from gossip_grpc.core.model.records import Dot, Record
from gossip_grpc.core.replica.session import Session
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.sync.catch_up import CatchUp
from gossip_grpc.core.sync.scheduler import Scheduler

HANDOVER_TIMEOUT = 10.0
"""Seconds for which a deciding member waits for missing writes."""

MAX_ASKED_MEMBERS = 3
"""The members with which a node tries to sync after a stall. Any one of them is enough."""

INCOMPLETE_EVENT = "deciding without the last writes of a member, so conditional writes may be lost"
"""Log event: a handover has timed out."""


class Handover:
    """What one node still lacks before it may decide.

    Attributes:
        last_timeout: when this node last gave up waiting, and for which member.
    """

    def __init__(
        self, store: Store, membership: Membership, order: DecidingOrder, scheduler: Scheduler, outbox: Outbox
    ) -> None:
        self.last_timeout: tuple[float, str] | None = None
        self._store = store
        self._membership = membership
        self._order = order
        self._scheduler = scheduler
        self._outbox = outbox
        self._has_taken_over = False
        self._is_stale = False
        self._syncs: dict[str, CatchUp] = {}
        self._waiting_since = inf

    def end_turn(self) -> None:
        """Another member decides, so this node must take over again before it does."""
        self._has_taken_over, self._waiting_since = False, inf

    def mark_stale(self) -> None:
        """The other members may have replaced this node without its knowledge."""
        self._is_stale, self._syncs, self._waiting_since = True, {}, inf

    def find_awaited_member(self, now: float, *, takes_over: bool = True) -> str:
        """Fetch what is missing, and return a member that this node is waiting for. Empty if there is none.

        Without `takes_over`, the node only makes sure that it has not been replaced.
        """
        name = self._sync_with_site(now) if self._is_stale else ""
        if not name and takes_over and not self._has_taken_over:
            name = self._fetch_last_writes(now)
        if name:
            self._waiting_since = min(self._waiting_since, now)
            if now < self._waiting_since + HANDOVER_TIMEOUT or self._scheduler.is_pulling_locally():
                return name
            self.last_timeout = now, name
            self._outbox.notice(INCOMPLETE_EVENT, "warning", member=name)
        self._has_taken_over |= takes_over
        self._is_stale, self._syncs, self._waiting_since = False, {}, inf
        return ""

    def _sync_with_site(self, now: float) -> str:
        others = self._order.list_successors()
        others.sort(key=lambda record: not self._membership.directory.is_reachable(record.origin.node_id))
        self._syncs = {
            record.origin.node_id: self._syncs.get(record.origin.node_id)
            or CatchUp(self._scheduler, self._membership, record.origin)
            for record in others[:MAX_ASKED_MEMBERS]
        }
        self._is_stale = bool(self._syncs) and not any(sync.advance(now) for sync in self._syncs.values())
        return next(iter(self._syncs)) if self._is_stale else ""

    def _fetch_last_writes(self, now: float) -> str:
        missing = self.list_missing_writes()
        for end in missing[:MAX_ASKED_MEMBERS]:
            self._scheduler.fetch_for_session(Session(complete=(end,)), now)
        return missing[0].origin.node_id if missing else ""

    def list_missing_writes(self) -> list[Dot]:
        """Return the IDs of the member records that may have arrived before some writes that they follow."""
        store = self._store
        oldest = {origin.node_id: origin for origin in sorted(store.coverage.recent_origins(), reverse=True)}

        def is_early(record: Record) -> bool:
            origin = record.origin
            has_restarted = oldest.get(origin.node_id, origin) != origin and not member_of(record).left
            return store.coverage.sequence(origin) < record.sequence or (has_restarted and not self.is_settled(record))

        others = (record for record in self._order.list_site_records() if record.origin != store.origin)
        return [record.dot for record in others if is_early(record)]

    def is_settled(self, record: Record) -> bool:
        """Whether this node has everything that a member had when it wrote a record."""
        return self._store.is_settled(*record.dot)
