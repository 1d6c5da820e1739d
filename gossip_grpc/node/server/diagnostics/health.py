"""The node's health, as reported on the HTTP port, to systemd and through gRPC health checks."""

import asyncio
from collections.abc import AsyncIterator, Iterable
from typing import Any, NamedTuple

from grpc_health.v1 import health_pb2

from gossip_grpc.common.responses import CLUSTER, VOTE
from gossip_grpc.core.engine import Engine
from gossip_grpc.core.members.membership import MemberState
from gossip_grpc.core.messages import Stage
from gossip_grpc.core.model.limits import FairQuota
from gossip_grpc.errors import LimitError, NotFoundError, Reason
from gossip_grpc.node.calls.caller import host_of
from gossip_grpc.node.server.diagnostics.majority import describe_lost_votes
from gossip_grpc.node.server.running_node import RunningNode

MAX_WATCHERS = 10_000
"""Maximum health watches per listener. They need no token, so they must be limited."""

DISK_PROBLEM = "cannot write to its disk"

_STAGE_DESCRIPTIONS = {
    Stage.READY: "is ready",
    Stage.LEAVING: "is leaving its cluster",
    Stage.LEFT: "has left its cluster",
}


class Health(NamedTuple):
    """The health of a node.

    Attributes:
        started: whether the node has read its disk, and serves peers and clients.
        ready: whether the node accepts writes.
        description: the state as a phrase that follows "the node".
        is_loading: whether the node is not ready because it is still loading data from its disk or its cluster.
        drain_reason: why clients should use another node although this one is ready; usually empty.
    """

    started: bool
    ready: bool
    description: str
    is_loading: bool = False
    drain_reason: str = ""


STARTING = Health(started=False, ready=False, description="is starting", is_loading=True)
STOPPING = Health(started=True, ready=False, description="is stopping")


def health_of(engine: Engine) -> Health:
    stage = engine.stage
    words = _STAGE_DESCRIPTIONS.get(stage) or f"waits for its cluster: {engine.view.lifecycle.describe_wait()}"
    problems = [problem for problem in (engine.sync_state.problem, describe_lost_votes(engine)) if problem]
    if stage is Stage.READY and problems:
        words += f", but {', and '.join(problems)}"
    loads = stage is Stage.JOINING and engine.view.lifecycle.joining.is_fetching
    return Health(started=True, ready=stage is Stage.READY, description=words, is_loading=loads)


def count_members(engine: Engine) -> tuple[int, int]:
    """Return the number of members that have not left permanently, and the number of those that are alive."""
    states = [engine.view.membership.status(name) for name in engine.store.members()]
    departed = states.count(MemberState.LEFT) - len(engine.view.membership.stopped)
    return len(states) - departed, states.count(MemberState.ALIVE)


class HealthServicer:
    """Serves grpc.health.v1. It replaces the servicer of grpcio-health-checking, which does not limit watchers.

    Args:
        services: the service names; the empty name means the whole server.
        cluster: the cluster name for the metadata of `Check` responses.

    Attributes:
        node: the node whose problems are added to that metadata; None to omit them.
    """

    def __init__(self, services: Iterable[str], cluster: str) -> None:
        self.node: RunningNode | None = None
        self._cluster = cluster
        self._services = dict.fromkeys(services)
        self._status: Any = health_pb2.HealthCheckResponse.NOT_SERVING
        self._changed = asyncio.Event()
        self._has_ended = False
        self._watcher_quota = FairQuota(MAX_WATCHERS)

    def set_serving(self, *, serving: bool) -> None:
        """Set the status of all services, and notify watchers."""
        kinds = health_pb2.HealthCheckResponse
        status = kinds.SERVING if serving else kinds.NOT_SERVING
        if not self._has_ended and status != self._status:
            self._status = status
            changed, self._changed = self._changed, asyncio.Event()
            changed.set()

    def shut_down(self) -> None:
        """Report NOT_SERVING permanently."""
        self.set_serving(serving=False)
        self._has_ended = True

    async def Check(self, request: health_pb2.HealthCheckRequest, context: Any) -> health_pb2.HealthCheckResponse:
        metadata = {CLUSTER: self._cluster}
        if (node := self.node) is not None:  # a probe needs no token, so it cannot call GetStatus
            state = node.sync_state
            metadata |= {"gossip-sync-status": state.status.lower(), "gossip-sync-problem": state.problem}
            if problem := describe_lost_votes(node.engine):
                metadata["gossip-majority-problem"] = problem
            if VOTE in dict(context.invocation_metadata() or ()):
                metadata[VOTE] = "counts" if node.engine.conditions.rules.has_vote() else "pending"
            if node.disk.problem and node.engine.ready and not self._has_ended:
                metadata["gossip-disk-problem"] = DISK_PROBLEM  # the cause may name a path
        context.set_trailing_metadata(tuple(metadata.items()))
        if request.service not in self._services:
            raise NotFoundError(f"there is no service {request.service[:200]!r} here; omit it to check the whole node")
        return health_pb2.HealthCheckResponse(status=self._status)

    async def List(self, _: object, __: object) -> Any:
        """Return the health of all services."""
        messages: Any = health_pb2  # its type stubs lack this method's messages
        status = messages.HealthCheckResponse(status=self._status)
        return messages.HealthListResponse(statuses=dict.fromkeys(self._services, status))

    async def Watch(
        self, request: health_pb2.HealthCheckRequest, context: Any
    ) -> AsyncIterator[health_pb2.HealthCheckResponse]:
        """Stream the health of a service: its current status, and then each change."""
        client = host_of(context)
        if not self._watcher_quota.try_acquire(client):
            raise LimitError("this node has too many health watchers; use Check", reason=Reason.WATCH_LIMIT)
        try:
            while True:
                changed = self._changed
                known = request.service in self._services
                status: Any = self._status if known else health_pb2.HealthCheckResponse.SERVICE_UNKNOWN
                yield health_pb2.HealthCheckResponse(status=status)
                await changed.wait()
        finally:
            self._watcher_quota.release(client)
