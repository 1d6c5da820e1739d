"""The policy that decides when a client leaves a node although no call has failed, and where it goes.

| if | the client moves to |
| --- | --- |
| a node in use is silent or partitioned | a node that is in sync, and has the writes of its session |
| a limiter is not at its first address | an earlier one that is in sync, because a limit is exact only at one node |
| the connection is about to expire | a new connection, to the same node if possible |
| the node asks the client to rebalance | another node that has fewer clients |

The client leaves a node only after a better one has responded. The candidates are its other addresses or, if it has
only one, new connections to that address. failover.py has the order of the addresses, and handles failed calls.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial

from gossip_grpc.client.logs import client_log
from gossip_grpc.client.transport.backoff import Backoff, add_jitter
from gossip_grpc.client.transport.failover import PROBE_TIMEOUT, Target, Targets
from gossip_grpc.client.transport.failures import Failure
from gossip_grpc.client.transport.pool import Connection, ConnectionPool
from gossip_grpc.client.transport.probes import NodeProbes
from gossip_grpc.client.transport.retries import FailureClass
from gossip_grpc.client.transport.session_moves import CallGate, SessionHandover, has_session
from gossip_grpc.client.transport.stream_moves import StreamMoves
from gossip_grpc.errors import DeadlineError, Reason

CHECK_INTERVAL = 4.0
"""Maximum seconds between two checks of a client's nodes, and between two searches among its addresses."""

PARTITION_CONFIRMATION = 1.5
"""Seconds for which a node must have been partitioned before a client leaves it, so that the client does not flap."""

MAX_DIALS = 6
"""Connections that a search opens to a single address. A repeated search opens one, in case it is one node."""

DIAL_STAGGER = Backoff(0.5, 4.0, jitter=0.0)
"""The wait before a search tries one more candidate. It doubles with each pending one, since all may be overloaded."""

SEARCH_TIMEOUT, SEARCH_DOUBLINGS = 8.0, 2
"""Seconds for which a search waits for its candidates, and the doublings of their connect timeout that allow this.

All clients of a hung node search at the same time, so their handshakes are slow.
"""

LAG_FACTOR = 10
"""The turns of a busy event loop that a response may need. A shorter silence says nothing about the node."""

MAX_REDIAL_INTERVAL = 30.0
"""Maximum seconds between searches at one address. Every client of an isolated node repeats them."""

REBALANCE_RATIO = 0.9
"""A client rebalances only to a node that has less than this fraction of its own node's clients."""

URGENT_MOVE_TIMEOUT, PLANNED_MOVE_TIMEOUT = 2.0, 30.0
"""Seconds for which a busy stream may delay its move: from a failing node, and from a healthy one."""

MOVE_POLL_INTERVAL = 0.05
"""Seconds between checks while streams are moving."""


@dataclass(frozen=True, slots=True)
class NodePreferences:
    """A client's options for the choice of its node.

    Attributes:
        prefer_in_sync: as in `Client`.
        returns_to_first: whether to keep calls and streams at the first address that is in sync.
        can_rebalance: whether several nodes may suit the client equally well.
    """

    prefer_in_sync: bool | None
    returns_to_first: bool = False
    can_rebalance: bool = False


