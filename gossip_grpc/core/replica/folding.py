"""Folding: replaces the final shares of past members with one share, without changing the counter's value.

1. A node writes a *fold*: a new share with a copy of each old share's value, and a void that links each pair
   (pn_counter.py). A copy does not count while its void exists, so writing a fold never changes the value.
2. Once every member has the fold, a node *commits* it: it drops the old shares and the voids, and the copies count.
   Other nodes make the same change in one step, at the end of a full delta (sync/inbound.py).

An isolated node may hold a fold that nobody else has, while another node folds the same shares. The first fold is then
*abandoned*: it is never committed, and is dropped with its voids.

A fold's share must never arrive before its voids. It is therefore written last and is not broadcast: anti-entropy
delivers an origin's records in order. cleanup/fold_planner.py decides which node folds, and when.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence

from gossip_grpc.core.model.limits import INT64_MAX
from gossip_grpc.core.model.records import (
    FOLD_EPOCH_BIT,
    Actor,
    Addition,
    Epoch,
    Kind,
    Record,
    Sums,
    actors_of,
    is_fold,
    order_additions,
)
from gossip_grpc.core.replica.store import Store


def share_value(store: Store, key: str, actor: Actor) -> int:
    """Return the part of a share that no reset has seen."""
    share, reset = store.counters.share(key, actor), _reset_sums(store, key, actor)
    return max(share[0] - reset[0], 0) - max(share[1] - reset[1], 0)


def find_foldable_shares(store: Store, key: str) -> list[Record]:
    """Return the shares of a counter that are not deleted, and that no void names."""
    records = store.counters.all_records(key)
    voided = _count_voids(records)
    return [
        share
        for share in records
        if share.kind is Kind.COUNTER_SHARE
        and share.slot[1] not in voided
        and share.content >= _reset_sums(store, *share.slot)
        and abs(share_value(store, *share.slot)) <= INT64_MAX  # the range of a void's amount
        and not store.counters.deleted.is_actor_deleted(*share.slot)
    ]


def split_shares(store: Store, shares: Sequence[Record]) -> tuple[list[Record], list[Record]]:
    """Split a counter's final shares into those to fold, and those that are worth 0 and can just be dropped.

    If all are worth 0, one is in neither list, so that the counter still exists.
    """
    valuable = [share for share in shares if share_value(store, *share.slot)]
    empty = [share for share in shares if not share_value(store, *share.slot)]
    return valuable, empty if valuable else empty[1:]


def write_fold(store: Store, key: str, shares: Sequence[Record], now: float) -> Record:
    """Fold shares whose values are not 0. Returns the fold's share."""
    fold = Epoch(*store.origin, FOLD_EPOCH_BIT | store.next_sequence)
    sums = (0, 0)
    for share in shares:
        amount = share_value(store, *share.slot)
        sums = (sums[0] + max(amount, 0), sums[1] + max(-amount, 0))
        additions = sorted([Addition(share.slot[1], share.content), Addition(fold, sums)])
        store.write(Kind.COUNTER_VOID, (key, amount, *additions), None, now)
    return store.write(Kind.COUNTER_SHARE, (key, fold), sums, now)


def find_redundant_records(store: Store, key: str, is_due: Callable[[Record, Record], bool]) -> Iterator[Record]:
    """Yield the folded shares that add nothing to a counter, with their resets and voids.

    A share that a concurrent reset has seen stays until the next reset, because only its void cancels the copy.

    `is_due` takes a fold's share and an old share, and says whether the old one may be dropped now.
    """
    records = store.counters.all_records(key)
    voided = _count_voids(records)
    for void in filter(is_fold_void, records):
        old, new = order_additions(void)
        share, fold = (store.get(Kind.COUNTER_SHARE, (key, addition.origin)) for addition in (old, new))
        if share is None or fold is None or share.content != old.mark or voided[old.origin] > 1:
            continue
        is_copy_reset = _reset_sums(store, key, new.origin) >= new.mark
        if (is_copy_reset or share_value(store, *share.slot) == void.slot[1]) and is_due(fold, share):
            yield from with_reset(store, share)
            yield void


def find_abandoned_folds(store: Store, key: str, is_due: Callable[[Record], bool]) -> Iterator[Record]:
    """Yield the records of the uncommitted folds whose old shares are gone, deleted, or in a later fold too.

    The later fold wins: its writer would have known the earlier one, if that had come close to a commit.
    """
    by_fold: dict[Actor, list[tuple[Record, Addition]]] = defaultdict(list)
    latest: dict[Actor, Record] = {}
    voids = filter(is_fold_void, store.counters.all_records(key))
    for void in sorted(voids, key=lambda void: (void.clock, void.origin)):
        old, new = order_additions(void)
        by_fold[new.origin].append((void, old))
        latest[old.origin] = void
    for actor, copies in by_fold.items():
        fold = store.get(Kind.COUNTER_SHARE, (key, actor))
        # Without all its voids, a part of the fold is committed. Without its share, it must keep the voids for it.
        if fold is None or sum(abs(void.slot[1]) for void, _ in copies) != sum(fold.content) or not is_due(fold):
            continue
        has_lost = any(latest[old.origin] is not void for void, old in copies)
        lacks_share = any(store.counters.share(key, old.origin) < old.mark for _, old in copies)
        is_deleted = all(store.counters.deleted.is_actor_deleted(key, old.origin) for _, old in copies)
        if has_lost or lacks_share or is_deleted:
            yield from with_reset(store, fold)
            yield from (void for void, _ in copies)


def is_fold_void(record: Record) -> bool:
    """Whether a record links an old share to its copy in a fold."""
    return record.kind is Kind.COUNTER_VOID and record.window is None and any(map(is_fold, actors_of(record)))


def with_reset(store: Store, share: Record) -> list[Record]:
    """Return a share, and its reset if it has one."""
    reset = store.get(Kind.COUNTER_RESET, share.slot)
    return [share] if reset is None else [share, reset]


def _count_voids(records: Sequence[Record]) -> Counter[Actor]:
    return Counter(actor for record in records if record.kind is Kind.COUNTER_VOID for actor in actors_of(record))


def _reset_sums(store: Store, key: str, actor: Actor) -> Sums:
    reset = store.get(Kind.COUNTER_RESET, (key, actor))
    sums: Sums = (0, 0) if reset is None else reset.content[:2]
    return sums
