"""Keeps data out of a cluster while a member of the last release would hide or drop it."""

from gossip_grpc.core.replica.store import Store
from gossip_grpc.errors import LocalError, Reason


def require_upgraded_members(store: Store, feature: str) -> None:
    """Raise LocalError while a member runs the last release. One that is down counts too, because it may return."""
    if store.marks.outdated:
        name = min(store.marks.outdated)
        state = ". It is down, and may be restarting" if name in store.leases.down else ""
        raise LocalError(
            f"{feature} needs a release after 0.12.0 at every member; upgrade {name} first{state}",
            reason=Reason.INCOMPATIBLE_PROTOCOL,
        )
