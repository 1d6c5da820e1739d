"""The reads under `agent/` of the node's own registrations and checks, with their latest results and whole outputs."""

from collections.abc import Iterator
from contextlib import suppress
from copy import copy
from http import HTTPStatus
from itertools import chain

from xxhash import xxh3_64_hexdigest

from gossip_grpc.common.instance_lists import find_weight_unit
from gossip_grpc.errors import NotFoundError, NotReadyError
from gossip_grpc.gen.gossip.v1 import discovery_pb2
from gossip_grpc.node.discovery import folding, listing
from gossip_grpc.node.discovery.entries import ClaimedEntry, PermanentEntry
from gossip_grpc.node.discovery.rows import Row
from gossip_grpc.node.web.consul import documents
from gossip_grpc.node.web.consul.catalog import read_filter
from gossip_grpc.node.web.consul.documents import Document, Machine, Registration
from gossip_grpc.node.web.consul.queries import Query
from gossip_grpc.node.web.consul.requests import ConsulRequest
from gossip_grpc.node.web.consul.results import TEXT, Result, build_list_result, build_map_result
from gossip_grpc.process.security.access import matches_service

_HEALTH_STATUSES = {
    "passing": HTTPStatus.OK,
    "warning": HTTPStatus.TOO_MANY_REQUESTS,
    "critical": HTTPStatus.SERVICE_UNAVAILABLE,
    "maintenance": HTTPStatus.SERVICE_UNAVAILABLE,
}
"""From best to worst."""

_UNKNOWN_HEALTH: Document = {"AggregatedStatus": "critical", "Service": None, "Checks": None}


def query_services(request: ConsulRequest) -> Query:
    async def read() -> Result:
        services = filter(is_wanted, map(_describe_service, _list_readable(request)))
        return build_map_result(request, services, "ID")

    is_wanted = read_filter(request, "service")
    return Query(read)


def query_service(request: ConsulRequest) -> Query:
    async def read() -> Result:
        service = _describe_service(find_registration(request, request.name))
        return build_list_result(request, service | {"ContentHash": xxh3_64_hexdigest(repr(service).encode())})

    return Query(read)


def query_checks(request: ConsulRequest) -> Query:
    async def read() -> Result:
        found, machine = _list_readable(request), _describe_machine(request)
        checks = chain(machine.checks, (check for one in found for check in documents.describe_checks(one, machine)))
        return build_map_result(request, filter(is_wanted, checks), "CheckID")

    is_wanted = read_filter(request, "check")
    return Query(read)


def query_health(request: ConsulRequest, *, is_by_name: bool) -> Query:
    """The status of the response is that of the worst check, for load balancers that call this."""

    async def read() -> Result:
        found: list[Registration] = []
        if is_by_name:
            found = [one for one in _list_readable(request) if one.instance.service == request.name]
        else:
            with suppress(NotFoundError):
                found = [find_registration(request, request.name)]
        machine = _describe_machine(request)
        described = [_describe_health(one, machine) for one in found]
        worst = max(
            (one["AggregatedStatus"] for one in described), key=list(_HEALTH_STATUSES).index, default="critical"
        )
        document = described if is_by_name else next(iter(described), _UNKNOWN_HEALTH)
        result, status = build_list_result(request, document), _HEALTH_STATUSES[worst]
        is_text = request.read_parameter("format") == "text"
        body, media = (worst.encode(), TEXT) if is_text else (result.body, result.media)
        return Result(body, result.version, status if found else HTTPStatus.NOT_FOUND, media)

    return Query(read)


