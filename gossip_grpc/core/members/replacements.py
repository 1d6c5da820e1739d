"""Finds dead members that a new member has replaced, so that they stop counting towards the cluster's size.

An orchestrator replaces a crashed container under a new name. If every dead name kept counting until it is reaped, a
few replacements would cost the cluster its majority. But a dead member may also be running beyond a partition. So each
join replaces at most one dead member, and only if a majority of the members *before* that join is still present
afterwards. A real minority never has one, however many nodes it adds.

A member is present if a message from it arrives, or if it is still alive after the time that a minority needs to notice
a partition.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.members.membership import MemberChange, Membership, MemberState
from gossip_grpc.core.replica.store import Store

MAX_REPLACED_MEMBERS = 1_000
"""Maximum number of replacements that are remembered, and of those that wait for their confirmation."""

EARLY_JOIN_WINDOW = 60.0
"""Seconds by which a new member may join before the member that it replaces is declared dead."""


@dataclass(slots=True)
class _Proposal:
    """A replacement that waits for a majority.

    Attributes:
        successor: the new member.
        silent: the voters that have sent nothing since the proposal.
        needed: how many of them must still be found present.
        deadline: when voters that are alive count as present.
    """

    successor: str
    silent: set[str]
    needed: int
    deadline: float


class Replacements:
    """The replaced members of one node's cluster.

    Args:
        settle_time: seconds in which a minority of a small cluster notices a partition.

    Attributes:
        successors: the ID of each replaced member, with that of the member which replaced it.
    """

    def __init__(self, store: Store, membership: Membership, settle_time: float) -> None:
        self.successors: dict[str, str] = {}
        self._members = store.members()
        self._membership = membership
        self._settle_time = settle_time
        self._dead: dict[str, None] = {}  # not replaced yet, oldest first
        self._joins: dict[str, float] = {}  # recent joins that have replaced no member, oldest first
        self._proposals: dict[str, _Proposal] = {}
        self._count: int | None = 0

    @property
    def count(self) -> int:
        """By how many members the cluster is smaller. Peers may pair one successor with different dead members."""
        if self._count is None:
            self._count = len({new for old, new in self.successors.items() if self._is_down(old)})
        return self._count

    def on_member_changes(self, changes: Iterable[MemberChange], missing: int, now: float, *, has_synced: bool) -> None:
        """Pair deaths with joins. `missing` is the number of reaped members that still count."""
        for name, before, after, *_ in changes:
            self._count = None
            if after is MemberState.DEAD:
                self._joins.pop(name, None)
                if name not in self.successors and name not in self._proposals:
                    self._dead[name] = None
            elif after is not MemberState.SUSPECT:
                for table in (self.successors, self._dead, self._proposals):
                    table.pop(name, None)
                # Before the first sync every member is new to this node. A later incarnation is a returning member.
                is_join = has_synced and before is None and after is MemberState.ALIVE
                is_join = is_join and name != self._membership.node_id and name not in self.successors.values()
                if is_join and member_of(self._members[name]).incarnation == 1:
                    self._joins[name] = now
        while self._joins and now - self._joins[oldest := next(iter(self._joins))] > EARLY_JOIN_WINDOW:
            del self._joins[oldest]
        for dead, new in list(zip(self._dead, self._joins, strict=False)):
            if len(self._proposals) + len(self.successors) < MAX_REPLACED_MEMBERS:
                del self._dead[dead], self._joins[new]
                self._propose_replacement(dead, new, missing, now)

    def record_contact(self, name: str) -> None:
        """A message has arrived from a member."""
        if self._proposals:  # this runs for every message
            for dead, proposal in list(self._proposals.items()):
                self._count_votes(dead, proposal, proposal.silent & {name})

    def settle_proposals(self, now: float) -> None:
        """Decide the proposals whose deadline has passed. Call this periodically."""
        for dead, proposal in list(self._proposals.items()):
            if now >= proposal.deadline:
                alive = {name for name in proposal.silent if name in self._members and not self._is_down(name)}
                self._count_votes(dead, proposal, alive)
                if self._proposals.pop(dead, None):
                    self._dead[dead] = None

    def adopt_replacements(self, theirs: Mapping[str, str], *, has_synced: bool) -> None:
        """Adopt a peer's replacements. A node that has not synced yet does not know the dead members."""
        for old, new in theirs.items():
            is_plausible = self._is_down(old) or not (has_synced or old in self._members)
            if is_plausible and old not in self.successors and len(self.successors) < MAX_REPLACED_MEMBERS:
                self._confirm_replacement(old, new)

    def _propose_replacement(self, dead: str, new: str, missing: int, now: float) -> None:
        voters = {name for name in self._members if self._membership.status(name) is not MemberState.LEFT} - {new}
        size = len(voters) + missing - self.count
        silent = voters - {self._membership.node_id, *self.successors}
        # This node is present, so half of the size, rounded down, completes a majority.
        self._proposals[dead] = _Proposal(new, silent, size // 2, now + self._settle_time + size)

    def _count_votes(self, dead: str, proposal: _Proposal, present: set[str]) -> None:
        proposal.silent -= present
        proposal.needed -= len(present)
        if present and proposal.needed <= 0:
            self._confirm_replacement(dead, proposal.successor)

    def _confirm_replacement(self, old: str, new: str) -> None:
        self.successors[old], self._count = new, None
        self._dead.pop(old, None)
        self._proposals.pop(old, None)
        self._joins.pop(new, None)

    def _is_down(self, name: str) -> bool:
        return self._membership.status(name) in (MemberState.SUSPECT, MemberState.DEAD)
