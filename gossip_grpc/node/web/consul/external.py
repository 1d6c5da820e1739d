"""`catalog/register` and `catalog/deregister`, which change external registrations (node/discovery/external.py)."""

from collections.abc import Callable

from gossip_grpc.errors import LocalError
from gossip_grpc.gen.gossip.v1.discovery_pb2 import Check, CheckResult
from gossip_grpc.gen.gossip.v1.peer_discovery_pb2 import ExternalMachine, StoredRegistration
from gossip_grpc.node.discovery import consul_definitions, folding, instances, labels
from gossip_grpc.node.discovery.check_plans import check_labels
from gossip_grpc.node.discovery.consul_definitions import Fields, unsupported_error
from gossip_grpc.node.discovery.entries import PermanentEntry
from gossip_grpc.node.discovery.external import ExternalChange, check_name
from gossip_grpc.node.server.diagnostics.conditions import has_linearizable_conditions
from gossip_grpc.node.server.servicers.external import ExternalCalls
from gossip_grpc.node.server.servicers.permanent import PermanentCalls
from gossip_grpc.node.web.consul import definitions
from gossip_grpc.node.web.consul.queries import check_synced
from gossip_grpc.node.web.consul.requests import ConsulRequest
from gossip_grpc.node.web.consul.results import Result

_NODE_FIELDS = "Node", "Address", "Datacenter", "ID", "TaggedAddresses", "NodeMeta"

_ECHOED_FIELDS = "CreateIndex", "ModifyIndex", "ContentHash", "Datacenter"
"""Clients send these back with what they have read. Consul ignores them too."""

_CHECK_FIELDS = (
    "Node",
    "CheckID",
    "Name",
    "Status",
    "Notes",
    "Output",
    "ServiceID",
    "ServiceName",
    "ServiceTags",
    "Type",
)
_PROBE_FIELDS = "Definition", "Interval", "Timeout"


async def register(request: ConsulRequest) -> Result:
    body = definitions.parse_body(request.body, (*_NODE_FIELDS, "SkipNodeUpdate", "Service", "Check", "Checks"))
    name, skips_machine = _read_name(request, body), body.read("SkipNodeUpdate", bool)
    if not ("Address" in body or skips_machine):
        raise LocalError("Address is missing; give the address of the node, or set SkipNodeUpdate", field="Address")
    machine, stored = _parse_machine(body), _parse_service(body) if "Service" in body else None
    checks = [_parse_check(given, name) for given in consul_definitions.list_checks(body)[::-1]]  # `Check` applies last

    def edit(change: ExternalChange) -> None:
        if not (skips_machine and "" in change.records):
            change.put_machine(machine)
        if stored is not None:
            change.put_registration(stored.instance.id, stored)
        for registration_id, check in checks:
            change.put_check(registration_id, check)

    return await _change(request, name, edit)


async def deregister(request: ConsulRequest) -> Result:
    body = definitions.parse_body(request.body, ("Node", "Address", "Datacenter", "ServiceID", "CheckID"))
    name = _read_name(request, body)
    if name in request.node.engine.store.members() and not request.registry.catalog.list_external(name):
        await _deregister_at_member(request, body)
        return Result(b"true")
    if "CheckID" in body and "ServiceID" not in body:
        return await _change(request, name, lambda change: change.remove_check(body.read("CheckID", str)))
    return await _change(request, name, lambda change: change.remove(body.read("ServiceID", str)))


async def _change(request: ConsulRequest, name: str, edit: Callable[[ExternalChange], object]) -> Result:
    await ExternalCalls(request.node, request.registry, request.writes).change(name, edit, request.caller)
    return Result(b"true")


async def _deregister_at_member(request: ConsulRequest, body: Fields) -> None:
    """Remove the registrations of a member that is down. In Consul, a running agent would restore them."""
    name, wanted, state = body.read("Node", str), body.read("ServiceID", str), request.registry.state
    if name not in request.node.engine.store.leases.down:
        raise LocalError(f"{name} is a running member; deregister there, under agent/", field="Node")
    if "CheckID" in body and not wanted:
        raise LocalError(f"only {name} can change its checks, and it is down; deregister the service", field="CheckID")
    request.node.guard.require_any_registration(request.caller)
    own = state.catalog.presence.by_node.get(name, {}).values()
    found = [one for one in own if isinstance(one, PermanentEntry) and one.id and wanted in ("", one.id)]
    for one in found:
        request.node.guard.require_registration(request.caller, one.instance.service)
    await PermanentCalls(request.node, request.registry).apply(lambda _: list(map(state.fence_permanent, found)))


def _read_name(request: ConsulRequest, body: Fields) -> str:
    if body.read("Datacenter", str) not in ("", request.datacenter):
        raise LocalError(f"the only datacenter is {request.datacenter!r}; omit Datacenter", field="Datacenter")
    check_synced(request, needs_majority=not has_linearizable_conditions(request.node.engine))  # or else voters check
    return check_name(body.read("Node", str), "Node")


def _parse_service(body: Fields) -> StoredRegistration:
    service = Fields(
        body.read("Service", dict), ("Service", *consul_definitions.SERVICE_FIELDS, *_ECHOED_FIELDS), "Service."
    )
    return consul_definitions.convert_service(service, "Service")


def _parse_machine(body: Fields) -> ExternalMachine:
    address = body.read("Address", str) and instances.check_host(body.read("Address", str), "Address")
    metadata, tagged = (
        consul_definitions.read_texts(body, "NodeMeta"),
        consul_definitions.read_texts(body, "TaggedAddresses"),
    )
    labels.check_metadata(metadata, "NodeMeta")
    labels.check_metadata(tagged, "TaggedAddresses")
    labels.check_metadata({"ID": body.read("ID", str)}, "ID")
    return ExternalMachine(address=address, id=body.read("ID", str), metadata=metadata, tagged_addresses=tagged)


def _parse_check(given: object, machine_name: str) -> tuple[str, CheckResult]:
    """Return the ID of a check's registration, and the check."""
    check = Fields(given, (*_CHECK_FIELDS, *_PROBE_FIELDS, *_ECHOED_FIELDS), "Check.")
    if check.read("Node", str).lower() not in ("", machine_name.lower()):
        raise LocalError("Check.Node differs from Node; omit it", field="Check.Node")
    if any(
        value
        for name, value in check.read("Definition", dict).items()
        if name.upper() in consul_definitions.PROBE_KINDS
    ):
        raise unsupported_error("a Definition, which nobody would run,", "register the service under agent/ instead")
    named = Check(
        id=check.read("CheckID", str) or check.read("Name", str),
        name=check.read("Name", str),
        notes=check.read("Notes", str),
    )
    if not named.id:
        raise LocalError("a check needs a CheckID or a Name", field="Check.CheckID")
    check_labels(named)
    status, output = (
        consul_definitions.read_status(check, folding.CRITICAL),
        check.read("Output", str)[: instances.MAX_CAUSE_LENGTH],
    )
    result = CheckResult(id=named.id, name=named.name, notes=named.notes, status=status, output=output)
    return check.read("ServiceID", str), result
