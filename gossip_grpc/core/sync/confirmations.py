"""Tracks which writes are known to exist beyond this node and its site, and finds those that are not.

The evidence is what anti-entropy sees anyway: the digests of peers, and heartbeats with an equal hash. So a write costs
nothing here, and the state is one sequence for each origin. Evidence arrives late, so the result errs on the side of
too many unconfirmed writes.
"""

from collections.abc import Container, Iterable
from typing import NamedTuple

from gossip_grpc.common.session_tokens import WALL_TIME_CLOCKS
from gossip_grpc.core.crdt.leases import lease_of
from gossip_grpc.core.members.membership import Membership, MemberState
from gossip_grpc.core.model.lamport import TICKS_PER_SECOND
from gossip_grpc.core.model.limits import RESERVED_PREFIX
from gossip_grpc.core.model.promise import list_group_origins
from gossip_grpc.core.model.records import SYSTEM_KINDS, Dot, Kind, Origin, Record
from gossip_grpc.core.model.version_vector import MAX_RECENT_ORIGINS, Coverage
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.replica.usage import DataType

MAX_EXAMINED_RECORDS = 20_000
"""Further unconfirmed records of an origin all count as client writes, so that a backlog does not stall a node."""

MAX_QUICKLY_EXAMINED_RECORDS = 200
"""The same for a quick count, which a client can request at any rate."""

_BOOKKEEPING_KINDS = (Kind.COUNTER_RECEIPT, Kind.COUNTER_VOID)


class Unconfirmed(NamedTuple):
    """The number of unconfirmed writes, and the seconds for which the oldest has been waiting."""

    writes: int = 0
    age: float = 0.0


class ConfirmedSequences:
    """How far the writes of each origin are known to exist in another place.

    Attributes:
        sequences: the highest confirmed sequence by origin, the most recently confirmed last.
    """

    def __init__(self, store: Store) -> None:
        self.sequences: dict[Origin, int] = {}
        self._store = store
        self._oldest: tuple[Dot, float] | None = None  # an unconfirmed write, and when it was made
        self._backlogs: dict[Origin, tuple[int, int]] = {}  # a sequence, and the last thorough count up to it

    def confirm(self, ends: Iterable[tuple[Origin, int]]) -> None:
        """Record that the writes of these origins are confirmed up to these sequences."""
        sequences = self.sequences
        for origin, sequence in ends:
            sequences[origin] = max(sequences.pop(origin, 0), sequence)
        while len(sequences) > MAX_RECENT_ORIGINS:
            del sequences[next(iter(sequences))]

    def count_unconfirmed(self, origins: Iterable[Origin], now: float, *, is_quick: bool = False) -> Unconfirmed:
        """Count the client writes of some origins that are not confirmed. An overwritten write does not count.

        A quick count takes a large backlog from the last thorough count, and adds only the writes since.
        """
        count, firsts, backlogs = 0, [], {}
        limit = MAX_QUICKLY_EXAMINED_RECORDS if is_quick else MAX_EXAMINED_RECORDS
        for origin in origins:
            start = self.sequences.get(origin, 0)
            if is_quick and (backlog := self._backlogs.get(origin)) and backlog[0] > start:
                count, start = count + min(backlog[1], backlog[0] - start), backlog[0]
            records = self._store.records_by(origin, start)
            written = list(filter(_is_client_write, records[:limit]))
            found = len(written) + max(len(records) - limit, 0)
            if len(records) > MAX_QUICKLY_EXAMINED_RECORDS:
                backlogs[origin] = records[-1].sequence, found
            count += found
            firsts += [(record.dot, self._estimate_write_time(record, now)) for record in written[:1]]
        if not is_quick:
            self._backlogs = backlogs
        # A busy counter keeps replacing its record, whose time would then never grow old.
        if count and (oldest := self._oldest) and oldest[0].sequence > self.sequences.get(oldest[0].origin, 0):
            firsts.append(oldest)
        self._oldest = min(firsts, key=lambda first: first[1], default=None)
        return Unconfirmed(count, 0.0 if self._oldest is None else now - self._oldest[1])

    def _estimate_write_time(self, record: Record, now: float) -> float:
        if record.clock not in WALL_TIME_CLOCKS or record.is_touch:  # a touch has the clock of the touched write
            return now
        return min(record.clock / TICKS_PER_SECOND - self._store.wall_offset, now)


