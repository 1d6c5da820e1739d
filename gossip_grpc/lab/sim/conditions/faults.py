"""Planted faults of conditional writes: each removes one rule of core/conditions/ (see ../faults.py)."""

from __future__ import annotations

from math import inf

from gossip_grpc.core.conditions import promises
from gossip_grpc.core.conditions.decider import Decider
from gossip_grpc.core.conditions.fitness import Fitness
from gossip_grpc.core.conditions.handover import Handover
from gossip_grpc.core.conditions.reservation import Reservation
from gossip_grpc.core.conditions.site_voters import VoterRules
from gossip_grpc.core.model.promise import Promise, VoteRequest
from gossip_grpc.core.model.records import Origin
from gossip_grpc.core.replica.store import Store
from gossip_grpc.lab.planting import Patch
from gossip_grpc.lab.sim.conditions.calls import SimulatedCall, SimulatedDecision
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
    return [(Fitness, "find_last_stall", lambda self, now: -inf)]


def uncommitted_decision_acknowledged() -> list[Patch]:
    """A conditional write is acknowledged although its commit has failed."""
    return [(SimulatedDecision, "on_failed_commit", lambda self, write: write)]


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
    original = SimulatedCall.find_path

    def find_path(self: SimulatedCall, source: str, target: str) -> list[str]:
        path = original(self, source, target)
        return path if path == [source, target] else []

    return [(SimulatedCall, "find_path", find_path)]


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
    return [(Reservation, "has_writes_of", lambda self, grant: True)]


def write_above_ceiling() -> list[Patch]:
    """A member that has reserved a range once keeps writing beyond it (rule 3)."""
    return [(Reservation, "allows_next_write", lambda self, grant: self.has_writes_of(grant))]


def write_not_confirmed() -> list[Patch]:
    """A write is acknowledged without waiting for the voters (rule 4)."""
    return [(Reservation, "confirm_write", lambda self, write: None)]


def copy_counts_without_promise() -> list[Patch]:
    """A voter that has stored a write counts for it, even if it has promised the range to another member (rule 4)."""
    return [(Reservation, "is_confirmation", lambda self, grant, write: True)]


def voters_change_in_one_step() -> list[Patch]:
    """The new voters replace the former ones at once (rule 5)."""
    original = Reservation.write_voters
    return [(Reservation, "write_voters", lambda self, current, former: original(self, current, ()))]


def empty_voter_keeps_its_vote() -> list[Patch]:
    """A node that has lost its data counts as the voter that it was."""
    original = VoterRules.is_quorum

    def is_quorum(self: VoterRules, origins: set[Origin]) -> bool:
        names = {origin.node_id for origin in origins}
        known = (*self.voters.current, *self.voters.former)
        return original(self, {*origins, *(origin for origin in known if origin.node_id in names)})

    return [(VoterRules, "is_quorum", is_quorum)]


def restart_forgets_promise() -> list[Patch]:
    """A voter's promise does not survive a restart."""
    original = SimulatedDisk.load

    def load(self: SimulatedDisk, now: float, wall_offset: float, origin: Origin | None = None) -> Store:
        store = original(self, now, wall_offset, origin)
        store.promise = Promise(voters=store.promise.voters)
        return store

    return [(SimulatedDisk, "load", load)]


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
    voters_change_in_one_step,
    empty_voter_keeps_its_vote,
    restart_forgets_promise,
)
