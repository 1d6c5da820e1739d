"""The background thread of a client. It runs chooser.py, and closes the circuit breaker once a node serves.

The monitor uses the connections of the application's calls, because another connection to the same address may lead to
another node. Where that is impossible, such as between two short event loops, it uses a pool of its own.

The monitor is a thread for an asyncio client too, because an event loop may end before a check does.
"""

import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from queue import Empty, SimpleQueue
from weakref import WeakMethod

import grpc

from gossip_grpc.client.logs import client_log
from gossip_grpc.client.transport import node_choice
from gossip_grpc.client.transport.backoff import add_jitter
from gossip_grpc.client.transport.blocking_pool import BlockingPool
from gossip_grpc.client.transport.breaker import CircuitBreaker
from gossip_grpc.client.transport.chooser import NodeChooser
from gossip_grpc.client.transport.connector import Connector, NodePreferences
from gossip_grpc.client.transport.failover import Target, Targets
from gossip_grpc.client.transport.pool import ConnectionPool, PoolUnavailableError
from gossip_grpc.client.transport.probes import check_health
from gossip_grpc.client.transport.session_moves import CallGate
from gossip_grpc.process.runtime.green_threads import create_queue

OUTAGE_PROBE_INTERVAL = 0.25
"""Maximum seconds between rounds of health checks while the breaker is open."""


class NodeMonitor:
    """The background checks of one client in one process.

    Args:
        preferences: None if the client must stay with its node.
        list_pools: a bound method. The thread does not keep its object alive, and ends when that object is gone.

    Attributes:
        breaker: the client's circuit breaker.
        gate: admits the client's calls.
    """

    def __init__(
        self,
        connector: Connector,
        targets: Targets,
        preferences: NodePreferences | None,
        list_pools: Callable[[], Sequence[ConnectionPool]],
    ) -> None:
        self.breaker = CircuitBreaker(self.wake_up)
        self.gate = CallGate(connector.session)
        self._connector = connector
        self._targets = targets
        self._preferences = preferences
        self._list_pools = WeakMethod(list_pools)
        self._choosers: dict[ConnectionPool, NodeChooser] = {}
        self._own_pool: BlockingPool | None = None
        self._running = threading.Lock()  # held for the thread; never acquired with blocking
        self._wakeups: SimpleQueue[None] = create_queue()

    # The threads of calls

    def on_call(self, pool: ConnectionPool) -> None:
        """Record a call. With a single address, the thread starts only if the client turns out to be long-lived."""
        pool.used_at = time.monotonic()
        if self._running.locked():
            return
        if _is_long_lived(pool):
            self._start(0.0)
        elif len(self._targets) > 1:
            self._start(node_choice.CHECK_INTERVAL)

    def wake_up(self) -> None:
        """Run the checks now, or end the thread if the client is closed."""
        if self._wakeups.empty():
            self._wakeups.put(None)
        self._start(0.0)

    def _has_work(self) -> bool:
        if self._connector.closed.is_set or (list_pools := self._list_pools()) is None:
            return False
        if self._preferences is not None or self.breaker.problem is not None:
            return True
        return self._connector.can_reload and any(pool.movable_streams() for pool in list_pools())

    def _start(self, delay: float) -> None:
        if self._has_work() and self._running.acquire(blocking=False):
            self._wakeups = create_queue()  # threads may have become green since the client was created
            try:
                threading.Thread(target=self._run, args=[delay], name="gossip-grpc monitor", daemon=True).start()
            except RuntimeError:  # the interpreter is shutting down, or has too many threads
                self._running.release()

    # The monitor's thread

    def _run(self, delay: float) -> None:
        try:
            while self._has_work():
                with suppress(Empty):
                    self._wakeups.get(timeout=delay)
                try:
                    delay = self._run_checks() if self._has_work() else 0.0
                except Exception:  # noqa: BLE001  otherwise the breaker would stay open
                    if not self._connector.closed.is_set:
                        client_log.exception("a background health check has failed")
                    delay = node_choice.CHECK_INTERVAL
            self._release_pools(keep=())
        finally:
            self._running.release()
        self._start(0.0)  # the breaker may have opened while this thread was exiting

    def _run_checks(self) -> float:
        """Run the checks that are due, and return the seconds until the next ones."""
        list_pools = self._list_pools()
        pools = () if list_pools is None else list_pools()
        self._connector.reload_credentials()
        if self.breaker.problem is not None:
            return self._look_for_serving_node(pools)
        return self._choose_nodes(pools)

    def _choose_nodes(self, pools: Sequence[ConnectionPool]) -> float:
        monitored = [pool for pool in pools if pool.can_be_monitored() and (pool in self._choosers or _will_last(pool))]
        if not monitored and self._preferences is not None and len(self._targets) > 1:
            monitored = [self._get_own_pool()]
        self._release_pools(keep=monitored)
        delay = node_choice.CHECK_INTERVAL
        for pool in monitored:
            if pool not in self._choosers:
                self._choosers[pool] = NodeChooser(pool, self._targets, self.gate, self._preferences, self.wake_up)
            with suppress(PoolUnavailableError):
                delay = min(delay, self._choosers[pool].check_nodes())
        return delay

    def _look_for_serving_node(self, pools: Sequence[ConnectionPool]) -> float:
        """Close the breaker if a node serves. The address that has failed last is checked last."""
        if (early := self.breaker.probe_at - time.monotonic()) > 0:
            return early
        usable = [pool for pool in pools if isinstance(pool, BlockingPool) and pool.can_be_monitored()]
        probing = usable[0] if usable else self._get_own_pool()
        for target in sorted(self._targets.in_preferred_order(), key=lambda one: one.avoided_until):
            if self._is_serving(probing, target):
                for pool in pools:  # their channels may still be in gRPC's reconnect backoff
                    if pool is not probing and (connection := pool.find_connection(target)) is not None:
                        pool.discard_connection(connection)
                self._targets.move_to(target)
                self.breaker.close()
                return 0.0
            self.breaker.on_probe_failed()
        return add_jitter(OUTAGE_PROBE_INTERVAL)

    def _is_serving(self, pool: BlockingPool, target: Target) -> bool:
        if isinstance(self._connector.user_channel, grpc.aio.Channel):
            return True  # only its own event loop can use that channel, so the next call has to be the check
        connection = pool.get_connection(target)
        is_serving = check_health(pool, connection)
        if not is_serving and connection.may_be_redialled:
            pool.discard_connection(connection)
        return is_serving

    def _get_own_pool(self) -> BlockingPool:
        if self._own_pool is None:
            self._own_pool = BlockingPool(self._connector)
        return self._own_pool

    def _release_pools(self, keep: Sequence[ConnectionPool]) -> None:
        for pool in self._choosers.keys() - keep:
            self._choosers.pop(pool).stop()
        if self._own_pool is not None and self._own_pool not in keep:
            self._own_pool.close()
            self._own_pool = None


def _is_long_lived(pool: ConnectionPool) -> bool:
    return pool.used_at >= pool.created_at + node_choice.CHECK_INTERVAL


def _will_last(pool: ConnectionPool) -> bool:
    """False for an event loop that may end before the checks do."""
    return isinstance(pool, BlockingPool) or bool(pool.movable_streams()) or _is_long_lived(pool)
