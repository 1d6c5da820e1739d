"""The phi accrual failure detector (Hayashibara et al., "The phi Accrual Failure Detector", SRDS 2004).

Instead of using a fixed timeout, the detector computes a suspicion level, phi, from the time t since a member's last
heartbeat. It models the intervals between heartbeats as a normal distribution, with the mean and standard deviation of
a sliding window:

    phi(t) = -log10(P(the next heartbeat arrives later than t)) = -log10(Q((t - mean - pause) / deviation))

Q is the tail of the standard normal distribution, Q(z) = erfc(z / sqrt 2) / 2. If the model holds, a suspicion at phi 1
is wrong one time in 10, and at phi 8 one time in 10^8. The model does not hold for rare pauses (garbage collection, an
overloaded host), which a window of 200 samples cannot learn, so `acceptable_pause` is added to the mean, as in Akka.
The deviation has a minimum, because on a quiet network it would be so small that any delay looked like a failure.

Only direct evidence counts: a member's own heartbeats and its responses to probes, never gossip about it. Crossing the
threshold is not a verdict. A member is *overdue* `acceptable_pause` before its phi would cross the threshold, and
liveness/probing.py probes it during that time.
"""

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum
from math import erfc, inf, log, log1p, sqrt

from gossip_grpc.core.members.rings import RING_COUNT
from gossip_grpc.core.model.records import Origin

__all__ = [
    "BURST_GAP_RATIO",
    "INITIAL_DEVIATION_RATIO",
    "MAX_EXCUSED_SILENCE",
    "MAX_PHI",
    "SAMPLING_WINDOW_SIZE",
    "DetectorSettings",
    "MonitoredPeer",
    "Phase",
    "PhiAccrualDetector",
    "SamplingWindow",
    "phi",
]

BURST_GAP_RATIO = 0.25
"""Heartbeats closer together than this fraction of the interval are a burst.

They prove liveness, but are not sampled. Nor is a heartbeat that is as early because the monitors have changed turns.
"""

INITIAL_DEVIATION_RATIO = 0.1
"""The initial standard deviation of the intervals, as a fraction of the heartbeat interval."""

MAX_EXCUSED_SILENCE = 60.0
"""Maximum seconds of a member's silence that repeated local pauses can excuse."""

MAX_PHI = 300.0
"""Phi is clamped to this value, because a smaller tail probability underflows a double."""

RECONNECT_TIME = 2.0
"""Seconds until calls succeed again after an outage. TCP and gRPC each retry a connection about once a second."""

SAMPLING_WINDOW_SIZE = 200
"""Number of intervals in the sampling window."""

_OUTLIER_RATIO = 4.0
"""An interval of this many times the mean can cost the running sums precision, so they are recomputed."""

_LOG_10 = log(10.0)
_SQRT_2 = sqrt(2.0)


def phi(elapsed: float, mean: float, deviation: float) -> float:
    """The suspicion level after `elapsed` seconds without a heartbeat: 0 to `MAX_PHI`, monotonic in `elapsed`.

    Args:
        elapsed: seconds since the last heartbeat.
        mean: expected seconds between heartbeats, including any acceptable pause.
        deviation: standard deviation in seconds, above 0.
    """
    x = (elapsed - mean) / (deviation * _SQRT_2)
    if x < 0:
        # Q is close to 1 here. Use its complement, because 1 - tiny would round to 1.
        return -log1p(-0.5 * erfc(-x)) / _LOG_10
    tail = 0.5 * erfc(x)
    return min(-log(tail) / _LOG_10, MAX_PHI) if tail > 0.0 else MAX_PHI


