"""Decides when this node retires the origins of past members (replica/retirement.py).

Retirement is safe at any time, so these rules only limit its cost:

- Each batch causes a full sync on every node, so batches are large and rare.
- Only the oldest live member writes them. That avoids duplicates, and a batch keeps its writer's origin listed.
- The first batch locks out releases that cannot read it. So it is announced, and waits until all members have supported
  it for `reap_after`. Until then, an upgrade can be rolled back.
"""

from __future__ import annotations

from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.crdt.records import Kind
from gossip_grpc.core.lifecycle import Lifecycle
from gossip_grpc.core.members.membership import Membership, MemberState
from gossip_grpc.core.messages import Outbox
from gossip_grpc.core.replica.archive import ARCHIVE_PREFIX
from gossip_grpc.core.replica.compatibility import speaks_protocol_7
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.sync_state import SyncTracker

MIN_RETIRED_ORIGINS, MAX_RETIRED_ORIGINS = 128, 2_000
"""The size of a batch."""

RETIREMENT_CHECK_INTERVAL, RETIREMENT_INTERVAL = 60.0, 600.0
"""Seconds between two searches for candidates, and after a batch. `reap_after` caps both."""

ANNOUNCEMENT_KEY = f"{ARCHIVE_PREFIX}from"
"""Holds the Unix time from which the first batch may be written. It is replicated, since members may be short-lived."""


class PastMembers:
    """Retires origins on behalf of the cluster, while this node is its oldest live member."""

    def __init__(
        self,
        store: Store,
        membership: Membership,
        lifecycle: Lifecycle,
        sync: SyncTracker,
        outbox: Outbox,
        *,
        reap_after: float,
        min_origins: int,
    ) -> None:
        self._store = store
        self._membership = membership
        self._lifecycle = lifecycle
        self._sync = sync
        self._outbox = outbox
        self._reap_after = reap_after
        self._min_origins = min_origins
        self._next_check = store.now + min(RETIREMENT_CHECK_INTERVAL, reap_after)

    def tick(self, now: float) -> None:
        """Write a batch if one is due. The node must be ready, and not in the middle of dropping records."""
        if now < self._next_check:
            return
        self._next_check = now + min(RETIREMENT_CHECK_INTERVAL, self._reap_after)
        store = self._store
        if store.coverage.archive.sequence(store.origin) >= store.coverage.sequence(store.origin):
            self._lifecycle.announce_again(now)  # peers list this node again only after another write
        if not self._is_oldest_member():
            return
        candidates = store.retirement.find_candidates()[:MAX_RETIRED_ORIGINS]
        if len(candidates) >= self._min_origins and (store.coverage.archive.batches or self._advance_announcement(now)):
            store.retirement.retire_origins(candidates, now)
            self._next_check = now + min(RETIREMENT_INTERVAL, self._reap_after)
            self._outbox.notice("origins retired", "info", origins=len(candidates), total=store.coverage.archive.size)

    def _is_oldest_member(self) -> bool:
        own = self._store.origin
        return not any(
            (record.origin.generation, name) < (own.generation, own.node_id)
            and self._membership.status(name) is MemberState.ALIVE
            and speaks_protocol_7(member_of(record))
            for name, record in self._store.members().items()
        )

    def _advance_announcement(self, now: float) -> bool:
        """Write or withdraw the announcement of the first batch. Returns whether that batch is due."""
        store = self._store
        announcement = store.registers.get(ANNOUNCEMENT_KEY)
        if not all(speaks_protocol_7(member_of(record)) for record in store.members().values()):
            if announcement is not None:
                store.write(Kind.REGISTER, ANNOUNCEMENT_KEY, None, now)
            return False
        try:
            due = float(str(announcement and announcement.content))
        except ValueError:
            store.write(Kind.REGISTER, ANNOUNCEMENT_KEY, f"{store.unix_time + self._reap_after:.0f}", now)
            self._outbox.notice("retirement announced", "info", in_seconds=self._reap_after)
            return False
        return store.unix_time >= due and self._sync.state.has_majority  # the other side may run an older release
