"""Waits until enough other members have confirmed some writes.

A wait first asks only as many members as it needs, neighbours first. If they are slow it asks more, twice as many each
time, so that a hung member costs little time and a large cluster little traffic.

The node's own disk is one of the copies that a caller relies on. A peer gets the node's own writes only after their
commit, but a write from another node, such as a conditional one, is committed later. So the wait also asks the node
itself for a commit. If that fails or hangs, the disk of one more member takes its place.

A member also covers an event that expired, or ended with a process, before it arrived. So it confirms events by what it
has received (crdt/received_events.py), or names those that it has missed. They are lost once too few members remain.
"""

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from enum import IntEnum
from itertools import islice
from typing import NamedTuple, Protocol

from gossip_grpc.common.backoff import Backoff
from gossip_grpc.common.session_tokens import MAX_ENTRIES, EventRange, join_events
from gossip_grpc.core.copies.unconfirmed import runs_alone
from gossip_grpc.core.crdt.events import EventBuffer
from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.engine import Engine
from gossip_grpc.core.members.membership import MemberState
from gossip_grpc.core.model.records import Dot
from gossip_grpc.core.model.version_vector import Coverage
from gossip_grpc.core.replica.session import Session
from gossip_grpc.errors import LocalError, LostError, NotReadyError, Reason

MAX_COPIES = 100
"""The most members that a call may wait for."""

MAX_SPARE_MEMBERS = 8
"""The most members that a wait is asking at a time, beyond those that it needs."""

QUERY_BACKOFF = Backoff(0.05, 2.0)
"""Seconds before a wait asks more members, and before it asks a member again."""

MAX_NAMED_COPIES = 8
"""The most members, or ranges of events, that an error names."""

RESPONSE_WAIT = 0.5
"""Seconds for which a member waits for missing writes, before it responds that it lacks them."""

QUERY_TIMEOUT = 6.0
"""Seconds for a query, including a slow link and the member's commit."""


class Durability(IntEnum):
    """Where a copy is, or must be. The values are those of the enum in common.proto."""

    UNSPECIFIED = 0
    MEMORY = 1
    DISK = 2


CopyAnswer = Durability | tuple[EventRange, ...]
"""Where a member holds some writes, or the events among them that it has missed. UNSPECIFIED confirms nothing yet."""


class WantedCopies(NamedTuple):
    """What a wait needs. `ClusterServiceWaitForCopiesRequest` in cluster.proto documents the fields."""

    nodes: int = 1
    other_site: bool = False
    zone: str = ""
    durability: Durability = Durability.UNSPECIFIED

    def describe(self) -> str:
        """Describe the members for an error message."""
        members = "1 other member" if self.nodes == 1 else f"{self.nodes} other members"
        place = (f" in the zone {self.zone}" if self.zone else "") + (" at another site" if self.other_site else "")
        return members + (" with a disk" if self.durability is Durability.DISK else "") + place


class Copy(NamedTuple):
    """A member that has confirmed the writes."""

    node_id: str
    zone: str
    durability: Durability


@dataclass(frozen=True, slots=True, eq=False)
class CopyQuery:
    """Asks a member whether it holds some writes. Queries compare by identity.

    Attributes:
        member: its node ID. This node's own ID asks for a commit of all that the store holds.
        on_disk: whether a member with a disk must commit the writes before it answers.
        is_handover: whether this node will leave because of the answer.
    """

    member: str
    writes: Session
    on_disk: bool
    is_handover: bool


class Waiting(Protocol):
    """A wait or a retirement, as its driver sees it.

    The driver calls `advance`, sends the new `queries`, and calls `advance` again after each answer and at `wake_at`.
    It may cancel a query that is no longer listed.
    """

    @property
    def queries(self) -> dict[str, CopyQuery]:
        """The queries that must be in flight, by member."""

    @property
    def wake_at(self) -> float:
        """When `advance` is due."""

    def advance(self, now: float) -> list[Copy] | None:
        """Return the copies once there are enough, and otherwise update the queries.

        Raises:
            LocalError: too few members have confirmed the writes by the deadline (COPIES_MISSING).
            LostError: too many members have missed an event.
            NotReadyError: this node is stopping.
        """

    def on_answer(self, query: CopyQuery, answer: CopyAnswer, now: float) -> None:
        """Record a member's answer."""


