"""The feature level of the cluster, which keeps new kinds of data away from members of the last release.

Each member announces the level of its release, and the cluster's level is the lowest of them. A member that is down or
stopped counts, because it may return. The level is derived and never stored, so it falls again after a rollback.
"""

from gossip_grpc.core.model.records import CURRENT_LEVEL, Member
from gossip_grpc.core.replica.store import Store
from gossip_grpc.errors import LocalError, Reason

__all__ = ["CURRENT_LEVEL", "cluster_level", "level_of", "require_current_level"]


def level_of(member: Member) -> int:
    """Return the level that a member announces."""
    return member.level


def cluster_level(store: Store) -> int:
    """Return the lowest level among this node and the members that may return."""
    return min(store.marks.levels.values(), default=CURRENT_LEVEL)


def require_current_level(store: Store, feature: str) -> None:
    """Raise LocalError, and name a member to upgrade, unless the cluster has this release's level."""
    if store.marks.levels:
        name = min(store.marks.levels)
        state = ". It is down, and may be restarting" if name in store.leases.down else ""
        raise LocalError(
            f"{feature} needs release 0.{CURRENT_LEVEL} at every member; upgrade {name} first{state}",
            reason=Reason.INCOMPATIBLE_PROTOCOL,
        )