class SamplingWindow:
    """A sliding window of heartbeat intervals, with their mean and standard deviation.

    Args:
        expected: the configured seconds between heartbeats. The window is seeded with `expected` plus and minus
            `deviation`, so that the first few samples do not dominate.
        deviation: the initial standard deviation in seconds.

    Attributes:
        mean: the mean interval in seconds.
    """

    __slots__ = ("_squares", "_window", "expected", "mean")

    def __init__(self, expected: float, deviation: float) -> None:
        self._window = deque([expected - deviation, expected + deviation])
        self.mean = self.expected = expected
        self._squares = 2 * deviation**2  # the sum of squared distances from the mean

    def add(self, interval: float) -> None:
        """Add the interval between the last two heartbeats.

        Uses Welford's method (Technometrics 4(3), 1962), which avoids the cancellation of a plain sum of squares.
        Removing the oldest sample adds rounding errors, so the sums are recomputed after outliers.
        """
        window = self._window
        window.append(interval)
        if len(window) <= SAMPLING_WINDOW_SIZE:
            distance = interval - self.mean
            self.mean += distance / len(window)
            self._squares += distance * (interval - self.mean)
            return
        oldest = window.popleft()
        before = self.mean
        self.mean += (interval - oldest) / SAMPLING_WINDOW_SIZE
        self._squares += (interval - oldest) * (interval - self.mean + oldest - before)
        if self._squares < 0.0 or interval > _OUTLIER_RATIO * self.mean or oldest > _OUTLIER_RATIO * self.mean:
            self.mean = sum(window) / SAMPLING_WINDOW_SIZE
            self._squares = sum((sample - self.mean) ** 2 for sample in window)

    def deviation(self, floor: float) -> float:
        """The standard deviation of the window, at least `floor` seconds."""
        return max(sqrt(max(self._squares, 0.0) / len(self._window)), floor)


@dataclass(frozen=True, slots=True)
class DetectorSettings:
    """Failure detection settings, with times in seconds. `Config` documents each."""

    heartbeat_interval: float = 1.0
    phi_threshold: float = 8.0
    acceptable_pause: float = 4.0
    min_deviation: float = 0.05
    indirect_probes: int = 3
    reap_after: float = 86_400.0
    acceptable_outage: float = 0.0

    @property
    def probe_timeout(self) -> float:
        """Seconds within which a healthy member responds to a probe."""
        return 0.075 * self.acceptable_pause

    @property
    def relay_timeout(self) -> float:
        """Seconds that a helper waits for the target of an indirect probe, unless nodes were slow recently."""
        return 4 * self.probe_timeout

    @property
    def host_timeout(self) -> float:
        """Seconds after which a host that ignores connection attempts is down. It outlasts an outage of 1.5 s."""
        return max(0.425 * self.acceptable_pause, 1.7)

    @property
    def outage_timeout(self) -> float:
        """Minimum seconds for which a member is probed before it is accused."""
        return self.acceptable_outage + RECONNECT_TIME if self.acceptable_outage else 0.0

    @property
    def suspicion_timeout(self) -> float:
        """Seconds that a suspect has to refute before it can be declared dead.

        Two accusers that are not accused themselves make it dead immediately; see the table in status.py.
        """
        return 0.75 * self.acceptable_pause

    @property
    def isolation_timeout(self) -> float:
        """Seconds without any message after which a node considers itself isolated, however slow nodes are.

        Each member sends its heartbeats to its monitors in turn, so one monitor receives one per `RING_COUNT`
        intervals.
        """
        return RING_COUNT * self.heartbeat_interval + self.acceptable_pause

    @property
    def detection_time(self) -> float:
        """Seconds within which a stalled member is suspected, even if only one of its monitors is running."""
        return self.isolation_timeout + self.probe_timeout + self.relay_timeout + self.outage_timeout

    @property
    def silence_probe_delay(self) -> float:
        """Seconds without any message after which a node probes its monitors (core/liveness/silence.py)."""
        return max(self.acceptable_pause / 2, 2 * self.heartbeat_interval)

    @property
    def silence_probe_timeout(self) -> float:
        """Further seconds without any message after which that node is isolated, unless nodes were slow recently."""
        return max(0.2 * self.acceptable_pause, 0.8)

    @property
    def interruption_timeout(self) -> float:
        """Seconds without any message after which a node's monitors may have accused it.

        That can happen before `isolation_timeout`, if the silence began just before a heartbeat was due. The result is
        always longer than the normal gap between two heartbeats.
        """
        return max(self.acceptable_pause, (RING_COUNT + 1) * self.heartbeat_interval)


class Phase(Enum):
    """How far the check of a monitored member has progressed."""

    LISTENING = "listening"
    PINGING = "pinging it"
    ASKING = "asking others"
    ACCUSING = "accusing it"


