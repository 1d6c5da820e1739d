"""Carries out the actions of node_choice.py with the connections of one pool, in the monitor's thread."""

import math
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from gossip_grpc.client.logs import client_log
from gossip_grpc.client.transport import node_choice
from gossip_grpc.client.transport.backoff import add_jitter
from gossip_grpc.client.transport.connector import NodePreferences
from gossip_grpc.client.transport.failover import Target, Targets
from gossip_grpc.client.transport.node_choice import Cause, Dial, Move, Search, Situation, Wait
from gossip_grpc.client.transport.node_state import NodeState
from gossip_grpc.client.transport.pool import Connection, ConnectionPool
from gossip_grpc.client.transport.probes import NodeProbes, fetch_status
from gossip_grpc.client.transport.session_moves import CallGate, SessionHandover, has_session
from gossip_grpc.client.transport.stream_moves import StreamMoves

SEARCH_DOUBLINGS = 2
"""The doublings of a candidate's connect timeout. A hung node's clients all dial at once, so handshakes are slow."""

LAG_FACTOR = 10
"""The turns of a busy event loop that a response may need. A shorter silence says nothing about the node."""

_EXPLANATIONS = {
    Cause.SILENT: "the node is unresponsive",
    Cause.PARTITIONED: "the node is partitioned from its cluster",
    Cause.DISK: "the node cannot write to its disk",
    Cause.EXPIRING: "the connection has reached max_connection_age",
    Cause.REBALANCE: "another node has fewer clients",
    Cause.RETURN: "an earlier address is in sync again",
}

_FAULTS = Cause.SILENT, Cause.PARTITIONED, Cause.DISK
"""The faults from which the monitor moves a client. After a failed connection, each call retries by itself."""


