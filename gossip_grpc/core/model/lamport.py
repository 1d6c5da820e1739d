"""The Lamport clock that orders writes, in its hybrid form, which also follows wall time.

Each node keeps one integer, and follows two rules:

1. For a local write, increment the clock and stamp the write with the result (`tick`).
2. When merging a remote write, raise the clock to at least that write's stamp (`witness`).

A write therefore has a higher clock than every write that its node had seen, and replaces them in a last-writer-wins
register (lww_register.py). Concurrent writes can have equal clocks; the node ID breaks the tie, so that all nodes agree
on one total order.

With these rules alone, the busier node wins a conflict. A *hybrid logical clock* changes rule 1 to
`max(clock + 1, wall time)`, in Unix microseconds, so that the later write wins as far as the wall clocks are right. The
clock still never goes back, so a wrong wall clock cannot break causality. core/node/write_order.py decides when a node
uses wall time.

Two nodes easily reach the same hybrid clock, above all while both count on from a clock that is ahead. Clients tell the
writes of a key apart by a number that comes from the clock. So a plain write of a key skips to the next tick of its
node's *lane*, which is even, and a conditional write to an odd one.

Sources: Lamport, "Time, Clocks, and the Ordering of Events in a Distributed System", CACM 21(7), 1978; Kulkarni,
Demirbas, Madappa, Avva and Leone, "Logical Physical Clocks", OPODIS 2014.

Because of rule 2, one absurdly high clock (*clock poison*) would spread to all nodes and could exhaust the range. So
clocks from peers must be below a ceiling that rises with time (`max_accepted_clock`), and client sessions can advance a
clock beyond wall time only by a fixed total (`MAX_SESSION_ADVANCE`).
"""

from gossip_grpc.common.session_tokens import WALL_TIME_CLOCKS
from gossip_grpc.errors import LocalError, Reason, RemoteError

TICKS_PER_SECOND = 1_000_000
"""A hybrid clock counts Unix microseconds, which stay below 2^53, and so exact in JSON, until the year 2255."""

MAX_CLOCK = 2**62
"""The highest valid clock."""

MAX_TICKS_PER_SECOND = 2**28
"""The rate at which the ceiling on accepted clocks rises. No cluster writes this fast.

With a rising ceiling, a clock that was set far ahead does no permanent harm: all nodes adopt it and continue from
there. A fixed ceiling would block all writes once it was reached. A limit on the size of a jump would lock out the
nodes that had already adopted the high clock.
"""

MAX_SESSION_ADVANCE = 2**24
"""The total by which sessions may advance a node's clock beyond `SESSION_SKEW_ALLOWANCE` while it runs: about 17 s."""

SESSION_SKEW_ALLOWANCE = 10.0
"""Seconds by which a session's clock may always be ahead of wall time, since it comes from another node's clock."""

LANES, MAX_LANES = 8, 128
"""The fewest and the most lanes. The members of a larger cluster share them.

A write skips up to two ticks for each lane, which must not let the clock run ahead. So the most is less than one hop
between nodes takes, and a node uses the fewest while its writes follow each other closely.
"""


def max_accepted_clock(unix_time: float) -> int:
    """Return the ceiling on clocks at a Unix time. Honest clocks are far below it, so clock skew does not matter."""
    return min(MAX_CLOCK // 2 + int(MAX_TICKS_PER_SECOND * max(unix_time, 0.0)), MAX_CLOCK)


class LamportClock:
    """A node's logical clock: advanced by each local write, and raised to the clock of each merged record.

    Attributes:
        uses_wall_time: whether the clock is hybrid now. Otherwise it only counts.
        lane: the node's position among the members, and in `lanes` their number, rounded up to a power of two.
        wall_correction: seconds to add to the time that `tick` is given, which is derived from a coarser clock.
    """

    __slots__ = ("_idle_at", "_session_advance", "lane", "lanes", "time", "uses_wall_time", "wall_correction")

    def __init__(self, time: int = 0) -> None:
        self.time = time
        self.lane, self.lanes = 0, LANES
        self._idle_at = 0.0  # the Unix time from which the next write may use all lanes
        self.uses_wall_time = False
        self.wall_correction = 0.0
        self._session_advance = 0  # total advance caused by sessions

    def tick(self, unix_time: float = 0.0) -> int:
        """Advance the clock by one, or to `unix_time` if that is later. Returns the timestamp for a local write."""
        self.time += 1
        if self.uses_wall_time and unix_time:
            self.time = max(self.time, int((unix_time + self.wall_correction) * TICKS_PER_SECOND))
        return self.time

    def tick_in_lane(self, unix_time: float) -> int:
        """Like `tick`, for a plain write of keys."""
        time = self.tick(unix_time)
        if self.uses_wall_time:
            lanes = self.lanes if unix_time >= self._idle_at else LANES
            self.time = time = time + (2 * self.lane - time) % (2 * lanes)
            self._idle_at = unix_time + 4 * self.lanes / TICKS_PER_SECOND
        return time

    def tick_odd(self) -> int:
        """Advance the clock by one or two, for a conditional write."""
        self.time = (self.time + 1) | self.uses_wall_time
        return self.time

    def witness(self, time: int) -> None:
        """Raise the clock to that of a merged record, if it is behind."""
        if time > self.time:
            self.time = time

    def witness_session(self, time: int, unix_time: float = 0.0) -> None:
        """Raise the clock to that of a session whose writes this node already covers.

        A clock that is too far ahead, but may come from a wrong wall clock, is ignored. It belongs to none of the
        session's writes, and a rejection would block the client for as long as it keeps its session.

        Raises:
            LocalError: the session's clock is too far ahead, and is not a time. The clock is unchanged.
        """
        if time <= self.time:
            return
        # After an idle hour, one write that has not arrived here yet moves its node's clock by an hour.
        advance = max(time - max(self.time, int((unix_time + SESSION_SKEW_ALLOWANCE) * TICKS_PER_SECOND)), 0)
        if self._session_advance + advance > MAX_SESSION_ADVANCE:
            if time in WALL_TIME_CLOCKS:
                return
            raise LocalError(
                f"session.clock is {time}, too far ahead of the node's clock ({self.time}) for the writes in the "
                "session; pass tokens on unchanged, or start a new session",
                reason=Reason.CLOCK_POISON,
                field="session.clock",
            )
        self._session_advance += advance
        self.time = time

    @staticmethod
    def check_plausible(highest: int, unix_time: float) -> None:
        """Reject a message with an implausibly high clock. Call this before merging any part of the message.

        Args:
            highest: the highest clock in the message.
            unix_time: the current Unix time in seconds.

        Raises:
            RemoteError: no node can have reached that clock yet.
        """
        if highest > max_accepted_clock(unix_time):
            raise RemoteError(
                f"clock {highest} is impossibly far ahead; the whole message was rejected", reason=Reason.CLOCK_POISON
            )
