"""Checks a client's nodes in the background, so that no call has to wait for a check.

While the circuit breaker is open, the monitor looks for a node that serves. Otherwise it checks the sync state of the
nodes in use, and moves the client away from one that is partitioned. The client moves only to a node that
is in sync, and never moves back without a reason, so it does not flap.

The monitor is a thread for an asyncio client too, because an event loop may end before a check does.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Iterable
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import Protocol
from weakref import ref

from gossip_grpc.client.results import SyncStatus
from gossip_grpc.client.transport.breaker import CircuitBreaker
from gossip_grpc.client.transport.connections import ClosedError
from gossip_grpc.client.transport.failover import Target, Targets
from gossip_grpc.client.transport.green_threads import create_queue
from gossip_grpc.client.transport.health import (
    NodeHealth,
)

OUTAGE_PROBE_INTERVAL = 0.25
"""Seconds between rounds of health checks while the breaker is open."""

SYNC_CHECK_INTERVAL = 4.0
"""Maximum seconds between checks of a node that is in sync. Every client of the node makes them."""

PARTITION_CONFIRMATION = 1.5
"""Seconds after which a partitioned node is checked again. The client moves if the second check agrees."""

_PARTITIONED = (SyncStatus.ISOLATED, SyncStatus.MINORITY, SyncStatus.GAVE_UP)

_log = logging.getLogger("gossip_grpc.client")


class MonitoredClient(Protocol):
    """A client, as its monitor sees it. The members are private to keep them out of the public API."""

    def _check_node(self, target: Target) -> NodeHealth:
        """Run a health check, blocking. Raises `ClosedError` if the client is closed."""

    def _renew_connection(self, target: Target) -> None:
        """Make sure that the next call does not meet a connection that is still in its reconnect backoff."""

    def _stream_targets(self) -> Iterable[Target]:
        """Return the addresses at which streams are open that can resume elsewhere."""

    def _move_streams(self, target: Target) -> None:
        """Interrupt those streams at one address."""


class NodeMonitor:
    """The background checks of one client in one process. The thread does not keep the client alive.

    Args:
        follows_sync: whether to move away from nodes that are partitioned.

    Attributes:
        breaker: the client's circuit breaker.
    """

    def __init__(self, client: MonitoredClient, targets: Targets, *, follows_sync: bool) -> None:
        self.breaker = CircuitBreaker(self._wake_up)
        self._client = ref(client)
        self._targets = targets
        self._follows_sync = follows_sync
        self._is_stopped = False
        self._running = threading.Lock()  # held for the thread; never acquired with blocking
        self._wakeups: SimpleQueue[None] = create_queue()
        self._suspects: set[Target] = set()  # partitioned at the last check
        self._is_confirming = False

    def start(self) -> None:
        """Start the thread, unless it is running or has nothing to do."""
        if self._has_work() and self._running.acquire(blocking=False):
            try:
                threading.Thread(target=self._run, name="gossip-grpc monitor", daemon=True).start()
            except RuntimeError:  # the interpreter is shutting down, or has too many threads
                self._running.release()

    def stop(self) -> None:
        """End the thread for good, without waiting for it."""
        self._is_stopped = True
        self._wakeups.put(None)

    def run_checks(self) -> float:
        """Run the checks that are due, and return the seconds until the next ones."""
        if (client := self._client()) is None:
            self.stop()
            return 0.0
        if self.breaker.problem is not None:
            if (early := self.breaker.probe_at - time.monotonic()) > 0:
                return early
            if not self._find_serving_node(client):
                return OUTAGE_PROBE_INTERVAL
        elif self._follows_sync:
            self._leave_partitioned_nodes(client)
        if not self._follows_sync:
            return 0.0
        return PARTITION_CONFIRMATION if self._is_confirming else SYNC_CHECK_INTERVAL * (1 + self._targets.jitter()) / 2

    def _has_work(self) -> bool:
        return (self._follows_sync or self.breaker.problem is not None) and not self._is_stopped

    def _wake_up(self) -> None:
        self._wakeups.put(None)
        self.start()

    def _run(self) -> None:
        self._wakeups = create_queue()  # threads may have become green since the client was created
        delay = SYNC_CHECK_INTERVAL if self.breaker.problem is None else 0.0
        try:
            while self._has_work():
                with suppress(Empty):
                    self._wakeups.get(timeout=delay)
                try:
                    delay = self.run_checks() if self._has_work() else 0.0
                except ClosedError:
                    self.stop()
                except Exception:  # noqa: BLE001  otherwise the breaker would stay open
                    _log.exception("a background health check has failed")
                    delay = SYNC_CHECK_INTERVAL
        finally:
            self._running.release()
        self.start()  # the breaker may have opened while this thread was exiting

    def _find_serving_node(self, client: MonitoredClient) -> bool:
        """Close the breaker if a node serves. The address that has failed last is checked last."""
        for target in sorted(self._targets.in_preferred_order(), key=lambda one: one.avoided_until):
            if client._check_node(target).is_serving:  # noqa: SLF001  see MonitoredClient
                client._renew_connection(target)  # noqa: SLF001  as above
                self._targets.move_to(target)
                self.breaker.close()
                return True
            self.breaker.on_probe_failed()
        return False

    def _leave_partitioned_nodes(self, client: MonitoredClient) -> None:
        targets, statuses = self._targets.in_preferred_order(), dict[Target, str]()

        def status_of(target: Target) -> str:
            if target not in statuses and self.breaker.problem is None:  # an outage is more urgent
                health = client._check_node(target)  # noqa: SLF001  as above
                statuses[target] = health.sync if health.is_serving else ""
            return statuses.get(target, "")

        in_use = {self._targets.current, *client._stream_targets()}  # noqa: SLF001  as above
        partitioned = {
            one for one in targets if (one in in_use or one.is_partitioned) and status_of(one) in _PARTITIONED
        }
        confirmed = {one for one in partitioned if one in self._suspects}
        better = next((one for one in targets if status_of(one) == SyncStatus.IN_SYNC), None) if confirmed else None
        self._suspects, self._is_confirming = partitioned, partitioned != confirmed
        for target in targets:
            target.is_partitioned = better is not None and target in confirmed
            if better is not None and target.is_partitioned and target in in_use:
                _log.warning("moving from %s (%s) to %s", target.address, statuses[target], better.address)
                if target is self._targets.current:
                    self._targets.move_to(better)
                client._move_streams(target)  # noqa: SLF001  as above
