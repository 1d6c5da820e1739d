"""Planted faults of conditional writes: each removes one rule of core/conditions/ (see ../faults.py)."""

from __future__ import annotations

from collections.abc import Collection
from collections.abc import Set as AbstractSet
from math import inf

from gossip_grpc.core import relay_paths
from gossip_grpc.core.conditional_call import ConditionalCall
from gossip_grpc.core.conditions import promises, quorums
from gossip_grpc.core.conditions.changes import Decision, Outcome, find_conflict
from gossip_grpc.core.conditions.decider import Decider
from gossip_grpc.core.conditions.fitness import Fitness
from gossip_grpc.core.conditions.guessed_voters import GuessedVoters
from gossip_grpc.core.conditions.handover import Handover
from gossip_grpc.core.conditions.lost_voters import LostVoters
from gossip_grpc.core.conditions.proposer import Proposer
from gossip_grpc.core.conditions.reservation import Grant, Proposal, Reservation
from gossip_grpc.core.conditions.site_voters import VoterRules
from gossip_grpc.core.model.promise import Promise, SiteVoters, Vote, VoteRequest
from gossip_grpc.core.model.records import Origin, Record
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.settings import EngineSettings
from gossip_grpc.lab.planting import Patch
from gossip_grpc.lab.sim.disk import SimulatedDisk

# With default settings


def wrong_clock_decides() -> list[Patch]:
    """A member with a wrong clock keeps the role, and takes a key with a TTL for expired."""
    return [
        (Fitness, "check_clock", lambda self, change, now: None),
        (Fitness, "has_wrong_clock", property(lambda self: False)),
    ]


def stalled_member_decides() -> list[Patch]:
    """A member that wakes from a stall decides on its old data."""
    return [(Fitness, "require_handover_if_stalled", lambda self, now: None)]


def uncommitted_decision_acknowledged() -> list[Patch]:
    """A conditional write is acknowledged without its commit."""
    return [(ConditionalCall, "commit_write", lambda self: iter(()))]


def old_generation_not_awaited() -> list[Patch]:
    """A successor decides without the last writes of a member that has restarted without its disk."""
    return [(Handover, "is_settled", lambda self, record: True)]


def handover_not_awaited() -> list[Patch]:
    """A successor decides without the last writes of its predecessor."""
    return [(Handover, "list_missing_writes", lambda self: [])]


def unsynced_node_decides() -> list[Patch]:
    """An empty node that has given up on its seeds takes every key for absent."""
    return [(Fitness, "has_joined", property(lambda self: True))]


def restarted_seed_decides() -> list[Patch]:
    """A node without seeds decides at once after a restart, before its cluster has found it."""
    return [(Fitness, "find_discovery_end", lambda self: -inf)]


def worker_keeps_the_role() -> list[Patch]:
    """A non-voter decides for its site once it is the oldest member."""
    return [(Fitness, "is_ahead_of_voters", lambda self: False)]


def decision_not_relayed() -> list[Patch]:
    """A conditional write is forwarded only over a direct connection."""
    return [(relay_paths, "plan_call", lambda membership, target, has_link, rng: {})]


# With `strict_conditions`


def majority_ignored() -> list[Patch]:
    """The deciding member neither reserves a range nor waits for a confirmation, as without the setting."""
    return [(Decider, "is_enforced", property(lambda self: False))]


def ranges_overlap() -> list[Patch]:
    """A voter grants a range that begins below its last ceiling (rule 1)."""

    def grant_range(promise: Promise, sender: Origin, request: VoteRequest) -> Promise:
        floor = promise.floor if promise.holder == sender else request.floor
        return promise._replace(holder=sender, floor=floor, ceiling=request.ceiling)

    return [(promises, "grant_range", grant_range)]


def grant_counts_without_data() -> list[Patch]:
    """A member decides without fetching the writes of the voters (rule 2)."""
    return [(Grant, "is_caught_up", lambda self: True)]


def write_above_ceiling() -> list[Patch]:
    """A member that has reserved a range once keeps proposing beyond it (rule 1)."""
    return [(Grant, "covers_next_group", lambda self, clock: True)]


def write_not_confirmed() -> list[Patch]:
    """A write is acknowledged although no majority has chosen it (rule 3)."""
    return [(ConditionalCall, "check_confirmed", lambda self, decision, cause: None)]


def copy_counts_without_promise() -> list[Patch]:
    """A voter counts for a group even if it has promised the range to another member (rule 3)."""

    def record_vote(self: Reservation, proposal: Proposal, sender: Origin, vote: Vote, now: float) -> bool:
        proposal.votes[sender.node_id] = sender
        return True

    return [(Reservation, "record_vote", record_vote)]


def group_shown_before_chosen() -> list[Patch]:
    """The deciding member stores a group as it proposes it, as release 0.9.0 does (rule 3)."""
    original = Proposer.propose_group

    def propose_group(
        self: Proposer, records: tuple[Record, ...], previous: tuple[Record, ...], now: float, *, is_barrier: bool
    ) -> None:
        self._groups.store_group(records, now)
        original(self, records, previous, now, is_barrier=is_barrier)

    return [(Proposer, "propose_group", propose_group)]


