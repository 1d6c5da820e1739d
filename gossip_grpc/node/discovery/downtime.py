"""Bounds for how long a restarted node has not watched an instance. Without evidence, that time is infinite.

| evidence that the node ran | at the time of |
| --- | --- |
| it stopped gracefully | its leave |
| a peer saw it fail | the first accusation, unless an accuser knew the node only from its own disk |
| it wrote the instance's record | that write, if its clock follows the wall time |

A run that has only restored an instance proves nothing about it, or a crash loop would keep it forever. So the record
keeps the start of the first outage until a holder calls.
"""

from math import inf

from gossip_grpc.core.crdt.members import accusation_of
from gossip_grpc.core.members.phi_accrual import MAX_PHI
from gossip_grpc.core.model.lamport import TICKS_PER_SECOND
from gossip_grpc.core.model.records import Origin, Record
from gossip_grpc.core.node.lifecycle import FormerRun
from gossip_grpc.core.replica.store import Store


def bound_downtime(store: Store, record: Record, former: FormerRun | None, now: float, restored_since: float) -> float:
    """Return the most seconds that can have passed since the node last vouched for this record."""
    unix_time = now + store.wall_offset
    bounds = [unix_time - _find_failure_time(store, record.origin)]
    if former is not None and not former.has_crashed:
        bounds.append(former.downtime)
    if store.clock.uses_wall_time:
        bounds.append(unix_time - record.clock / TICKS_PER_SECOND)
    last = min((seconds for seconds in bounds if seconds > 0), default=inf)  # a time in the future proves nothing
    return max(last, unix_time - restored_since) if restored_since else last


def _find_failure_time(store: Store, origin: Origin) -> float:
    """Return the Unix time at which peers saw a generation fail for the last time; minus infinity if none did."""
    stored = map(accusation_of, store.accusations(origin.node_id).values())
    found = [one for one in stored if one.generation == origin.generation and not (one.withdrawn or one.forget)]
    last = max((one.incarnation for one in found), default=0)
    # One accuser that never saw it run is enough, because the others may only have followed that one.
    return min((-inf if one.phi >= MAX_PHI else one.at for one in found if one.incarnation == last), default=-inf)
