"""What a node measures about itself: how late its event loop is, and how its clock differs from those of others."""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections import deque
from collections.abc import Callable, Mapping

from gossip_grpc.logs import get_logger
from gossip_grpc.peers.driver import Driver, ping

INTERVAL = 2.0
"""Seconds between two samples of lateness, on average."""

LATE_SECONDS = 0.1
"""A sample that comes so much later than due is late."""

RECENT, SLOW_FROM, SLOW_UNTIL = 15, 5, 1
"""Of so many samples, so many late ones make a node slow, and so few end that. A single pause does not count."""

CLOCK_SECONDS = 1.0
"""Clocks that are kept by NTP differ by a fraction of that."""

PING_INTERVAL, RARE_PING_INTERVAL = 60.0, 600.0
"""Seconds between two pings of each monitored member. Each opens a connection. So they are rare while all clocks agree
and no metric wants the round trips."""


class Vitals:
    """Those of one node. The log says when they turn bad, and when they are good again.

    Args:
        driver: drives the node's engine.

    Attributes:
        slow_by: seconds that the node is late on average, if it is slow; otherwise 0.
        clocks: how many seconds the clock of each monitored member is ahead of this node's, at least.
        on_lateness: told the seconds of each sample.
        on_round_trip: told the seconds of each ping.
    """

    def __init__(self, driver: Driver) -> None:
        self.slow_by = 0.0
        self.clocks: Mapping[str, float] = {}
        self.on_lateness: list[Callable[[float], None]] = []
        self.on_round_trip: list[Callable[[float], None]] = []
        self._driver = driver
        self._lateness: deque[float] = deque(maxlen=RECENT)
        self._log = get_logger(node_id=driver.background.node_id)

    async def watch(self) -> None:
        """Measure for ever."""
        now = self._driver.now
        pinged, offset = now(), time.time() - now()
        while True:
            # A fixed pause would fall into step with a limit that halts the process in a rhythm, and never be late.
            pause = INTERVAL * random.uniform(0.5, 1.5)  # noqa: S311  it is no secret
            due = now() + pause
            await asyncio.sleep(pause)
            self.note_lateness(max(now() - due, 0.0))
            was_set = abs(time.time() - now() - offset) > CLOCK_SECONDS
            is_calm = self.clocks and not self.wrong_clocks() and not self.on_round_trip
            if was_set or now() - pinged >= (RARE_PING_INTERVAL if is_calm else PING_INTERVAL):
                pinged, offset = now(), time.time() - now()
                self.note_clocks(await self._ping())

    def note_lateness(self, seconds: float) -> None:
        """The event loop came so late to a sample."""
        self._lateness.append(seconds)
        late = sum(each > LATE_SECONDS for each in self._lateness)
        was_slow = self.slow_by > 0
        is_slow = late > SLOW_UNTIL if was_slow else late >= SLOW_FROM
        self.slow_by = sum(self._lateness) / len(self._lateness) if is_slow else 0.0
        if is_slow and not was_slow:
            self._log.warning("this node is slow: it has too little processor time", late=round(self.slow_by, 3))
        elif was_slow and not is_slow:
            self._log.info("this node is no longer slow")
        for tell in self.on_lateness:
            tell(seconds)

    def note_clocks(self, clocks: Mapping[str, float]) -> None:
        """The clocks of the members that have answered are so many seconds ahead."""
        before, self.clocks = self.wrong_clocks(), clocks
        wrong = self.wrong_clocks()
        for name in sorted(wrong.keys() - before.keys()):
            self._log.warning("a clock is wrong", member=name, seconds_ahead=round(wrong[name], 1))
        if before and clocks and not wrong:
            self._log.info("clocks agree again")

    def wrong_clocks(self) -> Mapping[str, float]:
        """Whose clock is wrong, and how many seconds it is ahead: this node's own if it differs from all others."""
        wrong = {name: ahead for name, ahead in self.clocks.items() if abs(ahead) > CLOCK_SECONDS}
        if len(wrong) == len(self.clocks) > 1:
            return {self._driver.background.node_id: -min(wrong.values(), key=abs)}
        return wrong

    async def _ping(self) -> Mapping[str, float]:
        engine = self._driver.engine
        members = engine.store.members()
        clocks = {}
        for record in [members[name] for name in engine.failure_detection.detector.watches]:
            if echo := await ping(self._driver, record):
                # Half of the round trip is in doubt: a slow answer must not look like a wrong clock.
                doubt = min(echo.seconds / 2, abs(echo.clock_ahead))
                clocks[record.origin.node_id] = echo.clock_ahead - math.copysign(doubt, echo.clock_ahead)
                for tell in self.on_round_trip:
                    tell(echo.seconds)
        return clocks
