"""Decides which counter shares are folded (replica/folding.py), and when a fold is committed.

Only a share that can never change may be folded. That is known of:

- the shares of a member that has left without a disk, whose last write of data is an *heir record*;
- earlier folds;
- the shares of other past members, if an operator asserts it by compacting the counter. No node can verify that, and a
  later version of such a share counts in full if it arrives after the commit.

The *heir* of all these shares is the oldest live member, while it reaches a majority. It plans from the records alone,
so the next oldest member continues at whichever step an heir stops. An heir commits only the folds that it has held for
a whole period. The majority then has them too, so that no later heir folds the same shares again.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import islice

from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.model.limits import RESERVED_PREFIX
from gossip_grpc.core.model.records import Dot, Kind, Origin, Record, is_fold_share, split_actor
from gossip_grpc.core.model.version_vector import Coverage
from gossip_grpc.core.replica import folding
from gossip_grpc.core.replica.store import Store

HEIR_PREFIX = f"{RESERVED_PREFIX}heir/"
"""The prefix of the keys of heir records, which end with the writer's origin. Their values are informational."""

MAX_FOLDED_SHARES, MAX_COMPACTED_SHARES = 2_000, 200
"""Shares that one period and one compaction fold, which limits the pause of the event loop."""

MAX_DROPPED_RECORDS = 8_000
"""Records after which a period commits no further counter. Above what one period folds, so that a backlog shrinks."""


