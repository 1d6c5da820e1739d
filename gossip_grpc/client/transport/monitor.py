"""Probes a client's nodes: interprets every health check, and runs those that no call has to wait for.

| while | the monitor |
| --- | --- |
| the circuit breaker is open | looks for a node that serves, and closes the breaker |
| a node in use is partitioned | moves the client to a node that is in sync, and has the writes of its session |
| a limiter is not at its first address | moves it back, because a limit is exact only at one node |

If the other node lacks only puts that the next call overwrites, that call moves the client: see `SessionHandover`.

Two consecutive checks must agree before a client leaves a node that serves, so that it does not flap.

The monitor is a thread for an asyncio client too, because an event loop may end before a check does.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from copy import deepcopy
from dataclasses import replace
from functools import cache, partial
from queue import Empty, SimpleQueue
from typing import Any, NamedTuple, Protocol
from weakref import ref

import grpc
from grpc_health.v1 import health_pb2

from gossip_grpc.client.calls import ClientCall, Stubs
from gossip_grpc.client.operations.cluster import get_status
from gossip_grpc.client.results import Session, Status, SyncStatus
from gossip_grpc.client.sessions import SessionState, TrailingPuts
from gossip_grpc.client.transport.backoff import add_jitter
from gossip_grpc.client.transport.breaker import CircuitBreaker
from gossip_grpc.client.transport.connections import ClosedError, PinnedCluster
from gossip_grpc.client.transport.failover import PROBE_TIMEOUT, Attempts, NextStep, Target, Targets
from gossip_grpc.client.transport.failures import NOT_SERVING, Failure, failure_of, unreachable_failure
from gossip_grpc.client.transport.retries import FailureClass
from gossip_grpc.common.responses import CLUSTER
from gossip_grpc.runtime.green_threads import create_queue

HEALTH_REQUEST = health_pb2.HealthCheckRequest()

OUTAGE_PROBE_INTERVAL = 0.25
"""Maximum seconds between rounds of health checks while the breaker is open."""

SYNC_CHECK_INTERVAL = 4.0
"""Maximum seconds between checks of a node that is in sync. Every client of the node makes them."""

PARTITION_CONFIRMATION = 1.5
"""Seconds after which a partitioned node is checked again. The client moves if the second check agrees."""

MAX_PAUSE, PAUSE_POLL_INTERVAL = 0.1, 0.002
"""Seconds for which a move holds back new calls until the open ones have ended, and between checks of that."""

HANDOVER_TIMEOUT = 0.5
"""Maximum seconds for the put of a handover, during which other calls wait."""

_PARTITIONED = (SyncStatus.ISOLATED, SyncStatus.MINORITY, SyncStatus.GAVE_UP)

_log = logging.getLogger("gossip_grpc.client")


class NodeHealth(NamedTuple):
    """The result of a health check.

    Attributes:
        failure: why the address must not get a call; None if it may.
        sync: the node's `SyncStatus`; empty if it does not serve, or has reported none.
    """

    failure: Failure | None
    sync: str = ""


class SessionHandover(NamedTuple):
    """A move to a node that has the whole session except its trailing puts.

    The next put of their key goes to that node with only the session's clock, and so wins over them. Acknowledged puts
    are never sent again, because they would override the writes of clients that have read them.
    """

    puts: TrailingPuts
    target: Target


class MonitoredClient(Protocol):
    """A client, as its monitor sees it. The members are private to keep them out of the public API."""

    def _send_probe(self, target: Target, method: Callable[[Stubs], Any], request: object) -> Any:
        """Make one blocking call without retries. Returns None if this thread cannot use the client's channel.

        Raises:
            grpc.RpcError: the call has failed.
            ClosedError: the client is closed.
        """

    def _renew_connection(self, target: Target) -> None:
        """Make sure that the next call does not meet a connection that is still in its reconnect backoff."""

    def _stream_targets(self) -> Iterable[Target]:
        """Return the addresses at which streams are open that can resume elsewhere."""

    def _move_streams(self, target: Target) -> None:
        """Interrupt those streams at one address."""


class NodeMonitor:
    """The background checks of one client in one process. The thread does not keep the client alive.

    Args:
        prefer_in_sync: as in `Client`.
        returns_to_first: whether to move back to an earlier address once its node is in sync.

    Attributes:
        breaker: the client's circuit breaker.
        handover: the move that the last check has left to the next put.
        open_calls: the calls that may still add to the session. `next_step` adds a call, and the client removes it.
    """

    def __init__(
        self,
        client: MonitoredClient,
        targets: Targets,
        session: SessionState,
        cluster: PinnedCluster,
        *,
        prefer_in_sync: bool | None,
        returns_to_first: bool,
    ) -> None:
        self.breaker = CircuitBreaker(self._wake_up)
        self.open_calls: set[Attempts] = set()
        self.handover: SessionHandover | None = None
        self._client = ref(client)
        self._targets = targets
        self._session = session
        self._cluster = cluster
        self._prefer_in_sync = prefer_in_sync
        self._returns_to_first = returns_to_first
        self._follows_sync = returns_to_first or prefer_in_sync is not False
        self._paused_until = self._handover_until = -math.inf
        self._is_stopped = False
        self._running = threading.Lock()  # held for the thread; never acquired with blocking
        self._wakeups: SimpleQueue[None] = create_queue()
        self._suspects: set[Target] = set()  # partitioned at the last check
        self._recovered: Target | None = None  # an earlier address that was in sync at the last check
        self._is_confirming = self._is_staying = False

    # The threads of calls

    def next_step(self, attempts: Attempts) -> NextStep:
        """Return a call's next step, which is a short wait while the client is moving with its session."""
        self.open_calls.add(attempts)  # first, so that either the move sees the call or the call sees the move
        if (now := time.monotonic()) < self._paused_until or now < self._handover_until:
            self.open_calls.discard(attempts)
            return NextStep(None, PAUSE_POLL_INTERVAL)
        return attempts.next_step()

    def claim_handover(self, call: ClientCall[Any], attempts: Attempts) -> SessionHandover | None:
        """Return the pending handover if this call can make it, and hold back other calls until `hand_over` ends."""
        handover = self.handover
        if handover is None or call.overwritten_key != handover.puts.key or self.open_calls != {attempts}:
            return None
        self._handover_until = time.monotonic() + 2 * HANDOVER_TIMEOUT
        self.handover = None
        if self.open_calls == {attempts} and handover.puts is self._session.trailing_puts:
            return handover
        self._handover_until = -math.inf
        return None

    @contextmanager
    def hand_over(self, call: ClientCall[Any], attempts: Attempts) -> Iterator[tuple[ClientCall[Any], float]]:
        """Yield the put of a claimed handover, and its timeout. If it fails, the call continues at the old node."""
        try:
            request: Any = deepcopy(call.message)
            request.ClearField("session")
            request.session.clock = self._session.session.clock
            with suppress(grpc.RpcError):
                yield replace(call, request=request), min(HANDOVER_TIMEOUT, attempts.time_left() / 2)
        finally:
            self._handover_until = -math.inf

    def finish_handover(self, handover: SessionHandover, token: Any) -> bool:
        """Move if the put has won, and return whether it has. A node ignores a clock that is far ahead of its own."""
        is_alone = time.monotonic() < self._handover_until or len(self.open_calls) == 1
        if not (is_alone and self._session.supersede_puts(handover.puts, token)):
            return False
        old = self._targets.current
        self._targets.move_to(handover.target)
        old.is_partitioned = old is not handover.target
        _log.warning("moving from %s to %s, which now has this client's session", old.address, handover.target.address)
        return True

    def read_health(self, target: Target, response: Any, trailers: Any, *, must_serve: bool) -> NodeHealth:
        """Interpret the response to a health check. Without `must_serve`, any response is enough."""
        if must_serve and response.status == health_pb2.HealthCheckResponse.NOT_SERVING:
            return NodeHealth(unreachable_failure(target.address, NOT_SERVING))
        self._cluster.pin_from_metadata(trailers)
        return NodeHealth(None, dict(trailers or ()).get("gossip-sync-status", ""))

    def read_health_error(self, target: Target, error: Any, timeout: float) -> NodeHealth:
        """Interpret a failed health check. A rejection counts as a response, since a node may lack that service."""
        if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
            return NodeHealth(unreachable_failure(target.address, f"no connection within {timeout:.3g} s"))
        failure = failure_of(error, address=target.address, timeout=timeout)
        if failure.effect is FailureClass.ELSEWHERE:
            return NodeHealth(None)
        return NodeHealth(replace(unreachable_failure(target.address, failure.problem), was_closed=failure.was_closed))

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

    # The monitor's thread

    def run_checks(self) -> float:
        """Run the checks that are due, and return the seconds until the next ones."""
        if (client := self._client()) is None:
            self.stop()
            return 0.0
        if self.breaker.problem is not None:
            if (early := self.breaker.probe_at - time.monotonic()) > 0:
                return early
            if not self._find_serving_node(client):
                return add_jitter(OUTAGE_PROBE_INTERVAL)
        else:
            status_of = cache(partial(self._read_sync_status, client))
            if self._prefer_in_sync is not False:
                self._leave_partitioned_nodes(client, status_of)
            if self._returns_to_first:
                self._return_to_earlier_node(client, status_of)
        if not self._follows_sync:
            return 0.0
        return PARTITION_CONFIRMATION if self._is_confirming else add_jitter(SYNC_CHECK_INTERVAL, 0.25)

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

    def _check_node(self, client: MonitoredClient, target: Target) -> NodeHealth:
        try:
            reply = client._send_probe(target, lambda stubs: stubs.check_health.with_call, HEALTH_REQUEST)  # noqa: SLF001  see MonitoredClient
        except grpc.RpcError as error:
            return self.read_health_error(target, error, PROBE_TIMEOUT)
        if reply is None:  # the next call has to be the check
            return NodeHealth(None)
        trailers = reply[1].trailing_metadata() or ()
        if any(dict(trailers).get(CLUSTER, name) != name for _, name in self._cluster.metadata):
            return NodeHealth(unreachable_failure(target.address, "the node belongs to another cluster"))
        return self.read_health(target, reply[0], trailers, must_serve=True)

    def _read_sync_status(self, client: MonitoredClient, target: Target) -> str:
        return self._check_node(client, target).sync if self.breaker.problem is None else ""  # an outage is more urgent

    def _find_serving_node(self, client: MonitoredClient) -> bool:
        """Close the breaker if a node serves. The address that has failed last is checked last."""
        for target in sorted(self._targets.in_preferred_order(), key=lambda one: one.avoided_until):
            if self._check_node(client, target).failure is None:
                client._renew_connection(target)  # noqa: SLF001  as above
                self._targets.move_to(target)
                self.breaker.close()
                return True
            self.breaker.on_probe_failed()
        return False

    def _leave_partitioned_nodes(self, client: MonitoredClient, status_of: Callable[[Target], str]) -> None:
        targets, current = self._targets.in_preferred_order(), self._targets.current
        in_use = {current, *client._stream_targets()}  # noqa: SLF001  as above
        partitioned = {
            one for one in targets if (one in in_use or one.is_partitioned) and status_of(one) in _PARTITIONED
        }
        confirmed = {one for one in partitioned if one in self._suspects}
        better = next((one for one in targets if status_of(one) == SyncStatus.IN_SYNC), None) if confirmed else None
        self._suspects, self._is_confirming = partitioned, partitioned != confirmed
        self.handover = None
        was_staying, self._is_staying = self._is_staying, False
        if better is not None and current in confirmed and not self._move_calls(client, current, better):
            better, self._is_staying = None, True
            if not was_staying:
                _log.warning(
                    "staying with %s (%s), because the other nodes may lack writes of this client's session; "
                    "prefer_in_sync=True would give those up",
                    current.address,
                    status_of(current),
                )
        for target in targets:
            target.is_partitioned = better is not None and target in confirmed
            if better is not None and target.is_partitioned and target in in_use:
                _log.warning("moving from %s (%s) to %s", target.address, status_of(target), better.address)
                client._move_streams(target)  # noqa: SLF001  as above

    def _move_calls(self, client: MonitoredClient, old: Target, new: Target) -> bool:
        """Send further calls to another node, unless that would break the session. Returns whether they moved."""
        if self._prefer_in_sync or not self._session.is_enabled:
            self._targets.move_to(new)
            return True
        call = get_status()
        try:
            here, there = (call.read(client._send_probe(one, call.method, call.request)) for one in (old, new))  # noqa: SLF001  as above
        except grpc.RpcError:
            return False
        if not _can_follow(self._session.session, here, there):
            puts = self._session.trailing_puts
            if puts is not None and puts.before is not None and _can_follow(puts.before, here, there):
                self.handover = SessionHandover(puts, new)
            return False
        # A write that is under way at the old node would leave a session that no node can serve.
        self._paused_until = time.monotonic() + MAX_PAUSE
        try:
            while time.monotonic() < self._paused_until:
                if not self.open_calls and _can_follow(self._session.session, here, there):
                    self._targets.move_to(new)
                    return True
                time.sleep(PAUSE_POLL_INTERVAL)
            return False
        finally:
            self._paused_until = -math.inf

    def _return_to_earlier_node(self, client: MonitoredClient, status_of: Callable[[Target], str]) -> None:
        current, now = self._targets.current, self._targets.clock()
        earlier = (one for one in self._targets.before_current() if one.avoided_until <= now)
        first = next((one for one in earlier if status_of(one) == SyncStatus.IN_SYNC), None)
        if first is not None and first is self._recovered:
            _log.info("returning from %s to %s", current.address, first.address)
            client._renew_connection(first)  # noqa: SLF001  as above
            self._targets.move_to(first)
            client._move_streams(current)  # noqa: SLF001  as above
        self._recovered = first


def _can_follow(session: Session, here: Status, there: Status) -> bool:
    """Whether another node has a session's writes. An origin that the current node no longer lists is long past."""
    needed = [dot for dot in (*session.dots, *session.complete) if dot.origin in here.coverage]
    return all(
        dot.sequence <= there.coverage.get(dot.origin, 0)
        or (
            dot not in session.complete
            and any(first <= dot.sequence <= last for first, last in there.coverage_above.get(dot.origin, ()))
        )
        for dot in needed
    )