class NodeChooser:
    """Applies the policy to the connections of one pool, in the monitor's thread.

    Args:
        wake_up: makes the monitor call `check_nodes` again.
    """

    def __init__(
        self,
        pool: ConnectionPool,
        targets: Targets,
        gate: CallGate,
        preferences: NodePreferences,
        wake_up: Callable[[], object],
    ) -> None:
        self._pool = pool
        self._targets = targets
        self._gate = gate
        self._preferences = preferences
        self._probes = NodeProbes(pool, CHECK_INTERVAL, wake_up, can_rebalance=preferences.can_rebalance)
        self._moves = StreamMoves(pool)
        self._search_at = self._renew_at = self._return_at = -math.inf
        self._failed_searches = self._failed_renewals = 0
        self._spare: Connection | None = None  # to a better node that lacks writes of the session
        self._recovered: Target | None = None  # an earlier address that was in sync at the last check

    def check_nodes(self) -> float:
        """Move calls and streams if necessary, and return the seconds until the next check."""
        if self._targets.current not in self._targets.in_preferred_order():  # an SRV name has no address yet
            return CHECK_INTERVAL
        self._follow_nodes()
        current = self._connect(self._targets.current)
        self._regroup_streams(current)
        self._forgive_addresses(current)
        self._leave_failing_nodes(current)
        if self._preferences.returns_to_first:
            self._return_to_earlier_address(current)
        if current.node.is_expiring and self._is_current(current):
            self._renew_connection(current)
        if current.node.should_rebalance and self._is_current(current):
            self._rebalance(current)
        self._follow_nodes()
        self._moves.advance_moves(self._connect(self._targets.current))
        self._pool.close_unused()
        return self._time_to_next_check()

    def stop(self) -> None:
        """End the probes."""
        self._probes.follow_only(())
        self._withdraw_handover()

    # The connections in use

    def _connect(self, target: Target) -> Connection:
        return self._pool.find_connection(target) or self._pool.invoke(partial(self._pool.get_connection, target))

    def _dial(self, target: Target, doublings: int = 0) -> Connection:
        return self._pool.invoke(partial(self._pool.open_connection, target, doublings))

    def _is_current(self, connection: Connection) -> bool:
        return connection is self._pool.find_connection(self._targets.current)

    def _connections_in_use(self) -> set[Connection]:
        with_streams = {one.connection for one in self._pool.movable_streams() if not self._moves.is_moving(one)}
        return {self._connect(self._targets.current)} | with_streams

    def _follow_nodes(self) -> None:
        avoided = {self._connect(target) for target in self._targets.in_preferred_order() if target.is_partitioned}
        self._probes.follow_only(self._connections_in_use() | avoided)

    def _regroup_streams(self, current: Connection) -> None:
        """Follow a node over one connection only, and keep a limiter's recalls at the node that gets its reports."""
        for one in self._pool.movable_streams():
            if one.connection is current or one.connection in self._moves.leaving:
                continue
            if one.connection.node.is_same_node(current.node):
                one.connection = current
            elif self._preferences.returns_to_first and current.node.is_in_sync:
                self._moves.leave_connection(one.connection, "the calls have moved", URGENT_MOVE_TIMEOUT)

    def _forgive_addresses(self, current: Connection) -> None:
        """Stop treating an address as the last resort once its node has recovered, or the current one is no better."""
        for target in self._targets.in_preferred_order():
            if target.is_partitioned and (self._connect(target).node.is_in_sync or not current.node.is_in_sync):
                target.is_partitioned = False

    def _time_to_next_check(self) -> float:
        if self._moves.leaving:
            return MOVE_POLL_INTERVAL
        now, due = time.monotonic(), [self._search_at, self._return_at]
        for connection in self._connections_in_use():
            due += [connection.node.silent_at, connection.node.partitioned_at + PARTITION_CONFIRMATION]
        return min([CHECK_INTERVAL, *(moment - now for moment in due if moment > now)])

    # Silent and partitioned nodes

    def _leave_failing_nodes(self, current: Connection) -> None:
        failing = [one for one in self._connections_in_use() if _is_failing(one)]
        if not failing or self._preferences.prefer_in_sync is False:
            self._search_at, self._failed_searches, self._spare = -math.inf, 0, None
            self._withdraw_handover()
            return
        if current in failing:
            if time.monotonic() < self._search_at or not self._replace_failing_node(current):
                return
            self._withdraw_handover()
        elif not current.node.is_in_sync:
            return
        for connection in failing:
            cause = "the node is " + ("unresponsive" if connection.node.is_silent else "partitioned from its cluster")
            self._moves.leave_connection(connection, cause, URGENT_MOVE_TIMEOUT)

    def _replace_failing_node(self, current: Connection) -> bool:
        """Search for a better node, and move the calls there. Returns whether they have moved."""
        if current.node.is_silent and (due := current.node.silent_at + self._measure_lag()) > time.monotonic():
            self._search_at = due
            return False
        better = self._find_alternative(current)
        was_staying, self._spare = self._spare is not None, better
        if better is None and len(self._targets) == 1:
            delay = _redial_delay(self._failed_searches)
            self._failed_searches += 1
        else:
            delay = add_jitter(CHECK_INTERVAL, 0.25)
        self._search_at = time.monotonic() + delay
        if better is None:
            self._withdraw_handover()
            return False
        if not current.node.node_id:  # without heartbeats
            self._probes.refresh_state(current)  # a slow node may have responded during the search
        if not _is_failing(current) or not self._is_current(current):
            return False
        if self._move_with_session(current, better):
            return True
        if not was_staying:
            client_log.warning(
                "staying with %s, because the other nodes may lack writes of this client's session; "
                "prefer_in_sync=True would give those up",
                _describe(current),
            )
        return False

    def _measure_lag(self) -> float:
        """Return the seconds by which this process itself may delay a response; 0 if they are negligible."""
        started = time.monotonic()
        lag = LAG_FACTOR * (self._pool.invoke(time.monotonic) - started)
        return min(lag, CHECK_INTERVAL) if lag > DIAL_STAGGER.initial else 0.0

    def _find_alternative(self, current: Connection) -> Connection | None:
        """Return the first suitable candidate. A slow one is put off, since it may be the silent node once more."""
        candidates: list[Connection] = []
        last_dial_at = time.monotonic() + SEARCH_TIMEOUT / 2
        is_single = len(self._targets) == 1
        for candidate in self._list_candidates(current):
            stagger = DIAL_STAGGER.delay(sum(map(self._probes.is_pending, candidates)) if is_single else 0)
            candidates.append(candidate)
            self._probes.refresh_state(candidate, 0.0)
            stagger += self._measure_lag()
            if found := self._await_alternative(candidates, current, time.monotonic() + stagger):
                return found
            if is_single and time.monotonic() >= last_dial_at:
                break
        # The connections to other addresses stay open, so the next search can continue with them.
        timeout = SEARCH_TIMEOUT if is_single else PROBE_TIMEOUT
        return self._await_alternative(candidates, current, time.monotonic() + timeout)

    def _await_alternative(
        self, candidates: list[Connection], current: Connection, deadline: float
    ) -> Connection | None:
        """Wait until a candidate is suitable, all have responded, or the current node has recovered."""
        while True:
            pending = [one for one in candidates if self._probes.is_pending(one)]
            found = next((one for one in candidates if self._is_alternative(one, current)), None)
            if found or not pending or not _is_failing(current) or time.monotonic() >= deadline:
                return found
            self._probes.await_result(max(deadline - time.monotonic(), 0))

    def _list_candidates(self, current: Connection) -> Iterator[Connection]:
        if len(self._targets) > 1:
            yield from (self._connect(one) for one in self._targets.in_preferred_order() if one is not current.target)
            return
        if self._spare is not None:
            yield self._spare
        for _ in range(1 if self._failed_searches else MAX_DIALS):
            if _is_failing(current) and self._is_current(current):
                yield self._dial(current.target, SEARCH_DOUBLINGS)

    def _probe_alternative(self, candidate: Connection, current: Connection) -> bool:
        self._probes.refresh_state(candidate)
        return self._is_alternative(candidate, current)

    def _is_alternative(self, candidate: Connection, current: Connection) -> bool:
        """Whether a probed connection leads to another node that is in sync and has room."""
        node = candidate.node
        has_room = not (node.is_full and self._pool.streams)
        return node.is_in_sync and has_room and not node.is_same_node(current.node)

    def _move_with_session(self, old: Connection, new: Connection) -> bool:
        """Send further calls to another node, unless that would break the session. Returns whether they have moved."""
        state, move_calls = self._pool.connector.session, partial(self._fail_over, old, new)
        if self._preferences.prefer_in_sync or not state.is_enabled:
            move_calls()
            return True
        if (there := self._probes.fetch_status(new)) is None:
            return False
        if old.node.is_silent:  # its calls will not end, so the move cannot wait for them
            origins = {dot.origin for dot in state.session.dots if dot.origin.node_id == old.node.node_id}
            if can_move := has_session(there, state.session, {*origins, *there.coverage}):
                move_calls()
            return can_move
        if (here := self._probes.fetch_status(old)) is None:
            return False
        if has_session(there, state.session, here.coverage):
            return self._gate.move_between_calls(lambda: has_session(there, state.session, here.coverage), move_calls)
        puts = state.trailing_puts
        if puts is not None and puts.before is not None and has_session(there, puts.before, here.coverage):
            self._gate.handover = SessionHandover(puts, self._pool, new, move_calls)
        return False

    def _fail_over(self, old: Connection, new: Connection) -> None:
        client_log.warning("moving from %s to %s", _describe(old), _describe(new))
        self._move_calls(new)
        if old.target is new.target:
            return
        if old.node.is_silent:
            self._targets.report_failure(old.target)
        else:
            old.target.is_partitioned = True

    def _withdraw_handover(self) -> None:
        if (handover := self._gate.handover) is not None and handover.pool is self._pool:
            self._gate.handover = None

    def _move_calls(self, new: Connection) -> None:
        self._pool.adopt_connection(new)
        self._targets.move_to(new.target)

    # Moves between healthy nodes

    def _return_to_earlier_address(self, current: Connection) -> None:
        if time.monotonic() < self._return_at or not self._is_current(current):
            return
        self._return_at = time.monotonic() + add_jitter(CHECK_INTERVAL, 0.25)
        now = self._targets.clock()
        earlier = (self._connect(one) for one in self._targets.before_current() if one.avoided_until <= now)
        first = next((one for one in earlier if self._probe_alternative(one, current)), None)
        if first is not None and first.target is self._recovered:
            self._move_everything(current, first, "an earlier address is in sync again")
        self._recovered = None if first is None else first.target

    def _renew_connection(self, current: Connection) -> None:
        """Reconnect before gRPC does, which could send calls to another node than the streams without notice."""
        if not current.may_be_redialled or time.monotonic() < self._renew_at:
            return
        other = None
        for _ in range(MAX_DIALS):
            candidate = self._dial(current.target, SEARCH_DOUBLINGS if self._failed_renewals else 0)
            self._probes.refresh_state(candidate, SEARCH_TIMEOUT if self._failed_renewals else None)
            if candidate.node.heard_at == -math.inf:
                break  # more handshakes would add to an overload
            if candidate.node.is_same_node(current.node):
                self._failed_renewals = 0
                self._pool.adopt_connection(candidate)  # the streams continue on the old connection
                self._regroup_streams(candidate)
                return
            if self._is_alternative(candidate, current):
                other = candidate
        if other is not None and current.node.is_in_sync:
            self._failed_renewals = 0
            self._move_everything(current, other, "the connection has reached max_connection_age")
        else:
            self._renew_at = time.monotonic() + _redial_delay(self._failed_renewals)
            self._failed_renewals += 1

    def _rebalance(self, current: Connection) -> None:
        current.node.should_rebalance = False
        if any(one.stream.is_pinned for one in self._pool.movable_streams()):
            return  # both nodes would have this client
        if not current.node.is_in_sync or (target := self._targets.pick_equal_address()) is None:
            return
        candidate = self._dial(target)
        if (
            self._probe_alternative(candidate, current)
            and candidate.node.node_id  # a node up to 0.5.0 does not report its clients
            and candidate.node.clients < REBALANCE_RATIO * current.node.clients
        ):
            self._move_everything(current, candidate, "another node has fewer clients")

    def _move_everything(self, old: Connection, new: Connection, cause: str) -> None:
        client_log.info("moving from %s to %s, because %s", _describe(old), _describe(new), cause)
        self._move_calls(new)
        # A node up to 0.5.0 reports no ID, and would not forward a responder's answers to the old node.
        self._moves.leave_connection(old, cause, PLANNED_MOVE_TIMEOUT, is_planned=bool(new.node.node_id))


