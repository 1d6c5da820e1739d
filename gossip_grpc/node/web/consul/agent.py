"""The endpoints under `agent/` that change the node's table of permanent registrations, and no other node's."""

from functools import partial
from typing import Any

from gossip_grpc.common.instance_lists import find_weight_unit
from gossip_grpc.errors import ConfigError, LocalError, NotFoundError, NotReadyError
from gossip_grpc.gen.gossip.v1 import discovery_pb2
from gossip_grpc.gen.gossip.v1.discovery_pb2 import CheckStatus, Instance
from gossip_grpc.gen.gossip.v1.peer_discovery_pb2 import StoredRegistration
from gossip_grpc.node.discovery import folding, rows
from gossip_grpc.node.discovery.check_plans import MAX_NOTES_LENGTH
from gossip_grpc.node.discovery.consul_definitions import read_status
from gossip_grpc.node.discovery.probes import Result as CheckOutcome
from gossip_grpc.node.discovery.rows import OwnCheck, Row
from gossip_grpc.node.server.access import callers
from gossip_grpc.node.server.servicers.permanent import PermanentCalls
from gossip_grpc.node.web.consul import agent_reads, definitions, documents
from gossip_grpc.node.web.consul.requests import ConsulRequest
from gossip_grpc.node.web.consul.results import Result

DEFAULT_REASON = "requested through Consul's API, without a reason"


async def register(request: ConsulRequest) -> Result:
    stored, checks = definitions.parse_registration(request.body, callers.address_of(request.caller))
    _authorize(request, stored.instance.service)
    if (former := request.registry.state.table.rows.get(stored.instance.id)) is not None:
        _keep_exact_weights(stored, former)
    replaces = request.read_flag("replace-existing-checks")
    await _calls(request).register(stored.instance.id, stored, checks, lambda _: not replaces, request.caller)
    return Result()


def _keep_exact_weights(stored: StoredRegistration, former: Row) -> None:
    """A client that sends back the `Weights` that it has read means the native ones, of which those are the ratio."""
    unit = find_weight_unit([former.instance.weight])
    shown = documents.describe_service(documents.Registration(former.id, former.instance, (), former.stored), unit)
    given = documents.describe_service(
        documents.Registration(former.id, stored.instance, (), stored), find_weight_unit([])
    )
    if unit != find_weight_unit([]) and shown["Weights"] == given["Weights"]:
        stored.instance.weight = former.instance.weight
        stored.warning_weight = former.stored.warning_weight
        if not former.stored.HasField("warning_weight"):
            stored.ClearField("warning_weight")


async def deregister(request: ConsulRequest) -> Result:
    try:
        found = agent_reads.find_registration(request, request.name, is_write=True)
    except NotFoundError as error:
        return _accept_unknown_id(request, error, is_check=False)
    scope = discovery_pb2.DEREGISTER_SCOPE_NODE
    asked = discovery_pb2.DiscoveryServiceDeregisterScopedRequest(**_identify(found.instance), scope=scope, id=found.id)
    if (row := request.registry.state.table.rows.get(found.id)) is None or row.stored.file:
        await request.call("DiscoveryService/DeregisterScoped", asked)
        return Result()
    _authorize(request, row.instance.service)
    table = request.registry.state.table
    table.check_writable(is_urgent=True)
    await _calls(request).apply(lambda _: table.remove(row, "it was deregistered"))
    return Result()


async def register_check(request: ConsulRequest) -> Result:
    registration_id, check = definitions.parse_separate_check(request.body)
    await _calls(request).add_check(registration_id, check, request.caller)
    return Result()


async def deregister_check(request: ConsulRequest) -> Result:
    try:
        check = _find_check(request)
    except NotFoundError as error:
        return _accept_unknown_id(request, error, is_check=True)
    await _calls(request).remove_check(check, request.caller)
    return Result()


