"""The local health score (Lifeguard: Dadgar, Phillips and Currey, 2018), which extends the timeouts of probes.

A node that is short of CPU, or to which several peers respond slowly, is a poor judge of others.
"""

from gossip_grpc.core.model.loop_lag import LoopLagDetector
from gossip_grpc.core.replica.store import Store

TIMEOUT_MULTIPLIER = 4
"""Factor on observed delays to get a timeout."""

MAX_DELAY_SAMPLES, DELAY_SAMPLE_TTL = 8, 30.0
"""The latest delay is kept for up to 8 nodes, each for 30 seconds. The TTL also caps the score."""


class LocalHealth:
    """Combines the lag of this node's timers with the response times of its peers."""

    def __init__(self, store: Store, lag: LoopLagDetector) -> None:
        self.lag = lag
        self._store = store
        self._delays: dict[str, tuple[float, float]] = {}  # node id -> (expiry time, delay in seconds)

    def record_delay(self, node_id: str, seconds: float, now: float) -> None:
        """Record a peer's response time, or the length of a local pause."""
        self._delays.pop(node_id, None)
        self._delays[node_id] = now + DELAY_SAMPLE_TTL, seconds
        if len(self._delays) > MAX_DELAY_SAMPLES:
            del self._delays[next(iter(self._delays))]

    @property
    def score(self) -> float:
        """Seconds that any response may currently take; nearly 0 on a healthy node."""
        return max(self.peer_timeout, self.lag.call_delay)

    @property
    def peer_timeout(self) -> float:
        """The part of the score that comes from recent delays. One slow node is no evidence about the others."""
        delays = sorted([0.0, 0.0, *(seconds for until, seconds in self._delays.values() if until > self._store.now)])
        return min(TIMEOUT_MULTIPLIER * delays[-2], DELAY_SAMPLE_TTL)
