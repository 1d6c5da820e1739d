"""Keeps a node that joins or returns from taking the majority away with the voters that it brings.

Ballots are comparable only within one history. A disk from an earlier life of the cluster may have a higher ballot, and
voters that are long gone. So a node with a majority *disputes* sets that could cost it that majority: it neither stores
nor acknowledges them, which is as safe as losing the message. A dispute ends in one of two ways:

- The sets really succeed this node's. Then a majority of its voters has stored them, and the node adopts them as soon
  as it has no majority without the members that have sent them. It also yields to a larger cluster that is running.
- Otherwise its voters *outbid* the sets, by committing themselves again under a higher ballot (reconfiguration.py).
"""

from gossip_grpc.core.liveness.quorum import Quorum
from gossip_grpc.core.liveness.sync_state import SyncTracker
from gossip_grpc.core.members.membership import Membership
from gossip_grpc.core.model.voters import Voters, VoterSet, merge_voters


class VoterGuard:
    """Decides which of the sets that peers send reach the `Quorum`.

    Attributes:
        disputed: the sets in dispute, merged. Empty if there are none.
    """

    def __init__(self, membership: Membership, quorum: Quorum, sync: SyncTracker) -> None:
        self.disputed: Voters = ()
        self._membership = membership
        self._quorum = quorum
        self._sync = sync
        self._dissenters: set[str] = set()  # the members that have sent disputed sets

    def offer_voters(self, sender: str, voters: Voters, *, is_fresh_commit: bool = False) -> bool:
        """Adopt or dispute a peer's sets, and return whether this node now reflects them.

        Args:
            sender: the peer's id.
            voters: its sets.
            is_fresh_commit: whether a majority of the set has only just acknowledged it, and so is running. This ends
                the dispute between two working clusters that meet.
        """
        if is_fresh_commit or self._is_known(voters) or self._is_harmless(voters):
            self._quorum.merge_voters(voters)
            self._dissenters.discard(sender)
        else:
            self.disputed = merge_voters(self.disputed, voters)
            if self._membership.member_info(sender) is not None:
                self._dissenters.add(sender)
        self.review_dispute()
        return self._is_known(voters)

    def review_dispute(self) -> None:
        """End the dispute if this node's voters have won or lost it."""
        if not self.disputed:
            return
        supporters = self._quorum.list_present_voters() - self._dissenters
        is_outnumbered = len(self._dissenters) > len(supporters) and _is_majority_of(self.disputed, self._dissenters)
        if is_outnumbered or not self._quorum.is_majority(supporters):
            self._quorum.merge_voters(self.disputed)
        if self._is_known(self.disputed):
            self.disputed = ()
            self._dissenters.clear()

    def _is_known(self, voters: Voters) -> bool:
        return merge_voters(self._quorum.voters, voters) == self._quorum.voters

    def _has_majority_to_lose(self, offered: Voters) -> bool:
        # A node that has started alone must not outvote the cluster that it was looking for, or that it belonged to.
        was_voter = any(origin.node_id == self._membership.node_id for origin in offered[0].origins)
        if self._quorum.is_self_appointed and (was_voter or self._membership.directory.expects_peers()):
            return False
        return self._sync.state.has_majority

    def _is_harmless(self, offered: Voters) -> bool:
        """Whether this node would keep its majority, if it has one."""
        if not self._has_majority_to_lose(offered):
            return True
        membership, ours = self._membership, self._quorum.voters
        new_sets = tuple(one for one in merge_voters(ours, offered) if one not in ours)
        present = self._quorum.list_present_voters()
        # Other members count only within this node's history: an old disk also brings members that look alive.
        if offered[0] in ours and all(map(self._keeps_running_voters, new_sets)):
            named = {origin.node_id for one in new_sets for origin in one.origins if not membership.is_reaped(origin)}
            present |= named - membership.unreached_members()
        return _is_majority_of(new_sets, present)

    def _keeps_running_voters(self, proposal: VoterSet) -> bool:
        """Whether a proposal names the current generations of most voters. One from an old disk cannot know them."""
        infos = map(self._membership.member_info, self._quorum.list_present_voters())
        running = {info.record.origin for info in infos if info is not None}
        return 2 * len(running.intersection(proposal.origins)) > len(running)


def _is_majority_of(sets: Voters, members: set[str]) -> bool:
    return all(2 * sum(origin.node_id in members for origin in one.origins) > len(one.origins) for one in sets)