def is_overload(connection: Connection, failure: Failure, timeout: float) -> bool:
    """Whether an attempt has failed at a node that is full or slow, but works. Other calls then stay with that node."""
    if _is_timeout(failure):
        return connection.node.heard_at > time.monotonic() - timeout and not connection.node.is_silent
    return failure.error.reason == Reason.WATCH_LIMIT


def should_redial(connection: Connection, failure: Failure) -> bool:
    """Whether a failed attempt at the only address is worth a new connection, which may lead to another node."""
    if not connection.may_be_redialled:
        return False
    if _is_timeout(failure):
        # The monitor replaces a watched connection, and only once another node has responded.
        return connection.has_outlasted_backoff and not (connection.node.is_watched or failure.is_overload)
    is_rejected_by_node = failure.error.reason not in (None, Reason.NOT_IMPLEMENTED)
    return is_rejected_by_node and failure.effect in (FailureClass.LATER, FailureClass.ELSEWHERE)


def _redial_delay(failures: int) -> float:
    return Backoff(CHECK_INTERVAL, MAX_REDIAL_INTERVAL).delay(failures)


def _is_timeout(failure: Failure) -> bool:
    return isinstance(failure.error, DeadlineError) and failure.error.reason is None


def _is_failing(connection: Connection) -> bool:
    node = connection.node
    return node.is_silent or time.monotonic() >= node.partitioned_at + PARTITION_CONFIRMATION


def _describe(connection: Connection) -> str:
    node = connection.node
    facts = ", ".join(filter(None, (node.node_id, "unresponsive" if node.is_silent else node.sync)))
    return f"{connection.target.address} ({facts})"
