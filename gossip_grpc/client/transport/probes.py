"""Keeps the `NodeState` of connections current, for the monitor's thread.

The node pushes its state on a WatchNode stream. Health checks supply the same state where that stream is impossible: at
a node up to 0.5.0, with a rejected token, and in a process that must not have a thread waiting inside gRPC.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field
from queue import Empty, SimpleQueue
from typing import Any

import grpc

from gossip_grpc.client.calls import CancelToken
from gossip_grpc.client.operations.cluster import get_status
from gossip_grpc.client.results import Status
from gossip_grpc.client.transport.backoff import add_jitter
from gossip_grpc.client.transport.connector import diagnose_failure
from gossip_grpc.client.transport.failover import PROBE_TIMEOUT
from gossip_grpc.client.transport.failures import Failure, failure_of
from gossip_grpc.client.transport.node_state import HEALTH_REQUEST, read_health, read_health_error
from gossip_grpc.client.transport.pool import Connection, ConnectionPool
from gossip_grpc.client.transport.retries import ENDS_CALLS, FailureClass
from gossip_grpc.common.responses import CLUSTER, is_empty
from gossip_grpc.gen.gossip.v1.cluster_pb2 import ClusterServiceWatchNodeRequest
from gossip_grpc.gen.gossip.v1.cluster_pb2_grpc import ClusterServiceStub
from gossip_grpc.runtime.fork_safety import can_wait_in_grpc
from gossip_grpc.runtime.green_threads import create_queue

FIRST_RESPONSE_TIMEOUT = 10.0
"""Seconds before a node that has not answered WatchNode counts as silent. New calls queue while a fleet connects."""


@dataclass(slots=True)
class _Probe:
    """A WatchNode call or a health check. Another one starts once it has ended and `repeat_at` has passed."""

    repeat_at: float
    is_rejected: bool = False  # by a node without WatchNode, so that a health check must follow
    is_slow_handshake: bool = False
    started_at: float = field(default_factory=time.monotonic)
    answered: CancelToken = field(default_factory=CancelToken)
    ended: CancelToken = field(default_factory=CancelToken)


class NodeProbes:
    """The probes on the connections of one pool.

    Args:
        interval: the most seconds between two health checks, or two attempts to open WatchNode.
        can_rebalance: whether nodes may ask this client to move.
        on_change: called from any thread when a node reports a change.
    """

    def __init__(
        self, pool: ConnectionPool, interval: float, on_change: Callable[[], object], *, can_rebalance: bool
    ) -> None:
        self._pool = pool
        self._results: SimpleQueue[None] = create_queue()
        self._interval = interval
        self._on_change = on_change
        self._request = ClusterServiceWatchNodeRequest(can_rebalance=can_rebalance)
        self._probes: dict[Connection, _Probe] = {}

    def follow_only(self, connections: Collection[Connection]) -> None:
        """Start the probes that are due on these connections, and end all others."""
        for connection in self._probes.keys() - connections:
            self.stop_probe(connection)
        for connection in connections:
            probe = self._probes.get(connection)
            if probe is not None and probe.is_slow_handshake:
                self._pool.on_slow_handshake(connection)
            if probe is None or (probe.ended.is_set and time.monotonic() >= probe.repeat_at):
                self._start_probe(connection)

    def stop_probe(self, connection: Connection) -> None:
        """Stop following a connection, so that its node no longer counts this client."""
        if (probe := self._probes.pop(connection, None)) is not None:
            probe.ended.cancel()

    def refresh_state(self, connection: Connection, timeout: float | None = None) -> bool:
        """Bring a connection's state up to date. Returns False if the probe has no result within its timeout."""
        probe = self._probes.get(connection)
        if probe is None or probe.ended.is_set:
            probe = self._start_probe(connection)
        if not probe.ended.is_set:
            deadline = probe.started_at + (PROBE_TIMEOUT if timeout is None else timeout)
            probe.answered.wait(max(deadline - time.monotonic(), 0))
        if probe.is_rejected:
            self._start_probe(connection)
        return probe.answered.is_set or probe.ended.is_set

    def is_pending(self, connection: Connection) -> bool:
        """Whether a probe that `refresh_state` has started still has no result."""
        probe = self._probes[connection]
        if probe.is_rejected:
            probe = self._start_probe(connection)
        return not (probe.answered.is_set or probe.ended.is_set)

    def await_result(self, timeout: float) -> None:
        """Wait until any probe gets a response or ends. This may return early."""
        with suppress(Empty):
            self._results.get(timeout=timeout)

    def fetch_status(self, connection: Connection) -> Status | None:
        """Return the status of a connection's node; None if the call fails."""
        call, stub = get_status(), ClusterServiceStub(connection.plain_channel)
        try:
            return call.read(self._pool.call_once(stub.GetStatus, call.request, PROBE_TIMEOUT)[0])
        except grpc.RpcError:
            return None

    def _start_probe(self, connection: Connection) -> _Probe:
        probe = self._probes[connection] = _Probe(time.monotonic() + add_jitter(self._interval, 0.25))
        if connection.node.has_watch_method and can_wait_in_grpc():
            self._watch_node(connection, probe)
        else:
            probe.ended.cancel()
            check_health(self._pool, connection)
        return probe

    def _announce_result(self, probe: _Probe) -> None:
        probe.answered.cancel()
        if self._results.empty():
            self._results.put(None)

    def _watch_node(self, connection: Connection, probe: _Probe) -> None:
        node, address = connection.node, connection.target.address  # the callbacks must not keep the connection open

        def on_response(response: Any) -> None:
            if probe.ended.is_set or is_empty(response):
                return
            if node.on_heartbeat(response):
                self._on_change()
            self._announce_result(probe)

        def on_end(error: Any) -> None:
            if not probe.ended.is_set:
                if not node.has_missed_heartbeat:  # gRPC's ping timeout must not end the search for another node
                    node.on_disconnect()
                failure = None if error is None else failure_of(error, address=address, timeout=math.inf)
                probe.is_slow_handshake = failure is not None and failure.is_slow_handshake
                if failure is not None and _is_rejection(failure):
                    node.has_watch_method = False
                    probe.is_rejected, probe.repeat_at = True, -math.inf
                probe.ended.cancel()
                if probe.is_slow_handshake:
                    self._on_change()
            self._announce_result(probe)

        node.on_disconnect()
        node.silent_at = time.monotonic() + connection.connect_timeout + FIRST_RESPONSE_TIMEOUT
        method = ClusterServiceStub(connection.plain_channel).WatchNode
        self._pool.read_in_background(method, self._request, probe.ended, on_response, on_end)


