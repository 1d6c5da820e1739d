"""Explains from the history why two nodes with equal version vectors held different data.

The backstop (checksum repair) fixes states that should not exist. There are two known causes:

- corruption, which the schedule injects
- a write that the deleter had not seen arrives after the tombstone of its slot was purged, so one node treats it as new
  and the others as superseded; likewise a late increment, reset or fold of a deleted counter

Leases may also differ because a node has purged the values of a member that it had reaped, or because a fast or
wrong clock has made a timer end long before the expiry time.

Any other cause is a bug.
"""

from enum import StrEnum

from gossip_grpc.core.crdt.leases import lease_of
from gossip_grpc.core.messages import Notice
from gossip_grpc.core.model.records import USER_KINDS, Deletion, Record, actors_of
from gossip_grpc.core.replica.folding import is_fold_void
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.sync.scheduler import LEASES_DIVERGED_EVENT
from gossip_grpc.lab.sim.checkers.counter_bounds import classify_deleted, has_late_write
from gossip_grpc.lab.sim.checkers.records import Slot, format_record, is_purged, record_rank
from gossip_grpc.lab.sim.checkers.truth import GroundTruth
from gossip_grpc.lab.sim.expiry import list_lasting_leases
from gossip_grpc.lab.sim.host import SimulatedHost
from gossip_grpc.lab.sim.world import World


class HealCause(StrEnum):
    """A known cause of a checksum repair."""

    CORRUPTION = "corruption"
    PURGED = "a write met a purged tombstone"


def find_unexplained_repair(world: World, host: SimulatedHost, notice: Notice) -> str | None:
    """A violation message if a repair has no known cause; otherwise None."""
    truth = GroundTruth(world, host.cluster)
    peer = world.hosts.get(str(notice.facts["peer"]))
    if notice.event == LEASES_DIVERGED_EVENT:
        return _find_unexplained_leases(world, truth, host, peer)
    if peer is not None and _is_unchanged(peer.store, host.store, notice):
        for slot, (here, there) in _differing_slots(host.store, peer.store).items():
            if find_cause(truth, slot) is None:
                return (
                    f"{host.name} holds {format_record(here)}, and {peer.name} "
                    f"{format_record(there)}, at equal coverage, with nothing "
                    "corrupt or purged there"
                )
        return None
    # The peer has changed since it responded, so accept a possible cause in any slot.
    if any(find_cause(truth, slot) is not None for slot in [*truth.slots, *truth.rotten]):
        return None
    return f"{host.name} and {notice.facts['peer']} differed at equal coverage, with nothing corrupt or purged"


def _find_unexplained_leases(
    world: World, truth: GroundTruth, host: SimulatedHost, peer: SimulatedHost | None
) -> str | None:
    """A violation message if a repair of leases has no known cause. The difference may have just ended."""
    if peer is None or peer.store.coverage != host.store.coverage:
        return None
    since = int(host.wall_time(world.now) * 1000)
    here, there = ({record.dot: record for record in list_lasting_leases(one, since)} for one in (host, peer))
    differing = [here.get(dot) or there[dot] for dot in here.keys() ^ there.keys()]
    for record in differing:
        lease, slot = lease_of(record), (record.kind, record.slot)
        # The history has only the writes of clients, so the age of a registry's record is unknown.
        may_have_ended = lease.lifetime and (record not in truth.slots.get(slot, ()) or truth.is_deletion(record))
        if may_have_ended or (lease.node_bound and record.origin.node_id in world.reaped) or find_cause(truth, slot):
            return None
    words = ", ".join(map(format_record, differing[:3]))
    return f"only one of {host.name} and {peer.name} holds {words}, with nothing corrupt or purged" if words else None


def find_cause(truth: GroundTruth, slot: Slot) -> HealCause | None:
    """The possible cause of a difference in a slot; None if there is none."""
    if slot in truth.rotten:
        return HealCause.CORRUPTION
    if truth.is_of_deleted_counter(slot):
        has_purged = any(host.store.floor for host in truth.machines)
        is_late = has_late_write(truth.deleted_counters[slot[1][0]]) or _has_late_fold(truth, slot)
        return HealCause.PURGED if has_purged and is_late else None
    records = truth.slots.get(slot, [])
    for deletion in records:
        if not truth.is_deletion(deletion) or not any(is_purged(host.store, deletion) for host in truth.machines):
            continue
        seen = truth.seen_by_writer(deletion)
        if any(record_rank(record) < record_rank(deletion) and record.dot not in seen for record in records):
            return HealCause.PURGED
    return None


def _has_late_fold(truth: GroundTruth, slot: Slot) -> bool:
    """Whether a node holds the fold of a share whose delete it has purged after the whole retention period."""
    key, actor = slot[1]
    return any(
        (truth.now - write.time) * truth.fastest_rate >= host.spec.retention
        and is_purged(host.store, delete)
        and host.store.get(*slot) is None
        and any(is_fold_void(one) and actor in actors_of(one) for one in host.store.counters.all_records(key))
        for write in truth.deleted_counters[key]
        for delete in write.records
        if (delete.kind, delete.slot) == slot and type(delete.content) is Deletion
        for host in truth.machines
    )


def _is_unchanged(peer: Store, store: Store, notice: Notice) -> bool:
    """Whether a peer's store is unchanged since the comparison."""
    return f"{peer.fingerprint:016x}" == notice.facts["theirs"] and peer.coverage == store.coverage


def _differing_slots(one: Store, other: Store) -> dict[Slot, tuple[Record | None, Record | None]]:
    here, there = _fingerprinted_records(one), _fingerprinted_records(other)
    return {
        slot: (here.get(slot), there.get(slot))
        for slot in here.keys() | there.keys()
        if here.get(slot) != there.get(slot)
    }


def _fingerprinted_records(store: Store) -> dict[Slot, Record]:
    _, excluded = classify_deleted(store)
    return {
        (record.kind, record.slot): record
        for record in store.records()
        if record.kind in USER_KINDS and not (record.deletes or record.window or record.dot in excluded)
    }
