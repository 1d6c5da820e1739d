"""The writes that a client has made, for `wait_for_copies`. WaitForCopies in cluster.proto states the rules.

A session cannot prove writes: a client may have none, and any call may drop lost writes from it. These tokens drop a
lost write only after a wait has reported it and its caller has written again.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from contextvars import ContextVar
from operator import itemgetter
from weakref import WeakKeyDictionary

from gossip_grpc.client.results import Dot, Origin, Session
from gossip_grpc.client.tasks import list_awaiting_tasks
from gossip_grpc.common.session_tokens import MAX_ENTRIES, MAX_EXACT_DOTS, EventRange, join, join_events
from gossip_grpc.gen.gossip.v1.cluster_pb2 import ClusterServiceWaitForCopiesRequest

SEQUENCE_BLOCK = 8192
"""A node skips more sequences than this after a crash, so its last write before the crash is the last of a block."""

MAX_BLOCKS = 400
"""The most blocks whose last write a log keeps. Earlier writes remain in its version vector."""

MAX_EVENT_GAPS = 200
"""The most runs of other callers' events that a log leaves out. Beyond that, a wait covers the shortest runs too."""

MAX_UNMERGED_TOKENS = 200
"""The most tokens that a log keeps before it merges them."""

MAX_DEMANDS = 16
"""The most demands whose confirmations are remembered. A wait with a further one covers all events."""

Demand = tuple[int, bool, str, int]
"""The arguments of a wait that say which members count."""

_sequence = itemgetter(1)

_last_report: ContextVar[tuple[OwnWrites, WriteLog, str] | None] = ContextVar("last_report", default=None)
"""The last loss that a wait has reported, with its caller's log. The tasks that the caller then starts inherit it."""


class WriteLog:
    """A summary of some writes. Like `SessionState`, it needs no lock."""

    def __init__(self) -> None:
        self._tokens: dict[int, Session] = {}  # by identity
        self._reported = ""

    def add(self, token: Session) -> None:
        """Add a write, and drop those that a wait has reported as lost."""
        if self._reported:
            self.drop_reported(self._reported)
        self._tokens[id(token)] = token
        if len(self._tokens) > MAX_UNMERGED_TOKENS:
            self.summarize()

    def on_loss_reported(self, lost: str) -> None:
        """Record `metadata["lost"]` of a wait's error."""
        self._reported = lost

    def drop_reported(self, lost: str) -> None:
        """Drop the writes of a report, unless that is done or another report has followed."""
        if self._reported == lost:
            self._reported = ""
            self.summarize(without=lost)

    def summarize(self, without: str = "") -> Session:
        """Merge the tokens, and return the result."""
        known = self._tokens.copy()
        merged = _merge_tokens(_drop_lost(token, without) if without else token for token in known.values())
        self._tokens[id(merged)] = merged
        for name in known:
            self._tokens.pop(name, None)
        return merged


class UnconfirmedEvents:
    """For each demand, the events that no wait has confirmed yet. Like `WriteLog`, it needs no lock.

    A member that was down, or has joined later, gets every earlier key but no expired event. A wait for all events
    would thus report the loss of one that an earlier wait has confirmed at another member.
    """

    def __init__(self) -> None:
        self._published = WriteLog()
        self._by_demand: dict[Demand, WriteLog] = {}
        self._filled: set[Demand] = set()  # their logs have the events from before their first wait

    def add(self, token: Session) -> None:
        """Add the events of a write."""
        if token.events:
            token = Session(events=token.events)
            self._published.add(token)  # first, so that a log that begins meanwhile gets it from there
            for log in self._by_demand.copy().values():
                log.add(token)

    def select(self, request: ClusterServiceWaitForCopiesRequest, token: Session) -> Session:
        """Return the token for a wait, without the events that one with the same demand has confirmed."""
        demand = _find_demand(request)
        if not token.events or (demand not in self._by_demand and len(self._by_demand) >= MAX_DEMANDS):
            return token
        log = self._by_demand.setdefault(demand, WriteLog())
        published = self._published.summarize()
        if demand not in self._filled:
            log.add(published)
            self._filled.add(demand)
        if len(pending := log.summarize().events) >= MAX_ENTRIES:  # it may have forgotten some
            return token
        by_origin: dict[Origin, list[EventRange]] = {one.origin: [] for one in published.events}
        for one in pending:
            by_origin.setdefault(one.origin, []).append(one)
        events = (
            EventRange(one.origin, max(one.first, other.first), min(one.last, other.last))
            for one in token.events
            for other in by_origin.get(one.origin, (one,))
            if other.first <= one.last and one.first <= other.last
        )
        return Session(token.clock, token.dots, token.complete, join_events(events, MAX_EVENT_GAPS))

    def on_confirmed(self, request: ClusterServiceWaitForCopiesRequest) -> None:
        """Record a wait that has succeeded."""
        if request.session.events and (log := self._by_demand.get(_find_demand(request))):
            log.summarize(without=",".join(map(str, Session.from_message(request.session).events)))


