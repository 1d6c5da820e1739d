"""Planted faults in the rules for stopped members. ../faults.py explains planting."""

from gossip_grpc.core.liveness.quorum import Quorum
from gossip_grpc.core.members.membership import Membership
from gossip_grpc.lab.planting import Patch


def stopped_members_cannot_write() -> list[Patch]:
    """A node purges early while a member is stopped, although that may have restarted beyond a partition."""
    return [(Membership, "away_members", Membership.unreached_members)]


def returning_members_count_at_once() -> list[Patch]:
    """A restarted member counts on its side of a partition, while the other side leaves it out."""
    return [(Quorum, "may_be_excused", lambda self: False)]


PLANTS = stopped_members_cannot_write, returning_members_count_at_once
