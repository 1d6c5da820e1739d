"""A node's self-monitoring: event loop lag, and clock skew relative to its neighbours."""

import asyncio
import math
import random
import time
from collections.abc import Callable, Mapping

from gossip_grpc.core.model.records import Record
from gossip_grpc.node.peers.driver import Driver
from gossip_grpc.node.peers.pings import ping
from gossip_grpc.process.runtime.logs import get_logger

LAG_SAMPLE_INTERVAL = 2.0
"""Mean seconds between samples of event loop lag."""

SLOW_SAMPLES = 4
"""A node is reported as slow once its engine was overloaded at this many more samples than not, and until the reverse.

The engine's own verdict changes within seconds, which would fill the log.
"""

CLOCK_TOLERANCE = 1.0
"""Seconds of skew above which a clock counts as wrong. NTP keeps clocks within a fraction of this."""

PING_INTERVAL, RARE_PING_INTERVAL = 60.0, 600.0
"""Seconds between pings of each monitored member.

Each ping opens a connection, so the longer interval applies while all clocks agree and no metric needs round trips.
"""

RECHECK_INTERVAL = 3.0
"""Seconds between two pings while a clock is wrong or a member has not responded."""

BUSY_PING_INTERVAL = 30.0
"""Seconds for which a comparison is put off while the node is behind, unless its own clock was set."""

CLOCK_POLL_INTERVAL, STARTUP_POLL_INTERVAL, STARTUP_SECONDS = 1.0, 0.05, 2.0
"""Seconds between checks for a wall clock jump or changed neighbours.

A new node briefly checks more often, so that it accepts few writes with a wrong clock.
"""

MIN_COMPARED_CLOCKS = 3
"""Minimum members with which a node compares its clock, if the cluster has that many others."""


