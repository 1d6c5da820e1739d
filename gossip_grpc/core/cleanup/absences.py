"""Tells which writes have reached every member, although some members are unreachable now.

A member that is unreachable or stopped may be running beyond a partition, and reset a share that is being folded.
So it delays the folds that it has not received, until it is back or reaped. It must not delay earlier ones, or a
cluster in which some member is always dead would never free a share.
"""

from gossip_grpc.core.crdt.members import accusation_of
from gossip_grpc.core.members.membership import Membership
from gossip_grpc.core.model.lamport import TICKS_PER_SECOND
from gossip_grpc.core.replica.store import Store

MAX_CLOCKS = 32
"""The most past readings of the clock that are kept. The older ones are thinned out."""


class Absences:
    """Tracks since when members may have missed writes.

    Args:
        period: seconds within which a write reaches every reachable member.
    """

    def __init__(self, store: Store, membership: Membership, *, period: float, reap_after: float) -> None:
        self._store = store
        self._membership = membership
        self._period = period
        self._max_delay = reap_after + 3 * period  # a member that keeps crashing is neither back nor reaped
        self._absences: dict[str, tuple[float, float]] = {}  # when each member was first and last unreachable
        self._clocks = [(store.now, 0)]  # times, each with the Lamport clock of that time

    def update(self, now: float) -> None:
        """Record the members that are unreachable now, and drop those that have caught up or were reaped."""
        store, membership = self._store, self._membership
        for name in membership.away_members():
            first = self._absences[name][0] if name in self._absences else self._first_missed_at(name, now)
            self._absences[name] = first, now
        for name, (_, last) in list(self._absences.items()):
            if now - last > self._period or name not in store.members():
                del self._absences[name]
        if now >= self._clocks[-1][0] + self._period:
            self._clocks.append((now, store.clock.time))
            if len(self._clocks) > MAX_CLOCKS:  # sparser ones give an earlier horizon, which is safe
                del self._clocks[1 : MAX_CLOCKS // 2 : 2]
            if self._clocks[1][0] < now - self._max_delay:
                del self._clocks[0]

    def horizon(self, now: float) -> float:
        """Return the Lamport clock up to which the absent members have received all writes; infinite without any."""
        if not self._absences:
            return float("inf")
        time = max(min(first for first, _ in self._absences.values()) - self._period, now - self._max_delay)
        # Wall time also dates the writes from before this node started.
        wall_clock = (time + self._store.wall_offset) * TICKS_PER_SECOND if self._store.clock.uses_wall_time else 0
        return max([wall_clock, *(clock for at, clock in self._clocks if at <= time)])

    def _first_missed_at(self, name: str, now: float) -> float:
        info = self._membership.member_info(name)
        gone_at = now if info is None or info.gone_at is None else info.gone_at  # a cut-off member has no accusation
        accusations = map(accusation_of, self._membership.accusations(name).values())
        return min([gone_at, *(accusation.at - self._store.wall_offset for accusation in accusations)])
