"""Whether some votes are a quorum of a site's voters.

A *quorum* of a set of voters is more than half of them, each in the generation that the set names. During a change, it
must be one of the former and of the current voters. Any two such quorums share a voter that has kept its data.

Three exceptions let a site continue when such a majority can never exist again, or does not exist yet:

| exception | a quorum is also | what is at risk |
| --- | --- | --- |
| lost data | all voters, in any generation | nothing, unless most of them have lost their data |
| excused voters | all voters that can still vote | likewise, if the excused ones are counted as lost |
| founders | all founders, if no voter can vote | whatever only earlier voters had |
"""

from __future__ import annotations

from collections.abc import Collection
from collections.abc import Set as AbstractSet

from gossip_grpc.core.model.promise import SiteVoters
from gossip_grpc.core.model.records import Origin


def is_quorum(
    voters: SiteVoters, votes: Collection[Origin], excused: AbstractSet[str], founders: AbstractSet[str]
) -> bool:
    """Count votes.

    Args:
        voters: the version to count by.
        votes: the members that have voted.
        excused: the voters that can never vote again.
        founders: the members that would appoint the first voters.
    """

    def is_quorum_of(origins: tuple[Origin, ...]) -> bool:
        if 2 * sum([origin in votes for origin in origins]) > len(origins):
            return True
        needed = {name for name, _ in origins} - excused or founders
        return bool(needed) and needed <= {name for name, _ in votes}

    return is_quorum_of(voters.current) and (not voters.former or is_quorum_of(voters.former))
