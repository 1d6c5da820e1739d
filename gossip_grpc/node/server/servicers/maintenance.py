"""Starts and ends maintenance for the DiscoveryService. `node/discovery/maintenance.py` applies it."""

from __future__ import annotations

from gossip_grpc.core.engine import Engine
from gossip_grpc.core.model.limits import MAX_TTL
from gossip_grpc.core.model.records import Record
from gossip_grpc.core.replica.store import Store
from gossip_grpc.errors import LimitError, NotFoundError, Reason
from gossip_grpc.gen.gossip.v1.discovery_pb2 import Instance, Maintenance, StoredMaintenance
from gossip_grpc.node.discovery import instances, maintenance
from gossip_grpc.node.discovery.maintenance import MAX_ORDERS, Order
from gossip_grpc.node.discovery.networks import host_of, is_same_machine, site_of
from gossip_grpc.node.discovery.registrations import MAX_INSTANCES

MAX_NODE_INSTANCES = 2 * MAX_INSTANCES
"""Instances that a node's order follows to other nodes. Repeated calls add to them, and displace the oldest."""


def start_maintenance(engine: Engine, asked: Maintenance, now: float) -> tuple[Maintenance, int, Record]:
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
    if earlier := _find_orders(store, asked):
        stored.CopyFrom(earlier[0].stored)
        stored.maintenance.reason = asked.reason
    elif len(maintenance.read_orders(store).by_key) >= MAX_ORDERS:
        raise LimitError(f"{MAX_ORDERS:,} instances and nodes are in maintenance; end some, or name whole nodes")
    else:
        node_id = asked.node_id or _locate(store, asked).node_id
        stored = StoredMaintenance(maintenance=asked, node_id=node_id)
        stored.site, stored.host = site_of(store, node_id), host_of(store, node_id)
        stored.maintenance.start_time.FromMilliseconds(store.unix_milliseconds(now))
    # These include the instances that this node's listing hides behind equal addresses of its own.
    affected = set(map(maintenance.hash_instance, instances.list_at_node(store, asked.node_id, now)))
    stored.instances[:] = [*affected, *(one for one in stored.instances if one not in affected)][:MAX_NODE_INSTANCES]
    key = maintenance.key_of(stored.maintenance, stored.node_id)
    record = engine.writes.put(key, stored.SerializeToString(), now, ttl=MAX_TTL)  # the core follows only leases
    orders, listed = maintenance.read_orders(store), instances.iter_instances(store, asked.service)
    covered = (each for _, each in listed if any(one.key == key for one in orders.find(each)))
    return stored.maintenance, len(affected.union(map(maintenance.hash_instance, covered))), record


def end_maintenance(engine: Engine, asked: Maintenance, now: float) -> list[Record]:
    """Delete the orders for an instance or a node. Two nodes may each have written one."""
    return engine.writes.apply_batch([], [order.key for order in _find_orders(engine.store, asked)], now)


def _find_orders(store: Store, asked: Maintenance) -> list[Order]:
    orders = maintenance.read_orders(store)
    found = orders.by_key.values() if asked.node_id else orders.find(_locate(store, asked))
    return [order for order in found if order.stored.maintenance.node_id == asked.node_id]


def _locate(store: Store, asked: Maintenance) -> Instance:
    """Return the instance that an address means at this node, with this node's ID if it is not registered."""
    own = store.origin.node_id
    unlisted = Instance(service=asked.service, address=asked.address, port=asked.port, node_id=own)
    listed = instances.find_by_name(store, instances.name_of(instances.key_of(unlisted, own)))
    return listed if listed is not None and is_same_machine(store, asked.address, listed.node_id, own) else unlisted
