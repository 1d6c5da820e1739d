"""The endpoints under `agent/` that manage the node's own instances, as permanent registrations."""

from collections.abc import Iterable
from copy import copy
from typing import Any

from gossip_grpc.errors import LocalError, NotFoundError
from gossip_grpc.gen.gossip.v1 import discovery_pb2
from gossip_grpc.gen.gossip.v1.discovery_pb2 import DiscoveryServiceRegisterRequest, Instance, Registration
from gossip_grpc.node.discovery import instances
from gossip_grpc.node.discovery.labels import CHECK_ID, check_labels
from gossip_grpc.node.web.consul import documents
from gossip_grpc.node.web.consul.definitions import parse_body, parse_definition
from gossip_grpc.node.web.consul.queries import Query
from gossip_grpc.node.web.consul.requests import ConsulRequest, unsupported_error
from gossip_grpc.node.web.consul.results import Result, build_list_result

DEFAULT_REASON = "requested through Consul's API, without a reason"


def query_services(request: ConsulRequest) -> Query:
    async def read() -> Result:
        services = map(documents.describe_service, await _list_own(request))
        return build_list_result(request, {service["ID"]: service for service in services})

    return Query(read)


def query_service(request: ConsulRequest) -> Query:
    async def read() -> Result:
        return build_list_result(request, documents.describe_service(await _find_by_id(request)))

    return Query(read)


def query_checks(request: ConsulRequest) -> Query:
    async def read() -> Result:
        checks = map(documents.describe_check, await _list_own(request))
        return build_list_result(request, {check["CheckID"]: check for check in checks})

    return Query(read)


async def register(request: ConsulRequest) -> Result:
    registration, starts_passing = parse_definition(request.body)
    check_id = registration.metadata.get(CHECK_ID) or documents.CHECK_ID_PREFIX + registration.id
    if (owner := await _find_by_check(request, check_id)) is not None and owner.id != registration.id:
        raise LocalError(f"another instance at this node has the check ID {check_id[:80]!r}; use another ID")
    asked = DiscoveryServiceRegisterRequest(registration=registration, is_permanent=True)
    try:
        response = await request.call("DiscoveryService/Register", asked)
    except LocalError as error:
        # Conflicts are checked last, so an invalid definition never removes the instance that it was to replace.
        check_labels(Instance(id=registration.id), "registration.")
        if error.field != "registration.id" or (former := await _find_replaced(request, registration)) is None:
            raise
        response = await _replace(request, former, asked)
    if starts_passing and response.instance.cause_code == instances.UNVERIFIED:
        await _send_heartbeat(request, response.instance, "")
    return Result()


async def _find_replaced(request: ConsulRequest, registration: Registration) -> Instance | None:
    """Return the instance that a registration replaces.

    That is the one with its ID, or else a failed one in its place: many applications choose a new ID at each start,
    and could otherwise never register again after a crash.
    """
    former, rivals = await _find_by_local_id(request, registration.id), await _list_rivals(request, registration)
    if former is None and len(rivals) == 1 and rivals[0].health == instances.UNHEALTHY and not rivals[0].cause_code:
        former = rivals.pop()
    if rivals:
        raise LocalError(f"this service, address and port already have the ID {rivals[0].id!r}; deregister that first")
    return former


async def _replace(request: ConsulRequest, former: Instance, asked: DiscoveryServiceRegisterRequest) -> Any:
    request.authorize("DiscoveryService/DeregisterScoped", _build_removal(former))
    if former.maintenance.service:  # in Consul it stays with the ID
        await _start_maintenance(request, asked.registration, former.maintenance.reason)
    if former.id != asked.registration.id:
        await _remove(request, former)
    with request.registry.replacing(former):
        return await request.call("DiscoveryService/Register", asked)


async def deregister(request: ConsulRequest) -> Result:
    await _remove(request, await _find_by_id(request))
    return Result()


async def set_maintenance(request: ConsulRequest) -> Result:
    if not request.read_parameter("enable"):
        raise LocalError("enable is missing; set it to true or false", field="enable")
    is_enabled, instance = request.read_flag("enable"), await _find_by_id(request)
    if is_enabled:
        await _start_maintenance(request, instance, request.read_parameter("reason") or DEFAULT_REASON)
    else:
        await _end_maintenance(request, instance)
    return Result()


async def pass_check(request: ConsulRequest) -> Result:
    return await _report(request, "")


async def fail_check(request: ConsulRequest) -> Result:
    return await _report(request, request.read_parameter("note") or "reported as critical")


