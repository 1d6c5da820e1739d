"""Decides how many gossip rounds a node can afford. scheduler.py selects their peers, and runs them.

In a large cluster a round usually needs a new connection, and each digest lists every member, so a round costs as much
as dozens of broadcast messages. Rounds that a client or a leave waits for are not paced.

Each heartbeat carries its sender's digest hash. While all neighbours' hashes match, a node skips most rounds: the rings
connect all members, so the cluster has converged if all neighbours have. A differing heartbeat starts a round, except
that a large cluster ignores a lone mismatch, which is usually a broadcast in flight.
"""

from math import inf

from gossip_grpc.core.members.rings import ring_position
from gossip_grpc.core.model.loop_lag import LoopLagDetector

QUIET_ROUND_PERIOD, IDLE_ROUND_PERIOD = 10, 60
"""While heartbeats show no digest difference, only every 10th round runs, and after 60 intervals every 60th."""

SMALL_CLUSTER_PEERS = 10
"""With more peers than this, rounds seldom reuse a connection, so a quiet node goes straight to the idle period."""

MAX_ROUNDS_IN_FLIGHT = 4
"""Rounds in progress at which no further one starts. Reachable and unreachable peers are counted separately."""

BACKOFF_PER_PEER, MAX_ROUND_BACKOFF = 2.0, 30.0
"""A node that is behind waits twice its lag for each peer between two rounds, up to 30 seconds."""

SLOW_RESPONSE_THRESHOLD = 1.25
"""Seconds from which the first response of a round counts as slow."""

MAX_SLOW_PEER_BACKOFF = 5.0
"""After two slow responses in a row, rounds pause for as long as the faster one took, up to this many seconds."""

INITIAL_SEED_BATCH = 4
"""Seeds that a joining node calls in its first interval. The number doubles in each interval, unless it is behind."""

_NEVER_CALLED = -inf
"""The time of the last call to an untried seed, which therefore sorts first."""


class RoundBackoff:
    """Limits one kind of round while this node is behind, or its peers are slow."""

    def __init__(self, lag: LoopLagDetector) -> None:
        self._lag = lag
        self._waiting_since = self._paused_until = -inf
        self._last_latency = 0.0

    def try_start(self, now: float, *, in_flight: int, peers: int) -> bool:
        """Return whether a round may start, and if so begin the wait for the next one."""
        backoff = min(BACKOFF_PER_PEER * peers * self._lag.seconds, MAX_ROUND_BACKOFF)
        if in_flight >= MAX_ROUNDS_IN_FLIGHT or now < max(self._waiting_since + backoff, self._paused_until):
            return False
        self.restart_wait(now)
        return True

    def restart_wait(self, now: float) -> None:
        """Count the backoff from now, because a round has started or was not needed."""
        self._waiting_since = now

    def record_latency(self, seconds: float, now: float) -> None:
        """Record a response time. One slow peer is no evidence about the others."""
        shared, self._last_latency = min(seconds, self._last_latency), seconds
        self._paused_until = now + min(shared, MAX_SLOW_PEER_BACKOFF) if shared > SLOW_RESPONSE_THRESHOLD else -inf


class SeedRotation:
    """Spreads a joining node's calls to its seeds over time, since one ready seed is enough.

    Attributes:
        has_untried: whether the last selection has left out a seed that was never called.
    """

    def __init__(self, lag: LoopLagDetector) -> None:
        self.has_untried = False
        self._lag = lag
        self._batch = INITIAL_SEED_BATCH
        self._called_at: dict[str, float] = {}

    def select_seeds(self, seeds: list[str], now: float, *, busy: set[str]) -> list[str]:
        """Select the seeds that have waited longest, apart from the `busy` addresses, which have a round already."""
        called_at = self._called_at = {seed: self._called_at.get(seed, _NEVER_CALLED) for seed in seeds}
        waiting = sorted((seed for seed in seeds if seed not in busy), key=called_at.__getitem__)
        count = max(INITIAL_SEED_BATCH - len(busy), 1) if self._lag.seconds else self._batch
        self._batch = max(2 * min(count, len(seeds)), INITIAL_SEED_BATCH)
        called_at.update(dict.fromkeys(waiting[:count], now))
        self.has_untried = any(called_at[seed] == _NEVER_CALLED for seed in waiting)
        return waiting[:count]


class QuietPeriod:
    """Counts for how long a node has agreed with its neighbours, which lets it skip rounds."""

    def __init__(self, node_id: str) -> None:
        self._phase = ring_position(node_id)
        self._intervals = 0
        self._matching_heartbeats = 0  # consecutive
        self._is_round_due = False

    def record_heartbeat(self, *, matches: bool, monitored: int, peers: int) -> bool:
        """Record whether a heartbeat had the local digest hash, and return whether that counts as agreement.

        In a large cluster, a lone mismatch is nearly always a broadcast in flight. A lost write causes a second one.
        That one makes a single round due, rather than one in each interval until the same member's next heartbeat.
        """
        is_large, is_lone = peers > SMALL_CLUSTER_PEERS, self._matching_heartbeats >= monitored
        self._matching_heartbeats = self._matching_heartbeats + 1 if matches else 0
        if is_large and not matches and not is_lone:
            self._is_round_due = True
        return matches or is_large

    def record_round(self) -> None:
        """Record that a timed round has started."""
        self._is_round_due = False

    def skip_round(self, *, is_converged: bool, peers: int) -> bool:
        """Count an interval, and return whether it needs no round."""
        self._intervals = self._intervals + 1 if is_converged else 0
        if not is_converged or self._is_round_due:
            return False
        if peers > SMALL_CLUSTER_PEERS:  # all nodes become quiet together, so each takes another interval
            return (self._intervals + self._phase) % IDLE_ROUND_PERIOD != 0
        return self._intervals % (QUIET_ROUND_PERIOD if self._intervals < IDLE_ROUND_PERIOD else IDLE_ROUND_PERIOD) != 0
