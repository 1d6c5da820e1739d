"""Detects quickly that this node is partitioned from all of its peers.

Each neighbour sends this node a heartbeat only every few seconds, so a short silence proves nothing. A node that has
heard nothing for `silence_probe_delay` probes its monitors, and is isolated if the silence outlasts the probes
too. Time during which this process was stalled is no evidence, and recently observed delays extend the wait.
"""

from gossip_grpc.core.liveness.failure_detection import LOCAL_PAUSE_THRESHOLD, FailureDetection
from gossip_grpc.core.liveness.sync_state import SyncTracker
from gossip_grpc.core.members.membership import Membership
from gossip_grpc.core.members.phi_accrual import DetectorSettings
from gossip_grpc.core.messages import Call, Outbox, ProbeRequest
from gossip_grpc.core.replica.store import Store

FIRST_PROBE_LEAD = 0.1
"""Seconds by which one monitor is probed before the others. Most silences are harmless, and one response ends them."""


class SilenceDetector:
    """Probes when all peers are silent, and tells the sync tracker if none responds."""

    def __init__(
        self,
        store: Store,
        membership: Membership,
        failure_detection: FailureDetection,
        sync: SyncTracker,
        outbox: Outbox,
        settings: DetectorSettings,
    ) -> None:
        self._members = store.members()
        self._membership = membership
        self._failure_detection = failure_detection
        self._sync = sync
        self._outbox = outbox
        self._settings = settings
        self._probed_at = self._probes_end = float("-inf")
        self._has_probed_all = False

    def deadline(self) -> float:
        """The time at which `tick` must be called next."""
        if self._sync.state.reachable == 1:
            return float("inf")
        if self._is_probing and not self._has_probed_all:
            return self._probed_at + FIRST_PROBE_LEAD
        return self._probes_end if self._is_probing else self._sync.last_contact + self._settings.silence_probe_delay

    def tick(self, now: float) -> None:
        """Probe, or conclude that the node is isolated, if that is due."""
        late = now - self.deadline()
        if late < 0:
            return
        monitors = self._membership.monitors.monitors_of(self._membership.node_id)
        if not self._is_probing or late > LOCAL_PAUSE_THRESHOLD:  # after a stall, responses may be waiting unread
            timeout = max(self._settings.silence_probe_timeout, self._failure_detection.health.peer_timeout)
            self._has_probed_all = self._is_probing
            self._probed_at, self._probes_end = now, now + timeout
            self._probe_members(monitors if self._has_probed_all else monitors[:1])
        elif self._has_probed_all:
            self._sync.record_isolation()
        else:
            self._has_probed_all = True
            self._probes_end += late
            self._probe_members(monitors)  # the first one too, because an accusation may have changed the list

    def _probe_members(self, names: list[str]) -> None:
        for name in names:
            probe = SilenceProbe(self._members[name].origin)
            self._outbox.add(
                Call(self._membership.directory.peer(name), probe, timeout=self._settings.isolation_timeout)
            )

    @property
    def _is_probing(self) -> bool:
        return self._probed_at > self._sync.last_contact


class SilenceProbe(ProbeRequest):
    """A probe whose response only ends a silence. Its failure says nothing about the one member that it targets."""
