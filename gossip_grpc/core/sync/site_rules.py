"""Restricts anti-entropy between sites, so that each record crosses a bridge once. scheduler.py applies the rules."""

from __future__ import annotations

from collections.abc import Iterable
from math import inf

from gossip_grpc.core.members.membership import Membership, Peer
from gossip_grpc.core.messages import PullReply, PushReply, Round
from gossip_grpc.core.model.version_vector import Coverage

LOCAL_JOIN_WAIT = 3.0
"""Seconds for which a joining node tries the members of its own site, before it fetches from another site."""


class SiteRules:
    """Decides in which directions a round may transfer data."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self._local_join_ends = inf

    def restrict_round(self, current: Round, name: str) -> None:
        """Reduce the round of a ready node to a comparison, unless the two ends are gateways.

        A round with a node that is unknown or has left is how two sites find each other, and so is not restricted.
        """
        sites = self._membership.sites
        if sites is None or current.is_demanded:
            return
        if not sites.is_present(name):
            current.sends &= not current.joins or self._membership.member_info(name) is not None  # a new node fetches
        elif sites.is_remote(name):
            current.crosses_sites = True
            if not current.is_one_way:
                current.fetches, current.sends = name in sites.gateway_partners, False

    def redirect_join(self, current: Round, reply: PullReply | PushReply, now: float) -> list[Peer]:
        """Return the members of a joining node's own site that it should fetch from, instead of this round's peer."""
        peers = list(reply.site_members) if isinstance(reply, PullReply) else []
        if not peers or now >= self._local_join_ends:
            return []
        self._local_join_ends = min(self._local_join_ends, now + LOCAL_JOIN_WAIT)
        current.fetches = current.sends = False
        return peers


def is_in_flight(ours: Coverage, theirs: Coverage, transfers: Iterable[Coverage]) -> bool:
    """Whether a transfer from a peer would repeat writes that one of the running `transfers` is bringing."""
    lacking = ((origin, ours.sequence(origin) + 1) for origin in ours.differing_origins(theirs))
    offered = [dot for dot in lacking if theirs.covers(*dot)]
    return any(coverage.covers(*dot) for coverage in transfers for dot in offered)