class MonitoredPeer:
    """The detector's state for one monitored member.

    Attributes:
        origin: the monitored generation.
        last_alive: when the member last proved to be alive, moved forward by the length of local pauses.
        silent_since: the time from which phi counts: the last proof, the last local pause, or the start of monitoring.
        last_heartbeat_at: when the last heartbeat arrived. None if the current interval is not a valid sample.
        heartbeat_count: number of heartbeats received.
        last_heartbeat_id: incarnation and number of the last heartbeat.
        agrees: whether the last heartbeat matched the local digest hash when it arrived.
        phase: how far the check of the member has progressed.
        is_linked: False after the member's link has ended, until its next heartbeat.
        joined_inquiry_at: when this node last probed the member because another node missed it.
    """

    __slots__ = (
        "agrees",
        "heartbeat_count",
        "intervals",
        "is_linked",
        "joined_inquiry_at",
        "last_alive",
        "last_heartbeat_at",
        "last_heartbeat_id",
        "origin",
        "phase",
        "silent_since",
    )

    def __init__(self, origin: Origin, intervals: SamplingWindow, now: float) -> None:
        self.origin = origin
        self.intervals = intervals
        self.last_alive = self.silent_since = now
        self.last_heartbeat_at: float | None = None
        self.heartbeat_count = 0
        self.last_heartbeat_id = (0, 0)
        self.agrees = False
        self.phase = Phase.LISTENING
        self.is_linked = True
        self.joined_inquiry_at = -inf