class Bystanders:
    """The threads and tasks that were running when a loss was reported. Like `WriteLog`, it needs no lock.

    Any of them may have left its writes to `asyncio.gather` or to a thread pool, and then its own log lacks them. So
    each keeps the lost writes, until one of its waits has reported a loss and a write has followed.

    Args:
        list_callers: returns the threads or tasks on whose behalf the current one waits for copies.
    """

    def __init__(self, list_callers: Callable[[], Iterable[object]]) -> None:
        self._list_callers = list_callers
        self._logs: WeakKeyDictionary[object, WriteLog] = WeakKeyDictionary()
        self._told: WeakKeyDictionary[object, None] = WeakKeyDictionary()
        self._has_shared = False  # since the last write

    def on_loss_reported(self, lost: str, writes: Session) -> None:
        """Record a report to the current caller, before the client drops those of its writes that are lost."""
        if not self._has_shared and _drop_lost(writes, lost) != writes:
            loop = _find_loop()
            for caller in (*threading.enumerate(), *(asyncio.all_tasks(loop) if loop else ())):
                self._logs.setdefault(caller, WriteLog()).add(writes)
            self._has_shared = True
        self._told.update(dict.fromkeys(self._list_callers()))

    def on_write(self) -> None:
        """Release the callers that have had a report."""
        self._has_shared = False
        while self._told:
            with suppress(KeyError):  # another thread has taken the last one
                self._logs.pop(self._told.popitem()[0], None)

    def summarize(self) -> list[Session]:
        """Return the writes that the current callers keep."""
        logs = map(self._logs.get, self._list_callers() if self._logs else ())
        return [log.summarize() for log in logs if log]


class OwnWrites:
    """The writes of one client, and separately those of each thread or task that uses it.

    A wait covers all of them. The separate logs keep one caller from consuming the report of another's lost write.
    """

    def __init__(self) -> None:
        self.unconfirmed = UnconfirmedEvents()
        self._all = WriteLog()
        self._by_caller: WeakKeyDictionary[object, WriteLog] = WeakKeyDictionary()
        # A task may leave its wait to a new task too. That one may handle the error itself, so the task's own waits
        # are tracked separately.
        self._bystanders = Bystanders(lambda: [_find_caller()]), Bystanders(_list_caller_and_waiters)

    def add(self, token: Session) -> None:
        """Add the token of a write that the current thread or task has made."""
        if token.dots or token.complete:
            self.on_write(token)

    def on_write(self, token: Session) -> None:
        """Like `add`, but also an empty token drops the writes that were reported as lost."""
        self.unconfirmed.add(token)
        self._all.add(token)
        self._find_callers_log().add(token)
        for bystanders in self._bystanders:
            bystanders.on_write()
        if report := _last_report.get():  # `gather` and `wait_for` repeat a caller's writes in new tasks
            owner, log, lost = report
            if owner is self:
                log.drop_reported(lost)

    def on_loss_reported(self, lost: str) -> None:
        """Record `metadata["lost"]` of an error that a wait of the current thread or task raises."""
        for bystanders in self._bystanders:
            bystanders.on_loss_reported(lost, self._all.summarize())
        self._all.on_loss_reported(lost)
        log = self._find_callers_log()
        log.on_loss_reported(lost)
        _last_report.set((self, log, lost))

    def build_token(self, session: Session) -> Session:
        """Return the token for a wait of the current thread or task, which also covers a session."""
        kept = (log for bystanders in self._bystanders for log in bystanders.summarize())
        logs = (self._all.summarize(), self._find_callers_log().summarize(), *kept)
        tokens = (*logs, session)
        _, complete = join((), (end for token in tokens for end in token.complete))
        dots = tuple(dict.fromkeys(dot for token in tokens for dot in token.dots))
        # The logs have all events of the session, and more exactly.
        events = join_events((one for log in logs for one in log.events), MAX_EVENT_GAPS)
        return Session(session.clock, dots[-MAX_ENTRIES:], complete, events)

    def _find_callers_log(self) -> WriteLog:
        caller = _find_caller()
        return self._by_caller.get(caller) or self._by_caller.setdefault(caller, WriteLog())


def _find_loop() -> asyncio.AbstractEventLoop | None:
    return asyncio._get_running_loop()  # noqa: SLF001  documented, and unlike `get_running_loop` it does not raise


def _find_caller() -> object:
    loop = _find_loop()
    return (loop and asyncio.current_task(loop)) or threading.current_thread()


def _list_caller_and_waiters() -> list[object]:
    return [_find_caller(), *(list_awaiting_tasks() if _find_loop() else ())]


def _find_demand(request: ClusterServiceWaitForCopiesRequest) -> Demand:
    return request.nodes or 1, request.other_site, request.zone, request.durability


def _merge_tokens(tokens: Iterable[Session]) -> Session:
    dots: list[Dot] = []
    ends: list[Dot] = []
    events: list[EventRange] = []
    for token in tokens:
        events += token.events
        dots += token.dots
        ends += token.complete
    dots = list(dict.fromkeys(dots))
    older, recent = dots[:-MAX_EXACT_DOTS], dots[-MAX_EXACT_DOTS:]
    # `join` would fold the older writes into the version vector too, but it takes far longer for each.
    highest = map(Dot._make, dict(sorted(older, key=_sequence)).items())
    exact, complete = join(recent, (*ends, *highest))
    kept = tuple(dict.fromkeys((*list_block_ends((*dots, *ends)), *exact)))
    return Session(0, kept, complete, join_events(events, MAX_EVENT_GAPS))


def list_block_ends(writes: Iterable[Dot]) -> list[Dot]:
    """Return the last write in each block of an origin's sequences, for the most recently begun blocks."""
    ends: dict[tuple[Origin, int], Dot] = {}
    for dot in writes:
        block = dot.origin, dot.sequence // SEQUENCE_BLOCK
        if ends.setdefault(block, dot).sequence < dot.sequence:
            ends[block] = dot
    return list(ends.values())[-MAX_BLOCKS:]


def _drop_lost(token: Session, lost: str) -> Session:
    """Drop lost writes. A version vector entry goes entirely, because the writes just below its end may be lost too."""
    rest = token.without(lost)
    return Session(0, rest.dots, tuple(end for end in rest.complete if end in token.complete), rest.events)
