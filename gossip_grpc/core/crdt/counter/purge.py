"""Decides when the records of a deleted counter may be purged. deletion.py defines the terms.

A share holds all that its node has added, and the delete's reset holds the part that is cancelled. If a node that has
missed the delete adds to its share after the reset was purged, the cancelled part counts again. So a deleted share is
kept while its node is away, and for another retention after its return, in which its last share arrives. Most nodes
that are away never return, so that wait is limited.

Eviction (cleanup/eviction.py) cannot wait that long, and needs proof that a share will not grow. A delete by the
share's own node is that proof, because the node then begins a new epoch. So a node *confirms* the deletes of its shares
by writing them again. The share of an earlier generation cannot grow either, but its last version may be at an
unreachable member.
"""

from collections.abc import Callable

from gossip_grpc.core.crdt.counter.deletion import DeletedCounters
from gossip_grpc.core.model.records import Deletion, Dot, Kind, Origin, Record, actors_of, split_actor
from gossip_grpc.core.model.tombstones import SupersededRecords
from gossip_grpc.core.model.version_vector import Coverage

ABSENCE_FACTOR, MAX_ABSENCE = 35, 35 * 86_400.0
"""The share of a node that is away is kept for this many retentions, but at most for this many seconds."""


class CounterPurge:
    """Selects the dead bundles of one store whose records are all old enough and safe to purge.

    Attributes:
        is_away: tells whether the node with an ID is no live member.
        reaches_all: whether all members have been reachable for as long as the youngest evicted tombstone exists.
        unconfirmed: the deletes that this node should confirm. Their reader empties the list.
    """

    def __init__(self, deleted: DeletedCounters, superseded: SupersededRecords, coverage: Coverage) -> None:
        self._deleted = deleted
        self._superseded = superseded
        self._coverage = coverage
        self._awaited_coverage: dict[Origin, int] = {}  # origins whose deleted shares wait for a gap to close
        self.is_away: Callable[[str], bool] = lambda _: False
        self.reaches_all = False
        self.unconfirmed: list[Record] = []
        self._last_away: dict[Origin, float] = {}  # origins whose deleted shares wait for their node
        self._oldest_wait: dict[Origin, float] = {}  # the time at which the first of those shares stops waiting

    def retry_covered(self) -> None:
        """Unblock the shares whose missing coverage has arrived."""
        for origin, sequence in list(self._awaited_coverage.items()):
            if self._coverage.sequence(origin) >= sequence:
                del self._awaited_coverage[origin]
                self._superseded.tombstones.retry_blocked(origin)

    def retry_returned(self, now: float, retention: float) -> None:
        """Unblock the shares whose node has been back for long enough, or that have waited for too long."""
        for origin in list(self._last_away):
            if self.is_away(origin.node_id):
                self._last_away[origin] = now
            if now >= min(self._last_away[origin] + retention, self._oldest_wait[origin]):
                del self._last_away[origin], self._oldest_wait[origin]
                self._superseded.tombstones.retry_blocked(origin)

    def select_records(self, due: list[Record], now: float, retention: float) -> list[Record]:
        """Return the records of the due bundles that are safe to purge."""
        tombstones = self._superseded.tombstones
        examined: set[Dot] = set()
        selected: list[Record] = []
        for record in due:
            if record.dot in examined:
                continue
            bundle = self._deleted.bundle_records(record)
            examined.update(one.dot for one in bundle)
            # A bundle that is not old enough is examined again when its newest record is due.
            newest = max(tombstones[one.dot][1] for one in bundle)
            is_evicted = tombstones[record.dot][1] > now - retention
            if newest > now - (tombstones.min_age if is_evicted else retention):
                continue
            if is_evicted and not self.check_confirmed(bundle):
                continue
            # Every record is checked, because each one must be blocked.
            if all([self._check_purgeable(one, now, retention, is_confirmed=is_evicted) for one in bundle]):  # noqa: C419
                selected += bundle
        return selected

    def check_confirmed(self, bundle: list[Record]) -> bool:
        """Whether none of a bundle's shares can grow. If one can, the bundle waits for a confirmation."""
        open_actors = {actor for record in bundle for actor in actors_of(record)}
        for record in bundle:
            if type(record.content) is not Deletion:
                continue
            owner, _ = split_actor(record.slot[1])
            if record.origin == owner or (record.origin.node_id == owner.node_id and self.reaches_all):
                open_actors.remove(record.slot[1])
            elif record.origin.node_id != owner.node_id == self._superseded.own.node_id:
                self.unconfirmed.append(record)
        for record in bundle if open_actors else ():
            self._superseded.tombstones.exempt(record.dot)
        return not open_actors

    def _check_purgeable(self, record: Record, now: float, retention: float, *, is_confirmed: bool) -> bool:
        """Whether a record may be purged. If not, block it until the store learns more about its origin."""
        origin, sequence = record.origin, record.sequence
        if record.kind is not Kind.COUNTER_SHARE:
            is_purgeable = self._superseded.is_settled(origin, sequence)
        elif not is_confirmed and self._wait_for_node(record, now, retention):
            is_purgeable = False
        # A share supersedes only earlier writes of its own origin, so it need not be settled.
        elif not (is_purgeable := self._coverage.sequence(origin) >= sequence):
            self._awaited_coverage[origin] = min(sequence, self._awaited_coverage.get(origin, sequence))
        if not is_purgeable:
            self._superseded.tombstones.block(record.dot)
        return is_purgeable

    def _wait_for_node(self, share: Record, now: float, retention: float) -> bool:
        """Whether a deleted share must wait for its node. If so, `retry_returned` ends that wait."""
        origin = share.origin
        end = self._superseded.tombstones[share.dot][1] + min(ABSENCE_FACTOR * retention, MAX_ABSENCE)
        if now >= end or not (origin in self._last_away or self.is_away(origin.node_id)):
            return False
        self._last_away.setdefault(origin, now)
        self._oldest_wait[origin] = min(end, self._oldest_wait.get(origin, end))
        return True
