"""Restricts anti-entropy between sites, so that each record crosses a bridge once. scheduler.py applies the rules.

Only gateways transfer data. A new primary bridge waits briefly, because the selection wavers while a partition heals. A
transfer waits if a running one brings some of the same writes, or if it would leave the writers' trees while those
still deliver. A joining node is referred to the members of its own site.
"""

from collections.abc import Iterable
from math import inf

from gossip_grpc.core.members.membership import Membership, Peer
from gossip_grpc.core.messages import PullReply, PushReply, Round
from gossip_grpc.core.model.records import Dot
from gossip_grpc.core.model.version_vector import Coverage

LOCAL_JOIN_WAIT = 3.0
"""Seconds for which a joining node tries the members of its own site, before it fetches from another site."""

DETOUR_DELAY = 4.0
"""Seconds for which a write's own route may deliver nothing, before another bridge carries the write."""


class SiteRules:
    """Decides in which directions a round may transfer data."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self._local_join_ends = inf
        self._awaited: dict[tuple[str, str], dict[Dot, float]] = {}  # by sender and receiver: since when each is missed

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

    def may_repair_with(self, name: str) -> bool:
        """Whether this node may start a repair with a neighbour. Between sites, that is up to the dialling gateway."""
        sites = self._membership.sites
        if sites is None or not sites.is_remote(name):
            return self._membership.directory.address(name) is not None
        return name in sites.gateway_partners and self._membership.can_dial(name)

    def defer_detour(self, sender: str, receiver: str, held: Coverage, received: Coverage, now: float) -> bool:
        """Decide whether a transfer between two gateways waits, because all its writes are due on other bridges.

        Args:
            sender: the gateway that has the writes.
            receiver: the gateway that lacks them.
            held: the sender's version vector.
            received: the receiver's version vector.
            now: the time on the monotonic clock.
        """
        sites, earlier = self._membership.sites, self._awaited.pop((sender, receiver), {})
        awaited = {dot: earlier.get(dot, now) for dot in _list_next_writes(received, held)}
        is_overdue = any(now >= since + DETOUR_DELAY for since in awaited.values())
        if (
            sites is None
            or is_overdue
            or not sites.is_detour(sender, receiver, (dot.origin.node_id for dot in awaited))
        ):
            return False
        self._awaited = {pair: dots for pair, dots in self._awaited.items() if all(map(sites.is_present, pair))}
        self._awaited[sender, receiver] = awaited
        return True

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
    offered = _list_next_writes(ours, theirs)
    return any(coverage.covers(*dot) for coverage in transfers for dot in offered)


def _list_next_writes(received: Coverage, held: Coverage) -> list[Dot]:
    """The first write of each origin that only `held` has. Both have gaps while their transfers are running."""
    dots = []
    for origin in received.differing_origins(held):
        gap_starts = [received.sequence(origin) + 1, *(last + 1 for _, last in received.ranges_above(origin))]
        candidates = (*gap_starts, *(first for first, _ in held.ranges_above(origin)))
        offered = [one for one in candidates if held.covers(origin, one) and not received.covers(origin, one)]
        if offered:
            dots.append(Dot(origin, min(offered)))
    return dots
