"""Ranks other zones by their round-trip times, for lookups that return the nearest instances first."""

import math
import random
from collections.abc import Callable, Iterable
from functools import partial

from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.members.membership import MemberState
from gossip_grpc.gen.gossip.v1 import discovery_pb2
from gossip_grpc.node.peers.driver import Driver
from gossip_grpc.node.peers.pings import ping

ZONE_DISTANCE_RETENTION = 86_400.0
"""Seconds after which the expired distance of a zone is forgotten, if no lookup has needed it."""

ZONE_DISTANCE_TTL, PINGS_PER_ZONE = 300.0, 3
"""Seconds for which a zone's distance is cached, and the number of pings whose minimum determines it."""


class ZoneDistances:
    """The distance to other zones, measured as the round-trip time to one of their members.

    A distance is measured only when a lookup finds instances in several other zones. That lookup does not wait for it.
    """

    def __init__(self, driver: Driver, zone: str) -> None:
        self._driver = driver
        self._zone = zone
        self._steps: dict[str, int] = {}
        self._until: dict[str, float] = {}

    def __call__(self, zone: str) -> float:
        """Return a zone's distance: 0 for the local zone, plus one step per doubling of the round-trip time."""
        return 0 if zone == self._zone else self._steps.get(zone, math.inf)

    def seen_from(self, own_zone: str) -> Callable[[str], float]:
        """Return the distances for a caller in a zone. The node's own distances rank the other zones."""
        return (lambda zone: -1 if zone == own_zone else self(zone)) if own_zone else self

    def measure_missing(self, found: Iterable[discovery_pb2.Instance]) -> None:
        """Measure the unknown or expired distances of these instances' zones, in the background."""
        zones = {instance.zone for instance in found} - {self._zone}
        now = self._driver.now()
        if len(zones) < 2:
            return  # there is nothing to rank
        for unused in [
            zone for zone in self._until.keys() - zones if self._until[zone] + ZONE_DISTANCE_RETENTION <= now
        ]:
            del self._until[unused]
            self._steps.pop(unused, None)
        for zone in zones:
            if self._until.get(zone, 0.0) <= now:
                self._until[zone] = now + ZONE_DISTANCE_TTL
                measuring = partial(self._measure_zone, zone)
                self._driver.background.run("measuring distances to zones", measuring, ends=True, zone=zone)

    async def _measure_zone(self, zone: str) -> None:
        engine = self._driver.engine
        members = [
            record
            for name, record in engine.store.members().items()
            if member_of(record).zone == zone and engine.view.membership.status(name) is MemberState.ALIVE
        ]
        if members:
            one = random.choice(members)  # noqa: S311 - not security-sensitive
            trips = [echo.seconds for _ in range(PINGS_PER_ZONE) if (echo := await ping(self._driver, one)) is not None]
            if trips:
                self._steps[zone] = 1 + round(math.log2(1 + 1000 * min(trips)))
