"""The policy by which a client chooses its node: a function of the nodes' states and the time.

A client stays with its node until there is a cause to leave. It then searches: it dials candidates one after the other,
and moves to the first one that is good. If none is, it takes a fallback, or else gives up and backs off.

| cause, by priority | a good candidate | a fallback |
| --- | --- | --- |
| silent, or failed | is sound, and has room for the watches | serves |
| partitioned, or has a disk problem | is another node, healthy and with room | |
| has rejected a request | is another node, sound and with room | |
| the connection is expiring | is the same node | is another node, healthy and with room |
| asks to rebalance | is another node, healthy, with room and with fewer clients | |
| a limiter has an earlier address | has been healthy for a while, and has room | |

The candidates are the other addresses, and then the client's own address as often as needed: behind a proxy, each
connection may reach another node. So a single address is a list whose entries are found by dialling.

This module does no IO and reads no clock; chooser.py carries out the actions. go/gossip/internal/choice has the same
policy, and both are tested with the cases in its testdata/choice.json.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, StrEnum, auto
from typing import NamedTuple

from gossip_grpc.client.transport.node_state import NodeState
from gossip_grpc.common.partitions import PARTITION_CONFIRMATION as PARTITION_CONFIRMATION  # noqa: PLC0414  re-export

CHECK_INTERVAL = 4.0
"""Seconds between a client's routine checks, and the longest basic backoff while its node still serves."""

MIN_BACKOFF, MAX_OUTAGE_BACKOFF = 0.1, 1.0
"""Seconds between searches, which double up to the second value while the client's node is down."""

BACKOFF_PER_CLIENT, MAX_CROWD_DOUBLINGS = 0.01, 3
"""All clients of a node search at the same time, so the backoff also grows with their number."""

OVERLOAD_BACKOFF = 10.0
"""The most seconds added after a search has timed out at a node: prompt retries of a fleet would all time out again."""

UNREACHABLE_TIMEOUT = 3.25
"""Seconds within which a dial to an unreachable host fails. A later failure indicates an overload."""

DIAL_STAGGER, BUSY_STAGGER, REDIAL_STAGGER = 0.5, 1.5, 3.0
"""A pending candidate's head start over the next, as in RFC 8305: normally, if it is only busy, and at one address."""

MAX_DIALS = 6
"""The dials with which a client looks for one particular node behind an address."""

THOROUGH_SEARCHES = 2
"""The searches that dial the client's own address repeatedly. Later ones dial it once, in case it is only one node."""

REBALANCE_RATIO = 0.9
"""A client rebalances only to a node that has less than this fraction of its own node's clients."""


class Cause(StrEnum):
    """Why a client looks for another connection."""

    NONE = auto()
    SILENT = auto()
    FAILED = auto()
    PARTITIONED = auto()
    DISK = auto()
    REJECTED = auto()
    EXPIRING = auto()
    REBALANCE = auto()
    RETURN = auto()

    @property
    def is_outage(self) -> bool:
        """Whether the node does not serve at all."""
        return self in (Cause.SILENT, Cause.FAILED)


_DIALS = {Cause.SILENT: 9, Cause.FAILED: 2, Cause.PARTITIONED: 3, Cause.DISK: 3, Cause.REJECTED: 2}
"""The dials of a thorough search. A proxy keeps choosing a hung node, but not one that refuses connections."""


@dataclass(slots=True)
class Search:
    """The search for one cause, and the history of those that have failed before it.

    Attributes:
        candidates: the connections that this search has dialled, in order.
        failures: the consecutive searches that have failed.
        overloads: the consecutive ones in which a candidate has timed out.
        ended_at: when the last one failed.
        jitter: a random number from 0 to 1, which spreads the backoffs of clients.
    """

    cause: Cause = Cause.NONE
    candidates: list[NodeState] = field(default_factory=list)
    failures: int = 0
    overloads: int = 0
    ended_at: float = -math.inf
    jitter: float = 0.0

    def give_up(self, now: float, jitter: float) -> None:
        """Record that no candidate was suitable."""
        has_timed_out = any(
            one.heard_at < one.dialled_at and min(one.failed_at, now) - one.dialled_at > UNREACHABLE_TIMEOUT
            for one in self.candidates
        )
        self.overloads = self.overloads + 1 if has_timed_out else 0
        self.failures += 1
        self.candidates, self.ended_at, self.jitter = [], now, jitter


