"""The sets of members whose majority is the cluster's majority, and how two nodes merge what they know of them."""

from typing import NamedTuple

from gossip_grpc.core.model.records import Origin

MAX_PROPOSALS = 4
"""Proposals that a node keeps. There are several only if nodes have proposed different sets at the same time."""

MIN_VOTERS = 3
"""The fewest voters that tolerate a failure."""


class VoterSet(NamedTuple):
    """One version of the voters.

    Attributes:
        ballot: the version. 0 for a set that a node has derived from its member list, because no peer had one.
        origins: the voters, sorted. A vote belongs to the node id, so a member keeps it through a restart.
    """

    ballot: int
    origins: tuple[Origin, ...]

    @property
    def rank(self) -> tuple[int, int, tuple[Origin, ...]]:
        """A total order of the sets, the newest last."""
        return self.ballot, len(self.origins), self.origins

    def list_seniors(self) -> set[str]:
        """The oldest voters, which count even while they are stopped. A set that tolerates no failure has none."""
        oldest = sorted(self.origins, key=lambda origin: origin.generation)[:MIN_VOTERS]
        return {origin.node_id for origin in oldest} if len(oldest) == MIN_VOTERS else set()


Voters = tuple[VoterSet, ...]
"""The committed set, followed by the proposed sets in order. Empty if unknown."""


def merge_voters(ours: Voters, theirs: Voters) -> Voters:
    """Return the newer of the committed sets, and all proposals that it does not supersede."""
    if not ours or not theirs:
        return ours or theirs
    committed = max(ours[0], theirs[0], key=lambda one: one.rank)
    proposals = {one for one in (*ours[1:], *theirs[1:]) if one.rank > committed.rank}
    return committed, *sorted(proposals, key=lambda one: one.rank)[-MAX_PROPOSALS:]