class Confirmations:
    """The confirmations of one node.

    Attributes:
        by_other_node: for this node's own writes, and those of departed members.
        by_other_site: for all writes. Only the ends of bridges see the evidence, and tell their site on request.
        orphaned: how far this node held the writes of departed members, and its own, at their departure. Empty once a
            remaining member has confirmed those.
    """

    def __init__(self, store: Store, membership: Membership) -> None:
        self.by_other_node = ConfirmedSequences(store)
        self.by_other_site = ConfirmedSequences(store)
        self.orphaned: dict[Origin, int] = {}
        self._store = store
        self._membership = membership
        self._agreed_version: int | None = None

    def record_coverage(self, name: str, theirs: Coverage) -> None:
        """Record that a member has the writes of a version vector."""
        store = self._store
        has_left = self._membership.status(name) is MemberState.LEFT and name not in self._membership.stopped
        if name == store.origin.node_id or has_left:
            return
        self.by_other_node.confirm([(origin, theirs.sequence(origin)) for origin in self._list_own_origins()])
        if self.orphaned and all(theirs.sequence(origin) >= last for origin, last in self.orphaned.items()):
            self.by_other_node.confirm(self.orphaned.items())
            self.orphaned = {}
        is_agreement = theirs is store.coverage
        # The hub of many idle sites gets hundreds of equal heartbeats a second.
        if not self._membership.is_remote(name) or (is_agreement and self._agreed_version == store.version):
            return
        if is_agreement:
            self._agreed_version = store.version
        origins = self.list_site_origins(with_departed=True)
        self.by_other_site.confirm(_find_confirmed_end(store.coverage, theirs, one) for one in origins)

    def _list_own_origins(self) -> list[Origin]:
        store = self._store
        return [store.origin, *(list_group_origins(store.coverage, store.origin) if store.promise.voters.clock else ())]

    def list_site_origins(self, *, with_departed: bool = False) -> list[Origin]:
        """The recent writers that are not known to be at another site, and optionally those that have left one."""
        membership, elsewhere = self._membership, self._membership.list_stopped_elsewhere()
        return sorted(
            one
            for one in self._store.coverage.recent_origins()
            if not (membership.is_remote(one.node_id) or one.node_id in elsewhere)
            or (with_departed and membership.status(one.node_id) is MemberState.LEFT)
        )

    def count_only_at_node(self, now: float, *, is_quick: bool = False) -> Unconfirmed:
        """Count this node's writes that no other member has confirmed."""
        return self.by_other_node.count_unconfirmed(self._list_own_origins(), now, is_quick=is_quick)

    def record_departure(self, departed: Origin) -> None:
        """Record that a member's copies may be gone, unless an earlier run has found other copies since."""
        if self.by_other_node.sequences.get(departed, -1) >= self._store.coverage.sequence(departed):
            return
        for origin in (departed, self._store.origin):
            self.orphaned.pop(origin, None)
            self.orphaned[origin] = self._store.coverage.sequence(origin)
        while len(self.orphaned) > MAX_RECENT_ORIGINS:
            del self.orphaned[next(iter(self.orphaned))]

    def count_all_writes(self, excluded: Container[Origin] = ()) -> int:
        """Count the client writes of all other origins, confirmed or not. A large store gets an upper bound."""
        store, usage = self._store, self._store.usage.by_type()
        if sum(one.records for one in usage.values()) > MAX_QUICKLY_EXAMINED_RECORDS:
            with_tombstones = sum(
                usage[one].records for one in (DataType.KEYS, DataType.LOCKS, DataType.COUNTERS, DataType.SETS)
            )
            return min(store.live_count, with_tombstones)
        records = (record for record in store.records(batched=True) if record.origin not in excluded)
        return sum(not one.is_tombstone and one.kind not in SYSTEM_KINDS and _is_client_write(one) for one in records)

    def count_only_at_site(self, now: float, *, is_quick: bool = False) -> Unconfirmed:
        """Count the writes of this node's site that no other site has confirmed."""
        return self.by_other_site.count_unconfirmed(self.list_site_origins(), now, is_quick=is_quick)


def _find_confirmed_end(ours: Coverage, theirs: Coverage, origin: Origin) -> Dot:
    """A writer that has crashed may leave a permanent gap, which must not keep its later writes unconfirmed."""
    return Dot(origin, ours.highest_sequence(origin) if theirs.includes(ours, [origin]) else theirs.sequence(origin))


def _is_client_write(record: Record) -> bool:
    """Whether a client would miss a record. Node-bound values are meant to end with their node."""
    if record.kind in _BOOKKEEPING_KINDS or record.window is not None:
        return False
    if record.is_lease and lease_of(record).node_bound:
        return False
    return not (record.kind is Kind.REGISTER and record.slot.startswith(RESERVED_PREFIX))
