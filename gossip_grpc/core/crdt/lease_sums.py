"""A checksum of the leases that two nodes with equal version vectors must both hold.

A store's fingerprint omits leases, because each node ends them on its own. This checksum leaves out only those that
some node may have ended already:

- The leases that expire before a *horizon*. The sender chooses one a little ahead of its clock, and a receiver whose
  clock has passed it does not compare.
- The leases that are bound to a generation which is no member. Each node reaps members on its own, so two checksums
  are comparable only if both nodes have the same members.

sync/lease_check.py acts on a difference.
"""

from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from gossip_grpc.core.model.records import Lease, Origin, Record

PERIOD_MILLISECONDS = 10_000
"""Leases are summed by the period of Unix time in which they expire. A horizon is the number of such a period."""

_NEVER = 2**64
"""The period of leases without a TTL, which is beyond every horizon."""

_MODULUS = 2**32


class LeaseChecksum(NamedTuple):
    """What a heartbeat says about its sender's leases.

    Attributes:
        horizon: the first period whose leases count.
        leases: the sum of their hashes, modulo 2^32.
        members: the sum of the hashes of all members' origins, modulo 2^32.
    """

    horizon: int
    leases: int
    members: int


class LeaseSums:
    """The sums of one store's leases and members. `Leases` keeps them up to date."""

    def __init__(self) -> None:
        self._by_period: dict[int, int] = {}
        self._members = 0
        self._horizon = self._from_horizon = 0  # the last one that was asked for, and the sum from there on

    def count_lease(self, record: Record, lease: Lease, sign: int) -> None:
        """Add a lease (`sign` 1), or subtract it (-1)."""
        period = lease.expires_at // PERIOD_MILLISECONDS if lease.expires_at else _NEVER
        change = sign * xxh3_64_intdigest(b"%d %d %d" % (record.clock, record.origin.generation, record.sequence))
        if total := self._by_period.pop(period, 0) + change:
            self._by_period[period] = total
        if period >= self._horizon:
            self._from_horizon += change

    def count_member(self, origin: Origin, sign: int) -> None:
        """Add a member (`sign` 1), or subtract it (-1)."""
        self._members += sign * xxh3_64_intdigest(f"{origin.generation} {origin.node_id}".encode())

    def summarize(self, unix_time: float) -> LeaseChecksum:
        """Return the checksum for a heartbeat. Its horizon is at least a whole period away."""
        return self._sum_from(max(_to_period(unix_time) + 2, 0))

    def find_difference(self, theirs: LeaseChecksum, unix_time: float) -> int:
        """Return by how much a peer's checksum differs; 0 if it is equal, or cannot be compared.

        The difference stays the same while both nodes apply the same writes.
        """
        if theirs.horizon <= _to_period(unix_time):
            return 0
        ours = self._sum_from(theirs.horizon)
        return (ours.leases - theirs.leases) % _MODULUS if ours.members == theirs.members else 0

    def _sum_from(self, horizon: int) -> LeaseChecksum:
        if horizon != self._horizon:
            sums, (low, high) = self._by_period, sorted((horizon, self._horizon))
            between = range(low, high) if high - low < len(sums) else (one for one in sums if low <= one < high)
            moved = sum(sums.get(period, 0) for period in between)
            self._from_horizon += moved if horizon < self._horizon else -moved
            self._horizon = horizon
        return LeaseChecksum(horizon, self._from_horizon % _MODULUS, self._members % _MODULUS)


def _to_period(unix_time: float) -> int:
    return int(unix_time * 1000) // PERIOD_MILLISECONDS
