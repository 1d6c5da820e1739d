"""Keeps the `NodeState` of connections current, for the monitor's thread.

The node pushes its state on a WatchNode stream. Health checks supply the same state where that stream is impossible:
with a rejected token, and in a process that must not have a thread waiting inside gRPC.
"""

import math
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import Any
from weakref import ref

import grpc
from grpc_health.v1 import health_pb2

from gossip_grpc.client.calls import CancelToken
from gossip_grpc.client.operations.fields import read_seconds, read_sync_status
from gossip_grpc.client.transport.backoff import add_jitter
from gossip_grpc.client.transport.connector import diagnose_failure
from gossip_grpc.client.transport.failover import PROBE_TIMEOUT
from gossip_grpc.client.transport.failures import NOT_SERVING, Failure, Obstacle, failure_of, unreachable_failure
from gossip_grpc.client.transport.node_state import NodeState, Report
from gossip_grpc.client.transport.pool import Connection, ConnectionPool
from gossip_grpc.client.transport.retries import ENDS_CALLS, FailureClass
from gossip_grpc.common.responses import CLUSTER, is_empty
from gossip_grpc.errors import Reason
from gossip_grpc.gen.gossip.v1.cluster_pb2 import ClusterServiceWatchNodeRequest, ClusterServiceWatchNodeResponse
from gossip_grpc.gen.gossip.v1.cluster_pb2_grpc import ClusterServiceStub
from gossip_grpc.process.runtime.fork_safety import can_wait_in_grpc
lazy from gossip_grpc.client.operations.cluster import get_status
lazy from gossip_grpc.client.results import Status

HEALTH_REQUEST = health_pb2.HealthCheckRequest()

_DISK_PROBLEM = "gossip-disk-problem"

FIRST_RESPONSE_TIMEOUT = 10.0
"""Seconds before a node that has not answered WatchNode counts as silent. New calls queue while a fleet connects."""


@dataclass(slots=True)
class _Probe:
    """A WatchNode call or a health check. Another one starts once it has ended and `repeat_at` has passed."""

    repeat_at: float
    is_slow_handshake: bool = False
    ended: CancelToken = field(default_factory=CancelToken)


class NodeProbes:
    """The probes on the connections of one pool.

    Args:
        interval: the most seconds between two health checks, or two attempts to open WatchNode.
        can_rebalance: whether nodes may ask this client to move.
        on_change: called from any thread when a state has changed in a way that may matter to the choice.
    """

    def __init__(
        self, pool: ConnectionPool, interval: float, on_change: Callable[[], object], *, can_rebalance: bool
    ) -> None:
        self._pool = pool
        self._interval = interval
        self._on_change = on_change
        self._request = ClusterServiceWatchNodeRequest(can_rebalance=can_rebalance)
        self._probes: dict[Connection, _Probe] = {}

    def follow_only(self, connections: Collection[Connection], *, is_searching: bool = False) -> None:
        """Start the probes that are due on these connections, and end all others.

        During a search, the failed connection to a silent node is not probed, because the candidates are dialling.
        """
        for connection in self._probes.keys() - connections:
            self._probes.pop(connection).ended.cancel()  # so that the node no longer counts this client
            connection.node, connection.is_polled = NodeState(connection.target.address), False
        for connection in connections:
            probe = self._probes.get(connection)
            if probe is not None and probe.is_slow_handshake:
                self._pool.on_slow_handshake(connection)
            if is_searching and connection.node.has_missed_heartbeat(time.monotonic()):
                continue
            if probe is None or (probe.ended.is_set and time.monotonic() >= probe.repeat_at):
                self._start_probe(connection)

    def refresh_state(self, connection: Connection) -> None:
        """Follow a connection now, unless its heartbeats are already being read. A health check blocks."""
        if (probe := self._probes.get(connection)) is None or probe.ended.is_set:
            self._start_probe(connection)

    def _start_probe(self, connection: Connection) -> None:
        is_first = connection not in self._probes
        probe = self._probes[connection] = _Probe(time.monotonic() + add_jitter(self._interval, 0.25))
        if not connection.is_polled and can_wait_in_grpc():
            self._watch_node(connection, probe)
            return
        if is_first:
            connection.node.dialled_at = time.monotonic()
        probe.ended.cancel()
        check_health(self._pool, connection)
        if connection.node.is_unauthenticated:  # the node may not have reloaded its access file yet
            connection.is_polled = False

    def _watch_node(self, connection: Connection, probe: _Probe) -> None:
        node, owner = connection.node, ref(connection)  # the callbacks must not keep the connection open

        def on_response(response: Any) -> None:
            if not probe.ended.is_set and not is_empty(response):
                now, report = time.monotonic(), _read_heartbeat(response)
                is_routine = _summarize(report) == _summarize(node.report) and not node.is_silent(now)
                node.on_report(now, report)
                if not is_routine:
                    self._on_change()

        def on_end(error: Any) -> None:
            if probe.ended.is_set:
                return
            failure = None if error is None else failure_of(error, address=node.address, timeout=math.inf)
            if failure is not None and _is_rejection(failure) and (rejected := owner()) is not None:
                node.is_unauthenticated = failure.error.reason == Reason.UNAUTHENTICATED
                rejected.is_polled, probe.repeat_at = True, -math.inf
            else:
                node.on_failure(time.monotonic())
            probe.is_slow_handshake = failure is not None and failure.is_slow_handshake
            probe.ended.cancel()
            self._on_change()

        node.on_dial(time.monotonic(), connection.connect_timeout + FIRST_RESPONSE_TIMEOUT)
        method = ClusterServiceStub(connection.plain_channel).WatchNode
        self._pool.read_in_background(method, self._request, probe.ended, on_response, on_end)


