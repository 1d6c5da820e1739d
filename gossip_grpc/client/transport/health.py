"""Interprets the health checks that precede a call or run in the background. No IO: the clients send them."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, NamedTuple

import grpc
from grpc_health.v1 import health_pb2

from gossip_grpc.client.transport.connections import (
    PinnedCluster,
)
from gossip_grpc.client.transport.failover import NextStep, Target
from gossip_grpc.client.transport.failures import (
    NOT_SERVING,
    Failure,
    failure_of,
    unreachable_failure,
)
from gossip_grpc.client.transport.retries import FailureClass
from gossip_grpc.common.responses import CLUSTER

HEALTH_REQUEST = health_pb2.HealthCheckRequest()


class NodeHealth(NamedTuple):
    """The result of a health check.

    Attributes:
        is_serving: whether a node of the client's cluster has responded, and is ready.
        sync: its `SyncStatus`; empty if it has reported none.
    """

    is_serving: bool
    sync: str = ""


def read_health(health: health_pb2.HealthCheckResponse, trailers: Any, cluster: PinnedCluster) -> NodeHealth:
    """Interpret the response to a health check. A node of another cluster does not count as serving."""
    metadata = dict(trailers or ())
    is_ours = all(metadata.get(CLUSTER, name) == name for _, name in cluster.metadata)
    is_serving = is_ours and health.status != health_pb2.HealthCheckResponse.NOT_SERVING
    return NodeHealth(is_serving, metadata.get("gossip-sync-status", ""))


def probe_failure(failed: Any, target: Target, step: NextStep) -> Failure | None:
    """Classify a failed health check. A rejection counts as a response, since a node may lack that service."""
    if failed.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
        return unreachable_failure(target.address, f"no connection within {step.probe:.3g} s")
    failure = failure_of(failed, address=target.address, timeout=step.probe)
    if failure.effect is FailureClass.ELSEWHERE:
        return None
    return replace(unreachable_failure(target.address, failure.problem), was_closed=failure.was_closed)


def not_serving_failure(health: health_pb2.HealthCheckResponse, target: Target, step: NextStep) -> Failure | None:
    """Return a failure if the step needs a node that serves, and this one does not."""
    if not step.must_serve or health.status != health_pb2.HealthCheckResponse.NOT_SERVING:
        return None
    return unreachable_failure(target.address, NOT_SERVING)
