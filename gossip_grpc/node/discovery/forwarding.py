"""Finds the nodes that a native call about an instance must reach, and applies the call there. There is no IO here.

A native call names a service, an address and a port, and may arrive at any node. A registration never moves: its
heartbeats, its changed definition and its maintenance go to its node, whose table is the only one that can apply them.
`servicers/owners.py` sends the messages in a node, and `lab/sim/catalog/workload.py` in the simulator.
"""

from collections.abc import Sequence
from copy import copy
from typing import NamedTuple

from gossip_grpc.errors import LocalError
from gossip_grpc.gen.gossip.v1.discovery_pb2 import CheckResult, Instance
from gossip_grpc.gen.gossip.v1.peer_discovery_pb2 import ForwardedDefinition
from gossip_grpc.gen.gossip.v1.peer_discovery_pb2 import PeerDiscoveryServiceChangeRequest as ChangeRequest
from gossip_grpc.node.discovery import entries, instances, listing, maintenance
from gossip_grpc.node.discovery.probes import REMOTE_CALLER, Result
from gossip_grpc.node.discovery.rows import Row
from gossip_grpc.node.discovery.state import RegistryState
from gossip_grpc.node.discovery.table import Table, build_checks, keep_all, keep_maintenance


class Owned(NamedTuple):
    """A registration of a node, or with an empty `id` its machine."""

    node_id: str
    id: str
    service: str
    checks: Sequence[CheckResult]

    def address_change(self, change: ChangeRequest) -> ChangeRequest:
        """Return the message that asks its node for a change."""
        request = ChangeRequest(target_node_id=self.node_id, id=self.id, service=self.service)
        request.MergeFrom(change)
        return request


class Applied(NamedTuple):
    """The effect of a message.

    Attributes:
        needs_disk: whether the response must wait for the disk.
    """

    is_found: bool
    needs_disk: bool = False


# At the node that the client has called


def list_owned(state: RegistryState, instance: Instance) -> list[Owned]:
    """Return the registrations of an instance at members, with its ID if it has one."""
    endpoint, name = instances.endpoint_of(instance), state.catalog.store.origin.node_id
    own = (one for one in state.table.list_rows(endpoint) if instance.id in ("", one.id))
    return [Owned(name, one.id, one.instance.service, one.describe_checks()) for one in own] + [
        Owned(one.node_id, one.id, one.instance.service, one.stored.checks)
        for one in state.find_permanent(endpoint, instance.id)
        if one.node_id != name and not one.is_external
    ]


def find_machine(state: RegistryState, name: str) -> Owned:
    is_own = name == state.catalog.store.origin.node_id
    checks = state.table.machine.describe_checks() if is_own else state.catalog.list_machine_checks(name)
    return Owned(name, "", "", checks)


def route_definition(state: RegistryState, instance: Instance, registration_id: str) -> list[Owned]:
    """Return the registrations at other nodes that a new definition of this node's also applies to."""
    name = state.catalog.store.origin.node_id
    return [one for one in _list_running(state, instance) if one.node_id != name and one.id == registration_id]


def route_heartbeat(state: RegistryState, instance: Instance | None, check_id: str) -> tuple[list[Owned], str]:
    """Return who gets a heartbeat of an instance or of this machine, and the ID of the check.

    Raises:
        LocalError: the instance has no such check, or several.
    """
    name = state.catalog.store.origin.node_id
    found = [find_machine(state, name)] if instance is None else _list_running(state, instance)
    beating = [
        (one, check.id)
        for one in found
        for check in one.checks
        if check.kind == "heartbeat" and check_id in ("", check.id)
    ]
    if not beating:
        if instance is not None and (found or _has_running_holder(state, instance)):
            raise LocalError("the instance has no such heartbeat check; register it permanently with one")
        return [], check_id
    nearest = [pair for pair in beating if pair[0].node_id == name] or beating
    if len({(one.id, check) for one, check in nearest}) > 1:
        field = "id" if len({one.id for one, _ in nearest}) > 1 else "check_id"
        raise LocalError(f"the instance has several heartbeat checks; name one in {field}", field=field)
    chosen, check_id = nearest[0]
    return [one for one, check in beating if (one.id, check) == (chosen.id, check_id)], check_id


def _list_running(state: RegistryState, instance: Instance) -> list[Owned]:
    return [one for one in list_owned(state, instance) if one.node_id not in state.catalog.store.leases.down]


def _has_running_holder(state: RegistryState, instance: Instance) -> bool:
    """Whether the instance has a connection or a TTL at a running node."""
    found = state.registrations.list_old_entries(instance, None)
    claims = listing.describe_claims(state.catalog, (one for one in found if not one.instance.is_permanent))
    return any(one.is_attended for one in claims)


# At the node of a registration


def apply_change(table: Table, change: ChangeRequest, now: float) -> Applied:
    """Apply a message that a node has authorized. It never creates a registration, because it may be late."""
    table.check_writable(is_urgent=True)
    if (row := table.find_row(change.id)) is None or row.instance.service.lower() != change.service.lower():
        return Applied(is_found=False)
    match change.WhichOneof("change"):
        case "heartbeat":
            if (check := row.checks.get(change.heartbeat.id)) is None or not check.heartbeat:
                return Applied(is_found=False)
            is_worse = table.on_heartbeat(check, Result(change.heartbeat.status, change.heartbeat.output), now)
            return Applied(is_found=True, needs_disk=is_worse)
        case "definition":
            _redefine(table, row, change.definition, now)
        case "maintenance_reason":
            table.start_maintenance(row, maintenance.check_reason(change.maintenance_reason), now)
        case "ends_maintenance":
            return Applied(table.end_maintenance(row), needs_disk=True)
    return Applied(is_found=True, needs_disk=True)


def _redefine(table: Table, row: Row, definition: ForwardedDefinition, now: float) -> None:
    """A row keeps its place, and also its checks if only a client on this machine could define the new ones."""
    stored = copy(definition.registration)
    entries.check_instance(stored.instance)
    if row.stored.file or instances.endpoint_of(stored.instance) != row.endpoint:
        return
    stored.has_node_address, stored.is_from_local_caller = row.stored.has_node_address, row.stored.is_from_local_caller
    try:
        built, keeps = build_checks(row.id, definition.checks, row.instance, REMOTE_CALLER), keep_maintenance
    except LocalError:
        built, keeps = [], keep_all
    if any(one is not row for one in table.list_affected(row.id, built)):
        built, keeps = [], keep_all
    own = {one.id: one.stored for one in row.checks.values()}
    built = [
        own[one.check.id] if one.check.id in own and own[one.check.id].check == one.check else one for one in built
    ]
    table.register(row.id, stored, built, keeps, now)
