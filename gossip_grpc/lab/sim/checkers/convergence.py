"""Final checks of the data: all nodes agree, nothing is lost, and garbage is collected."""

from collections.abc import Iterator
from typing import cast

from gossip_grpc.core.model.records import (
    COUNTER_KINDS,
    Kind,
    Value,
    lifetime_of,
)
from gossip_grpc.core.model.tombstones import Tombstones
from gossip_grpc.core.replica.store import Store
from gossip_grpc.lab.sim.checkers.records import format_record
from gossip_grpc.lab.sim.checkers.services import longest_service_timer
from gossip_grpc.lab.sim.checkers.truth import GroundTruth, quiet_seconds
from gossip_grpc.lab.sim.world import World

OBLIVION_GRACE = 60.0
"""Additional rounds, beyond twice the retention, after which a tombstone must be gone. A record may be merged late, and
only some rounds settle records."""


def check_convergence(_world: World, truth: GroundTruth) -> Iterator[str]:
    """All live nodes hold the same data."""
    if not truth.hosts:
        return
    first = truth.hosts[0]
    expected = visible_data(first.store)
    for host in truth.hosts[1:]:
        one, other = first.store, host.store
        if one.coverage != other.coverage:
            yield f"{first.name} and {host.name} do not cover the same: {one.coverage} and {other.coverage}"
        elif one.fingerprint != other.fingerprint:
            yield f"{first.name} and {host.name} cover the same, and their fingerprints differ"
        shown = visible_data(other)
        if expected != shown:
            yield f"{first.name} holds {_format_difference(expected, shown)}, of which {host.name} says otherwise"
    for key in truth.leased_keys():
        records = truth.slots[Kind.REGISTER, key]
        if any(map(truth.is_deletion, records)):
            continue  # wall clocks differ
        holders = {host.name: host.store.get(Kind.REGISTER, key) for host in truth.hosts}
        if any(record != holders[first.name] for record in holders.values()):
            words = ", ".join(f"{name} holds {format_record(record)}" for name, record in holders.items())
            yield f"register {key} is not the same everywhere: {words}"


def check_durability(world: World, truth: GroundTruth) -> Iterator[str]:
    """Acknowledged writes reach every node, unless their node lost its state before it replicated them."""
    living = {host.store.origin for host in truth.hosts}
    for write in truth.writes:
        for record in write.records:
            covering = [host.name for host in truth.hosts if truth.covers(host, record)]
            kept = record.origin in living and not world.history.is_rolled_back(record.dot)
            if len(covering) < len(truth.hosts) and (covering or kept):
                missing = [host.name for host in truth.hosts if host.name not in covering]
                yield f"{record.dot} ({format_record(record)}) has not reached {', '.join(missing)}"


def check_oblivion(world: World, truth: GroundTruth) -> Iterator[str]:
    """If no node is missing, no tombstone outlives its retention."""
    if any(life.ended == "crash" or life.restored for life in truth.lives) or not all(
        host.up or host.left for host in world.hosts.values()
    ):
        return  # the last writes of a node that lost its state never become causally stable
    quiet = quiet_seconds(world, truth) - _longest_timer(world, truth)
    # A leaving node tells only a few peers that its last writes are settled, and none if it is partitioned.
    has_left = any(life.ended.startswith("leave") for life in truth.lives)
    for host in truth.hosts:
        kept = host.store.tombstone_count - (_count_blocked(host.store) if has_left else 0)
        if quiet > 2 * host.spec.retention + OBLIVION_GRACE * host.spec.interval and kept:
            yield f"{host.name} still keeps {kept} tombstones, {quiet:.0f} s after anything happened"


def _count_blocked(store: Store) -> int:
    """The tombstones that are not settled, and the records of deleted counters that must be purged with them."""
    tombstones = cast("Tombstones", store.delta(store.digest()).tombstones)
    blocked = {dot for dots in tombstones.blocked.values() for dot in dots}
    counters = [record for dot in blocked if (record := tombstones[dot][0]).kind in COUNTER_KINDS]
    return len(blocked | {one.dot for record in counters for one in store.counters.deleted.bundle_records(record)})


def check_freed(world: World, truth: GroundTruth) -> Iterator[str]:
    """Expired values and windows no longer take memory, even if a node is missing."""
    quiet = quiet_seconds(world, truth) - _longest_timer(world, truth)
    for host in truth.hosts:
        if quiet > host.spec.retention / truth.slowest_rate + OBLIVION_GRACE * host.spec.interval:
            kept = [record for record in host.store.records() if lifetime_of(record)]
            if kept or host.store.windows:
                yield f"{host.name} keeps {len(kept)} expired records and {len(host.store.windows)} windows"


def _longest_timer(world: World, truth: GroundTruth) -> float:
    """The longest TTL timer in virtual seconds. A timer starts on arrival, which may be as late as the repair."""
    lifetimes = (lifetime_of(record) for write in truth.writes for record in write.records)
    return max([longest_service_timer(world), *lifetimes]) / truth.slowest_rate


def visible_data(store: Store) -> dict[str, object]:
    """The visible data of a store, without leased values: each node expires those by its own clock and view."""
    shown: dict[str, object] = {}
    for key in store.registers.keys.after():
        record = store.registers.get(key)
        if record is None or not record.is_lease:
            shown[f"register {key}"] = None if record is None else record.content
    for key in store.counters.keys.after():
        shown[f"counter {key}"] = store.counters.value(key)
    for key in store.sets.keys.after():
        elements = store.sets.elements(key)
        if lasting := [one for one in elements if not all(add.is_lease for add in store.sets.additions(key, one))]:
            shown[f"set {key}"] = sorted(map(_format_value, lasting))
    return shown


def _format_value(value: Value) -> str:
    return repr(value)


def _format_difference(one: dict[str, object], other: dict[str, object]) -> str:
    different = [name for name in sorted(one.keys() | other.keys()) if one.get(name) != other.get(name)]
    return ", ".join(f"{name} = {one.get(name)!r}" for name in different[:3])
