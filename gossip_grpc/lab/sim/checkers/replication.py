"""Checks that hold at all times for records of every kind."""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from gossip_grpc.core.cleanup.fold_planner import HEIR_PREFIX
from gossip_grpc.core.conditions.suspension import SUSPENSION_NAME
from gossip_grpc.core.crdt.lease_sums import PERIOD_MILLISECONDS, LeaseSums
from gossip_grpc.core.crdt.leases import lease_of
from gossip_grpc.core.model.archive import ARCHIVE_PREFIX
from gossip_grpc.core.model.fence_keys import FENCE_PREFIX
from gossip_grpc.core.model.records import (
    SYSTEM_KINDS,
    USER_KINDS,
    Deletion,
    Dot,
    Kind,
    Record,
    fingerprint,
    is_fold_share,
    lifetime_of,
)
from gossip_grpc.core.replica.digests import Digest
from gossip_grpc.lab.sim.checkers.counter_bounds import (
    classify_deleted,
)
from gossip_grpc.lab.sim.checkers.records import Slot, format_record, is_purged, record_rank
from gossip_grpc.lab.sim.checkers.truth import GroundTruth, quiet_seconds
from gossip_grpc.lab.sim.expiry import is_tombstoned, list_lasting_leases
from gossip_grpc.lab.sim.host import SimulatedHost
from gossip_grpc.lab.sim.world import PRELOAD_PREFIX, World
from gossip_grpc.node.discovery import instances

MAX_MESSAGE = 4 << 20

LEASE_RECOVERY_GRACE = 30.0
"""Seconds after the last fault within which a returning member must have rewritten its node-bound values."""

_DERIVED_KINDS = (*SYSTEM_KINDS, Kind.COUNTER_RECEIPT, Kind.COUNTER_VOID)
"""Kinds of records that the core derives, and that no client writes directly."""

_REGISTRY_PREFIXES = instances.PREFIX, instances.OWN_PREFIX, instances.EXTERNAL_PREFIX, FENCE_PREFIX
"""The records that services.py and catalog.py check."""


def check_reflection(world: World, truth: GroundTruth) -> Iterator[str]:
    """I1: a node that covers a write holds it or a newer one, unless the slot has been deleted and purged.

    The purged node-bound values of a reaped member that has returned need to be back only once all faults are over.
    """
    has_recovered = world.has_converged() and quiet_seconds(world, truth) > LEASE_RECOVERY_GRACE
    for (kind, slot), records in truth.intact_slots():
        if kind is Kind.EVENT:  # nodes drop events after their delivery, which ordering.py checks
            continue
        for host in truth.hosts:
            store = host.store
            covered = [record for record in records if truth.covers(host, record)]
            if not covered:
                continue
            best = max(covered, key=record_rank)
            held = store.get(kind, slot)
            if held is not None and held.dot == best.dot and held.is_released and not truth.is_deletion(best):
                yield f"{host.name} has released {best.dot} ({format_record(best)}) before its TTL has run out"
            if held is not None and record_rank(held) >= record_rank(best):
                continue
            if truth.is_deletion(best) and (held is None or is_purged(store, best)):
                continue
            was_abandoned = best.is_lease and lease_of(best).node_bound and best.origin.node_id in world.reaped
            if was_abandoned and not has_recovered and is_purged(store, best):
                continue
            if any(aside.dot == best.dot for aside in store.delta(Digest()).superseded):
                continue  # a delta is in progress, and the newer record has not arrived yet
            yield f"{host.name} covers {best.dot} ({format_record(best)}) but holds {format_record(held)}"


def check_invention(_world: World, truth: GroundTruth) -> Iterator[str]:
    """No node holds a record that was never written."""
    written = {record.dot: record for records in truth.slots.values() for record in records}
    for host in truth.hosts:
        for record in host.store.records():
            slot: Any = record.slot
            if (
                record.kind in _DERIVED_KINDS
                or is_fold_share(record)
                or (record.kind is Kind.REGISTER and slot.startswith((PRELOAD_PREFIX, ARCHIVE_PREFIX, HEIR_PREFIX)))
                or (record.kind is Kind.REGISTER and slot.startswith(_REGISTRY_PREFIXES))
                or (record.kind is Kind.REGISTER and slot.endswith(SUSPENSION_NAME))  # conditions/sessions.py
            ):
                continue
            known = written.get(record.dot)
            if known is None and any(_is_rewrite(record, one) or _confirms(record, one) for one in written.values()):
                continue
            is_released = known is not None and record.is_released and lifetime_of(known) > 0
            if (
                known is None
                or record_rank(known) != record_rank(record)
                or not (is_released or known.content == record.content)
            ):
                yield (
                    f"{host.name} holds {format_record(record)} as "
                    f"{record.dot}; what was written is {format_record(known)}"
                )


