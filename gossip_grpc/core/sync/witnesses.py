"""Tells whether missing writes are gone with their writers, or only beyond this node's reach.

A writer that has crashed or hangs looks the same as one on the far side of a partition. The *witnesses*, which are the
site's other members, make the difference: a node that has synced with most of them has whatever a client could get
elsewhere.
"""

from collections.abc import Container

from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.members.membership import Membership, MemberState
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.sync.scheduler import Scheduler

MAX_ASKED_WITNESSES = 4
"""The members with which a node syncs. The failure detector speaks for the others."""


def sync_with_witnesses(
    store: Store,
    membership: Membership,
    scheduler: Scheduler,
    writers: Container[str],
    written_by: float,
    since: float,
    now: float,
) -> bool:
    """Start the rounds that are still needed, and return whether enough have begun and completed `since` a time.

    The writes existed at the time `written_by`, so a member that was already dead or stopped then is no witness.
    """
    witnesses = {
        name: info
        for name in store.members()
        if name not in writers
        and name != store.origin.node_id
        and not membership.is_remote(name)
        and (info := membership.member_info(name)) is not None
        and not member_of(info.record).is_final
        and not (info.status in (MemberState.DEAD, MemberState.LEFT) and info.since < written_by)
    }
    alive = [name for name, info in witnesses.items() if info.status is MemberState.ALIVE]
    asked = alive[:MAX_ASKED_WITNESSES]
    awaited = [name for name in asked if witnesses[name].synced_at < since]
    for name in awaited:
        scheduler.start_round(membership.directory.peer(name), now, fetch=True)
    # This node counts towards both majorities.
    return 2 * len(awaited) <= len(asked) and 2 * len(alive) >= len(witnesses)
