"""The endpoints under `catalog/` and `health/`. They are read from the node's own replica."""

from collections.abc import AsyncGenerator, Callable, Iterable
from contextlib import aclosing
from dataclasses import replace
from functools import partial
from operator import itemgetter

from gossip_grpc.errors import LocalError, NotReadyError
from gossip_grpc.gen.gossip.v1 import discovery_pb2
from gossip_grpc.gen.gossip.v1.discovery_pb2 import Instance
from gossip_grpc.node.discovery import instances
from gossip_grpc.node.discovery.completeness import assess_list
from gossip_grpc.node.web.consul import documents
from gossip_grpc.node.web.consul.documents import Document
from gossip_grpc.node.web.consul.nodes import find_member, list_members
from gossip_grpc.node.web.consul.queries import Query, check_synced, follow_keys, follow_members
from gossip_grpc.node.web.consul.requests import ConsulRequest
from gossip_grpc.node.web.consul.results import Result, build_list_result, encode_json

type _Units = dict[str, int]
type _Describe = Callable[[list[Instance], _Units], object]

_STATES = ("any", "passing", "warning", "critical")


def query_nodes(request: ConsulRequest) -> Query:
    async def read() -> Result:
        check_synced(request, needs_majority=not request.read_flag("stale"))
        members = await list_members(request)
        return build_list_result(request, [documents.describe_node(one, request.datacenter) for one in members])

    return Query(read, partial(follow_members, request))


def query_node(request: ConsulRequest) -> Query:
    def describe(found: list[Instance], units: _Units) -> Document | None:
        if not (member := find_member(request, request.name)).peer_address:
            return None
        own = (documents.describe_service(one, units) for one in found if one.node_id == request.name)
        services = {service["ID"]: service for service in own}
        return {"Node": documents.describe_node(member, request.datacenter), "Services": services}

    async def follow() -> AsyncGenerator[int]:
        """Follow the members until the node is one of them, and from then on the instances."""
        async with aclosing(follow_members(request)) as changes:
            async for readers in changes:
                if find_member(request, request.name).peer_address:
                    break
                yield readers
        async with aclosing(follow_keys(request, (instances.PREFIX,))) as changes:
            async for readers in changes:
                yield readers

    return _query_instances(request, "", describe)._replace(follow=follow)


def query_node_checks(request: ConsulRequest) -> Query:
    def describe(found: list[Instance], _: _Units) -> list[Document]:
        return _describe_checks(one for one in found if one.node_id == request.name)

    return _query_instances(request, "", describe)


def query_services(request: ConsulRequest) -> Query:
    def describe(found: list[Instance], _: _Units) -> Document:
        tags: dict[str, set[str]] = {}
        for instance in found:
            tags.setdefault(instance.service, set()).update(instance.tags)
        return {name: sorted(tags[name]) for name in sorted(tags)}

    return _query_instances(request, "", describe)


def query_service(request: ConsulRequest) -> Query:
    def describe(found: list[Instance], units: _Units) -> list[Document]:
        nodes = _describe_nodes(request, found)
        return [_flatten(nodes[one.node_id], documents.describe_service(one, units)) for one in found]

    return _query_instances(request, instances.check_service(request.name), describe)


def query_health(request: ConsulRequest) -> Query:
    def describe(found: list[Instance], units: _Units) -> list[Document]:
        nodes = _describe_nodes(request, found)
        return [
            {
                "Node": nodes[one.node_id],
                "Service": documents.describe_service(one, units),
                "Checks": [documents.describe_check(one)],
            }
            for one in found
        ]

    return _query_instances(request, instances.check_service(request.name), describe)


def query_checks(request: ConsulRequest) -> Query:
    service = instances.check_service(request.name)
    return _query_instances(request, service, lambda found, _: _describe_checks(found))


def query_state(request: ConsulRequest) -> Query:
    if request.name not in _STATES:
        raise LocalError(f"the state is {request.name[:40]!r}; expected one of {', '.join(_STATES)}")

    def describe(found: list[Instance], _: _Units) -> list[Document]:
        return _describe_checks(one for one in found if request.name in ("any", documents.status_of(one)))

    return _query_instances(request, "", describe)


def _query_instances(request: ConsulRequest, service: str, describe: _Describe) -> Query:
    """Return the query of one service, or of all if the name is empty."""
    tags, only_passing = frozenset(map(str.lower, request.read_parameters("tag"))), request.read_flag("passing")

    def has_tags(instance: Instance) -> bool:
        return not tags or tags.issubset(map(str.lower, instance.tags))  # Consul ignores their case

    async def read() -> Result:
        check_synced(request, needs_majority=not request.read_flag("stale"))
        asked = discovery_pb2.DiscoveryServiceListRequest(service=service)
        pages = await request.list_pages("DiscoveryService/List", asked)
        listed = [one for page in pages for one in page.instances if not one.is_foreign]
        found = [one for one in listed if has_tags(one) and (one.health == instances.HEALTHY or not only_passing)]
        found.sort(key=lambda one: (one.node_id, documents.id_of(one)))  # as Consul does
        # After its own restart, a node lists instances as unhealthy only because it has not checked them yet.
        is_unchecked = only_passing and not found and _has_returning_instances(request, service, has_tags)
        if is_unchecked or any(page.is_incomplete for page in pages):
            raise NotReadyError("nodes have only just started, so running instances may be missing; retry shortly")
        units = documents.find_weight_units(listed)
        result = build_list_result(request, describe(found, units))
        if request.has("near"):  # this order differs between nodes, so the index must not depend on it
            return replace(result, body=encode_json(request, describe(_sort_by_distance(request, found), units)))
        return result

    return Query(read, partial(follow_keys, request, (instances.prefix_of(service),)))


def _sort_by_distance(request: ConsulRequest, found: list[Instance]) -> list[Instance]:
    """Order instances by their zones as `resolve` does. Within a zone, those of the node in `near` come first."""
    near, distances = request.read_parameter("near"), request.registry.distances
    origin = find_member(request, request.node.config.node_id if near == "_agent" else near)
    distance_to = distances.seen_from(origin.zone)
    distances.measure_missing(found)
    return sorted(found, key=lambda one: (distance_to(one.zone), one.node_id != origin.node_id))


def _has_returning_instances(request: ConsulRequest, service: str, is_wanted: Callable[[Instance], bool]) -> bool:
    node = request.node
    return assess_list(node.engine, node.driver.now(), service, is_wanted).returning > 0


def _describe_checks(found: Iterable[Instance]) -> list[Document]:
    return sorted(map(documents.describe_check, found), key=itemgetter("Node", "CheckID"))


def _describe_nodes(request: ConsulRequest, found: list[Instance]) -> dict[str, Document]:
    names = {instance.node_id for instance in found}
    return {name: documents.describe_node(find_member(request, name), request.datacenter) for name in names}


def _flatten(node: Document, service: Document) -> Document:
    """Return an entry of `catalog/service`, which has the fields of both under other names."""
    renamed = {"ServiceName" if name == "Service" else f"Service{name}": value for name, value in service.items()}
    return {"NodeMeta" if name == "Meta" else name: value for name, value in node.items()} | renamed
