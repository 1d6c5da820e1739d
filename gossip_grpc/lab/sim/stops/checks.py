"""Checks that no purge has changed a result, in a cluster whose nodes have room for the deletes of an outage."""

from collections.abc import Iterator

from gossip_grpc.core.model.records import FINAL_RENEWAL, Kind, Record
from gossip_grpc.lab.sim.checkers.records import format_record, record_rank
from gossip_grpc.lab.sim.checkers.truth import GroundTruth
from gossip_grpc.lab.sim.world import World


def check_outages(world: World, truth: GroundTruth) -> Iterator[str]:
    """Each key shows the highest of the clients' writes, as if no tombstone or expired value had been purged."""
    hosts = [host for host in truth.hosts if host.spec.busy and not host.spec.evict]
    for host in hosts:
        if world.now > min(host.spec.retention, host.spec.reap):
            continue
        for (kind, key), records in truth.intact_slots():
            written = [one for one in records if truth.covers(host, one) and not _ends_touches(one)]
            if kind is not Kind.REGISTER or not written:
                continue
            winner, shown = max(written, key=record_rank), host.store.registers.get(key)
            if winner.is_tombstone and shown is not None:
                yield f"{host.name} shows {format_record(shown)}, although the delete {winner.dot} is later"
            elif winner.is_touch and shown is None and winner.content.expires_at > 1000 * host.store.unix_time:
                yield f"{host.name} has lost {format_record(winner)}, which nobody has deleted"


def _ends_touches(record: Record) -> bool:
    """Whether a node has written a tombstone, because it took a touched value for deleted."""
    return record.lineage is not None and record.lineage.renewal == FINAL_RENEWAL