def find_registration(request: ConsulRequest, registration_id: str, *, is_write: bool = False) -> Registration:
    """Return one of the node's registrations. A write must check its rights itself.

    Raises:
        ProtocolError: the node has none with this ID, or the caller may not see it.
    """
    _check_ready(request)
    if (row := request.registry.state.table.rows.get(registration_id)) is not None:
        found: Registration | None = _from_row(request, row)
    else:
        found = next((one for one in _iter_claimed(request) if one.id == registration_id), None)
    if found is None:
        _check_ready(request, needs_file=True)
        raise NotFoundError(f"Unknown service ID {registration_id[:300]!r}; {name_other_nodes(request)}")
    if not is_write:
        request.authorize(
            "DiscoveryService/List", discovery_pb2.DiscoveryServiceListRequest(service=found.instance.service)
        )
    return found


def name_other_nodes(request: ConsulRequest, *, is_check: bool = False) -> str:
    """Say where the ID in the path is registered, because a load balancer may have sent the call to the wrong node."""
    names = list_other_nodes(request, is_check=is_check)
    return f"call the node where it was registered{': ' if names else ''}{', '.join(names[:10])}"


def list_other_nodes(request: ConsulRequest, *, is_check: bool = False) -> list[str]:
    """Return the other nodes that have the ID in the path, for a service that the caller may register."""
    guard, names = request.node.guard, set()
    for entries in request.registry.catalog.presence.by_node.values():
        for one in entries.values():
            if isinstance(one, PermanentEntry) and one.id:
                has_id = (
                    any(check.id == request.name for check in one.stored.checks) if is_check else one.id == request.name
                )
                if has_id and guard.may_register(request.caller, one.instance.service):
                    names.add(one.node_id)
    return sorted(names - {request.node.config.node_id})


def _check_ready(request: ConsulRequest, *, needs_file: bool = False) -> None:
    if not request.node.engine.ready:  # it has not loaded its table yet
        raise request.node.engine.view.lifecycle.not_ready_error()
    if needs_file and request.registry.state.publisher.awaits_file:
        raise NotReadyError("the node has not applied its services file yet; try again shortly")


def _list_readable(request: ConsulRequest) -> list[Registration]:
    request.authorize("DiscoveryService/List", discovery_pb2.DiscoveryServiceListRequest())
    _check_ready(request)
    readable = request.node.guard.find_services(request.caller, "")
    found = [*_iter_claimed(request), *(_from_row(request, row) for row in request.registry.state.table.rows.values())]
    return sorted((one for one in found if matches_service(readable, one.instance.service)), key=lambda one: one.id)


def _iter_claimed(request: ConsulRequest) -> Iterator[Registration]:
    """Yield the node's instances that have a connection or a TTL."""
    catalog = request.registry.catalog
    for key in request.registry.state.registrations.instances:
        if isinstance(entry := catalog.find_entry(key), ClaimedEntry) and entry.is_shown:
            [listed] = listing.list_registrations(catalog, [entry])
            yield Registration.from_listed(listed)


def _from_row(request: ConsulRequest, row: Row) -> Registration:
    instance, checks = copy(row.instance), row.describe_checks(is_published=False)
    instance.node_id = request.node.config.node_id
    folding.apply_checks(instance, checks, request.registry.state.table.machine.describe_checks(is_published=False))
    if (entry := request.registry.catalog.find_own(row.id)) is not None:
        instance = request.registry.catalog.orders.apply(instance, entry)
    return Registration(row.id, instance, checks, row.stored)


def _describe_machine(request: ConsulRequest) -> Machine:
    name, checks = request.node.config.node_id, request.registry.state.table.machine.describe_checks(is_published=False)
    return Machine({"Node": name}, [documents.describe_check(name, one) for one in checks])


def _describe_service(registration: Registration) -> Document:
    return documents.describe_service(registration, find_weight_unit([registration.instance.weight]))


def _describe_health(registration: Registration, machine: Machine) -> Document:
    checks = documents.describe_checks(registration, machine) + machine.checks
    is_in_maintenance = any(one["Type"] == folding.MAINTENANCE_KIND for one in checks)
    status = "maintenance" if is_in_maintenance else documents.find_worst_status(checks)
    return {"AggregatedStatus": status, "Service": _describe_service(registration), "Checks": checks}
