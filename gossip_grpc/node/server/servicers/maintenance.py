"""Starts and ends maintenance for the DiscoveryService. `node/discovery/maintenance.py` applies it."""

from gossip_grpc.core.engine import Engine
from gossip_grpc.core.model.limits import MAX_TTL
from gossip_grpc.core.model.records import Record
from gossip_grpc.core.replica.store import Store
from gossip_grpc.errors import LimitError, NotFoundError, Reason
from gossip_grpc.gen.gossip.v1.discovery_pb2 import Instance, Maintenance, StoredMaintenance
from gossip_grpc.node.discovery import instances, maintenance, stale_orders
from gossip_grpc.node.discovery.host_names import scope_of
from gossip_grpc.node.discovery.maintenance import MAX_ORDERS, Order
from gossip_grpc.node.discovery.networks import host_of, is_same_machine, site_of

MAX_ADDRESSES = 256
"""The addresses of a machine in its node's order. Repeated calls add to them, and displace the oldest."""


def start_maintenance(
    engine: Engine, asked: Maintenance, now: float, *, ends_with_instance: bool = False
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
    if earlier := _find_orders(store, asked):
        stored.CopyFrom(earlier[0].stored)
        stored.maintenance.reason = asked.reason
        stored.ends_with_instance &= ends_with_instance
        if stale_orders.is_stale(store, earlier[0]):  # it now awaits a new instance
            stored.maintenance.start_time.FromMilliseconds(store.unix_milliseconds(now))
    else:
        _make_room(engine, now)
        node_id = asked.node_id or _locate(store, asked).node_id
        stored = StoredMaintenance(maintenance=asked, node_id=node_id, ends_with_instance=ends_with_instance)
        stored.site, stored.host = site_of(store, node_id), host_of(store, node_id)
        stored.maintenance.start_time.FromMilliseconds(store.unix_milliseconds(now))
    present = instances.list_on_machine(store, asked.node_id, now)
    found = [address for one in present for address in (one.address, one.ip) if address]
    addresses = dict.fromkeys(address for address in (*found, *stored.addresses) if not scope_of(address).is_loopback)
    stored.addresses[:] = list(addresses)[:MAX_ADDRESSES]
    key = maintenance.key_of(stored.maintenance, stored.node_id)
    record = engine.writes.put(key, stored.SerializeToString(), now, ttl=MAX_TTL)  # the core follows only leases
    return stored.maintenance, _count_covered(store, stored, key, present), record


def _make_room(engine: Engine, now: float) -> None:
    if len(maintenance.read_orders(engine.store).by_key) >= MAX_ORDERS:
        if (stale := stale_orders.find_oldest(engine.store)) is None:
            raise LimitError(f"{MAX_ORDERS:,} instances and nodes are in maintenance; end some, or name whole nodes")
        engine.writes.delete(stale.key, now)


def _count_covered(store: Store, stored: StoredMaintenance, key: str, present: list[Instance]) -> int:
    """Count an order's instances. `present` has those that this node's listing may hide behind equal addresses."""
    asked, orders = stored.maintenance, maintenance.read_orders(store)
    prefix = instances.PREFIX if asked.node_id else instances.key_of(_as_instance(asked, ""), "")
    covered = {instances.key_of(one, "") for one in present}
    for _, one in instances.iter_with_prefix(store, prefix, include_foreign=True):
        if any(order.key == key for order in orders.find(one, store.registers.get(instances.key_of(one, one.node_id)))):
            covered.add(instances.key_of(one, ""))
    return len(covered)


def end_maintenance(engine: Engine, asked: Maintenance, now: float) -> list[Record]:
    """Delete the orders for an instance or a node. Two nodes may each have written one."""
    return engine.writes.apply_batch([], [order.key for order in _find_orders(engine.store, asked)], now)


def _find_orders(store: Store, asked: Maintenance) -> list[Order]:
    orders = maintenance.read_orders(store)
    if not asked.node_id:
        return orders.find(_locate(store, asked), None)
    found = orders.by_key.get(maintenance.key_of(asked, asked.node_id))
    return [] if found is None else [found]


def _as_instance(asked: Maintenance, node_id: str) -> Instance:
    return Instance(service=asked.service, address=asked.address, port=asked.port, node_id=node_id)


def _locate(store: Store, asked: Maintenance) -> Instance:
    """Return the instance that an address means at this node, with this node's ID if it is not registered."""
    own = store.origin.node_id
    unlisted = _as_instance(asked, own)
    listed = instances.find_by_name(store, instances.name_of(instances.key_of(unlisted, own)))
    return listed if listed is not None and is_same_machine(store, asked.address, listed.node_id, own) else unlisted
