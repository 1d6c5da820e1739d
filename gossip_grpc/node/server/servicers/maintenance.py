"""Writes and deletes orders of maintenance for the DiscoveryService. `node/discovery/maintenance.py` applies it."""

from gossip_grpc.core.engine import Engine
from gossip_grpc.core.model.limits import MAX_TTL
from gossip_grpc.core.model.records import Record
from gossip_grpc.errors import LimitError, NotFoundError, Reason
from gossip_grpc.gen.gossip.v1.discovery_pb2 import Instance, Maintenance, StoredMaintenance
from gossip_grpc.node.discovery import instances, listing, maintenance
from gossip_grpc.node.discovery.catalog import Catalog
from gossip_grpc.node.discovery.host_names import scope_of
from gossip_grpc.node.discovery.maintenance import MAX_ORDERS, Order
from gossip_grpc.node.discovery.networks import host_of, site_of

MAX_ADDRESSES = 256
"""The addresses of a machine in its node's order. Repeated calls add to them, and displace the oldest."""


def start_maintenance(
    engine: Engine, catalog: Catalog, asked: Maintenance, now: float
) -> tuple[Maintenance, int, Record]:
    """Write an order, and return it with the number of its registered instances and its record.

    Raises:
        ProtocolError: the order could not take effect, or the node cannot write.
    """
    store = engine.store
    if asked.node_id and asked.node_id not in store.members():
        raise NotFoundError(
            f"there is no member {asked.node_id[:80]!r}; `gossip-grpc members` lists them",
            reason=Reason.MEMBER_NOT_FOUND,
            field="node_id",
        )
    stored = StoredMaintenance()
    if earlier := _find_orders(engine, catalog, asked):
        stored.CopyFrom(earlier[0].stored)
        stored.maintenance.reason, stored.ends_with_instance = asked.reason, False
    elif len(catalog.orders.by_key) >= MAX_ORDERS:
        raise LimitError(f"{MAX_ORDERS:,} instances and nodes are in maintenance; end some, or name whole nodes")
    else:
        node_id = asked.node_id or _locate(engine, catalog, asked).node_id
        stored = StoredMaintenance(maintenance=asked, node_id=node_id)
        stored.site, stored.host = site_of(store, node_id), host_of(store, node_id)
        stored.maintenance.start_time.FromMilliseconds(store.unix_milliseconds(now))
    present = _list_on_machine(catalog, asked.node_id)
    found = [address for one in present for address in (one.address, one.ip) if address]
    addresses = dict.fromkeys(address for address in (*found, *stored.addresses) if not scope_of(address).is_loopback)
    stored.addresses[:] = list(addresses)[:MAX_ADDRESSES]
    key = maintenance.key_of(stored.maintenance, stored.node_id)
    record = engine.writes.put(key, stored.SerializeToString(), now, ttl=MAX_TTL)  # release 0.13.0 follows only leases
    return stored.maintenance, _count_covered(catalog, asked, key, present), record


def _list_on_machine(catalog: Catalog, node_id: str) -> list[Instance]:
    """Return the instances that a member, even one that is down, has reported as running on its own machine."""
    entries = catalog.presence.by_node.get(node_id, {}).values()
    return [one.instance for one in entries if one.endpoint and one.is_on_machine]


def _count_covered(catalog: Catalog, asked: Maintenance, key: str, present: list[Instance]) -> int:
    """Count an order's instances. `present` has those that this node's listing may hide behind equal addresses."""
    entries = catalog.iter_entries() if asked.node_id else catalog.list_entries(instances.endpoint_of(asked))
    covered = set(map(instances.endpoint_of, present))
    for one in [one for one in entries if listing.is_counted(catalog, one)]:
        if any(order.key == key for order in catalog.orders.find(one.instance, one)):
            covered.add(one.endpoint)
    return len(covered)


def end_maintenance(engine: Engine, catalog: Catalog, asked: Maintenance, now: float) -> list[Record]:
    """Delete the orders for an instance or a node. Two nodes may each have written one."""
    return engine.writes.apply_batch([], [order.key for order in _find_orders(engine, catalog, asked)], now)


def _find_orders(engine: Engine, catalog: Catalog, asked: Maintenance) -> list[Order]:
    if not asked.node_id:
        return catalog.orders.find(_locate(engine, catalog, asked), None)
    found = catalog.orders.by_key.get(maintenance.key_of(asked, asked.node_id))
    return [] if found is None else [found]


def _locate(engine: Engine, catalog: Catalog, asked: Maintenance) -> Instance:
    """Return the instance that an address means at this node, with this node's ID if it is not registered."""
    folded = catalog.list_folded(instances.endpoint_of(asked))
    entries = (one.entry for each in folded[:1] for one in each.registrations)
    node_id = next((one.node_id for one in entries if not listing.is_foreign(engine, one)), engine.store.origin.node_id)
    return Instance(service=asked.service, address=asked.address, port=asked.port, node_id=node_id)