class CopyWait:
    """One wait, for writes that this node holds. `Waiting` documents the methods.

    Args:
        list_awaited: given the members that have confirmed the writes, returns further ones that the wait needs.

    Attributes:
        copies: the members that have confirmed the writes.
        counted: the members whose copies are in the wanted place, with the wanted durability.
    """

    def __init__(
        self,
        engine: Engine,
        writes: Session,
        wanted: WantedCopies,
        deadline: float,
        *,
        has_disk: bool,
        is_handover: bool = False,
        list_awaited: Callable[[Collection[str]], list[str]] = lambda _: [],
    ) -> None:
        self.queries: dict[str, CopyQuery] = {}
        self.wake_at = self._widen_at = float("-inf")
        self._engine = engine
        self._membership = engine.membership
        self._node_id = engine.store.origin.node_id
        self._writes = writes
        self._wanted = wanted
        self._deadline = deadline
        self._is_handover = is_handover
        self._list_awaited = list_awaited
        self._on_disk = wanted.durability is not Durability.MEMORY
        has_foreign_writes = any(dot.origin != engine.store.origin for dot in (*writes.dots, *writes.complete))
        self._needs_commit = has_disk and self._on_disk and has_foreign_writes and not is_handover
        self.copies: dict[str, Copy] = {}
        self.counted: set[str] = set()
        self._missed: dict[str, tuple[EventRange, ...]] = {}  # by member
        self._chosen: list[str] = []
        self._retries: dict[str, tuple[float, int]] = {}  # by member: when to ask again, and its failed queries
        self._spare = self._widenings = 0

    def advance(self, now: float) -> list[Copy] | None:  # noqa: D102  see `Waiting`
        if self._is_confirmed() and not self._list_awaited(self.copies):
            return sorted(self.copies.values())
        if self._engine.leaving:
            raise NotReadyError("the node is stopping; use another one", reason=Reason.STOPPING)
        if self._missed:
            self._check_events(is_last_chance=now >= self._deadline)
        if now >= self._deadline or runs_alone(self._engine):
            raise self._build_timeout_error()
        if now >= self._widen_at:
            self._chosen = self._choose_members()
            self._widen_at = now + QUERY_BACKOFF.delay(self._widenings)
            self._spare = min(2 * self._spare + 1, MAX_SPARE_MEMBERS)
            self._widenings += 1
        self.wake_at = min(self._deadline, self._widen_at)
        earlier, self.queries = self.queries, {}
        for name in ([self._node_id] if self._needs_commit else []) + self._chosen:
            retry_at, _ = self._retries.get(name, (now, 0))
            if retry_at > now:
                self.wake_at = min(self.wake_at, retry_at)
            elif name not in self.copies:
                query = earlier.get(name) or CopyQuery(name, self._writes, self._on_disk, self._is_handover)
                self.queries[name] = query
        return None

    def on_answer(self, query: CopyQuery, answer: CopyAnswer, now: float) -> None:  # noqa: D102  see `Waiting`
        name = query.member
        if self.queries.get(name) is not query:
            return
        del self.queries[name]
        if isinstance(answer, tuple):
            self._missed[name], self._widen_at = answer, now
        elif answer is Durability.UNSPECIFIED:
            _, failures = self._retries.get(name, (now, 0))
            self._retries[name] = now + QUERY_BACKOFF.delay(failures), failures + 1
        elif name == self._node_id:
            self._needs_commit = False
        else:
            self.copies[name] = Copy(name, self._find_zone(name), answer)
            if self._is_in_place(name) and answer >= self._wanted.durability:
                self.counted.add(name)

    def _is_confirmed(self) -> bool:
        if not self._needs_commit:
            return len(self.counted) >= self._wanted.nodes
        disks = (copy.node_id for copy in self.copies.values() if copy.durability is Durability.DISK)
        return any(len(self.counted - {substitute}) >= self._wanted.nodes for substitute in disks)

    def _check_events(self, *, is_last_chance: bool) -> None:
        """Raise LostError if too few members can have the events. One that is down may return until the deadline."""
        members = self._membership.directory.peers() if is_last_chance else self._engine.store.members()
        undecided = {*members} - {self._node_id, *self.copies, *self._missed}
        if len(self.counted) + sum(map(self._is_in_place, undecided)) >= self._wanted.nodes:
            return
        if names := sorted(filter(self._is_in_place, self._missed)):
            lost = join_events((events for name in names for events in self._missed[name]), exact=0)
            named = ",".join(map(str, lost[:MAX_NAMED_COPIES]))
            raise LostError(
                f"events that this wait covers are lost: the call needs {self._wanted.describe()}, but they expired or "
                f"their node restarted before {names[0]} received them. Publish them again",
                metadata={"lost": named, "lost_count": str(len(lost))},
            )

    def _choose_members(self) -> list[str]:
        """Return the best candidates. A member whose copy would not count is asked only to report it in an error."""
        membership, members, links = self._membership, self._engine.store.members(), self._engine.broadcast.links
        answered = self.copies.keys() | self._missed.keys()
        live = [name for name in membership.directory.peers() if name in members and name not in answered]

        def rank(name: str) -> tuple[bool, ...]:
            is_suspect = membership.status(name) is not MemberState.ALIVE
            # The members that are being asked come first among equals, so that their queries are not interrupted.
            is_new = name not in self._chosen
            return not self._is_in_place(name), is_suspect, membership.is_remote(name), name not in links, is_new

        best = sorted(live, key=rank)[: max(self._wanted.nodes - len(self.counted), 0) + self._spare]
        best += [name for name in self._list_awaited(self.copies) if name in live and name not in best]
        return [name for name in best if self._is_in_place(name) or not membership.is_remote(name)]

    def _find_zone(self, name: str) -> str:
        record = self._engine.store.members().get(name)
        return "" if record is None else member_of(record).zone

    def _is_in_place(self, name: str) -> bool:
        wanted = self._wanted
        return wanted.zone in ("", self._find_zone(name)) and (
            self._membership.is_remote(name) or not wanted.other_site
        )

    def _build_timeout_error(self) -> LocalError:
        own, names = self._node_id, sorted(self.copies)[:MAX_NAMED_COPIES]
        holders = f"{own} and {', '.join(names)}" if names else f"only {own}"
        candidates = sum(map(self._is_in_place, self._membership.directory.peers()))
        cause = f", and {candidates} can be reached" if candidates < self._wanted.nodes else ""
        if len(self.counted) >= self._wanted.nodes:
            cause = f" besides the disk of {own}, which has not saved them"
        return LocalError(
            f"the writes are not confirmed: the call needs {self._wanted.describe()}{cause}. They are known to "
            f"be at {holders}. Nothing was undone, and the node keeps running and replicating, so you can wait again",
            reason=Reason.COPIES_MISSING,
            metadata={"node_id": own, "copies": ",".join(names), "copy_count": str(len(self.copies))},
        )


