"""Finds the orders of maintenance with `ends_with_instance` whose instances have ended.

An instance that is only absent may return with its node, even a forgotten one. So no timer looks for such orders. A
node deletes one only if no member, running or not, has a record of the instance, and only on these occasions:

- The node's own registration of the instance ends.
- A client registers a new instance in its place, which must not inherit the order.
- There are `MAX_ORDERS`, and a client starts another.
"""

from typing import cast

from gossip_grpc.core.crdt.failover_grace import MAINTENANCE_PREFIX, key_at_node
from gossip_grpc.core.model.records import Record
from gossip_grpc.core.replica.store import Store
from gossip_grpc.node.discovery import instances
from gossip_grpc.node.discovery.maintenance import Order, read_orders
from gossip_grpc.node.discovery.networks import is_at_place

REGISTRATION_TIMEOUT = 10.0
"""Seconds by which an order may precede the registration of its instance."""


def list_for_instance(store: Store, key: str, started_by: float) -> list[Order]:
    """Return the stale orders for the instance with this key, up to a start time in Unix milliseconds."""
    prefix = f"{MAINTENANCE_PREFIX}instance/{key_at_node(key, '').removeprefix(instances.PREFIX)}"
    return [
        order
        for name in store.registers.keys.after(prefix)
        if (order := read_orders(store).by_key.get(name)) is not None
        and _read_start_time(order) <= started_by
        and is_at_place(store, order.stored.maintenance.address, order.stored, store.origin.node_id)
        and is_stale(store, order)
    ]


def find_oldest(store: Store) -> Order | None:
    """Return the stale order that started first."""
    ordered = sorted(read_orders(store).by_key.values(), key=_read_start_time)
    return next((order for order in ordered if is_stale(store, order)), None)


def is_stale(store: Store, order: Order) -> bool:
    """Whether an order ends with an instance of which no member has a record."""
    writer, sequence = cast("Record", store.registers.get(order.key)).dot
    may_have_overtaken_instance = writer != store.origin and store.coverage.sequence(writer) < sequence
    if not order.stored.ends_with_instance or may_have_overtaken_instance:
        return False
    asked = order.stored.maintenance
    return not any(
        (name := record.origin.node_id) in store.members()
        and is_at_place(store, asked.address, order.stored, name)
        and not store.leases.is_fenced(record)
        for record in store.leases.find_instance_records(instances.key_of(asked, ""))
    )


def _read_start_time(order: Order) -> int:
    start = order.stored.maintenance.start_time
    return start.seconds * 1000 + start.nanos // 10**6  # `ToMilliseconds` raises for a time that is out of range
