"""The grace period in which service instances outlive their node, so that their clients can fail over without a gap.

All instances of a node share a short period. That period is longer for many instances, and restarts whenever one of
them is registered again. An instance on another machine has probably survived the node, and has a longer minimum.
Under overload, clients take longer to fail over, so every period ends later.
"""

from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass, field
from math import inf
from typing import TypeGuard

from gossip_grpc.core.model.limits import LOCK_PREFIX, RESERVED_PREFIX
from gossip_grpc.core.model.records import Origin, Record

FAILOVER_GRACE = 1.0
"""Seconds that an instance outlives its node. A client that knows several nodes fails over in a tenth of that."""

FAILOVER_GRACE_PER_INSTANCE, MAX_FAILOVER_GRACE = 0.01, 20.0
"""Extra seconds for each further instance of the node, and the cap on the total. A client moves all its instances."""

FENCE_PREFIX = f"{RESERVED_PREFIX}fence/"
"""Begins the key of a fence (node/discovery/fences.py). The ID of its writer and the key of its instance follow."""

MAINTENANCE_PREFIX = f"{RESERVED_PREFIX}maintenance/"
"""Begins the key of an order of maintenance (node/discovery/maintenance.py)."""


@dataclass(slots=True)
class _GracePeriod:
    deadline: float
    minimum_ends: dict[str, float]  # by the key of each instance
    registered: set[str] = field(default_factory=set)  # the keys of those that have been registered again


class FailoverGrace:
    """The grace periods of all lost nodes.

    Attributes:
        minimum_of: returns the minimum grace of an instance's record in seconds. The core cannot decode instances.
        measure_overload: returns the seconds that a call may currently take because of overload.
    """

    def __init__(self) -> None:
        self.minimum_of: Callable[[Record], float] = lambda _: 0.0
        self.measure_overload: Callable[[], float] = lambda: 0.0
        self._periods: dict[str, _GracePeriod] = {}  # by node ID

    def covers(self, record: Record) -> bool:
        """Whether a record is an instance within its grace period."""
        period = self._periods.get(record.origin.node_id)
        return period is not None and record.slot in period.minimum_ends

    def deadline(self) -> float:
        """Return the time at which `expire_periods` is next due."""
        return min(period.deadline for period in self._periods.values()) + self._delay() if self._periods else inf

    def _delay(self) -> float:
        return min(self.measure_overload(), MAX_FAILOVER_GRACE)

    def start_period(
        self, node_id: str, lost: Origin | None, instances: Iterable[Record], now: float, *, is_down: bool
    ) -> None:
        """Start the period for a node's visible instances, because its generation `lost` has ended."""
        previous = self._periods.pop(node_id, _GracePeriod(now, {})).minimum_ends
        ends = {
            # A node in a crash loop must not keep the instances of its earlier generations alive.
            record.slot: now + self.minimum_of(record) if record.origin == lost else previous.get(record.slot, now)
            for record in instances
        }
        if ends or is_down:  # for `on_late_arrival`
            self._periods[node_id] = _GracePeriod(now + _shared_period(max(len(ends), 1)), ends)

    def on_late_arrival(self, instance: Record, now: float) -> None:
        """Include an instance whose record has arrived during the period of its node."""
        if (period := self._periods.get(instance.origin.node_id)) is not None:
            period.minimum_ends.setdefault(instance.slot, now + self.minimum_of(instance))
            period.deadline = min(period.deadline, now + _shared_period(len(period.minimum_ends)))

    def on_registered(self, instance: Record, now: float) -> None:
        """Restart the periods in which an instance is, because a live node has written it."""
        for node_id, period in self._periods.items():
            if (key := key_at_node(instance.slot, node_id)) in period.minimum_ends and key not in period.registered:
                period.registered.add(key)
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


def is_instance(slot: Hashable) -> TypeGuard[str]:
    """Whether a slot holds a service instance."""
    return isinstance(slot, str) and slot.startswith(RESERVED_PREFIX) and not slot.startswith(LOCK_PREFIX)


def key_at_node(key: str, node_id: str) -> str:
    """Return the key of the same instance at another node. The last segment of an instance's key is its node ID."""
    return f"{key.rpartition('/')[0]}/{node_id}"


def key_of_fence(key: str, writer: str) -> str:
    """Return the key of a node's fence for the instance record with this key."""
    return f"{FENCE_PREFIX}{writer}{key}"


def find_fenced_key(slot: str) -> str:
    """Return the key of the record for which a slot holds a fence; empty if it holds none."""
    return slot[slot.find(RESERVED_PREFIX, 1) :] if slot.startswith(FENCE_PREFIX) else ""


def _shared_period(instances: int) -> float:
    return min(FAILOVER_GRACE + (instances - 1) * FAILOVER_GRACE_PER_INSTANCE, MAX_FAILOVER_GRACE)