class FoldPlanner:
    """Writes and commits folds. Each `horizon` is the Lamport clock up to which absent members have all writes.

    Args:
        min_records: the fewest records that are worth folding, since each commit causes a full sync on every node.
        may_fold: whether the cluster can use folds yet. It is called only if there is work.
    """

    def __init__(self, store: Store, *, min_records: int, may_fold: Callable[[float], bool]) -> None:
        self._store = store
        self._min_records = min_records
        self._may_fold = may_fold

    def write_heir_record(self, members: Sequence[Origin], now: float) -> list[Record]:
        """Declare this node's shares final. `members` are the live ones, from old to young."""
        own = self._store.origin
        others = [origin for origin in members if origin != own]
        is_named = any(record.content == str(own) for record in self._list_heir_records())
        if not others or not (is_named or self._owns_shares(own)):
            return []
        return [self._store.write(Kind.REGISTER, f"{HEIR_PREFIX}{own}", str(others[0]), now)]

    def finish_period(self, stable: Coverage, horizon: float, now: float) -> int:
        """Commit the folds that are due, and write new ones. Returns the number of records dropped.

        `stable` has the writes that this node held when the period began.
        """
        store = self._store

        def is_replicated(record: Record) -> bool:
            return record.clock <= horizon and stable.covers(*record.dot)

        redundant = self._find_redundant(is_replicated)
        heir_records = [one for one in self._list_heir_records() if store.coverage.sequence(one.origin) >= one.sequence]
        folds, unused = self._plan_folds([record.origin for record in heir_records], is_replicated)
        dropped = {record.dot for record in (*redundant, *unused)}
        unused += [
            one for one in heir_records if stable.covers(*one.dot) and not self._owns_shares(one.origin, dropped)
        ]
        is_worthwhile = bool(redundant) or len(unused) + sum(map(len, folds.values())) >= self._min_records
        if is_worthwhile and (folds or unused) and self._may_fold(now):
            for key, shares in folds.items():
                folding.write_fold(store, key, shares, now)
            redundant += unused
        store.drop_everywhere(redundant)
        return len(redundant)

    def compact_counter(self, key: str, horizon: float, now: float) -> int:
        """Fold one batch of the shares of origins that are not members. Returns how many."""
        store = self._store
        past = (one.origin for one in folding.find_foldable_shares(store, key) if not self._is_member(one.origin))
        final = set(islice((one for one in past if key in self._list_final_counters(one)), MAX_COMPACTED_SHARES))
        valuable, empty = self._select_shares(key, final, MAX_COMPACTED_SHARES)
        empty = [share for share in empty if share.clock <= horizon]
        if valuable:
            folding.write_fold(store, key, valuable, now)
        store.drop_everywhere([record for share in empty for record in folding.with_reset(store, share)])
        return len(valuable) + len(empty)

    def _find_redundant(self, is_replicated: Callable[[Record], bool]) -> list[Record]:
        store = self._store
        running = {record.origin for record in store.members().values() if not member_of(record).left}

        def is_due(fold: Record, share: Record) -> bool:
            has_returned = share.origin in running and not is_fold_share(share)  # after a compaction
            return is_replicated(fold) and not has_returned

        records: list[Record] = []
        voids = (void for void in store.voids() if is_replicated(void) and folding.is_fold_void(void))
        for key in dict.fromkeys(void.slot[0] for void in voids):
            abandoned = list(folding.find_abandoned_folds(store, key, is_replicated))
            records += abandoned or folding.find_redundant_records(store, key, is_due)
            if len(records) >= MAX_DROPPED_RECORDS:
                break
        return records

    def _plan_folds(
        self, final: Collection[Origin], is_replicated: Callable[[Record], bool]
    ) -> tuple[dict[str, list[Record]], list[Record]]:
        """Return the shares to fold by counter, and the records of the shares that are worth 0."""
        folds: dict[str, list[Record]] = {}
        unused: list[Record] = []
        room = MAX_FOLDED_SHARES
        for key, owners in self._find_owners(final).items():
            valuable, empty = self._select_shares(key, owners, room)
            empty = list(filter(is_replicated, empty))
            unused += [record for share in empty for record in folding.with_reset(self._store, share)]
            if valuable:
                folds[key] = valuable
            room -= len(empty) + len(valuable)
            if not room:
                break
        return folds, unused

    def _find_owners(self, final: Collection[Origin]) -> dict[str, set[Origin]]:
        """Return the counters that may have something to fold, each with its owners among the `final` origins."""
        owners: dict[str, set[Origin]] = defaultdict(set)
        for origin in final:
            for key in self._list_final_counters(origin):
                owners[key].add(origin)
        for counter, folds in self._store.counters.folds.items():
            if isinstance(counter, str) and (len(folds) > 1 or not self._is_member(split_actor(folds[0])[0])):
                owners.setdefault(counter, set())
        return owners

    def _select_shares(self, key: str, owners: Collection[Origin], limit: int) -> tuple[list[Record], list[Record]]:
        """Split a counter's folds and the shares of `owners` into those to fold, and those that are worth 0."""
        shares = folding.find_foldable_shares(self._store, key)
        final = (share for share in shares if share.origin in owners or is_fold_share(share))
        valuable, empty = folding.split_shares(self._store, list(islice(final, limit)))
        if len(valuable) == 1 and valuable[0].origin not in owners and self._is_member(valuable[0].origin):
            return [], empty  # another copy of a member's fold would free nothing
        return valuable, empty

    def _list_final_counters(self, origin: Origin) -> Iterator[str]:
        """Yield the counters in which an origin has a share and no receipts. A retry is recognized only by both."""
        records = self._store.records_by(origin)
        retryable = {record.slot[0] for record in records if record.kind is Kind.COUNTER_RECEIPT}
        return (one.slot[0] for one in records if one.kind is Kind.COUNTER_SHARE and one.slot[0] not in retryable)

    def _is_member(self, origin: Origin) -> bool:
        record = self._store.members().get(origin.node_id)
        return record is not None and record.origin == origin

    def _list_heir_records(self) -> list[Record]:
        registers = self._store.registers
        return [record for key in registers.keys.after(HEIR_PREFIX) if (record := registers.get(key))]

    def _owns_shares(self, origin: Origin, ignored: Collection[Dot] = ()) -> bool:
        return any(one.kind is Kind.COUNTER_SHARE and one.dot not in ignored for one in self._store.records_by(origin))