@dataclass(frozen=True, slots=True)
class Situation:
    """Everything that the choice depends on, apart from the time.

    Attributes:
        node: the node that gets the client's calls.
        others: the client's other addresses, in order of preference.
        earlier: for a limiter, the addresses that it prefers to its own, because a limit is exact only at one node.
        equal: an address to rebalance to, which may be the client's own; empty if the client does not rebalance.
        priorities: the SRV priority of each address that has one.
        watches: the watch slots that the client needs.
        has_state: whether the client has state that a move would leave behind, such as a node-bound value.
        uses_tls: whether a connection costs the node a TLS handshake.
        lag: seconds by which this process itself may delay a report.
    """

    node: NodeState
    search: Search
    others: Sequence[str] = ()
    earlier: Sequence[str] = ()
    equal: str = ""
    priorities: Mapping[str, int] = field(default_factory=dict)
    watches: int = 0
    has_state: bool = False
    uses_tls: bool = False
    lag: float = 0.0


class Dial(NamedTuple):
    """Open a connection, and add it to the search's candidates."""

    address: str


class Move(NamedTuple):
    """Move to the candidate with this index."""

    candidate: int


class Wait(NamedTuple):
    """Ask again at this time, or when a state changes."""

    until: float


class GiveUp(NamedTuple):
    """Close the candidates, and call `Search.give_up`."""


Action = Dial | Move | Wait | GiveUp


class _Grade(Enum):
    UNSUITABLE = auto()
    FALLBACK = auto()
    GOOD = auto()


def choose_action(situation: Situation, now: float) -> tuple[Cause, Action]:
    """Return the cause to leave the node, and the next action. For a new cause, the caller starts a new `Search`."""
    cause = _find_cause(situation, now)
    alarm = next_alarm(situation.node, now, situation.lag)
    if cause is Cause.NONE:
        return cause, Wait(alarm)
    search = situation.search if situation.search.cause is cause else Search(cause)
    action = _continue_search(situation, search, now)
    return cause, Wait(min(action.until, alarm)) if isinstance(action, Wait) else action


def find_fault(node: NodeState, now: float, lag: float = 0.0) -> Cause:
    """Return the fault for which any client should leave a node, or NONE."""
    if node.is_silent(now - lag):
        return Cause.SILENT
    if not node.is_silent(now) and not node.is_serving(now) and (node.failed_at <= now or node.heard_at > -math.inf):
        return Cause.FAILED
    if now >= node.partitioned_at + PARTITION_CONFIRMATION:
        return Cause.PARTITIONED
    return Cause.DISK if node.report.has_disk_problem else Cause.NONE


def next_alarm(node: NodeState, now: float, lag: float = 0.0) -> float:
    """Return when a node will have another fault, unless it sends a report."""
    moments = node.silent_at + lag, node.partitioned_at + PARTITION_CONFIRMATION
    return min((moment for moment in moments if moment > now), default=math.inf)


def _find_cause(situation: Situation, now: float) -> Cause:
    node = situation.node
    lag = 0.0 if situation.search.cause is Cause.SILENT else situation.lag  # a lag must not end a running search
    if (fault := find_fault(node, now, lag)) is not Cause.NONE:
        return fault
    if node.rejection:
        return Cause.REJECTED
    if node.is_expiring:
        return Cause.EXPIRING
    if node.should_rebalance and situation.equal and not situation.has_state and node.is_healthy(now):
        return Cause.REBALANCE
    return Cause.RETURN if situation.earlier else Cause.NONE


def _continue_search(situation: Situation, search: Search, now: float) -> Action:
    candidates = search.candidates
    if not candidates and now < (start := _find_start(situation.node, search)):
        return Wait(start)
    grades = [_grade_candidate(one, situation, search, now) for one in candidates]
    if _Grade.GOOD in grades:
        return Move(grades.index(_Grade.GOOD))
    address = next(iter(_list_addresses(situation, search)[len(candidates) :]), "")
    pending = [one for one in candidates if one.is_pending(now)]
    due = [one.silent_at for one in pending]
    if search.cause is Cause.RETURN:
        confirmations = (one.in_sync_at + CHECK_INTERVAL for one in candidates if one.is_healthy(now))
        due += [moment for moment in confirmations if moment > now]
    if pending and now < (turn := _find_next_turn(pending, address, situation, search)):
        return Wait(min(turn, *due))
    if address:
        return Dial(address)
    if _Grade.FALLBACK in grades:
        return Move(grades.index(_Grade.FALLBACK))
    return Wait(min(due)) if due else GiveUp()


