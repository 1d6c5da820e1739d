"""Maintenance mode: an operator's order to keep an instance, or the instances of a node's machine, out of the lookups.

An order is a record of its own, which is bound to no node and to no registration. Each node applies the orders when it
reads instances, so they hold whatever happens to those. A maintenance that ends with its registration is no order, but
a check (`table.py`).

A node's order names the addresses of its machine, and so does not depend on where an instance is registered:

| the instance's node reports it as | the order covers it |
| --- | --- |
| on the node's own machine | at the order's node; at another node of the same host, as in the next row |
| on another machine | if its address is one of the order's, in the same network |

So a virtual IP address leaves the maintenance when another machine takes it over and registers it.
"""

from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

from google.protobuf.message import DecodeError

from gossip_grpc.common.parsing import has_controls
from gossip_grpc.core.crdt.leases import lease_of
from gossip_grpc.core.engine import Engine
from gossip_grpc.core.model.limits import RESERVED_PREFIX
from gossip_grpc.core.replica.store import Store
from gossip_grpc.errors import LocalError
from gossip_grpc.gen.gossip.v1.discovery_pb2 import (
    INSTANCE_HEALTH_MAINTENANCE,
    Instance,
    Maintenance,
    StoredMaintenance,
)
from gossip_grpc.node.discovery import instances
from gossip_grpc.node.discovery.entries import Entry
from gossip_grpc.node.discovery.host_names import scope_of
from gossip_grpc.node.discovery.networks import host_of, is_at_place

PREFIX = f"{RESERVED_PREFIX}maintenance/"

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
    """All orders that a node knows.

    Attributes:
        by_key: in no particular order.
    """

    def __init__(self, engine: Engine) -> None:
        self.by_key: dict[str, Order] = {}
        self._engine = engine
        self._store = engine.store
        self._by_subject: dict[str, set[str]] = {}  # their keys, by the name of an instance or by an address
        self._node_count = 0

    def on_change(self, key: str) -> str:
        """Decode an order again, and return the endpoint that it concerns; empty if it may concern any."""
        if (old := self.by_key.pop(key, None)) is not None:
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
        kind, _, name = key.removeprefix(PREFIX).partition("/")
        return instances.PREFIX + name.rpartition("/")[0] if kind == "instance" else ""

    def find(self, instance: Instance, entry: Entry | None) -> list[Order]:
        """Return the orders that apply to a registration, its own first. Without its entry, return only those."""
        if entry is not None and instance.is_external:
            instance = Instance(service=instance.service, address=instance.address, port=instance.port)
            instance.node_id = entry.node_id  # its address is in the network of the node that has written it
        found = list(self._find_at_place(instance, _name_of(instance), instance.address))
        if not self._node_count or entry is None:
            return found
        is_on_machine = entry.is_on_machine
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
            if is_at_place(self._engine, address, self.by_key[key].stored, instance.node_id):
                yield self.by_key[key]

    def apply(self, instance: Instance, entry: Entry) -> Instance:
        """Return an instance as it is listed."""
        if not self.by_key or not (found := self.find(instance, entry)):
            return instance
        marked, maintenance = Instance(), found[0].stored.maintenance
        marked.CopyFrom(instance)
        marked.ClearField("cause_code")
        marked.ClearField("has_warning")
        marked.health, marked.cause = INSTANCE_HEALTH_MAINTENANCE, maintenance.reason
        marked.maintenance.CopyFrom(maintenance)
        return marked


def key_of(maintenance: Maintenance, node_id: str) -> str:
    """Return the key of an order whose address is in the network of a node."""
    if maintenance.node_id:
        return f"{PREFIX}node/{maintenance.node_id}"
    return f"{PREFIX}instance/{_name_of(maintenance)}/{node_id}"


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
    return f"{instance.service.lower()}/{instance.address}/{instance.port}"


def _decode_order(store: Store, key: str) -> StoredMaintenance | None:
    """Return a valid order, or None. Peers replicate values without validating them."""
    record = store.registers.get(key)
    if record is not None and record.is_lease and isinstance(value := lease_of(record).value, bytes):
        with suppress(DecodeError, LocalError):
            stored = StoredMaintenance.FromString(value)
            check_reason(stored.maintenance.reason)
            return stored if key == key_of(stored.maintenance, stored.node_id) and not has_controls(key[1:]) else None
    return None