async def update_check(request: ConsulRequest) -> Result:
    update = parse_body(request.body, ("Status", "Output"))
    status, output = update.read("Status", str), update.read("Output", str)
    if status not in ("passing", "critical"):
        raise unsupported_error(f"the status {status[:40]!r}", "report passing or critical")
    return await _report(request, "" if status == "passing" else output or "reported as critical")


async def _report(request: ConsulRequest, problem: str) -> Result:
    instance = await _find_by_check(request, request.name)
    if instance is None or not await _send_heartbeat(request, instance, problem):
        raise NotFoundError(f"Unknown check ID {request.name[:300]!r}; call the node where it was registered")
    return Result()


async def _send_heartbeat(request: ConsulRequest, instance: Instance, problem: str) -> bool:
    asked = discovery_pb2.DiscoveryServiceHeartbeatRequest(**_identify(instance), problem=problem)
    return bool((await request.call("DiscoveryService/Heartbeat", asked)).found)


async def _remove(request: ConsulRequest, instance: Instance) -> None:
    await request.call("DiscoveryService/DeregisterScoped", _build_removal(instance))


def _build_removal(instance: Instance) -> discovery_pb2.DiscoveryServiceDeregisterScopedRequest:
    scope = discovery_pb2.DEREGISTER_SCOPE_NODE
    return discovery_pb2.DiscoveryServiceDeregisterScopedRequest(**_identify(instance), scope=scope)


async def _start_maintenance(request: ConsulRequest, instance: Instance | Registration, reason: str) -> None:
    asked = discovery_pb2.DiscoveryServiceStartMaintenanceRequest(**_identify(instance), reason=reason)
    asked.ends_with_instance = True  # as in Consul
    await request.call("DiscoveryService/StartMaintenance", asked)


async def _end_maintenance(request: ConsulRequest, instance: Instance) -> None:
    asked = discovery_pb2.DiscoveryServiceEndMaintenanceRequest(**_identify(instance))
    await request.call("DiscoveryService/EndMaintenance", asked)


async def _list_rivals(request: ConsulRequest, registration: Registration) -> list[Instance]:
    """Return the instances with another ID that may have a registration's service, address and port."""
    address = registration.address and instances.check_host(registration.address)
    return [
        one
        for one in await _list_own(request, registration.service)
        if one.port == registration.port and address in ("", one.address) and one.id not in ("", registration.id)
    ]


def _identify(instance: Instance | Registration) -> dict[str, Any]:
    return {"service": instance.service, "address": instance.address, "port": instance.port}


async def _find_by_id(request: ConsulRequest) -> Instance:
    found = await _find_by_local_id(request, request.name)
    if found is None:  # a native registration may have no ID of its own
        found = next((one for one in await _list_own(request) if documents.id_of(one) == request.name), None)
    if found is None:
        raise NotFoundError(f"Unknown service ID {request.name[:300]!r}; call the node where it was registered")
    return found


async def _find_by_check(request: ConsulRequest, check_id: str) -> Instance | None:
    """Return the instance that has a check. Only one with an ID can get its heartbeats here."""
    local_id = request.registry.find_id_by_check(check_id) or check_id.removeprefix(documents.CHECK_ID_PREFIX)
    found = await _find_by_local_id(request, local_id)
    return found if found is not None and documents.check_id_of(found) == check_id else None


async def _find_by_local_id(request: ConsulRequest, local_id: str) -> Instance | None:
    if not local_id:  # it would select all
        return None
    page = await request.call("DiscoveryService/List", discovery_pb2.DiscoveryServiceListRequest(local_id=local_id))
    return next(iter(_select_own(request, page.instances)), None)


async def _list_own(request: ConsulRequest, service: str = "") -> list[Instance]:
    return _select_own(request, await _list_all(request, service))


def _select_own(request: ConsulRequest, listed: Iterable[Instance]) -> list[Instance]:
    """Return this node's registrations of some instances. A listing has only the latest one of any node."""
    found, store = [], request.node.engine.store
    for one in listed:
        if one.node_id == store.origin.node_id:
            found.append(one)
        elif (own := instances.instance_at(store, instances.key_of(one, store.origin.node_id))) is not None:
            found.append(own := copy(own))
            if one.HasField("maintenance"):
                own.health, own.cause = one.health, one.cause
                own.maintenance.CopyFrom(one.maintenance)
    return found


async def _list_all(request: ConsulRequest, service: str = "") -> list[Instance]:
    asked = discovery_pb2.DiscoveryServiceListRequest(service=service)
    pages = await request.list_pages("DiscoveryService/List", asked)
    return [one for page in pages for one in page.instances if not one.is_foreign]
