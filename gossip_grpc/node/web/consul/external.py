"""`catalog/register` and `catalog/deregister`, which change external registrations (node/discovery/external.py)."""

from gossip_grpc.errors import LocalError
from gossip_grpc.gen.gossip.v1.discovery_pb2 import Check, CheckResult
from gossip_grpc.gen.gossip.v1.peer_discovery_pb2 import ExternalMachine
from gossip_grpc.node.discovery import folding, instances, labels
from gossip_grpc.node.discovery.check_plans import check_labels
from gossip_grpc.node.discovery.entries import PermanentEntry
from gossip_grpc.node.discovery.external import ExternalChange
from gossip_grpc.node.server.servicers.permanent import PermanentCalls
from gossip_grpc.node.web.consul import definitions
from gossip_grpc.node.web.consul.definitions import Fields
from gossip_grpc.node.web.consul.queries import check_synced
from gossip_grpc.node.web.consul.requests import ConsulRequest, unsupported_error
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
    change = _begin_change(request, body)
    if not ("Address" in body or body.read("SkipNodeUpdate", bool)):
        raise LocalError("Address is missing; give the address of the node, or set SkipNodeUpdate", field="Address")
    if not (body.read("SkipNodeUpdate", bool) and "" in change.records):
        change.put_machine(_parse_machine(body))
    if "Service" in body:
        service = Fields(
            body.read("Service", dict), ("Service", *definitions.SERVICE_FIELDS, *_ECHOED_FIELDS), "Service."
        )
        stored = definitions.convert_service(service, "Service", None)
        change.put_registration(stored.instance.id, stored)
    for given in definitions.list_checks(body)[::-1]:  # `Check` applies last
        check = Fields(given, (*_CHECK_FIELDS, *_PROBE_FIELDS, *_ECHOED_FIELDS), "Check.")
        if check.read("Node", str).lower() not in ("", body.read("Node", str).lower()):
            raise LocalError("Check.Node differs from Node; omit it", field="Check.Node")
        change.put_check(check.read("ServiceID", str), _parse_check(check))
    await PermanentCalls(request.node, request.registry).commit_external(change, request.caller)
    return Result(b"true")


async def deregister(request: ConsulRequest) -> Result:
    body = definitions.parse_body(request.body, ("Node", "Address", "Datacenter", "ServiceID", "CheckID"))
    change, calls = _begin_change(request, body), PermanentCalls(request.node, request.registry)
    if not change.records and body.read("Node", str) in request.node.engine.store.members():
        await _deregister_at_member(request, body)
    elif "CheckID" in body and "ServiceID" not in body:
        change.remove_check(body.read("CheckID", str))
    else:
        change.remove(body.read("ServiceID", str))
    await calls.commit_external(change, request.caller)
    return Result(b"true")


async def _deregister_at_member(request: ConsulRequest, body: Fields) -> None:
    """Remove the registrations of a member that is down. In Consul, a running agent would restore them."""
    name, wanted, state = body.read("Node", str), body.read("ServiceID", str), request.registry.state
    if name not in request.node.engine.store.leases.down:
        raise LocalError(f"{name} is a running member; deregister there, under agent/", field="Node")
    if "CheckID" in body and not wanted:
        raise LocalError(f"only {name} can change its checks, and it is down; deregister the service", field="CheckID")
    own = state.catalog.presence.by_node.get(name, {}).values()
    found = [one for one in own if isinstance(one, PermanentEntry) and one.id and wanted in ("", one.id)]
    for one in found:
        request.node.guard.require_registration(request.caller, one.instance.service)
    await PermanentCalls(request.node, request.registry).apply(lambda _: list(map(state.fence_permanent, found)))


def _begin_change(request: ConsulRequest, body: Fields) -> ExternalChange:
    if body.read("Datacenter", str) not in ("", request.datacenter):
        raise LocalError(f"the only datacenter is {request.datacenter!r}; omit Datacenter", field="Datacenter")
    request.registry.state.table.check_writable()
    check_synced(request, needs_majority=True)  # a change starts from this node's copy
    return ExternalChange(request.node.engine, request.registry.catalog, body.read("Node", str), "Node")


def _parse_machine(body: Fields) -> ExternalMachine:
    address = body.read("Address", str) and instances.check_host(body.read("Address", str), "Address")
    metadata, tagged = definitions.read_texts(body, "NodeMeta"), definitions.read_texts(body, "TaggedAddresses")
    labels.check_metadata(metadata, "NodeMeta")
    labels.check_metadata(tagged, "TaggedAddresses")
    labels.check_metadata({"ID": body.read("ID", str)}, "ID")
    return ExternalMachine(address=address, id=body.read("ID", str), metadata=metadata, tagged_addresses=tagged)


def _parse_check(check: Fields) -> CheckResult:
    if any(value for name, value in check.read("Definition", dict).items() if name.upper() in definitions.PROBE_KINDS):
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
        definitions.read_status(check, folding.CRITICAL),
        check.read("Output", str)[: instances.MAX_CAUSE_LENGTH],
    )
    return CheckResult(id=named.id, name=named.name, notes=named.notes, status=status, output=output)