def _confirms(record: Record, delete: Record) -> bool:
    """Whether a record is the delete of a counter's share, as the share's node has written it again."""
    is_same = type(delete.content) is Deletion and (record.slot, record.content) == (delete.slot, delete.content)
    return is_same and record.origin.node_id == record.slot[1].node_id


def _is_rewrite(record: Record, first: Record) -> bool:
    """Whether a record is a node-bound value that its node rewrote in a new generation; see `Store.rewrite_leases`."""
    if not (first.is_lease and lease_of(first).node_bound and first.kind is record.kind):
        return False
    same_target = record.slot == first.slot if record.kind is Kind.REGISTER else record.slot[:2] == first.slot[:2]
    same_lease = record.lease == first.lease or (record.is_released and lifetime_of(first) > 0)
    return same_target and same_lease and (record.origin.node_id, record.clock) == (first.origin.node_id, first.clock)


def check_causality(_world: World, truth: GroundTruth) -> Iterator[str]:
    """A write wins over every write that its node had seen, and no two writes share a dot."""
    names: dict[Dot, Record] = {}
    ranked: dict[Slot, list[Record]] = defaultdict(list)
    for write in truth.writes:
        seen = write.seen_dots
        for record in write.records:
            if record.dot in names:
                yield f"{record.dot} names two writes: {format_record(names[record.dot])} and {format_record(record)}"
            names[record.dot] = record
            others = ranked[record.kind, record.slot]
            place = bisect_left(others, record_rank(record), key=record_rank)
            for other in others[place:]:  # only the writes that it loses to, which are few unless writes are concurrent
                if other.dot in seen:
                    yield (
                        f"{record.dot} ({format_record(record)}) had seen "
                        f"{other.dot} ({format_record(other)}) and yet loses to it"
                    )
            others.insert(place, record)


def check_clocks(_world: World, truth: GroundTruth) -> Iterator[str]:
    """A node's clock is at least that of every write it covers, so that its next write wins over them."""
    for host in truth.hosts:
        for records in truth.slots.values():
            for record in records:
                if record.clock > host.store.clock.time and truth.covers(host, record):
                    yield f"{host.name} covers {record.dot} of {record.clock}, and its clock is {host.store.clock.time}"


def _is_lease_checksum_right(host: SimulatedHost) -> bool:
    kept, counted = host.store.leases.sums.summarize(host.store.unix_time), LeaseSums()
    for record in list_lasting_leases(host, kept.horizon * PERIOD_MILLISECONDS):
        counted.count_lease(record, lease_of(record), 1)
    for member in host.store.members().values():
        counted.count_member(member.origin, 1)
    return counted.summarize(host.store.unix_time) == kept


def check_bookkeeping(_world: World, truth: GroundTruth) -> Iterator[str]:
    """The counts and indexes of a store match its records."""
    for host in truth.hosts:
        store = host.store
        held = [record for record in store.records() if record.kind in USER_KINDS and not record.is_tombstone]
        dead, excluded = classify_deleted(store)
        live = [record for record in held if not record.is_lease and record.dot not in dead]
        if store.fingerprint != sum(fingerprint(record) for record in live if record.dot not in excluded) % 2**64:
            yield f"{host.name}: the fingerprint is not that of its records"
        if not _is_lease_checksum_right(host):
            yield f"{host.name}: the checksum of its leases is not that of its records"
        over = [is_tombstoned(host, record) for record in held if record.is_lease]
        if store.live_count != len(live) + over.count(False):
            over_now = over.count(True)
            yield f"{host.name} counts {store.live_count} live records and holds {len(held)}, {over_now} of them over"
        keys = sorted(str(record.slot) for record in live if record.kind is Kind.REGISTER)
        keys += [
            str(record.slot) for record in held if record.is_lease and store.registers.get(str(record.slot)) is record
        ]
        if list(store.registers.keys.after()) != sorted(keys):
            yield f"{host.name} lists registers {list(store.registers.keys.after())} and holds {sorted(keys)}"
        if store.tombstone_count < sum(record.is_tombstone for record in store.records()) + over.count(True) + len(
            dead
        ):
            yield f"{host.name} counts fewer tombstones than it holds"


def check_messages(world: World, _truth: GroundTruth) -> Iterator[str]:
    """No message exceeds 4 MiB."""
    if world.largest_message > MAX_MESSAGE:
        yield f"a message had {world.largest_message:,} bytes"
