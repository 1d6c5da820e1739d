"""A client's knowledge of the node at the other end of one connection. No IO: probes.py feeds it."""

from __future__ import annotations

import math
import time
from dataclasses import dataclass, replace
from typing import Any

import grpc
from grpc_health.v1 import health_pb2

from gossip_grpc.client.operations.fields import read_seconds, read_sync_status
from gossip_grpc.client.results import SyncStatus
from gossip_grpc.client.transport.failures import NOT_SERVING, Failure, failure_of, unreachable_failure
from gossip_grpc.client.transport.retries import FailureClass
from gossip_grpc.gen.gossip.v1.cluster_pb2 import ClusterServiceWatchNodeResponse

HEALTH_REQUEST = health_pb2.HealthCheckRequest()

MAX_PATIENCE, PATIENCE_DECAY = 8.0, 0.9
"""The most seconds that a client adds to its node's timeout, and the share of them that remains after a heartbeat."""

_PARTITIONED = (SyncStatus.ISOLATED, SyncStatus.MINORITY, SyncStatus.GAVE_UP)


@dataclass(slots=True)
class NodeState:
    """The last report of a node. All times are on the monotonic clock.

    Attributes:
        node_id: empty if unknown, which it stays if the reports come from health checks.
        sync: the node's `SyncStatus`; empty if it is unknown, or the node does not serve.
        clients: the number of the node's clients.
        is_full: whether the node would reject another watch.
        is_expiring: whether the connection is about to reach the node's `max_connection_age`.
        should_rebalance: whether the node has asked this client to try another one.
        has_watch_method: False once the node has rejected WatchNode, as releases up to 0.5.0 do.
        heard_at: when the last report arrived.
        silent_at: from when the node counts as unresponsive.
        patience: seconds added to the timeout after a late heartbeat, so that an overload causes few searches.
        partitioned_at: since when the node has been reporting that it is partitioned.
    """

    node_id: str = ""
    sync: str = ""
    clients: int = 0
    is_full: bool = False
    is_expiring: bool = False
    should_rebalance: bool = False
    has_watch_method: bool = True
    heard_at: float = -math.inf
    silent_at: float = math.inf
    patience: float = 0.0
    partitioned_at: float = math.inf

    @property
    def is_silent(self) -> bool:
        """Whether a report is overdue, although the connection has not failed."""
        return time.monotonic() >= self.silent_at

    @property
    def has_missed_heartbeat(self) -> bool:
        """Whether the node is silent after having sent heartbeats."""
        return bool(self.node_id) and self.is_silent

    @property
    def is_watched(self) -> bool:
        """Whether the node has sent heartbeats, or the first one is not yet overdue."""
        return bool(self.node_id) or time.monotonic() < self.silent_at < math.inf

    @property
    def is_partitioned(self) -> bool:
        """Whether the node is isolated, in a minority, or without its seeds."""
        return self.sync in _PARTITIONED

    @property
    def is_in_sync(self) -> bool:
        """Whether the node responds, serves, and is in sync with its cluster."""
        return self.sync == SyncStatus.IN_SYNC and not self.is_silent

    def is_same_node(self, other: NodeState) -> bool:
        """Whether two connections are known to lead to one node."""
        return bool(self.node_id) and self.node_id == other.node_id

    def on_heartbeat(self, response: ClusterServiceWatchNodeResponse) -> bool:
        """Record a response of WatchNode. Returns whether it may change the choice of the node."""
        before = self.sync, self.is_expiring, self.should_rebalance
        if self.has_missed_heartbeat:
            self.patience = min(2 * (time.monotonic() - self.heard_at), MAX_PATIENCE)
        self.patience *= PATIENCE_DECAY
        self.node_id = response.node_id
        self.clients = response.clients
        self.is_full = response.free_watch_slots == 0
        self.is_expiring |= response.should_reconnect
        self.should_rebalance |= response.should_rebalance
        sync = read_sync_status(response.sync_status) if response.is_ready else ""
        self.on_report(sync, timeout=read_seconds(response.timeout) + self.patience)
        return before != (self.sync, self.is_expiring, self.should_rebalance)

    def on_report(self, sync: str, *, timeout: float = math.inf) -> None:
        """Record the node's sync status. Another report is due within `timeout` seconds."""
        now = self.heard_at = time.monotonic()
        self.silent_at = now + timeout
        self.sync = sync
        self.partitioned_at = min(self.partitioned_at, now) if self.is_partitioned else math.inf

    def on_disconnect(self) -> None:
        """Forget the node, because gRPC may reconnect to another one."""
        self.node_id = self.sync = ""
        self.is_full = self.is_expiring = self.should_rebalance = False
        self.has_watch_method = True
        self.silent_at = self.partitioned_at = math.inf


def read_health(address: str, response: Any) -> Failure | None:
    """Return the failure that the response to a health check stands for; None if the node serves."""
    if response.status == health_pb2.HealthCheckResponse.NOT_SERVING:
        return unreachable_failure(address, NOT_SERVING)
    return None


def read_health_error(address: str, error: Any, timeout: float) -> Failure | None:
    """Interpret a failed health check. A rejection counts as a response, since a proxy may lack that service."""
    if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
        return unreachable_failure(address, f"no connection within {timeout:.3g} s")
    failure = failure_of(error, address=address, timeout=timeout)
    if failure.effect is FailureClass.ELSEWHERE:
        return None
    return replace(
        unreachable_failure(address, failure.problem),
        retry_after=0.0 if failure.is_slow_handshake else None,
        was_closed=failure.was_closed,
        is_slow_handshake=failure.is_slow_handshake,
    )
