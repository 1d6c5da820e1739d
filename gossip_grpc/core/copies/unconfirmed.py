"""Counts the writes that exist only at this node or its site, for `status`, the metrics and a node that stops.

sync/confirmations.py collects the evidence of anti-entropy. This module decides when a count applies, and which member
to ask for the evidence that this node does not see.

A member that departs takes its copies with it, and may have handed its own writes to this node. So after a departure,
all data counts as unconfirmed whenever no other member is alive, until a remaining member has confirmed it.
"""

from __future__ import annotations

import random
from typing import NamedTuple

from gossip_grpc.core.engine import Engine
from gossip_grpc.core.members.membership import MemberState
from gossip_grpc.core.model.records import Dot, Origin
from gossip_grpc.core.replica.session import Session
from gossip_grpc.core.sync.confirmations import Unconfirmed

REFRESH_INTERVAL = 2.0
"""Seconds between two checks for unconfirmed writes."""

REMOTE_QUERY_AGE = 15.0
"""Seconds after which a gateway asks the other site. Heartbeats and rounds usually tell it sooner, at no cost."""


class ProgressQuery(NamedTuple):
    """Asks a member how far the writes up to some IDs are known to exist at another site."""

    member: str
    ends: tuple[Dot, ...]


class UnconfirmedCounts:
    """The counts of one node.

    Attributes:
        checked_version: the store's version at the last refresh, if all writes were confirmed then; otherwise -1.
    """

    def __init__(self, engine: Engine, rng: random.Random, *, has_disk: bool) -> None:
        self._engine = engine
        self._membership = engine.membership
        self._confirmations = engine.confirmations
        self._rng = rng
        self._has_disk = has_disk
        self._members: dict[str, tuple[Origin, bool]] = {}  # at the last count, each with whether it had left
        self._departed_at = 0.0
        self.checked_version = -1

    def count_only_at_node(self, now: float) -> Unconfirmed | None:
        """Count the writes that no other member has. None if the node is meant to run alone."""
        return self.count_last_copy(now) or self._count_own_writes(now)

    def count_only_at_site(self, now: float) -> Unconfirmed | None:
        """Count the writes that no other site has. None if there is no other site."""
        # A site that is offline for longer than `reap_after` no longer lists the others.
        has_lost_sites = bool(self._confirmations.by_other_site.sequences) and not self._engine.sync_state.has_majority
        if not (self._membership.has_sites or has_lost_sites):
            return None
        return self._confirmations.count_only_at_site(now)

    def count_left_behind(self, now: float) -> int:
        """Count the writes that no other member has ever confirmed. Call it when the node has left."""
        engine, membership = self._engine, self._membership
        self._record_departures(now)
        for name in engine.leave_acks:
            self._confirmations.record_coverage(name, engine.store.coverage)
        counts = [self._count_own_writes(now)]
        if all(
            map(membership.is_remote, engine.leave_acks or membership.directory.peers())
        ):  # the last node of its site
            counts.append(self.count_only_at_site(now))
        return max((found.writes for found in counts if found is not None), default=0)

    def count_lost_at_stop(self, now: float) -> int:
        """Like `count_left_behind`, with a last copy too, unless the whole cluster stops and the node has a disk."""
        left_behind, last_copy = self.count_left_behind(now), self.count_last_copy(now)
        is_shutdown = all(has_left for _, has_left in self._members.values())
        return max(left_behind, 0 if last_copy is None or (is_shutdown and self._has_disk) else last_copy.writes)

    def count_last_copy(self, now: float) -> Unconfirmed | None:
        """Count all data if a departure may have left this node with the only copy. Otherwise return None."""
        self._record_departures(now)
        if not self._confirmations.orphaned or runs_alone(self._engine):
            return None
        if any(self._membership.status(name) is MemberState.ALIVE for name in self._members):
            return None
        return Unconfirmed(self._confirmations.count_all_writes(), now - self._departed_at)

    def _count_own_writes(self, now: float) -> Unconfirmed | None:
        return None if runs_alone(self._engine) else self._confirmations.count_only_at_node(now)

    def _record_departures(self, now: float) -> None:
        """Find the members that have left or were forgotten since the last count. A dead member keeps its copies."""
        store, membership, before = self._engine.store, self._membership, self._members
        self._members = {
            name: (record.origin, membership.status(name) is MemberState.LEFT)
            for name, record in store.members().items()
            if name != store.origin.node_id
        }
        departed = [entry[0] for name, entry in self._members.items() if entry[1] and before.get(name) != entry]
        departed += [
            origin
            for name, (origin, has_left) in before.items()
            if not has_left and name not in self._members and membership.is_removed(name)
        ]
        for origin in departed:
            self._confirmations.record_departure(origin)
            self._departed_at = now

    # Evidence from other members

    def refresh(self, now: float) -> ProgressQuery | None:
        """Update the counts, every `REFRESH_INTERVAL`. Returns a query, whose answer goes to `on_progress`."""
        store = self._engine.store
        if self.checked_version == store.version or not self._engine.ready:
            return None
        self._record_departures(now)
        # Counting also notes the oldest write, before a later one replaces its record.
        at_node, at_site = self._count_own_writes(now) or Unconfirmed(), self.count_only_at_site(now) or Unconfirmed()
        self.checked_version = -1 if at_node.writes or at_site.writes else store.version
        if not (at_site.writes and (name := self._select_informant(at_site.age))):
            return None
        origins = self._confirmations.list_site_origins()
        return ProgressQuery(name, tuple(Dot(origin, store.coverage.highest_sequence(origin)) for origin in origins))

    def _select_informant(self, age: float) -> str:
        """Return a member that knows more about the other sites than this node; empty if there is none to ask now."""
        view = self._engine.view
        if remote := [name for name in view.broadcast.links if view.membership.is_remote(name)]:
            return self._rng.choice(remote) if age > REMOTE_QUERY_AGE else ""
        gateways = (site.gateway for site in view.sites.describe_sites() if site.gateway)
        return next((name for name in gateways if name in view.membership.directory.peers()), "")

    def report_progress(self, asked_by: str, writes: Session) -> Session:
        """Answer a `ProgressQuery`."""
        coverage, known = self._engine.store.coverage, self._confirmations.by_other_site.sequences
        is_other_site = self._membership.is_remote(asked_by)
        ends = (
            Dot(origin, coverage.sequence(origin) if is_other_site else known.get(origin, 0))
            for origin, _ in writes.complete
        )
        return Session(complete=tuple(end for end in ends if end.sequence))

    def on_progress(self, confirmed: Session) -> None:
        """Record the answer to a `ProgressQuery`."""
        self._confirmations.by_other_site.confirm(confirmed.complete)


def runs_alone(engine: Engine) -> bool:
    """Whether a node knows no other member, and has no seed that could lead to one."""
    return len(engine.store.members()) <= 1 and not (
        engine.settings.has_seeds and engine.membership.directory.expects_peers()
    )
