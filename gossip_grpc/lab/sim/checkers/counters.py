"""Checks of counters: sums, resets, deletion, folding and deduplication."""

from collections import defaultdict
from collections.abc import Collection, Container, Iterable, Iterator, Mapping
from typing import Any

from gossip_grpc.core.crdt.counter.idempotency import receipt_of
from gossip_grpc.core.engine import EngineSettings
from gossip_grpc.core.model.records import (
    Actor,
    Addition,
    Dot,
    Kind,
    Record,
    Sums,
    make_actor,
)
from gossip_grpc.core.replica.folding import is_fold_void
from gossip_grpc.core.replica.store import Store
from gossip_grpc.lab.sim.checkers.counter_bounds import (
    WINDOW_VERBS,
    deleted_counter_violations,
    folded_counter_violations,
    window_violations,
)
from gossip_grpc.lab.sim.checkers.records import format_record
from gossip_grpc.lab.sim.checkers.truth import GroundTruth
from gossip_grpc.lab.sim.world import World


def check_counters(_world: World, truth: GroundTruth) -> Iterator[str]:
    """A counter is the sum of the covered increments, minus those that covered resets had seen."""
    for key, shares in truth.adds.items():
        if key in truth.deleted_counters or key in truth.folded_counters:
            continue
        resets: dict[Actor, list[tuple[Dot, tuple[int, int]]]] = defaultdict(list)
        for reset in truth.resets[key]:
            for record in reset.records:
                slot: Any = record.slot
                origin = slot[1]
                resets[origin].append((record.dot, _share_totals(shares[origin], reset.seen_dots)))
        for host in truth.hosts:
            store = host.store
            expected = 0
            sums: dict[Actor, tuple[Sums, Sums]] = {}
            for origin, adds in shares.items():
                known = {dot for dot, _ in adds if store.coverage.covers(*dot)}
                added, subtracted = _share_totals(adds, known)
                gone = [(0, 0), *(seen for dot, seen in resets[origin] if store.coverage.covers(*dot))]
                expected += max(added - max(part[0] for part in gone), 0)
                expected -= max(subtracted - max(part[1] for part in gone), 0)
                sums[origin] = (added, subtracted), max(gone)
            expected -= counter_surplus(_void_slots(store, key), sums)
            if (value := store.counters.value(key)) != expected:
                yield f"{host.name} says that counter {key} is {value}; what it covers makes {expected}"


def check_deletes(world: World, truth: GroundTruth) -> Iterator[str]:
    """A deleted counter keeps exactly the increments that no delete had seen."""
    for key, writes in truth.deleted_counters.items():
        if key in truth.folded_counters:
            continue
        if all(counter != key for counter, _ in truth.requests):  # the store's random tests cover the rest
            # An eviction is no excuse: before the retention is over, no deleted increment may return.
            age = (truth.now - min(one.time for one in writes if one.verb == "counter-delete")) * truth.fastest_rate
            for host in truth.hosts:
                has_purged = world.history.purged and age >= host.spec.retention
                yield from deleted_counter_violations(key, writes, host, has_purged=has_purged)


def check_folds(world: World, truth: GroundTruth) -> Iterator[str]:
    """After convergence, folding has lost no increment, counted none twice, and undone no reset."""
    for key, writes in truth.folded_counters.items():
        if world.has_converged() and all(counter != key for counter, _ in truth.requests):
            for host in truth.hosts:
                yield from folded_counter_violations(key, writes, host, world.reaped)


def check_windows(_world: World, truth: GroundTruth) -> Iterator[str]:
    """A window has all its increments, and no node admits a hit after it has seen the limit reached."""
    writes = (write for write in truth.writes if write.verb in WINDOW_VERBS)
    return window_violations(writes, truth.hosts, truth.now, truth.fastest_rate)


def check_requests(_world: World, truth: GroundTruth) -> Iterator[str]:
    """Only increments with the same request id are deduplicated."""
    made = {
        (key, receipt_of(record).amount, addition_of(record)): request_id
        for (key, request_id), receipts in truth.requests.items()
        for _, record in receipts
    }
    for host in truth.hosts:
        for record in host.store.records():
            if record.kind is Kind.COUNTER_VOID and not is_fold_void(record):
                slot: Any = record.slot
                key, amount, *additions = slot
                named = [made.get((key, amount, addition)) for addition in additions]
                if None in named or named[0] != named[1]:
                    yield f"{host.name} holds {format_record(record)}, and they were made for {named[0]} and {named[1]}"


def check_once(world: World, truth: GroundTruth) -> Iterator[str]:
    """If a node knows several increments with one request id, its voids reduce them to one."""
    lately = max(world.now - 2 * EngineSettings().bootstrap_window, 0.0)
    if any(host.life.start > lately for host in truth.hosts):
        return  # restarted nodes can converge before their first round after becoming ready, which writes the voids
    retention = EngineSettings().request_retention
    for (key, request_id), receipts in truth.requests.items():
        if key in truth.deleted_counters or any(world.now - time >= retention for time, _ in receipts):
            continue
        for host in truth.hosts:
            store = host.store
            known = {
                addition_of(record)
                for _, record in receipts
                if truth.covers(host, record)
                and store.counters.share(key, addition_of(record).origin) >= receipt_of(record).mark
            }
            if len(known) > 1 and not any(known <= group for _, group in _void_groups(_void_slots(store, key))):
                yield f"{host.name} knows of {len(known)} additions to {key} for {request_id}, which are not one"


def addition_of(receipt: Record) -> Addition:
    """The increment that a receipt records."""
    return Addition(make_actor(receipt.origin, receipt_of(receipt).epoch), receipt_of(receipt).mark)


def counter_surplus(voids: Collection[Any], sums: Mapping[Actor, tuple[Sums, Sums]]) -> int:
    """The amount by which a counter's shares overcount.

    Of a group of duplicate increments one counts, or none if a reset has seen any of them.

    Args:
        voids: the slots of the counter's voids.
        sums: for each origin, its share and the part of it that resets have seen.
    """
    total = 0
    replaced = {(amount, one) for _, amount, one, other in voids if one == other}
    for amount, additions in _void_groups(voids):
        known = [(addition, *sums[addition.origin]) for addition in additions if addition.origin in sums]
        live = [addition for addition, share, reset in known if reset < addition.mark <= share]
        reset_saw_it = any(addition.mark <= reset for addition, _, reset in known)
        counts = not reset_saw_it and any((amount, addition) not in replaced for addition in live)
        total += amount * (len(live) - counts)
    return total


def _void_groups(voids: Iterable[Any]) -> list[tuple[int, set[Addition]]]:
    """The groups of increments that voids mark as duplicates, each with its amount."""
    groups: list[tuple[int, set[Addition]]] = []
    for _, amount, *additions in voids:
        joined = set(additions)
        apart = []
        for group in groups:
            if group[0] == amount and group[1] & joined:
                joined |= group[1]
            else:
                apart.append(group)
        groups = [*apart, (amount, joined)]
    return groups


def _void_slots(store: Store, key: str) -> list[Any]:
    """The slots of a store's voids for a counter."""
    return [record.slot for record in store.counters.session_records(key) if record.kind is Kind.COUNTER_VOID]


def _share_totals(adds: list[tuple[Dot, int]], known: Container[Dot]) -> tuple[int, int]:
    """The totals of an origin up to its last known increment, since a share includes all earlier ones."""
    last = max((index for index, (dot, _) in enumerate(adds) if dot in known), default=-1)
    amounts = [amount for _, amount in adds[: last + 1]]
    return sum(max(amount, 0) for amount in amounts), sum(max(-amount, 0) for amount in amounts)
