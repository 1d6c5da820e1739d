"""Maintenance mode: an operator's order to keep an instance, or the instances of a node's machine, out of the lookups.

An order is a record of its own, which is bound to no node and to no registration. Each node applies the orders when it
reads instances, so they hold whatever happens to those. Only one with `ends_with_instance` is deleted without a call
(`stale_orders.py`).

A node's order names the addresses of its machine, and so does not depend on where an instance is registered:

| the instance's node reports it as | the order covers it |
| --- | --- |
| on the node's own machine | at the order's node; at another node of the same host, as in the next row |
| on another machine | if its address is one of the order's, in the same network |

So a virtual IP address leaves the maintenance when another machine takes it over and registers it.
"""

from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple, cast

from google.protobuf.message import DecodeError

from gossip_grpc.common.parsing import has_controls
from gossip_grpc.core.crdt.failover_grace import MAINTENANCE_PREFIX
from gossip_grpc.core.crdt.leases import lease_of
from gossip_grpc.core.model.records import Record
from gossip_grpc.core.replica.store import Store
from gossip_grpc.errors import LocalError
from gossip_grpc.gen.gossip.v1.discovery_pb2 import (
    INSTANCE_HEALTH_MAINTENANCE,
    Instance,
    Maintenance,
    StoredMaintenance,
)
from gossip_grpc.node.discovery.host_names import scope_of
from gossip_grpc.node.discovery.networks import host_of, is_at_place

MAX_ORDERS = 2_000
"""Instances and nodes in maintenance."""

MAX_REASON_LENGTH = 200

_LOOPBACK = ""
"""Stands for all loopback addresses in the index of orders."""


class Order(NamedTuple):
    """A decoded record."""

    key: str
    stored: StoredMaintenance


class Orders:
    """All orders that a node knows. Only those that have changed are decoded again.

    Attributes:
        by_key: in no particular order.
    """

    def __init__(self, store: Store) -> None:
        self.by_key: dict[str, Order] = {}
        self._store = store
        self._by_subject: dict[str, set[str]] = {}  # their keys, by the name of an instance or by an address
        self._node_count = 0
        self._changed = set(store.registers.keys.after(MAINTENANCE_PREFIX))

    def __call__(self, key: str) -> None:
        """Note that the record of an order is changing."""
        self._changed.add(key)
        if len(self._changed) > 2 * MAX_ORDERS:  # nobody reads the orders
            self._store.leases.on_order_change = None

    def refresh(self) -> None:
        """Decode the orders that have changed."""
        while self._changed:
            if (old := self.by_key.pop(key := self._changed.pop(), None)) is not None:
                self._node_count -= bool(old.stored.maintenance.node_id)
                for subject in _list_subjects(old.stored):
                    self._by_subject[subject].remove(key)
                    if not self._by_subject[subject]:
                        del self._by_subject[subject]
            if (stored := _decode_order(self._store, key)) is not None:
                self.by_key[key] = Order(key, stored)
                self._node_count += bool(stored.maintenance.node_id)
                for subject in _list_subjects(stored):
                    self._by_subject.setdefault(subject, set()).add(key)

    def find(self, instance: Instance, record: Record | None) -> list[Order]:
        """Return the orders that apply to an instance at its node, its own first. `record` is that node's record."""
        found = list(self._find_at_place(instance, _name_of(instance), instance.address))
        if not self._node_count or record is None:
            return found
        is_on_machine = is_on_nodes_machine(record)
        if is_on_machine and (own := self.by_key.get(key_of(Maintenance(node_id=instance.node_id), ""))) is not None:
            found.append(own)
        for address in filter(None, (instance.address, instance.ip)):
            for order in self._find_at_place(
                instance, _LOOPBACK if scope_of(address).is_loopback else address, address
            ):
                if not is_on_machine or order.stored.host == host_of(self._store, instance.node_id):
                    found.append(order)  # noqa: PERF401  clearer as a loop
        return found

    def _find_at_place(self, instance: Instance, subject: str, address: str) -> Iterator[Order]:
        for key in sorted(self._by_subject.get(subject, ())):
            if is_at_place(self._store, address, self.by_key[key].stored, instance.node_id):
                yield self.by_key[key]

    def apply(self, instance: Instance, record: Record) -> Instance:
        """Return an instance as it is listed."""
        if not self.by_key or not (found := self.find(instance, record)):
            return instance
        marked, maintenance = Instance(), found[0].stored.maintenance
        marked.CopyFrom(instance)
        marked.ClearField("cause_code")
        marked.health, marked.cause = INSTANCE_HEALTH_MAINTENANCE, maintenance.reason
        marked.maintenance.CopyFrom(maintenance)
        return marked


def read_orders(store: Store) -> Orders:
    """Return the current orders."""
    if store.leases.on_order_change is None:
        store.leases.on_order_change = Orders(store)
    orders = cast("Orders", store.leases.on_order_change)
    orders.refresh()
    return orders


def is_on_nodes_machine(record: Record) -> bool:
    """Whether the valid record of an instance says that it runs on the machine of the record's node."""
    stored = Instance.FromString(cast("bytes", lease_of(record).value))
    return stored.stored_is_local or stored.stored_is_in_container


def key_of(maintenance: Maintenance, node_id: str) -> str:
    """Return the key of an order whose address is in the network of a node."""
    if maintenance.node_id:
        return f"{MAINTENANCE_PREFIX}node/{maintenance.node_id}"
    return f"{MAINTENANCE_PREFIX}instance/{_name_of(maintenance)}/{node_id}"


def list_affected_keys(store: Store, key: str, prefix: str) -> list[str]:
    """Return the keys of the visible instances that the order with this key may concern. `prefix` begins them all."""
    kind, _, name = key.removeprefix(MAINTENANCE_PREFIX).partition("/")
    return list(store.registers.keys.after(prefix if kind == "node" else f"{prefix}{name.rpartition('/')[0]}/"))


def check_reason(reason: str) -> str:
    """Return a reason, or raise LocalError unless listings can show it."""
    if not reason.strip() or len(reason) > MAX_REASON_LENGTH or has_controls(reason):
        raise LocalError(
            f"reason is {reason[:80]!r}; say why in 1 to {MAX_REASON_LENGTH} printable characters", field="reason"
        )
    return reason


def _list_subjects(stored: StoredMaintenance) -> set[str]:
    if stored.maintenance.node_id:
        return {_LOOPBACK, stored.host.strip("[]").lower(), *stored.addresses}
    return {_name_of(stored.maintenance)}


def _name_of(instance: Instance | Maintenance) -> str:
    return f"{instance.service}/{instance.address}/{instance.port}"


def _decode_order(store: Store, key: str) -> StoredMaintenance | None:
    """Return a valid order, or None. Peers replicate values without validating them."""
    record = store.registers.get(key)
    if record is not None and record.is_lease and isinstance(value := lease_of(record).value, bytes):
        with suppress(DecodeError, LocalError):
            stored = StoredMaintenance.FromString(value)
            check_reason(stored.maintenance.reason)
            return stored if key == key_of(stored.maintenance, stored.node_id) and not has_controls(key[1:]) else None
    return None
