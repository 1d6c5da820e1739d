"""Receipts: the writes that a wait for copies must prove. WaitForCopies in cluster.proto states the rules.

A session cannot prove writes: a client may have none, and any call may drop lost writes from it. A receipt never drops
one.
"""

from collections.abc import Iterable
from operator import itemgetter

from gossip_grpc.client.results import Dot, Origin, Session
from gossip_grpc.common.session_tokens import MAX_ENTRIES, MAX_EXACT_DOTS, EventRange, join, join_events
from gossip_grpc.errors import Reason, SessionLostError
from gossip_grpc.gen.gossip.v1.cluster_pb2 import ClusterServiceWaitForCopiesRequest as _WaitRequest
from gossip_grpc.process.runtime.process import current_process

SEQUENCE_BLOCK = 8192
"""A node that keeps its origin after a crash skips more sequences than this, so a lost write ends a block."""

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

LOSS_ADVICE = "This wait will keep failing, so repeat the writes through `with_copies()` or a new `with_receipt()`"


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
        """Merge the tokens, drop the events that `without` names, and return the result."""
        known = self._tokens.copy()
        merged = _merge_tokens(token.without(without) if without else token for token in known.values())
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

    def select(self, request: _WaitRequest, token: Session) -> Session:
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

    def on_confirmed(self, request: _WaitRequest) -> None:
        """Record a wait that has succeeded."""
        if request.session.events and (log := self._by_demand.get(_find_demand(request))):
            log.summarize(without=",".join(map(str, Session.from_message(request.session).events)))


class Receipt:
    """The writes that a wait for copies must prove. Like `WriteLog`, it needs no lock.

    Attributes:
        has_writes: whether a node has acknowledged a write, even one that changed nothing.
        has_unknown_write: whether a write may have taken effect without a token.
    """

    def __init__(self) -> None:
        self.process = current_process()
        self.has_writes = self.has_unknown_write = False
        self._unconfirmed = UnconfirmedEvents()
        self._log = WriteLog()
        self._last_confirmed = _WaitRequest()

    def add(self, token: Session) -> None:
        """Add the token of a write."""
        self.has_writes = True
        if token.is_partial:
            self.has_unknown_write = True
        if token.dots or token.complete:
            self._unconfirmed.add(token)
            self._log.add(token)

    def includes_any(self, lost: str) -> bool:
        """Whether some of these writes are among those that a node has reported as lost."""
        writes = self._log.summarize()
        return writes.without(lost) != writes

    def build_token(self, session: Session) -> Session:
        """Return a token of these writes, which also covers a session."""
        writes = self._log.summarize()
        _, complete = join((), (*session.complete, *writes.complete))  # so that only reads can be dropped
        dots = tuple(dict.fromkeys((*writes.dots, *session.dots)))
        # The log has all events of the session, and more exactly.
        return Session(session.clock, dots[-MAX_ENTRIES:], complete, writes.events)

    def select_token(self, request: _WaitRequest, session: Session) -> Session:
        """Return the token for a wait.

        Raises:
            SessionLostError: the outcome of a write is unknown, or the log may have forgotten one.
        """
        if self.has_unknown_write or self._may_have_forgotten(request):
            cause = "has ended with an unknown outcome" if self.has_unknown_write else "no longer fits into the receipt"
            raise SessionLostError(
                f"a write {cause}, so no wait for copies can prove it. {LOSS_ADVICE}",
                reason=Reason.SESSION_LOST,
                metadata={"lost": "", "lost_count": "0"},
            )
        return self._unconfirmed.select(request, self.build_token(session))

    def on_confirmed(self, request: _WaitRequest) -> None:
        """Record a wait that has succeeded."""
        self._unconfirmed.on_confirmed(request)
        self._last_confirmed = request

    def _may_have_forgotten(self, request: _WaitRequest) -> bool:
        """A full log drops its oldest origins, which are proved if the last wait has confirmed the oldest one left."""
        complete, last = self._log.summarize().complete, self._last_confirmed
        if len(complete) < MAX_ENTRIES:
            return False
        return (
            _find_demand(last) != _find_demand(request)
            or complete[0] not in Session.from_message(last.session).complete
        )


def _find_demand(request: _WaitRequest) -> Demand:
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
