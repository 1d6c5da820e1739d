"""Which members vote on a site's conditional writes with `strict_conditions`, and which of them form a quorum.

The site's voters follow the cluster's voters (liveness/quorum.py), but they are stored apart (`SiteVoters`). The
cluster's voters only inform, so a member stops counting there as soon as it leaves, and keeps its vote when it loses
its data. Either would let a majority miss a confirmed write.

A *quorum* of a set of voters is one of these:

- More than half of the set, each in the generation that the set names.
- All of its members, in any generation. Any two quorums still overlap, and a site recovers by itself even if most of
  its nodes have lost their data. A member is excused if it can never vote again: an operator has removed it, it has
  moved to another site, or it runs without the setting.

A site that has no voters yet needs all of its members, so that only one first version is written.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple

from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.liveness.quorum import Quorum
from gossip_grpc.core.liveness.reconfiguration import MIN_VOTERS
from gossip_grpc.core.liveness.sync_state import SyncTracker
from gossip_grpc.core.members.membership import Membership, MemberState
from gossip_grpc.core.model.promise import SiteVoters
from gossip_grpc.core.model.records import Origin
from gossip_grpc.core.replica.compatibility import has_strict_conditions
from gossip_grpc.core.replica.store import Store

_GONE = (MemberState.DEAD, MemberState.LEFT)


class _View(NamedTuple):
    candidates: list[str]
    asked: list[str]
    running: dict[str, Origin]


class VoterRules:
    """One node's view of the voters of its site."""

    def __init__(self, store: Store, membership: Membership, quorum: Quorum, sync: SyncTracker) -> None:
        self._sync = sync
        self._store = store
        self._members = store.members()
        self._membership = membership
        self._quorum = quorum
        self._view_key = -1, SiteVoters()
        self._view = _View([], [], {})

    @property
    def voters(self) -> SiteVoters:
        """The newest version that this node knows."""
        return self._store.promise.voters

    def _derive_view(self) -> _View:
        """Return the lists that depend only on the members and the voters. Each vote needs them several times."""
        if (key := (self._quorum.revision, self.voters)) != self._view_key:
            candidates = self._select_candidates()
            named = (name for name, _ in (*self.voters.current, *self.voters.former) if not self._is_excused(name))
            asked = sorted({*named, *filter(self.is_strict, candidates)})
            present = (name for name in asked if name in self._members and self._membership.status(name) not in _GONE)
            self._view_key = key
            self._view = _View(candidates, asked, {name: self._members[name].origin for name in present})
        return self._view

    def list_candidates(self) -> list[str]:
        """Return the members that should vote, whatever their setting."""
        return self._derive_view().candidates

    def list_asked(self) -> list[str]:
        """Return the members whose votes count, or may count in the next version."""
        return self._derive_view().asked

    def list_running(self) -> dict[str, Origin]:
        """Return the asked members that are neither dead nor have left, each with its generation."""
        return self._derive_view().running

    def _select_candidates(self) -> list[str]:
        """In a site without voters, such as a branch, all members vote.

        Those that are gone then count only up to `MIN_VOTERS`, because they may be workers that never return.
        """
        site = [name for name in sorted(self._members) if not self._membership.is_remote(name)]
        if names := [name for name in site if name in self._quorum.committed or self._is_voter_in_waiting(name)]:
            return names
        names = [name for name in site if self._membership.status(name) not in _GONE]
        gone = [name for name, _ in self.voters.current if name in site and name not in names]
        return names + gone[: max(MIN_VOTERS - len(names), 0)]

    def _is_voter_in_waiting(self, name: str) -> bool:
        """The cluster's voters cannot change while this site is offline, but the site's voters can."""
        return self._membership.status(name) is MemberState.ALIVE and self._quorum.may_vote(name)

    def is_strict(self, name: str) -> bool:
        """Whether a member has the setting."""
        return name in self._members and has_strict_conditions(member_of(self._members[name]))

    def list_lenient_members(self) -> list[str]:
        """Return the site's members that lack the setting, if others have it."""
        site = [name for name in sorted(self._members) if not (self._membership.is_remote(name) or self.has_left(name))]
        lenient = [name for name in site if not self.is_strict(name)]
        return lenient if len(lenient) < len(site) else []

    def has_left(self, name: str) -> bool:
        """Whether a member has left, or is leaving."""
        return self._membership.status(name) is MemberState.LEFT

    @property
    def is_enforced(self) -> bool:
        """Whether majorities confirm the site's writes. That begins when the last candidate has the setting."""
        return bool(self.voters.clock) or all(
            self.is_strict(one) or self.has_left(one) for one in self.list_candidates()
        )

    def is_quorum(self, origins: Collection[Origin]) -> bool:
        """Whether these voters are a quorum of the current voters, and during a change also of the former ones."""
        current, former = self.voters.current, self.voters.former
        return self._is_quorum_of(current, origins) and (not former or self._is_quorum_of(former, origins))

    def _is_quorum_of(self, voters: tuple[Origin, ...], origins: Collection[Origin]) -> bool:
        if 2 * sum(origin in origins for origin in voters) > len(voters):
            return True
        needed = {name for name, _ in voters if not self._is_excused(name)} or {
            name for name in self.list_candidates() if self.is_strict(name) and not self.has_left(name)
        }
        return bool(needed) and needed <= {origin.node_id for origin in origins}

    def _is_excused(self, name: str) -> bool:
        if name not in self._members:
            return self._membership.is_removed(name)
        return self._membership.is_remote(name) or not self.is_strict(name)

    def list_unreached(self) -> list[str]:
        """Return the candidates that the failure detector doubts, if the others are no majority. Otherwise none."""
        staying = [name for name in self.list_candidates() if not self.has_left(name)]
        others = (name for name in staying if name != self._store.origin.node_id)
        is_isolated, status = self._sync.state.is_isolated, self._membership.status
        unreached = [name for name in others if is_isolated or status(name) is not MemberState.ALIVE]
        return unreached if 2 * len(unreached) >= len(staying) else []

    def list_missing_voters(self) -> list[str]:
        """Return the voters that are gone, if the others are no quorum. Otherwise none.

        This is only for reports, because a node may have missed the newest version of the voters.
        """
        running = self.list_running()
        if self._store.origin not in self.voters.current or self.is_quorum(running.values()):
            return []
        return [name for name in self.list_asked() if name not in running]

    def select_voters(self, responders: Mapping[str, Origin]) -> tuple[Origin, ...]:
        """Return the voters that should follow the current ones, given the members that respond.

        A voter that has left may be restarting, so it keeps its vote unless that makes the majority larger.
        """
        current = {origin.node_id: origin for origin in self.voters.current}
        origins = {**current, **{name: one for name, one in responders.items() if not self.has_left(name)}}
        wanted = [origins[name] for name in self.list_candidates() if name in origins and self.is_strict(name)]
        staying = [origin for origin in wanted if not self.has_left(origin.node_id)]
        selected = wanted if len(staying) // 2 == len(wanted) // 2 else staying
        has_majority = 2 * sum(responders.get(origin.node_id) == origin for origin in selected) > len(selected)
        return tuple(sorted(selected)) if has_majority else self.voters.current

    def is_change_due(self) -> bool:
        """Whether the voters differ from those that the member list suggests, or a change is in progress."""
        return bool(self.voters.former) or self.select_voters(self.list_running()) != self.voters.current

    def is_needed_to_shrink(self) -> bool:
        """Whether the members that stay need the vote of this node, which is leaving, to drop it from the voters."""
        running = self.list_running()
        is_voter = self._store.origin in (*self.voters.current, *self.voters.former)
        return is_voter and bool(running) and not self.is_quorum(running.values())
