"""Plays release 0.13.0 after a rollback, as far as permanent registrations notice it.

That release has no table. It takes the old records (`old_records.py`) for its registrations, and ignores the new ones.
"""

from gossip_grpc.node.discovery import instances, old_records
from gossip_grpc.node.discovery.entries import ClaimedEntry
from gossip_grpc.node.discovery.presence import first_incarnation_of
from gossip_grpc.node.discovery.state import RegistryState

LEVEL = 13


def list_permanent(state: RegistryState) -> list[ClaimedEntry]:
    """Return the node's own old records of permanent registrations, unless they are fenced."""
    catalog = state.catalog
    own = catalog.presence.by_node.get(catalog.store.origin.node_id, {}).values()
    found = (one for one in own if isinstance(one, ClaimedEntry) and old_records.is_of_table(one))
    return [one for one in found if catalog.fences.read_stamps(one)]


def restore(state: RegistryState) -> None:
    """Write those records again, without the mark of a copy."""
    store = state.catalog.store
    for entry in list_permanent(state):
        stored = entry.read_stored()
        stored.node_id, stored.stored_first_incarnation = "", first_incarnation_of(store, store.origin.node_id)
        state.writer.write_record(entry.key, instances.encode_instance(stored), entry.stamps.values())


def deregister(state: RegistryState, registration_id: str) -> None:
    """Delete the record of a registration. The table on the disk still has its row."""
    for entry in list_permanent(state):
        if entry.instance.id == registration_id:
            state.writer.write_record(entry.key, None)