class PhiAccrualDetector:
    """Computes phi for the members that this node monitors, and reports those that are overdue."""

    def __init__(self, settings: DetectorSettings) -> None:
        self.settings = settings
        self.peers: dict[str, MonitoredPeer] = {}
        self._margin = _deviations_at_threshold(settings.phi_threshold)
        self._deadline: float | None = None  # cached, because it is read after every input and rarely changes
        self._probe_times: dict[str, float] = {}  # so that a heartbeat at a hub recomputes one time, and not hundreds

    def set_monitored(self, monitored: Mapping[str, tuple[Origin, int]], now: float) -> None:
        """Monitor exactly these members.

        Each value is the member's origin and its number of monitors. Heartbeats rotate among the monitors, so that
        number scales the expected interval.
        """
        self._deadline = None
        for name in [name for name in self.peers if name not in monitored]:
            del self.peers[name]
        interval = self.settings.heartbeat_interval
        for name, (origin, monitors) in monitored.items():
            peer = self.peers.get(name)
            intervals = SamplingWindow(monitors * interval, INITIAL_DEVIATION_RATIO * interval)
            if peer is None or peer.origin != origin:
                self.peers[name] = MonitoredPeer(origin, intervals, now)
            elif peer.intervals.expected != intervals.expected:
                peer.intervals = intervals

    def report_alive(self, origin: Origin, now: float, heartbeat: tuple[int, int] | None = None) -> bool:
        """Record that a member is alive. Returns whether this node must withdraw its accusation.

        Args:
            origin: the member.
            now: the arrival time.
            heartbeat: the incarnation and number, if the evidence is a heartbeat. A duplicate or older heartbeat is
                ignored, because it may be a replay.
        """
        peer = self.peers.get(origin.node_id)
        if peer is None or peer.origin != origin or (heartbeat is not None and heartbeat <= peer.last_heartbeat_id):
            return False
        phase, peer.phase = peer.phase, Phase.LISTENING
        peer.last_alive = peer.silent_since = now
        peer.is_linked |= heartbeat is not None  # heartbeats arrive on links
        if phase is not Phase.LISTENING:
            peer.last_heartbeat_at = None  # an interval with probes in it was an outage, not a sample
        if heartbeat is not None:
            peer.last_heartbeat_id = heartbeat
            if peer.last_heartbeat_at is not None:
                gap = now - peer.last_heartbeat_at
                if gap >= peer.intervals.expected - (1 - BURST_GAP_RATIO) * self.settings.heartbeat_interval:
                    peer.intervals.add(gap)
            peer.last_heartbeat_at = now
            peer.heartbeat_count += 1
        if self._deadline is not None:
            self._probe_times[origin.node_id] = self._probe_time(peer)
            self._deadline = min(self._probe_times.values())
        return phase is Phase.ACCUSING

    def on_link_lost(self, origin: Origin) -> bool:
        """A member's link has broken. Returns whether to probe it now."""
        peer = self.peers.get(origin.node_id)
        if peer is None or peer.origin != origin:
            return False
        peer.last_heartbeat_at = None  # stop vouching for the member in indirect probes
        peer.is_linked = False
        return peer.phase is not Phase.ACCUSING

    def on_link_closed(self, name: str) -> None:
        """A member's link was closed gracefully, so it no longer shows that the process is running."""
        if name in self.peers:
            self.peers[name].is_linked = False

    def set_phase(self, name: str, phase: Phase) -> None:
        """Record the progress of a member's probes, if this node monitors it."""
        if name in self.peers:
            self._deadline = None
            self.peers[name].phase = phase

    def has_open_link(self, name: str) -> bool:
        """Whether a member has sent heartbeats on a link that is still open, so that its process has not exited."""
        peer = self.peers.get(name)
        return peer is not None and peer.is_linked and peer.heartbeat_count > 0

    def heartbeat_due(self, name: str) -> float:
        """When a member's next heartbeat is overdue. In the past if none is expected."""
        if not self.has_open_link(name):
            return float("-inf")
        return self.peers[name].last_alive + self._longest_interval(self.peers[name])

    def has_recent_heartbeat(self, peer: MonitoredPeer, now: float) -> bool:
        """Whether a member's next heartbeat is at most one heartbeat interval overdue."""
        max_age = peer.intervals.mean + self.settings.heartbeat_interval
        return peer.last_heartbeat_at is not None and now - peer.last_heartbeat_at <= max_age

    def phi(self, name: str, now: float) -> float:
        """The suspicion level of a monitored member."""
        peer = self.peers[name]
        pause, floor = self.settings.acceptable_pause, self.settings.min_deviation
        return phi(now - peer.silent_since, peer.intervals.mean + pause, peer.intervals.deviation(floor))

    def deadline(self) -> float:
        """The earliest time at which a member that is not being probed yet is overdue."""
        if self._deadline is None:
            self._probe_times = {name: self._probe_time(peer) for name, peer in self.peers.items()}
            self._deadline = min(self._probe_times.values(), default=inf)
        return self._deadline

    def take_overdue(self, now: float, excused: float = 0.0) -> list[str]:
        """Return the members that have become overdue, and move them to `PINGING`.

        A member that was heard within the last `excused` seconds gets another heartbeat interval instead.
        """
        if now < self.deadline():
            return []
        self._deadline = None
        for peer in self.peers.values():
            if self._probe_time(peer) <= now < peer.last_alive + excused:
                peer.silent_since, peer.last_heartbeat_at = now, None
        names = [name for name, peer in self.peers.items() if self._probe_time(peer) <= now]
        for name in names:
            self.peers[name].phase = Phase.PINGING
        return names

    def discount_local_pause(self, now: float, late: float) -> None:
        """Restart the measurements after this process was overloaded or paused for `late` seconds.

        Skips members that have been silent for more than `MAX_EXCUSED_SILENCE`, not counting local pauses.
        """
        self._deadline = None
        for peer in self.peers.values():
            peer.last_alive += late
            if now - peer.last_alive > MAX_EXCUSED_SILENCE:
                continue
            peer.silent_since = now
            peer.last_heartbeat_at = None

    def _probe_time(self, peer: MonitoredPeer) -> float:
        return peer.silent_since + self._longest_interval(peer) if peer.phase is Phase.LISTENING else float("inf")

    def _longest_interval(self, peer: MonitoredPeer) -> float:
        deviation = peer.intervals.deviation(self.settings.min_deviation)
        return peer.intervals.mean + self._margin * deviation


def _deviations_at_threshold(threshold: float) -> float:
    """The number of standard deviations above the mean at which phi reaches a threshold, found by bisection."""
    low, high = -40.0, 40.0
    for _ in range(100):
        middle = (low + high) / 2
        if phi(middle, 0.0, 1.0) < threshold:
            low = middle
        else:
            high = middle
    return high