def conflict_not_confirmed() -> list[Patch]:
    """A failed condition is reported without a vote (rule 3)."""
    original = Decider.decide

    def decide(self: Decider, decision: Decision, now: float) -> None:
        original(self, decision, now)
        if decision in self.groups.waiting and (conflict := find_conflict(self._store, decision.change, now)):
            self.groups.remove_call(decision)
            decision.conflict, decision.outcome = conflict, Outcome.CONFIRMED

    return [(Decider, "decide", decide)]


def newest_group_not_completed() -> list[Patch]:
    """A new deciding member ignores the groups that the voters hold (rule 5)."""
    return [(Proposer, "complete_group", lambda self, group, now: self.propose_group((), (), now, is_barrier=True))]


def voters_change_in_one_step() -> list[Patch]:
    """The new voters replace the former ones at once (rule 6)."""
    original = Proposer.write_voters
    return [(Proposer, "write_voters", lambda self, current, former: original(self, current, ()))]


def stop_retires_voter() -> list[Patch]:
    """A site shrinks below three voters when they merely stop."""
    return [(VoterRules, "keeps_vote", lambda self, name: False)]


def reaped_voters_ignored() -> list[Patch]:
    """A node that knows no voters appoints itself once it has reaped the other members."""
    # In random schedules that node has not synced either, which also stops it.
    return [
        (GuessedVoters, "find_reaped_founders", lambda self: set()),
        (Fitness, "may_vote", property(lambda self: True)),
    ]


def member_without_quorum_stays() -> list[Patch]:
    """A deciding member that reaches no other voter keeps the role."""
    return [(Proposer, "lacks_quorum", lambda self, now: False)]


def fast_clock_frees_key() -> list[Patch]:
    """A key counts as absent as soon as it has expired by the deciding member's wall clock."""
    return [(Fitness, "find_certain_expiry", lambda self, change, now: -inf)]


def empty_voter_keeps_its_vote() -> list[Patch]:
    """A node that has lost its data counts as the voter that it was."""
    original = VoterRules.is_quorum

    def is_quorum(self: VoterRules, votes: set[Origin]) -> bool:
        names = {origin.node_id for origin in votes}
        known = (*self.voters.current, *self.voters.former)
        return original(self, {*votes, *(origin for origin in known if origin.node_id in names)})

    return [(VoterRules, "is_quorum", is_quorum)]


def restart_forgets_promise() -> list[Patch]:
    """A voter's promise does not survive a restart."""
    original = SimulatedDisk.load

    def load(self: SimulatedDisk, now: float, wall_offset: float, origin: Origin | None = None) -> Store:
        store = original(self, now, wall_offset, origin)
        store.promise = Promise(voters=store.promise.voters)
        return store

    return [(SimulatedDisk, "load", load)]


# With `initial_voters`. The rules are those of site_voters.py.


def voters_guessed() -> list[Patch]:
    """The list has no effect, so the site guesses its voters as release 0.10.0 does."""
    return [(EngineSettings, "initial_voters", property(lambda self: frozenset(), lambda self, value: None))]


def site_begins_with_any_nodes() -> list[Patch]:
    """Blank nodes appoint themselves without waiting for the other listed nodes (rule 1)."""
    original = quorums.is_quorum

    def is_quorum(
        voters: SiteVoters, votes: Collection[Origin], founders: AbstractSet[str], undeclared: AbstractSet[str]
    ) -> bool:
        return not voters.clock or original(voters, votes, founders, undeclared)

    return [(quorums, "is_quorum", is_quorum), (VoterRules, "list_unreached", lambda self: [])]


def voters_count_by_name() -> list[Patch]:
    """All voters are a quorum, even with new disks (rule 2)."""
    original = quorums.is_quorum

    def is_quorum(
        voters: SiteVoters, votes: Collection[Origin], founders: AbstractSet[str], undeclared: AbstractSet[str]
    ) -> bool:
        return original(voters, votes, founders, voters.list_names())

    return [(quorums, "is_quorum", is_quorum)]


def new_address_loses_vote() -> list[Patch]:
    """A voter's new generation does not count for its earlier ones (rule 3)."""
    return [(VoterRules, "add_earlier_generations", lambda self, origins: origins)]


def forgetting_appoints_nobody() -> list[Patch]:
    """The voters stay as they are after the operator has forgotten the missing ones (rule 4)."""
    return [(LostVoters, "forget_voter", lambda self, name: True)]


DEFAULT_PLANTS = (
    wrong_clock_decides,
    stalled_member_decides,
    uncommitted_decision_acknowledged,
    old_generation_not_awaited,
    handover_not_awaited,
    unsynced_node_decides,
    restarted_seed_decides,
    worker_keeps_the_role,
    decision_not_relayed,
)

STRICT_PLANTS = (
    majority_ignored,
    ranges_overlap,
    grant_counts_without_data,
    write_above_ceiling,
    write_not_confirmed,
    copy_counts_without_promise,
    group_shown_before_chosen,
    conflict_not_confirmed,
    newest_group_not_completed,
    voters_change_in_one_step,
    stop_retires_voter,
    reaped_voters_ignored,
    member_without_quorum_stays,
    fast_clock_frees_key,
    empty_voter_keeps_its_vote,
    restart_forgets_promise,
)

DECLARED_PLANTS = (
    voters_guessed,
    site_begins_with_any_nodes,
    voters_count_by_name,
    new_address_loses_vote,
    forgetting_appoints_nobody,
)
