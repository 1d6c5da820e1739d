"""Maintenance mode: an operator's order to keep an instance, or the instances of a node, out of the lookups.

An order is a record of its own, which is bound to no node and to no registration. Each node applies the orders when it
reads instances, so they hold whatever happens to those.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple, cast

from google.protobuf.message import DecodeError
from xxhash import xxh3_64_intdigest

from gossip_grpc.common.parsing import has_controls
from gossip_grpc.core.crdt.failover_grace import MAINTENANCE_PREFIX
from gossip_grpc.core.crdt.leases import lease_of
from gossip_grpc.core.replica.store import Store
from gossip_grpc.errors import LocalError
from gossip_grpc.gen.gossip.v1.discovery_pb2 import (
    INSTANCE_HEALTH_MAINTENANCE,
    Instance,
    Maintenance,
    StoredMaintenance,
)
from gossip_grpc.node.discovery.networks import is_at_place

MAX_ORDERS = 2_000
"""Instances and nodes in maintenance. Each node decodes all orders whenever one changes."""

MAX_REASON_LENGTH = 200


class Order(NamedTuple):
    """A decoded record."""

    key: str
    stored: StoredMaintenance


class Orders:
    """All orders that a node knows.

    Attributes:
        by_key: in key order, which puts the instances before the nodes.
    """

    def __init__(self, store: Store) -> None:
        self.by_key: dict[str, Order] = {}
        self._store = store
        self._by_instance: dict[int, list[Order]] = defaultdict(list)
        self._by_node: dict[str, Order] = {}
        for key in store.registers.keys.after(MAINTENANCE_PREFIX):
            if (stored := _decode_order(store, key)) is not None:
                order = self.by_key[key] = Order(key, stored)
                if stored.maintenance.node_id:
                    self._by_node[stored.maintenance.node_id] = order
                for name in stored.instances if stored.maintenance.node_id else [hash_instance(stored.maintenance)]:
                    self._by_instance[name].append(order)

    def find(self, instance: Instance) -> list[Order]:
        """Return the orders that apply to an instance at its node, its own first."""
        found = [
            order
            for order in self._by_instance.get(hash_instance(instance), ())
            if is_at_place(self._store, instance.address, order.stored, instance.node_id)
        ]
        return [*found, self._by_node[instance.node_id]] if instance.node_id in self._by_node else found

    def apply(self, instance: Instance) -> Instance:
        """Return an instance as it is listed."""
        if not (found := self.find(instance)):
            return instance
        marked, maintenance = Instance(), found[0].stored.maintenance
        marked.CopyFrom(instance)
        marked.ClearField("cause_code")
        marked.health, marked.cause = INSTANCE_HEALTH_MAINTENANCE, maintenance.reason
        marked.maintenance.CopyFrom(maintenance)
        return marked


def read_orders(store: Store) -> Orders:
    """Return the orders, which are cached until one changes."""
    if store.leases.maintenance_cache is None:
        store.leases.maintenance_cache = Orders(store)
    return cast("Orders", store.leases.maintenance_cache)


def key_of(maintenance: Maintenance, node_id: str) -> str:
    """Return the key of an order whose address is in the network of a node."""
    if maintenance.node_id:
        return f"{MAINTENANCE_PREFIX}node/{maintenance.node_id}"
    return f"{MAINTENANCE_PREFIX}instance/{_name_of(maintenance)}/{node_id}"


def list_affected_keys(store: Store, key: str, prefix: str) -> Iterable[str]:
    """Return the keys of the visible instances that the order with this key may concern. `prefix` begins them all."""
    kind, _, name = key.removeprefix(MAINTENANCE_PREFIX).partition("/")
    return list(store.registers.keys.after(prefix if kind == "node" else f"{prefix}{name.rpartition('/')[0]}/"))


def hash_instance(instance: Instance | Maintenance) -> int:
    """Return the number that identifies an instance at every node."""
    return xxh3_64_intdigest(_name_of(instance).encode())


def check_reason(reason: str) -> str:
    """Return a reason, or raise LocalError unless listings can show it."""
    if not reason.strip() or len(reason) > MAX_REASON_LENGTH or has_controls(reason):
        raise LocalError(
            f"reason is {reason[:80]!r}; say why in 1 to {MAX_REASON_LENGTH} printable characters", field="reason"
        )
    return reason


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
