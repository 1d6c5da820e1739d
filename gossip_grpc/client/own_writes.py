"""The writes that a client has made, for `wait_for_copies`. WaitForCopies in cluster.proto states the rules.

A session cannot prove writes: a client may have none, and any call may drop lost writes from it. A receipt never drops
one, and the client's own record only after a wait has reported it and the client has written again.
"""

from __future__ import annotations

import asyncio
import threading
import weakref
from collections.abc import Iterable
from operator import itemgetter

from gossip_grpc.client.results import Dot, Origin, Session
from gossip_grpc.common.session_tokens import MAX_ENTRIES, MAX_EXACT_DOTS, EventRange, join, join_events
from gossip_grpc.errors import InvalidArgumentError, Reason
from gossip_grpc.gen.gossip.v1.cluster_pb2 import ClusterServiceWaitForCopiesRequest
from gossip_grpc.process.runtime.process import current_process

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


class WriteLog:
    """A summary of some writes. Like `SessionState`, it needs no lock."""

    def __init__(self) -> None:
        self._tokens: dict[int, Session] = {}  # by identity

    def add(self, token: Session) -> None:
        """Add a write."""
        self._tokens[id(token)] = token
        if len(self._tokens) > MAX_UNMERGED_TOKENS:
            self.summarize()

    def summarize(self, without: str = "") -> Session:
        """Merge the tokens, drop the lost writes that `without` names, and return the result."""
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


class Receipt:
    """The writes that a wait for copies must prove. Like `WriteLog`, it needs no lock."""

    def __init__(self) -> None:
        self.process = current_process()
        self.unconfirmed = UnconfirmedEvents()
        self._log = WriteLog()

    def add(self, token: Session) -> None:
        """Add the token of a write."""
        if token.dots or token.complete:
            self.unconfirmed.add(token)
            self._log.add(token)

    def build_token(self, session: Session) -> Session:
        """Return the token for a wait, which also covers a session."""
        writes = self._log.summarize()
        _, complete = join((), (*writes.complete, *session.complete))
        dots = tuple(dict.fromkeys((*writes.dots, *session.dots)))
        # The log has all events of the session, and more exactly.
        return Session(session.clock, dots[-MAX_ENTRIES:], complete, writes.events)


class OwnWrites(Receipt):
    """All writes of one client.

    A client must outlive a loss, so it forgets a lost write once it has reported it. With two callers, one could thus
    consume the report that the other needs. Nothing says whose write it was, because callers leave their calls to
    other tasks and to thread pools. So only one caller may wait for these writes, and the others use a receipt.
    """

    def __init__(self) -> None:
        super().__init__()
        self._reported = ""
        self._waiter: list[weakref.ref[object]] = []  # a list, so that the first of two threads wins without a lock

    def add(self, token: Session, receipt: Receipt | None = None) -> None:
        """Add the token of a write. One with a receipt belongs to another caller, and so repeats no lost write."""
        if receipt is not None:
            receipt.add(token)
        elif token.dots or token.complete:
            self.drop_reported()
        super().add(token)

    def on_confirmed(self, request: ClusterServiceWaitForCopiesRequest, receipt: Receipt | None) -> None:
        """Record a wait that has succeeded."""
        for one in {self, receipt or self}:
            one.unconfirmed.on_confirmed(request)

    def clear(self) -> None:
        """Forget all writes, but not who may wait."""
        self._reported = ""
        super().__init__()

    def claim_waits(self) -> None:
        """Make the current task, or the main thread, the only one that may wait for these writes.

        Raises:
            InvalidArgumentError: another caller waits for them, or this is a thread that may belong to a pool.
        """
        loop = asyncio._get_running_loop()  # noqa: SLF001  documented, and unlike `get_running_loop` it does not raise
        task = asyncio.current_task(loop) if loop else None
        caller = task or threading.current_thread()
        if not self._waiter and (task or caller is threading.main_thread()):
            self._waiter.append(weakref.ref(caller))
        if not self._waiter or self._waiter[0]() is not caller:
            raise InvalidArgumentError(
                "this wait for copies needs a receipt: make the writes and the wait with one view from "
                "`with_receipt()`. Only one caller may wait without it, either the main thread or the first asyncio "
                "task that does so, because a second one could miss the loss of its write",
                reason=Reason.INVALID_ARGUMENT,
            )

    def on_loss_reported(self, lost: str) -> None:
        """Record `metadata["lost"]` of the error of a wait for these writes."""
        self._reported = lost

    def drop_reported(self) -> None:
        """Drop the writes that a wait has reported as lost, because the client has written again."""
        if lost := self._reported:
            self._reported = ""
            self._log.summarize(without=lost)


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