def _find_start(node: NodeState, search: Search) -> float:
    """Return when the next search may begin."""
    if not search.failures:
        return node.dialled_at + MIN_BACKOFF  # every node may reject this client
    limit = MAX_OUTAGE_BACKOFF if search.cause.is_outage else CHECK_INTERVAL
    backoff = min(MIN_BACKOFF * 2.0 ** min(search.failures, 16), limit) * (1 + search.jitter) / 2
    if search.cause is Cause.RETURN:  # it never dials the overloaded node, and limits are inexact meanwhile
        return search.ended_at + backoff
    spread = OVERLOAD_BACKOFF * min(search.overloads, 2)
    if not search.cause.is_outage:
        spread += BACKOFF_PER_CLIENT * node.report.clients * 2.0 ** min(search.failures - 1, MAX_CROWD_DOUBLINGS)
    return search.ended_at + backoff + spread * search.jitter


def _list_addresses(situation: Situation, search: Search) -> Sequence[str]:
    """Return the addresses that a search dials, in order."""
    own = situation.node.address
    if search.cause is Cause.REBALANCE:
        return [situation.equal]
    if search.cause is Cause.RETURN:
        return situation.earlier
    addresses = [own] if search.cause is Cause.EXPIRING else [*situation.others, *filter(None, [own])]
    if search.overloads or search.failures >= THOROUGH_SEARCHES:
        return addresses
    return addresses + addresses[-1:] * (_DIALS.get(search.cause, MAX_DIALS) - len(addresses))


def _find_next_turn(pending: list[NodeState], address: str, situation: Situation, search: Search) -> float:
    """Return until when the pending candidates are ahead of the next address, or of a fallback."""
    is_redial = any(one.address == address for one in pending)
    priorities = situation.priorities
    is_backup = priorities.get(address, 0) > priorities.get(pending[-1].address, 0)
    # A needless TLS handshake costs a node more than all watches of a client.
    is_costly = situation.uses_tls and (is_redial or len(pending) > 1)
    is_busy = is_costly or any(one.is_connected for one in pending)
    if search.overloads or (is_redial and search.cause is not Cause.SILENT):
        stagger = REDIAL_STAGGER
    else:
        stagger = BUSY_STAGGER if is_busy or is_backup else DIAL_STAGGER
    if any(one.has_handshake for one in pending):  # its node is working through a crowd, which more dials would stall
        stagger += min(BACKOFF_PER_CLIENT * (situation.node.report.clients or math.inf), REDIAL_STAGGER)
    return pending[-1].dialled_at + stagger + situation.lag


def _grade_candidate(candidate: NodeState, situation: Situation, search: Search, now: float) -> _Grade:
    if not candidate.is_serving(now):
        return _Grade.UNSUITABLE
    is_usable = candidate.is_sound and candidate.report.free_watch_slots >= situation.watches
    if search.cause.is_outage:
        return _Grade.GOOD if is_usable else _Grade.FALLBACK
    if candidate.is_same_node(situation.node):
        renewal = _Grade.GOOD if search.cause is Cause.EXPIRING else _Grade.FALLBACK
        return renewal if situation.node.is_expiring else _Grade.UNSUITABLE
    if not (is_usable and _is_better(candidate, situation, search, now)):
        return _Grade.UNSUITABLE
    return _Grade.FALLBACK if search.cause is Cause.EXPIRING else _Grade.GOOD


def _is_better(candidate: NodeState, situation: Situation, search: Search, now: float) -> bool:
    """Whether another node, which is sound and has room, removes the cause of a search."""
    here, there = situation.node.report, candidate.report
    if search.cause is Cause.REJECTED:  # a node that rejects a watch despite free slots has a quota for each client
        has_more_slots = not there.node_id or there.free_watch_slots > 2 * here.free_watch_slots
        return has_more_slots or situation.node.rejection != "watch"
    if not candidate.is_healthy(now):
        return False
    if search.cause is Cause.EXPIRING:
        return not situation.has_state or search.failures > 0
    if search.cause is Cause.REBALANCE:  # a polled node reports neither its ID nor its clients
        return bool(there.node_id) and there.clients < REBALANCE_RATIO * here.clients
    return search.cause is not Cause.RETURN or now >= candidate.in_sync_at + CHECK_INTERVAL
