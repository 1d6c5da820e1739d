"""A client's knowledge of the node at the other end of one connection.

This module does no IO and reads no clock: probes.py feeds it, and node_choice.py decides by it.
"""

import math
from dataclasses import dataclass
from typing import NamedTuple

from gossip_grpc.common.partitions import PARTITIONED_STATUSES

MAX_PATIENCE = 15.0
"""The most seconds that a client adds to its node's timeout. The sum is below the default failover grace."""


class Report(NamedTuple):
    """A heartbeat of WatchNode, which documents the fields, or the part of one that a health check reveals."""

    is_ready: bool
    sync: str = ""
    node_id: str = ""
    timeout: float = math.inf
    has_disk_problem: bool = False
    clients: int = 0
    free_watch_slots: float = math.inf
    should_reconnect: bool = False
    should_rebalance: bool = False


_NO_REPORT = Report(is_ready=False)


@dataclass(slots=True)
class NodeState:
    """The reports of one node, and their times in seconds.

    Attributes:
        address: the address that the connection has dialled.
        report: the last report.
        dialled_at: when the client asked for reports.
        heard_at: when the last report arrived.
        due_at: when the next report is due.
        patience: seconds added to that, so that an overloaded node or client causes few searches.
        failed_at: when the connection failed.
        partitioned_at: since when the node has been reporting that it is partitioned.
        in_sync_at: since when it has been reporting that it is in sync.
        rejection: "call" if the node has rejected a request that another node may accept, and "watch" if it had no
            slot. Only the Go client sets this, because a Python call fails over to the next address by itself.
        is_connected: whether the node may already be working on a connection that has no report yet.
        has_handshake: whether that connection is established, which shows that the node's process is running.
        is_expiring: whether the connection must be replaced soon.
        is_unauthenticated: whether the node rejects the client's credentials.
        should_rebalance: whether the node has asked this client to try another one.
    """

    address: str
    report: Report = _NO_REPORT
    dialled_at: float = -math.inf
    heard_at: float = -math.inf
    due_at: float = math.inf
    patience: float = 0.0
    failed_at: float = math.inf
    partitioned_at: float = math.inf
    in_sync_at: float = math.inf
    rejection: str = ""
    is_connected: bool = False
    has_handshake: bool = False
    is_expiring: bool = False
    is_unauthenticated: bool = False
    should_rebalance: bool = False

    @property
    def silent_at(self) -> float:
        """From when the node counts as unresponsive; never, if its connection has failed before that."""
        silent_at = self.due_at + self.patience
        return math.inf if self.failed_at < silent_at else silent_at

    @property
    def has_failed(self) -> bool:
        """Whether the connection has failed since the last dial or report."""
        return self.failed_at < math.inf

    @property
    def is_partitioned(self) -> bool:
        """Whether the node reports a partition."""
        return self.partitioned_at < math.inf

    @property
    def is_in_sync(self) -> bool:
        """Whether the node reports that it is ready and in sync."""
        return self.in_sync_at < math.inf

    @property
    def is_sound(self) -> bool:
        """Whether the node would serve this client's writes, and is connected to its cluster."""
        return not (self.is_partitioned or self.report.has_disk_problem or self.is_unauthenticated)

    def is_silent(self, now: float) -> bool:
        """Whether a report is overdue."""
        return now >= self.silent_at

    def has_missed_heartbeat(self, now: float) -> bool:
        """Whether the node is silent after having sent heartbeats."""
        return bool(self.report.node_id) and self.is_silent(now)

    def is_watched(self, now: float) -> bool:
        """Whether the node sends heartbeats or has stopped to, or the first one is not yet overdue."""
        return self.silent_at < math.inf and (bool(self.report.node_id) or now < self.silent_at)

    def is_pending(self, now: float) -> bool:
        """Whether the first report may still arrive."""
        return self.heard_at < self.dialled_at and not self.has_failed and not self.is_silent(now)

    def is_serving(self, now: float) -> bool:
        """Whether the node responds, and serves at least reads."""
        is_ready = self.report.is_ready or self.report.has_disk_problem
        return is_ready and not self.has_failed and not self.is_silent(now)

    def is_healthy(self, now: float) -> bool:
        """Whether the node serves, is sound, and is in sync with its cluster."""
        return self.is_serving(now) and self.is_sound and self.is_in_sync

    def is_same_node(self, other: NodeState) -> bool:
        """Whether two connections are known to lead to one node."""
        return bool(self.report.node_id) and self.report.node_id == other.report.node_id

    def on_dial(self, now: float, timeout: float) -> None:
        """Expect a first report within `timeout` seconds. A silent node stays silent, so that its search continues."""
        self.is_expiring = self.should_rebalance = self.is_unauthenticated = False
        if not self.has_missed_heartbeat(now):
            self.report, self.due_at, self.patience = _NO_REPORT, now + timeout, 0.0
            self.partitioned_at = self.in_sync_at = math.inf
        self.dialled_at, self.heard_at, self.failed_at = now, -math.inf, math.inf

    def on_report(self, now: float, report: Report) -> None:
        """Record a report. A slow start or a late heartbeat shows an overload, to which a search would only add."""
        delay = now - (self.dialled_at if self.heard_at < self.dialled_at else self.due_at)
        self.patience = min(max(self.patience / 2, 2 * delay), MAX_PATIENCE) if report.node_id else 0.0
        self.report, self.heard_at, self.due_at, self.failed_at = report, now, now + report.timeout, math.inf
        self.partitioned_at = min(self.partitioned_at, now) if report.sync in PARTITIONED_STATUSES else math.inf
        self.in_sync_at = min(self.in_sync_at, now) if report.is_ready and report.sync == "in_sync" else math.inf
        self.is_expiring |= report.should_reconnect
        self.should_rebalance |= report.should_rebalance

    def on_failure(self, now: float) -> None:
        """Record a failed connection. Unless the node is silent, forget it: gRPC may reconnect to another one."""
        if not self.has_missed_heartbeat(now):
            self.report, self.due_at = _NO_REPORT, math.inf
            self.partitioned_at = self.in_sync_at = math.inf
        self.failed_at = now