class NodeChooser:
    """Describes a pool's situation to the policy, and dials and moves as the policy says.

    Args:
        preferences: None if the client stays with its node, so that its streams move only to new credentials.
        wake_up: makes the monitor call `check_nodes` again.
    """

    def __init__(
        self,
        pool: ConnectionPool,
        targets: Targets,
        gate: CallGate,
        preferences: NodePreferences | None,
        wake_up: Callable[[], object],
    ) -> None:
        self._pool = pool
        self._targets = targets
        self._gate = gate
        self._preferences = preferences
        can_rebalance = preferences is not None and preferences.can_rebalance
        self._probes = NodeProbes(pool, node_choice.CHECK_INTERVAL, wake_up, can_rebalance=can_rebalance)
        self._moves = StreamMoves(pool, wake_up)
        self._search = Search()
        self._origin: NodeState | None = None  # the node that the search would replace
        self._candidates: dict[int, Connection] = {}  # by their index in the search, unless they have failed
        self._is_staying = False  # for the session's sake

    def check_nodes(self) -> float:
        """Take the next action, and return the seconds until the one after it."""
        if self._targets.current not in self._targets.in_preferred_order():  # an SRV name has no address yet
            return node_choice.CHECK_INTERVAL
        self._moves.renew_credentials(self._targets)
        until = math.inf
        if (preferences := self._preferences) is not None:
            self._follow_nodes()
            current = self._connect(self._targets.current)
            self._forgive_addresses(current)
            until = min(self._take_action(current, preferences), self._gather_streams(current, preferences))
            until = min(until, self._moves.reopen_stranded())
            self._follow_nodes()
        if self._moves.leaving:
            destination = self._connect(self._targets.current)
            served_at = -math.inf if destination.node.is_partitioned else destination.node.heard_at
            if preferences is None:  # the client follows no node's heartbeats
                served_at = time.monotonic()
            until = min(until, self._moves.advance_moves(destination, served_at))
        self._pool.close_unused()
        return min(max(until - time.monotonic(), 0.0), node_choice.CHECK_INTERVAL)

    def stop(self) -> None:
        """End the probes."""
        self._probes.follow_only(())
        self._withdraw_handover()

    # The search

    def _take_action(self, current: Connection, preferences: NodePreferences) -> float:
        """Ask the policy, and do as it says. Returns when to ask again."""
        if current.node is not self._origin:
            self._start_search(current.node, Cause.NONE)
        cause, action = node_choice.choose_action(self._describe_situation(current, preferences), time.monotonic())
        if cause is Cause.FAILED:
            cause, action = Cause.NONE, Wait(math.inf)
        if cause is not self._search.cause:
            self._start_search(current.node, cause)
        if isinstance(action, Wait):
            return action.until
        if isinstance(action, Dial):
            self._dial_candidate(current, action.address)
        elif not isinstance(action, Move):
            self._withdraw_handover()
            self._give_up(current, time.monotonic())
        elif self._move(current, self._candidates[action.candidate], preferences):
            self._start_search(None, Cause.NONE)
        else:  # the obstacle will hardly be gone sooner
            self._give_up(current, time.monotonic() + node_choice.CHECK_INTERVAL)
        return -math.inf

    def _describe_situation(self, current: Connection, preferences: NodePreferences) -> Situation:
        node, targets, streams = current.node, self._targets.in_preferred_order(), self._pool.movable_streams()
        if preferences.prefer_in_sync is False:
            report = node.report._replace(has_disk_problem=False)
            node = replace(node, report=report, due_at=math.inf, partitioned_at=math.inf)
        earlier = self._targets.before_current() if preferences.returns_to_first else []
        for candidate in self._candidates.values():
            candidate.node.is_connected = candidate.node.has_handshake = self._pool.is_established(candidate)
        equal = self._targets.pick_equal_address() if node.should_rebalance else None
        return Situation(
            node,
            self._search,
            others=[one.address for one in targets if one is not current.target],
            earlier=[one.address for one in earlier if one.avoided_until <= self._targets.clock()],
            equal="" if equal is None else equal.address,
            priorities={one.address: one.rank[0] for one in targets if one.rank},
            watches=sum(one.stream.on_overlap is None for one in streams),
            has_state=self._pool.connector.has_node_state or any(one.stream.is_pinned for one in streams),
            uses_tls=current.settings.credentials is not None,
            lag=self._measure_lag() if node.is_silent(time.monotonic()) or self._search.candidates else 0.0,
        )

    def _measure_lag(self) -> float:
        """Return the seconds by which this process itself may delay a response; 0 if they are negligible."""
        started = time.monotonic()
        lag = LAG_FACTOR * (self._pool.invoke(time.monotonic) - started)
        return min(lag, node_choice.CHECK_INTERVAL) if lag > node_choice.DIAL_STAGGER else 0.0

    def _start_search(self, origin: NodeState | None, cause: Cause) -> None:
        self._origin, self._search, self._candidates, self._is_staying = origin, Search(cause), {}, False
        self._withdraw_handover()

    def _give_up(self, current: Connection, ended_at: float) -> None:
        self._search.give_up(time.monotonic(), add_jitter(1.0, 1.0))
        self._search.ended_at, self._candidates = ended_at, {}
        current.node.should_rebalance = False

    def _dial_candidate(self, current: Connection, address: str) -> None:
        target = next((one for one in self._targets.in_preferred_order() if one.address == address), current.target)
        if target is current.target or self._search.cause is Cause.REBALANCE:
            candidate = self._pool.invoke(partial(self._pool.open_connection, target, SEARCH_DOUBLINGS))
        else:  # calls may need the same connection, and it stays open for the next search
            candidate = self._connect(target)
        self._probes.refresh_state(candidate)
        self._candidates[len(self._search.candidates)] = candidate
        self._search.candidates.append(candidate.node)

    # The connections in use

    def _connect(self, target: Target) -> Connection:
        return self._pool.find_connection(target) or self._pool.invoke(partial(self._pool.get_connection, target))

    def _list_stream_connections(self) -> set[Connection]:
        return {one.connection for one in self._pool.movable_streams() if not self._moves.is_moving(one)}

    def _follow_nodes(self) -> None:
        targets = [self._targets.current, *(one for one in self._targets.in_preferred_order() if one.is_last_resort)]
        self._drop_failed_candidates()
        followed = {*map(self._connect, targets), *self._list_stream_connections(), *self._candidates.values()}
        self._probes.follow_only(followed, is_searching=bool(self._search.candidates))

    def _drop_failed_candidates(self) -> None:
        """Let their channels close, because gRPC would keep redialling them."""
        for index, candidate in list(self._candidates.items()):
            if (state := replace(candidate.node)).failed_at < math.inf:
                # A copy, because a connection that the pool shares may recover, but the search cannot move to it.
                self._search.candidates[index] = state
                del self._candidates[index]

    def _forgive_addresses(self, current: Connection) -> None:
        """Stop treating an address as the last resort once its node has recovered, or the current one is no better."""
        now = time.monotonic()
        for target in self._targets.in_preferred_order():
            if target.is_last_resort and (
                self._connect(target).node.is_healthy(now) or not current.node.is_healthy(now)
            ):
                target.is_last_resort = False

    def _gather_streams(self, current: Connection, preferences: NodePreferences) -> float:
        """Look after the streams that are on other connections than the calls. Returns when to look again."""
        now, until = time.monotonic(), math.inf
        for connection in self._list_stream_connections() - {current, *self._moves.leaving}:
            if connection.node.is_same_node(current.node) and connection.settings.has_identity(current.settings):
                self._pool.relabel_streams(connection, current)  # one stream of heartbeats is enough
        for connection in self._list_stream_connections() - {current}:
            until = min(until, node_choice.next_alarm(connection.node, now))
            fault = node_choice.find_fault(connection.node, now)
            if not current.node.is_healthy(now):
                continue
            if fault in _FAULTS and preferences.prefer_in_sync is not False:
                self._moves.leave_connection(connection, _EXPLANATIONS[fault])
            elif preferences.returns_to_first:  # a limiter's recalls must come from the node that gets its reports
                self._moves.leave_connection(connection, "the calls have moved")
        return until

    # Moves

    def _move(self, old: Connection, new: Connection, preferences: NodePreferences) -> bool:
        """Move calls and streams to a candidate, and return whether that was possible."""
        cause = self._search.cause
        if cause is not Cause.SILENT and new.node.is_same_node(old.node):
            self._move_calls(new)  # the streams continue on the old connection
            if new.settings.has_identity(old.settings):
                self._pool.relabel_streams(old, new)
            return True
        if cause not in _FAULTS:
            return self._move_as_planned(old, new, cause)
        if not old.node.report.node_id:  # without heartbeats, a slow node may have recovered unnoticed
            self._probes.refresh_state(old)
        if node_choice.find_fault(old.node, time.monotonic()) is not cause or not self._is_current(old):
            return True
        if self._move_with_session(old, new, keeps_session=not preferences.prefer_in_sync):
            self._moves.leave_connection(old, _EXPLANATIONS[cause])
            return True
        if not self._is_staying:
            self._is_staying = True
            client_log.warning(
                "staying with %s, because the other nodes may lack writes of this client's session; "
                "prefer_in_sync=True would give those up",
                _describe(old),
            )
        return False

    def _is_current(self, connection: Connection) -> bool:
        return connection is self._pool.find_connection(self._targets.current)

    def _move_as_planned(self, old: Connection, new: Connection, cause: Cause) -> bool:
        """Move between healthy nodes, unless the new one rejects a stream."""
        node_id = new.node.report.node_id
        # A polled node reports no ID, so it is not known to forward a responder's answers to the old node.
        move = self._moves.plan_move(
            old, new, node_id, _EXPLANATIONS[cause], keeps_pinned=bool(node_id), tries_watches=cause is Cause.REBALANCE
        )
        if move is None:
            client_log.info("staying with %s, because %s has rejected a stream", _describe(old), _describe(new))
            return False
        client_log.info("moving from %s to %s, because %s", _describe(old), _describe(new), move.cause)
        self._move_calls(new)
        self._moves.start_move(old, move)
        return True

    def _move_with_session(self, old: Connection, new: Connection, *, keeps_session: bool) -> bool:
        """Send further calls to another node, unless that would break the session. Returns whether they have moved."""
        state, move_calls = self._pool.connector.session, partial(self._fail_over, old, new)
        if not (keeps_session and state.is_enabled):
            move_calls()
            return True
        if (there := fetch_status(self._pool, new)) is None:
            return False
        if self._search.cause is Cause.SILENT:  # its calls will not end, so the move cannot wait for them
            origins = {dot.origin for dot in state.session.dots if dot.origin.node_id == old.node.report.node_id}
            if can_move := has_session(there, state.session, {*origins, *there.coverage}):
                move_calls()
            return can_move
        if (here := fetch_status(self._pool, old)) is None:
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
        if old.node.is_silent(time.monotonic()):
            self._targets.report_failure(old.target)
        else:
            old.target.is_last_resort = True

    def _withdraw_handover(self) -> None:
        if (handover := self._gate.handover) is not None and handover.pool is self._pool:
            self._gate.handover = None

    def _move_calls(self, new: Connection) -> None:
        self._pool.adopt_connection(new)
        self._targets.move_to(new.target)


def _describe(connection: Connection) -> str:
    report = connection.node.report
    condition = "disk problem" if report.has_disk_problem else report.sync
    facts = report.node_id, "unresponsive" if connection.node.is_silent(time.monotonic()) else condition
    return f"{connection.target.address} ({', '.join(filter(None, facts))})"