def find_event_objection(buffer: EventBuffer, events: Iterable[EventRange]) -> CopyAnswer | None:
    """Return the answer of a member that cannot confirm some events; None if it has received them all."""
    lacking = [one for one in events if not buffer.received.includes(one)]
    if not lacking:
        return None
    return join_events(filter(buffer.has_missed, lacking), exact=0) or Durability.UNSPECIFIED


def list_all_writes(engine: Engine, now: float) -> Session:
    """Return a session of everything that a node holds from recent writers. This is an input of the engine."""
    engine.hits.flush(now)
    coverage = engine.store.coverage
    origins = sorted(coverage.recent_origins())
    ends = (Dot(origin, coverage.sequence(origin)) for origin in origins)
    highest = (Dot(origin, coverage.highest_sequence(origin)) for origin in origins if coverage.ranges_above(origin))
    above_gaps = (
        Dot(origin, sequence)
        for origin in origins
        for first, last in coverage.ranges_above(origin)
        for sequence in range(first, last + 1)
    )
    dots = dict.fromkeys((*highest, *islice(above_gaps, MAX_ENTRIES)))
    return Session(
        dots=tuple(dot for dot in dots if not coverage.has_lost(*dot)),
        complete=tuple(end for end in ends if end.sequence),
    )


def check_events_complete(writes: Session) -> None:
    """Raise LostError if a session's list of events is full, because its client may have dropped further ones."""
    if len(writes.events) >= MAX_ENTRIES:
        raise LostError(
            f"the session has events from {MAX_ENTRIES:,} runs of nodes, so it may have forgotten earlier ones, which "
            "no wait can prove. Publish them again, and wait more often",
            metadata={"lost": ",".join(map(str, writes.events[:MAX_NAMED_COPIES])), "lost_count": str(MAX_ENTRIES)},
        )


def list_lost_prefixes(writes: Session, coverage: Coverage) -> list[str]:
    """Return the lost ends of a session's version vector, as `node/generation:first-last`.

    Other calls let a crash shorten such an entry, since lost sequences count as covered. A proof must not.
    """
    return [
        f"{origin}:{first}-{end}"
        for origin, end in writes.complete
        for first, last in coverage.lost_ranges(origin)
        if first <= end <= last
    ]