class Vitals:
    """Measures one node's event loop lag and clock skew, and logs when either turns bad or recovers.

    Args:
        driver: the driver of the node's engine.

    Attributes:
        slow_by: the lag in seconds while the node is slow; otherwise 0.
        clocks: for each neighbour, a lower bound on the seconds by which its clock is ahead (negative: behind).
        on_loop_lag: callbacks that receive each lag sample, in seconds.
        on_round_trip: callbacks that receive the round-trip time of each ping, in seconds.
    """

    def __init__(self, driver: Driver) -> None:
        self.slow_by = 0.0
        self.clocks: Mapping[str, float] = {}
        self.on_loop_lag: list[Callable[[float], None]] = []
        self.on_round_trip: list[Callable[[float], None]] = []
        self._driver = driver
        self._overloaded_samples = 0
        self._log = get_logger(node_id=driver.background.node_id)

    async def watch_loop_lag(self) -> None:
        """Sample the event loop's lag forever."""
        now = self._driver.now
        while True:
            # A fixed interval could lock onto the period of CPU throttling, and never observe any lag.
            pause = LAG_SAMPLE_INTERVAL * random.uniform(0.5, 1.5)  # noqa: S311  not used for secrets
            due = now() + pause
            await asyncio.sleep(pause)
            self.record_loop_lag(max(now() - due, 0.0))

    async def watch_clocks(self) -> None:
        """Compare the wall clock with the neighbours': after a jump, when they change, and periodically."""
        driver, now = self._driver, self._driver.now
        started = pinged = checked = now()
        compared: list[Record] = []
        while True:
            is_starting = now() - started < STARTUP_SECONDS
            await driver.sleep_about(STARTUP_POLL_INTERVAL if is_starting else CLOCK_POLL_INTERVAL)
            was_set = abs(time.time() - now() - driver.engine.store.wall_offset) > CLOCK_TOLERANCE
            neighbours = self._clock_peers()
            interval = PING_INTERVAL if self.on_round_trip else RARE_PING_INTERVAL
            if len(self.clocks) < len(neighbours) or self.wrong_clocks():
                interval = RECHECK_INTERVAL
            is_due = was_set or now() - pinged >= interval
            if (
                compared
                and not was_set
                and driver.engine.view.loop_lag.seconds
                and now() - checked < BUSY_PING_INTERVAL
            ):
                continue
            checked = now()
            if is_due or neighbours != compared:
                known = {} if is_due else self._known_clocks([one for one in neighbours if one in compared])
                pinged, offset, compared = pinged if known else now(), time.time() - now(), neighbours
                measured = await self._measure_clocks([one for one in neighbours if one.origin.node_id not in known])
                clocks = {**known, **measured}
                # Update both without an await in between, so that the node never trusts a wrong clock. If the clock
                # was set during the measurement, the next iteration measures again.
                if abs(time.time() - now() - offset) <= CLOCK_TOLERANCE:
                    self.note_clocks(clocks, was_set=was_set)
                    driver.step(lambda _: driver.set_wall_clock())

    def _known_clocks(self, members: list[Record]) -> dict[str, float]:
        names = {record.origin.node_id for record in members}
        return {name: ahead for name, ahead in self.clocks.items() if name in names}

    def record_loop_lag(self, seconds: float) -> None:
        """Pass on a lag sample, and log when the node becomes slow or recovers."""
        lag, was_slow = self._driver.engine.view.loop_lag, self.slow_by > 0
        count = self._overloaded_samples + (1 if lag.is_overloaded else -1)
        self._overloaded_samples = count = min(max(count, 0), SLOW_SAMPLES)
        is_slow = count > 0 if was_slow else count == SLOW_SAMPLES
        self.slow_by = (lag.seconds if lag.is_overloaded else self.slow_by) if is_slow else 0.0
        if is_slow and not was_slow:
            self._log.warning("this node is slow: it has too little CPU time", late=round(self.slow_by, 3))
        elif was_slow and not is_slow:
            self._log.info("this node is no longer slow")
        for callback in self.on_loop_lag:
            callback(seconds)

    def note_clocks(self, clocks: Mapping[str, float], *, was_set: bool = False) -> None:
        """Record the clock offsets of the members that have responded, and log newly wrong clocks."""
        before, self.clocks = self.wrong_clocks(), clocks
        self._driver.engine.on_clocks_compared(clocks.values(), self._own_skew(), was_set=was_set)
        wrong = self.wrong_clocks()
        for name in sorted(wrong.keys() - before.keys()):
            self._log.warning("a clock is wrong", member=name, seconds_ahead=round(wrong[name], 1))
        if before and clocks and not wrong:
            self._log.info("clocks agree again")

    def wrong_clocks(self) -> Mapping[str, float]:
        """Return the offset in seconds of each wrong clock. If this node differs from most others, only its own."""
        if abs(skew := self._own_skew()) > CLOCK_TOLERANCE:
            return {self._driver.background.node_id: skew}
        return {name: ahead for name, ahead in self.clocks.items() if abs(ahead) > CLOCK_TOLERANCE}

    def _own_skew(self) -> float:
        """Seconds by which this node is ahead of most neighbours (at least two); negative if it is behind."""
        leads = sorted(-ahead for ahead in self.clocks.values())
        majority = max(len(leads) // 2 + 1, 2)
        if len(leads) < majority:
            return 0.0
        return max(leads[-majority], 0.0) or min(leads[majority - 1], 0.0)

    def _clock_peers(self) -> list[Record]:
        """Return the records of the monitored members, plus this node's monitors if those are too few."""
        engine = self._driver.engine
        names = sorted(engine.view.failure_detection.detector.peers)
        if engine.ready and len(names) < MIN_COMPARED_CLOCKS:
            monitors = engine.view.membership.monitors.monitors_of(engine.store.origin.node_id)
            names = list(dict.fromkeys(names + monitors))[:MIN_COMPARED_CLOCKS]
        members = engine.store.members()
        return [members[name] for name in names if name in members]

    async def _measure_clocks(self, members: list[Record]) -> Mapping[str, float]:
        # unsupervised: awaited here
        echoes = await asyncio.gather(*(ping(self._driver, record) for record in members))
        clocks = {}
        for record, echo in zip(members, echoes, strict=True):
            if echo is not None:
                # The offset is uncertain by half the round trip, and a slow response must not look like a wrong clock.
                uncertainty = min(echo.seconds / 2, abs(echo.clock_ahead))
                clocks[record.origin.node_id] = echo.clock_ahead - math.copysign(uncertainty, echo.clock_ahead)
                for callback in self.on_round_trip:
                    callback(echo.seconds)
        return clocks