def fetch_status(pool: ConnectionPool, connection: Connection) -> Status | None:
    """Return the status of a connection's node; None if the call fails."""
    call, stub = get_status(), ClusterServiceStub(connection.plain_channel)
    try:
        return call.read(pool.call_once(stub.GetStatus, call.request, PROBE_TIMEOUT)[0])
    except grpc.RpcError:
        return None


def check_health(pool: ConnectionPool, connection: Connection) -> bool:
    """Update a connection's state by one health check, and return whether its node serves this client's cluster."""
    connector, target, node = pool.connector, connection.target, connection.node
    try:
        response, trailers = pool.call_once(connection.stubs.check_health, HEALTH_REQUEST, PROBE_TIMEOUT)
    except grpc.RpcError as error:
        connector.check_open(error)
        failure = read_health_error(target.address, error, PROBE_TIMEOUT)
        if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
            node.due_at, node.failed_at = min(node.due_at, time.monotonic()), math.inf
        else:
            node.on_failure(time.monotonic())
        if failure is None:
            return True
        connection.is_polled &= not node.has_failed  # gRPC may reconnect to a node that has WatchNode
        if failure.is_slow_handshake:
            pool.on_slow_handshake(connection)
        elif not failure.was_closed and connector.needs_diagnosis(target, failure):
            diagnose_failure(target, failure, PROBE_TIMEOUT)
        return False
    metadata = dict(trailers)
    is_foreign = any(metadata.get(CLUSTER, name) != name for _, name in connector.cluster.metadata)
    is_ready = not is_foreign and read_health(target.address, response, metadata) is None
    if is_ready:
        connector.cluster.pin_from_metadata(trailers)
    sync = metadata.get("gossip-sync-status", "")
    node.on_report(time.monotonic(), Report(is_ready, sync, has_disk_problem=_DISK_PROBLEM in metadata))
    return is_ready


def read_health(
    address: str, response: Any, trailers: Mapping[str, Any], *, needs_disk: bool = False
) -> Failure | None:
    """Return the failure that the response to a health check stands for; None if the node serves.

    A node whose disk fails serves reads, although it reports NOT_SERVING.
    """
    if _DISK_PROBLEM in trailers:
        return unreachable_failure(address, f"the node {trailers[_DISK_PROBLEM]}") if needs_disk else None
    if response.status == health_pb2.HealthCheckResponse.NOT_SERVING:
        return unreachable_failure(address, NOT_SERVING, Obstacle.NOT_SERVING)
    return None


def read_health_error(address: str, error: Any, timeout: float) -> Failure | None:
    """Interpret a failed health check. A rejection counts as a response, since a proxy may lack that service."""
    if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
        return unreachable_failure(address, f"no connection within {timeout:.3g} s")
    failure = failure_of(error, address=address, timeout=timeout)
    if failure.effect is FailureClass.ELSEWHERE or failure.error.reason == Reason.QUEUE_LIMIT:
        return None
    return replace(
        unreachable_failure(address, failure.problem, failure.obstacle),
        retry_after=0.0 if failure.is_slow_handshake else None,
        was_closed=failure.was_closed,
        is_slow_handshake=failure.is_slow_handshake,
    )


def _read_heartbeat(response: ClusterServiceWatchNodeResponse) -> Report:
    return Report(
        response.is_ready,
        read_sync_status(response.sync_status),
        response.node_id,
        read_seconds(response.timeout),
        bool(response.disk_problem),
        response.clients,
        response.free_watch_slots,
        response.should_reconnect,
        response.should_rebalance,
    )


def _summarize(report: Report) -> Report:
    """Return a report without the numbers that change all the time."""
    return report._replace(timeout=0.0, clients=0, free_watch_slots=0)


def _is_rejection(failure: Failure) -> bool:
    return failure.effect is FailureClass.ELSEWHERE or failure.effect in ENDS_CALLS
