"""The grace period in which instances with a connection or a TTL outlive their node, so that clients can fail over.

All instances of a node share a short period. That period is longer for many instances, and restarts whenever one of
them is registered again. An instance on another machine has probably survived the node, and has a longer minimum.
Under overload, clients take longer to fail over, so every period ends later.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from math import inf

from gossip_grpc.core.model.records import Origin
from gossip_grpc.node.discovery.entries import Entry

FAILOVER_GRACE = 1.0
"""Seconds that an instance outlives its node. A client that knows several nodes fails over in a tenth of that."""

FAILOVER_GRACE_PER_INSTANCE, MAX_FAILOVER_GRACE = 0.01, 20.0
"""Extra seconds for each further instance of the node, and the cap on the total. A client moves all its instances."""


@dataclass(slots=True)
class _GracePeriod:
    deadline: float
    minimum_ends: dict[str, float]  # by the key of each instance
    registered: set[str] = field(default_factory=set)  # the keys of those that have been registered again


class FailoverGrace:
    """The grace periods of all lost nodes.

    Args:
        failover_grace: the minimum for an instance whose clients may outlive its node, in seconds.
        measure_overload: returns the seconds that a call may currently take because of overload.
    """

    def __init__(self, failover_grace: float, measure_overload: Callable[[], float]) -> None:
        self._failover_grace = failover_grace
        self._measure_overload = measure_overload
        self._periods: dict[str, _GracePeriod] = {}  # by node ID

    def minimum_of(self, entry: Entry) -> float:
        """Return the shortest grace of a record in seconds."""
        return self._failover_grace if entry.can_fail_over else 0.0

    def covers(self, entry: Entry) -> bool:
        """Whether a record is within its grace period."""
        period = self._periods.get(entry.node_id)
        return period is not None and entry.key in period.minimum_ends

    def deadline(self) -> float:
        """Return the time at which `expire_periods` is next due."""
        return min(period.deadline for period in self._periods.values()) + self._delay() if self._periods else inf

    def _delay(self) -> float:
        return min(self._measure_overload(), MAX_FAILOVER_GRACE)

    def start_period(
        self, node_id: str, lost: Origin | None, entries: Iterable[Entry], now: float, *, is_down: bool
    ) -> None:
        """Start the period for a node's visible instances, because its generation `lost` has ended."""
        previous = self._periods.pop(node_id, _GracePeriod(now, {})).minimum_ends
        ends = {
            # A node in a crash loop must not keep the instances of its earlier generations alive.
            one.key: now + self.minimum_of(one) if one.record.origin == lost else previous.get(one.key, now)
            for one in entries
        }
        if ends or is_down:  # for `on_late_arrival`
            self._periods[node_id] = _GracePeriod(now + _shared_period(max(len(ends), 1)), ends)

    def on_late_arrival(self, entry: Entry, now: float) -> None:
        """Include an instance whose record has arrived during the period of its node."""
        if (period := self._periods.get(entry.node_id)) is not None:
            period.minimum_ends.setdefault(entry.key, now + self.minimum_of(entry))
            period.deadline = min(period.deadline, now + _shared_period(len(period.minimum_ends)))

    def on_registered(self, earlier: Iterable[Entry], now: float) -> None:
        """Restart the periods of an instance's records, because a live node has written it."""
        for one in earlier:
            period = self._periods.get(one.node_id)
            if period is not None and one.key in period.minimum_ends and one.key not in period.registered:
                period.registered.add(one.key)
                remaining = len(period.minimum_ends) - len(period.registered)
                period.deadline = max(period.deadline, now + _shared_period(remaining))

    def expire_periods(self, now: float) -> list[str]:
        """End the grace of the instances that are due, and return the IDs of their nodes."""
        delay = self._delay() if self._periods else 0.0
        due = [node_id for node_id, period in self._periods.items() if period.deadline + delay <= now]
        for node_id in due:
            ends = {key: end for key, end in self._periods.pop(node_id).minimum_ends.items() if end > now}
            if ends:
                self._periods[node_id] = _GracePeriod(min(ends.values()), ends)
        return due


def _shared_period(instances: int) -> float:
    return min(FAILOVER_GRACE + (instances - 1) * FAILOVER_GRACE_PER_INSTANCE, MAX_FAILOVER_GRACE)
