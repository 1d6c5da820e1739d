"""Tells the checkers when a value with a TTL, or bound to a node, should be visible.

Visibility depends on a node's wall clock and on its membership view. It is left undecided shortly after the node's
clock is changed or the node resumes from a pause.
"""

from collections.abc import Iterable

from gossip_grpc.core.crdt.leases import lease_of
from gossip_grpc.core.members.membership import MemberState
from gossip_grpc.core.model.records import Record
from gossip_grpc.lab.sim.host import SimulatedHost

EXPIRY_TOLERANCE = 0.001
"""Seconds around expiry in which a value may be visible or not, since expiry times are whole milliseconds."""

CLOCK_CHANGE_GRACE = 2.0
"""Seconds after a pause or a clock change in which a node may expire values late."""

MAX_LATE_ROUNDS = 3
"""Rounds by which a node with a drifting monotonic clock may be late. It reads its wall clock once per round."""


def is_expired(host: SimulatedHost, record: Record, now: float) -> bool | None:
    """Whether a lease has expired at a node, or its writer is no longer a member; None if undecided."""
    if is_tombstoned(host, record):
        return True
    lease = lease_of(record)
    unsure = False
    if lease.expires_at:
        left = lease.expires_at / 1000 - host.wall_time(now)
        precision = EXPIRY_TOLERANCE if host.has_exact_clock else MAX_LATE_ROUNDS * host.spec.interval
        adjustment = max(
            CLOCK_CHANGE_GRACE, MAX_LATE_ROUNDS * host.spec.interval * host.set_back
        )  # visible again after a round
        unsure = abs(left) <= precision or host.hindered or now - host.adjusted < adjustment
        if left < -precision and not unsure:
            return True
    return None if unsure else False


def is_tombstoned(host: SimulatedHost, record: Record) -> bool:
    """Whether a lease is a tombstone at a node. A lease that only the wall clock hides is not."""
    member = host.store.members().get(record.origin.node_id)
    return record.is_released or (lease_of(record).node_bound and (member is None or member.origin != record.origin))


def should_be_visible(host: SimulatedHost, record: Record, now: float) -> bool | None:
    """Whether a node must serve a lease (True) or hide it (False); None if undecided."""
    over = is_expired(host, record, now)
    if over is None or over:
        return None if over is None else False
    if lease_of(record).node_bound and host.engine is not None:
        status = host.engine.membership.status(record.origin.node_id)
        # Only a node that has just joined hides the values of suspect nodes.
        return None if status is MemberState.SUSPECT else status is MemberState.ALIVE
    return True


def may_be_tombstoned(hosts: Iterable[SimulatedHost], record: Record, age: float) -> bool:
    """Whether a lease may be a tombstone at any node. This does not depend on wall clocks.

    Args:
        hosts: all nodes of the cluster.
        record: the lease as it was written.
        age: seconds since the write, on the fastest monotonic clock.
    """
    lease = lease_of(record)
    if lease.lifetime and age + EXPIRY_TOLERANCE >= lease.lifetime / 1000:
        return True
    return lease.node_bound and any(not host.up or is_tombstoned(host, record) for host in hosts)


def list_lasting_leases(host: SimulatedHost, unix_milliseconds: int) -> list[Record]:
    """The leases in a node's slots that last until a time, unless they are bound to a generation that is no member."""
    origins = {member.origin for member in host.store.members().values()}
    return [
        record
        for record in host.store.records()
        if (lease := record.lease) is not None
        and not 0 < lease.expires_at < unix_milliseconds
        and (record.origin in origins or not lease.node_bound)
    ]