def _accept_unknown_id(request: ConsulRequest, error: NotFoundError, *, is_check: bool) -> Result:
    """A repeated deregistration succeeds, as in Consul before 1.11. One that has reached the wrong node does not."""
    request.node.guard.require_any_registration(request.caller)
    if not request.name or agent_reads.list_other_nodes(request, is_check=is_check):
        raise error
    return Result()


async def set_service_maintenance(request: ConsulRequest) -> Result:
    found = agent_reads.find_registration(request, request.name, is_write=True)
    await _set_maintenance(request, request.registry.state.table.rows.get(found.id), _identify(found.instance))
    return Result()


async def set_machine_maintenance(request: ConsulRequest) -> Result:
    await _set_maintenance(request, request.registry.state.table.machine, {"node_id": request.node.config.node_id})
    return Result()


async def _set_maintenance(request: ConsulRequest, row: Row | None, subject: dict[str, Any]) -> None:
    """Change a row's check. An instance with a connection or a TTL has no row, and gets a native order instead."""
    if not request.read_parameter("enable"):
        raise LocalError("enable is missing; set it to true or false", field="enable")
    table, reason = request.registry.state.table, request.read_parameter("reason")[:MAX_NOTES_LENGTH] or DEFAULT_REASON
    _authorize(request, subject.get("service", ""))
    if not request.read_flag("enable"):
        if row is not None:
            await _calls(request).apply(lambda _: table.end_maintenance(row))
        await _calls(request).end_orders(discovery_pb2.Maintenance(**subject), request.caller)  # they look the same
    elif row is None:
        asked = discovery_pb2.DiscoveryServiceStartMaintenanceRequest(**subject, reason=reason)
        await request.call("DiscoveryService/StartMaintenance", asked)
    elif rows.maintenance_id_of(row.id) not in row.checks:  # a second call keeps the first reason
        await _calls(request).apply(partial(table.start_maintenance, row, reason))


async def reload(request: ConsulRequest) -> Result:
    """Apply the services file now. It can define any service, so the caller must be one that may too."""
    _authorize(request, "")
    try:
        if request.registry.reload_file is not None:
            await request.registry.reload_file()
    except ConfigError as error:
        raise LocalError(f"the node keeps its services: {'; '.join(str(error).splitlines())}") from None
    return Result()


async def report(status: CheckStatus.ValueType, request: ConsulRequest) -> Result:
    return await _report(request, CheckOutcome(status, request.read_parameter("note")))


async def update_check(request: ConsulRequest) -> Result:
    update = definitions.parse_body(request.body, ("Status", "Output"))
    return await _report(request, CheckOutcome(read_status(update, folding.NO_RESULT), update.read("Output", str)))


async def _report(request: ConsulRequest, outcome: CheckOutcome) -> Result:
    if outcome.status == folding.NO_RESULT:
        raise LocalError("Status is missing; report passing, warning or critical", field="Status")
    check = _find_check(request)
    if not check.heartbeat:
        raise LocalError(f"the check {check.id!r} has no TTL, so it takes no reports")
    await _calls(request).report(check, outcome)
    return Result()


def _find_check(request: ConsulRequest) -> OwnCheck:
    """Return the check in the path, if the caller may change it."""
    table = request.registry.state.table
    table.check_writable(is_urgent=True)
    if (check := table.checks.get(request.name)) is None:
        if request.registry.state.publisher.awaits_file:
            raise NotReadyError("the node is still reading its services file; retry shortly")
        hint = agent_reads.name_other_nodes(request, is_check=True)
        raise NotFoundError(f"Unknown check ID {request.name[:300]!r}; {hint}")
    _authorize(request, table.row_of(check).instance.service)
    return check


def _authorize(request: ConsulRequest, service: str) -> None:
    """Raise LocalError unless the caller may register a service, or for an empty name all of them."""
    request.authorize("DiscoveryService/Heartbeat", discovery_pb2.DiscoveryServiceHeartbeatRequest(service=service))


def _calls(request: ConsulRequest) -> PermanentCalls:
    return PermanentCalls(request.node, request.registry)


def _identify(instance: Instance) -> dict[str, Any]:
    return {"service": instance.service, "address": instance.address, "port": instance.port}
