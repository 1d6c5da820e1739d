"""Serves WatchNode, on which the node tells its clients that it is alive, whether it is in sync, and when to move.

A call costs ten times the CPU of a message in a fan-out, and new calls queue while the node is busy. Clients that
polled would thus slow their node, and then take it for a failed one.

Nodes do not know each other's load. With each heartbeat, one client is asked to compare its node with another one. More
are asked for as long as those clients move.
"""

import asyncio
import math
import random
from collections.abc import AsyncGenerator
from dataclasses import dataclass

from gossip_grpc.core.liveness.sync_state import SyncState
from gossip_grpc.core.model.limits import FairQuota
from gossip_grpc.errors import LimitError, NotReadyError, Reason
from gossip_grpc.gen.gossip.v1.cluster_pb2 import ClusterServiceWatchNodeResponse
from gossip_grpc.node.calls.disk_monitor import DiskMonitor
from gossip_grpc.node.peers.driver import Driver
from gossip_grpc.node.watch.quota import Watchers
from gossip_grpc.node.watch.wakeups import Wakeups
from gossip_grpc.node.wire.common import encode_duration, encode_sync_state

HEARTBEATS_PER_SECOND = 80
"""The rate of all heartbeats together, which determines the interval."""

MIN_HEARTBEAT_INTERVAL, MAX_HEARTBEAT_INTERVAL = 0.75, 4.0

MIN_TOLERATED_DELAY, MAX_TOLERATED_DELAY = 1.5, 2.5
"""Seconds by which a heartbeat may be late. Within these bounds, that is one interval."""

MAX_CLIENTS = 20_000
"""Maximum open calls: twice the listener's connections, because a proxy may carry many clients on one."""

RECONNECT_AGE_RANGE = 0.7, 0.85
"""The share of `max_connection_age` at which a client reconnects. gRPC's own jitter begins at 0.9."""

MIN_REBALANCED_CLIENTS = 10
"""A node with fewer clients keeps them."""

MAX_REBALANCED_SHARE, ASKED_PER_MOVE = 0.05, 4
"""The most clients that one heartbeat asks to rebalance, and how many it asks for each that has just moved."""


@dataclass(slots=True, eq=False)
class _Listener:
    can_rebalance: bool
    should_rebalance: bool = False


class ClientHeartbeats:
    """The WatchNode calls of one node. Its length is their number."""

    def __init__(self, driver: Driver, disk: DiskMonitor, watchers: Watchers, max_connection_age: float) -> None:
        self._driver = driver
        self._disk = disk
        self._watchers = watchers
        self._max_age = max_connection_age or math.inf
        self._quota = FairQuota(MAX_CLIENTS)
        self._listeners: set[_Listener] = set()
        self._asked: list[_Listener] = []  # to rebalance, by the last heartbeat
        self._wakeups = Wakeups()
        self._interval = MIN_HEARTBEAT_INTERVAL  # from the last heartbeat to the next
        self._heartbeat = ClusterServiceWatchNodeResponse()
        self._task: asyncio.Task[None] | None = None
        self._is_closed = False
        driver.on_sync_change(self._on_sync_change)
        disk.on_change.append(self.send_state)

    def __len__(self) -> int:
        return len(self._listeners)

    async def watch_node(self, client: str, *, can_rebalance: bool) -> AsyncGenerator[ClusterServiceWatchNodeResponse]:
        """Yield the node's state immediately, after each change, and with each heartbeat.

        Raises:
            LimitError: the node has too many clients.
            NotReadyError: the node is stopping.
        """
        if not self._quota.try_acquire(client):
            raise LimitError(f"the node already has {len(self)} clients; use another one", reason=Reason.WATCH_LIMIT)
        listener = _Listener(can_rebalance)
        self._listeners.add(listener)
        try:
            if not self._is_closed and (self._task is None or self._task.done()):
                self._task = self._driver.background.run("sending heartbeats to clients", self._beat, ends=True)
            reconnect_at = self._driver.now() + self._max_age * random.uniform(*RECONNECT_AGE_RANGE)  # noqa: S311  jitter
            response = self._encode_state()
            while not self._is_closed:
                seen = self._wakeups.count
                yield response
                await self._wakeups.wait_after(seen)
                response = self._heartbeat
                is_old = self._driver.now() + self._interval >= reconnect_at
                if is_old or listener.should_rebalance:
                    response = self._encode_state()
                    response.should_reconnect, response.should_rebalance = is_old, listener.should_rebalance
                    listener.should_rebalance = False
        finally:
            self._listeners.remove(listener)
            self._quota.release(client)
        raise NotReadyError("the node is stopping; use another one", reason=Reason.STOPPING)

    def send_state(self) -> None:
        """Send the node's state to all clients."""
        self._heartbeat = self._encode_state()
        self._wakeups.wake_all()

    def close(self) -> None:
        """End all calls, because the node is stopping."""
        self._is_closed = True
        self._wakeups.wake_all()

    def _on_sync_change(self, old: SyncState, new: SyncState) -> None:
        if new.status is not old.status:
            self.send_state()

    async def _beat(self) -> None:
        while self._listeners:
            await asyncio.sleep(self._interval)
            self._interval = min(max(len(self) / HEARTBEATS_PER_SECOND, MIN_HEARTBEAT_INTERVAL), MAX_HEARTBEAT_INTERVAL)
            self._choose_rebalancers()
            self.send_state()

    def _choose_rebalancers(self) -> None:
        moved = sum(listener not in self._listeners for listener in self._asked)
        self._asked = []
        if len(self) >= MIN_REBALANCED_CLIENTS and self._driver.engine.sync_state.reachable > 1:
            willing = [listener for listener in self._listeners if listener.can_rebalance]
            count = min(1 + ASKED_PER_MOVE * moved, math.ceil(MAX_REBALANCED_SHARE * len(willing)))
            self._asked = random.sample(willing, count)
        for listener in self._asked:
            listener.should_rebalance = True

    def _encode_state(self) -> ClusterServiceWatchNodeResponse:
        engine = self._driver.engine
        tolerated = min(max(len(self) / HEARTBEATS_PER_SECOND, MIN_TOLERATED_DELAY), MAX_TOLERATED_DELAY)
        return ClusterServiceWatchNodeResponse(
            node_id=engine.store.origin.node_id,
            is_ready=engine.ready and not engine.leaving,
            disk_problem=self._disk.problem,
            sync_status=encode_sync_state(engine.sync_state, self._driver.now()).status,
            timeout=encode_duration(self._interval + tolerated),
            clients=len(self),
            free_watch_slots=self._watchers.free_slots,
        )
