"""Checks of registers and sets: deletion, expiry and conflict resolution."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Set
from typing import Any

from gossip_grpc.core.crdt.leases import lease_of
from gossip_grpc.core.model.records import (
    Dot,
    Kind,
    Record,
)
from gossip_grpc.lab.sim.checkers.records import format_record, is_purged, record_rank
from gossip_grpc.lab.sim.checkers.truth import GroundTruth
from gossip_grpc.lab.sim.expiry import should_be_visible
from gossip_grpc.lab.sim.history import ClientWrite
from gossip_grpc.lab.sim.host import SimulatedHost
from gossip_grpc.lab.sim.world import World

Deletion = tuple[Record, Set[Dot]]
"""A tombstone (or a record that will become one) as it was written, and the dots that its writer had seen."""


def check_ghosts(world: World, truth: GroundTruth) -> Iterator[str]:
    """A node that covers a deletion serves no value that the deleter had seen."""
    deletions = [
        (record, write.seen_dots)
        for write in truth.writes
        for record in write.records
        if record.deletes and (record.kind, record.slot) not in truth.rotten
    ]
    for host in truth.hosts:
        yield from find_ghosts(host, deletions, world.reaped_writes)


def find_ghosts(host: SimulatedHost, deletions: Iterable[Deletion], reaped_writes: Set[Dot]) -> Iterator[str]:
    """Report values that a host serves although it covers their deletions.

    The documented exception: a node-bound value among `reaped_writes` returns if its deletion has been purged. Peers
    purge all values of a reaped node, so without the tombstone a deleted one looks like those that must return.
    """
    store = host.store
    for tombstone, seen in deletions:
        slot: Any = tombstone.slot
        register = tombstone.kind is Kind.REGISTER
        held = store.registers.get(slot) if register else store.get(tombstone.kind, slot)
        if (
            held is None
            or held.is_tombstone
            or held.dot == tombstone.dot
            or not store.coverage.covers(tombstone.origin, tombstone.sequence)
        ):
            continue
        was_abandoned = held.is_lease and lease_of(held).node_bound and held.dot in reaped_writes
        if was_abandoned and is_purged(store, tombstone):
            continue
        if held.content[0] <= tombstone.content[0] if tombstone.kind is Kind.SET_ELEMENT else held.dot in seen:
            yield f"{host.name} shows {format_record(held)} of {held.dot} and covers its deletion {tombstone.dot}"


def check_touches(_world: World, truth: GroundTruth) -> Iterator[str]:
    """No node shows a touch of a value that a deleter had seen."""
    for write in truth.writes:
        if write.verb != "delete" or not write.records or (Kind.REGISTER, write.args[0]) in truth.rotten:
            continue
        for host in truth.hosts:
            shown = host.store.registers.get(write.args[0])
            version = None if shown is None or shown.lineage is None else shown.lineage.version
            if version in write.seen_dots and truth.covers(host, write.records[0]):
                yield f"{host.name} shows {format_record(shown)}, a touch of {version}, despite {write.dots[0]}"


def check_leases(_world: World, truth: GroundTruth) -> Iterator[str]:
    """A value with a TTL or bound to a node is visible exactly until it expires or its node is gone."""
    for host in truth.hosts:
        yield from find_lease_violations(host, truth.leased_keys(), truth.now)


def find_lease_violations(host: SimulatedHost, keys: Iterable[str], now: float) -> Iterator[str]:
    """Report leased values that a host serves after they expired, or hides before.

    Args:
        host: the host to check.
        keys: the registers to check.
        now: virtual time.
    """
    store = host.store
    for key in keys:
        held = store.get(Kind.REGISTER, key)
        if held is None or not held.is_lease:
            continue
        there = store.registers.get(key) is held
        if should_be_visible(host, held, now) not in (there, None):
            yield f"{host.name} {'shows' if there else 'does not show'} {format_record(held)} of {held.dot}"


def check_sets(_world: World, truth: GroundTruth) -> Iterator[str]:
    """An element is in its set if, and only if, it has a covered addition that no covered removal had seen."""
    for (kind, slot), records in truth.intact_slots():
        if kind is not Kind.SET_ELEMENT:
            continue
        key, element, origin = slot
        for host in truth.hosts:
            store = host.store
            covered = [record for record in records if truth.covers(host, record)]
            additions = [record.content[0] for record in covered if not record.is_tombstone]
            removals = [record for record in covered if record.is_tombstone]
            removed = max((record.content[0] for record in removals), default=0)
            there = origin in store.sets.elements(key).get(element, ())
            expected = any(sequence > removed for sequence in additions)
            held = store.get(kind, slot)
            if held is not None and held.is_lease:
                shown = should_be_visible(host, held, truth.now)
                expected = there if shown is None else shown
                removals = []
            elif (held is None or held.is_tombstone) and covered and max(covered, key=record_rank).is_lease:
                continue  # `reflection` checks whether the lease may have been purged
            if there == expected or (there and any(is_purged(store, record) for record in removals)):
                continue
            should = "should be" if expected else "should not be"
            yield f"{host.name}: {element!r} by {origin} is {'' if there else 'not '}in set {key}, and {should}"


def check_owners(_world: World, truth: GroundTruth) -> Iterator[str]:
    """A register with a single writer has that writer's last value.

    A new generation of the node may write without having seen the previous generation's writes. Those writes are
    concurrent, so the check skips the register.
    """
    by_key: dict[str, list[ClientWrite]] = defaultdict(list)
    for write in truth.writes:
        if write.verb in ("put", "delete", "touch", "end-touches") and write.records:
            by_key[write.args[0]].append(write)
    for key, writes in by_key.items():
        if len({write.node for write in writes}) > 1 or (Kind.REGISTER, key) in truth.rotten:
            continue
        for host in truth.hosts:
            store = host.store
            known = [write for write in writes if store.coverage.covers(*write.records[0].dot)]
            if not known or not all(write.records[0].dot in known[-1].seen_dots for write in known[:-1]):
                continue
            record = store.registers.get(key)
            last = known[-1].records[0]
            if last.is_lease and truth.is_deletion(last) and record is None:
                continue
            if last.is_lease and should_be_visible(host, last, truth.now) is not True:
                continue  # `leases` covers this
            if (None if record is None else record.content) != last.content:
                yield (
                    f"{host.name} has {format_record(record)} in {key}; its owner's last word was {format_record(last)}"
                )
