"""Decides how long a reader trusts the last verdict of a permanent registration whose node no longer vouches for it.

| its node is | standing |
| --- | --- |
| running, and has published the record since its start | CURRENT |
| down, or has restarted and not checked it yet, for less than the grace period | IN_GRACE |
| the same, for longer | LOST |
| gone permanently, for longer | GONE |
| restarted at a time that this reader does not know, and has not checked it yet | AWAITED |

The grace period is `failover_grace`. It is only `SHORT_GRACE` for an instance on the machine of a node that is down
without having announced a restart, because both have probably failed together. A record gets its grace once, so that a
node in a crash loop cannot keep a dead instance in the lookups.
"""

import math
from typing import NamedTuple

from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.model.records import Record
from gossip_grpc.core.replica.feature_level import CURRENT_LEVEL, level_of
from gossip_grpc.node.discovery.entries import PermanentEntry, Standing

SHORT_GRACE = 1.0


class Owner(NamedTuple):
    """What a reader knows about the node of some registrations.

    Attributes:
        member: its member record; None if it was forgotten or reaped.
        lost_at: when the reader saw it go down; None if it is up, or was down already.
        left_at: when it says that it stopped, on the reader's monotonic clock; None if it has not.
        is_watched: whether the reader would have seen a restart. It cannot see its own.
    """

    member: Record | None
    is_down: bool
    lost_at: float | None
    left_at: float | None
    is_watched: bool


def update_standing(entry: PermanentEntry, owner: Owner, failover_grace: float, now: float) -> None:
    """Set an entry's `standing`, `grace_end` and `has_unknown_age`."""
    member = None if owner.member is None else member_of(owner.member)
    has_rolled_back = member is not None and level_of(member) < CURRENT_LEVEL
    if not (owner.is_down or has_rolled_back) and is_from_current_run(entry, owner.member):
        entry.standing, entry.grace_end, entry.has_unknown_age = Standing.CURRENT, None, False
        return
    may_run = entry.can_fail_over or not owner.is_down or (member is not None and member.will_restart)
    period = max(failover_grace, SHORT_GRACE) if may_run and not has_rolled_back else SHORT_GRACE
    entry.grace_end = _find_grace_end(entry, owner, period, now)
    if now < entry.grace_end:
        entry.standing = Standing.IN_GRACE
    elif member is None or has_rolled_back or (owner.is_down and member.is_final):
        entry.standing = Standing.GONE
    else:
        entry.standing = Standing.AWAITED if entry.has_unknown_age and not owner.is_down else Standing.LOST


def is_from_current_run(entry: PermanentEntry, member: Record | None) -> bool:
    """Whether a member's process has written an entry. The entry may arrive before that process's member record."""
    if member is None:
        return False
    written_by = entry.stored.generation, entry.stored.first_incarnation
    return written_by >= (member.origin.generation, member_of(member).first_incarnation)


def _find_grace_end(entry: PermanentEntry, owner: Owner, period: float, now: float) -> float:
    began = owner.lost_at
    if began is None and entry.standing is Standing.CURRENT and owner.is_watched and not owner.is_down:
        began = now  # it has restarted before anybody missed it
    if began is not None:
        entry.has_unknown_age = False
        return min(began + period, math.inf if entry.grace_end is None else entry.grace_end)
    if entry.grace_end is not None and not entry.has_unknown_age:
        return entry.grace_end
    entry.has_unknown_age = True
    if owner.left_at is not None and owner.is_watched and entry.grace_end in (None, -math.inf):
        return min(owner.left_at, now) + period
    return -math.inf if entry.grace_end is None else entry.grace_end