def check_health(pool: ConnectionPool, connection: Connection) -> bool:
    """Update a connection's state by one health check, and return whether its node serves this client's cluster."""
    connector, target, node = pool.connector, connection.target, connection.node
    try:
        response, trailers = pool.call_once(connection.stubs.check_health, HEALTH_REQUEST, PROBE_TIMEOUT)
    except grpc.RpcError as error:
        connector.check_open(error)
        if (failure := read_health_error(target.address, error, PROBE_TIMEOUT)) is None:
            return True
        if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
            node.silent_at = time.monotonic()
        else:
            node.on_disconnect()
        if failure.is_slow_handshake:
            pool.on_slow_handshake(connection)
        elif not failure.was_closed and connector.needs_diagnosis(target, failure):
            diagnose_failure(target, failure, PROBE_TIMEOUT)
        return False
    metadata = dict(trailers)
    is_foreign = any(metadata.get(CLUSTER, name) != name for _, name in connector.cluster.metadata)
    if is_foreign or read_health(target.address, response) is not None:
        node.on_report("")
        return False
    connector.cluster.pin_from_metadata(trailers)
    node.on_report(metadata.get("gossip-sync-status", ""))
    return True


def _is_rejection(failure: Failure) -> bool:
    return failure.effect is FailureClass.ELSEWHERE or failure.effect in ENDS_CALLS
