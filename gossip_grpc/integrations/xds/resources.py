"""Encodes a service as the three xDS resources that a gRPC client requests: listener, cluster and endpoints.

The listener has the name that the client has dialled. It leads to the cluster of that name in lower case, so all
spellings share their endpoints. Its route is inline, so clients need no route discovery (RDS).
"""

from collections.abc import Collection
from functools import lru_cache
from itertools import groupby
from operator import attrgetter

from envoy_data_plane.envoy.config.cluster import v3 as cluster
from envoy_data_plane.envoy.config.core import v3 as core
from envoy_data_plane.envoy.config.endpoint import v3 as endpoint
from envoy_data_plane.envoy.config.listener import v3 as listener
from envoy_data_plane.envoy.config.route import v3 as route
from envoy_data_plane.envoy.extensions.filters.http.router import v3 as router
from envoy_data_plane.envoy.extensions.filters.network.http_connection_manager import v3 as http
from envoy_data_plane.google.protobuf import Any

from gossip_grpc.common.instance_lists import DEFAULT_WEIGHT, find_weight_unit
from gossip_grpc.integrations.xds.catalog import ServiceEndpoint

LISTENER_TYPE = "type.googleapis.com/envoy.config.listener.v3.Listener"
CLUSTER_TYPE = "type.googleapis.com/envoy.config.cluster.v3.Cluster"
ENDPOINTS_TYPE = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment"

RESOURCE_CACHE_SIZE = 4_096
"""Encoded listeners, and encoded clusters, that are cached. Each is under 2 kB."""

UNLIMITED_REQUESTS = 2**31 - 1
"""Replaces the default circuit breaker of xDS, which fails a client's calls beyond 1,024 concurrent ones."""

_LOWER_PRIORITY = bytes(endpoint.LocalityLbEndpoints(priority=1))


@lru_cache(RESOURCE_CACHE_SIZE)
def encode_listener(service: str) -> bytes:
    """Encode a listener that routes every call to the cluster of its service."""
    all_calls = route.Route(match=route.RouteMatch(prefix=""), route=route.RouteAction(cluster=service.lower()))
    manager = http.HttpConnectionManager(
        route_config=route.RouteConfiguration(
            name=service, virtual_hosts=[route.VirtualHost(name=service, domains=["*"], routes=[all_calls])]
        ),
        http_filters=[http.HttpFilter(name="router", typed_config=Any.pack(router.Router()))],
    )
    return bytes(listener.Listener(name=service, api_listener=listener.ApiListener(api_listener=Any.pack(manager))))


@lru_cache(RESOURCE_CACHE_SIZE)
def encode_cluster(service: str) -> bytes:
    """Encode a round-robin cluster whose endpoints come over the same ADS stream."""
    source = core.ConfigSource(ads=core.AggregatedConfigSource(), resource_api_version=core.ApiVersion.V3)
    threshold = cluster.CircuitBreakersThresholds(max_requests=UNLIMITED_REQUESTS)
    return bytes(
        cluster.Cluster(
            name=service,
            type=cluster.ClusterDiscoveryType.EDS,
            eds_cluster_config=cluster.ClusterEdsClusterConfig(eds_config=source),
            circuit_breakers=cluster.CircuitBreakers(thresholds=[threshold]),
        )
    )


class EncodedEndpoints:
    """A service's endpoints, with one locality for each zone and weight.

    gRPC ignores the weight of an endpoint, but obeys that of a locality, which is the sum of its endpoints' weights.
    """

    def __init__(self, service: str, endpoints: Collection[ServiceEndpoint]) -> None:
        self._name = _encode_field(1, service.encode())  # ClusterLoadAssignment.cluster_name
        self._localities: dict[str, list[bytes]] = {}
        self._by_preferred_zone: dict[str, bytes] = {}
        place_of, unit = attrgetter("zone", "weight"), find_weight_unit(each.weight for each in endpoints)
        for (zone, weight), group in groupby(sorted(sorted(endpoints), key=place_of), key=place_of):
            members = [_encode_endpoint(each, weight // unit) for each in group]
            locality = core.Locality(zone=zone, sub_zone="" if weight == DEFAULT_WEIGHT else f"weight-{weight}")
            head = endpoint.LocalityLbEndpoints(locality=locality, load_balancing_weight=weight // unit * len(members))
            self._localities.setdefault(zone, []).append(bytes(head) + b"".join(members))

    def encode_for_zone(self, client_zone: str) -> bytes:
        """Return the ClusterLoadAssignment with which a client prefers its own zone, if that has an endpoint."""
        preferred = client_zone if client_zone in self._localities else ""  # priorities must start at 0
        if preferred not in self._by_preferred_zone:
            self._by_preferred_zone[preferred] = self._name + b"".join(
                _encode_field(2, locality if preferred in ("", zone) else locality + _LOWER_PRIORITY)  # .endpoints
                for zone, localities in self._localities.items()
                for locality in localities
            )
        return self._by_preferred_zone[preferred]


def _encode_endpoint(target: ServiceEndpoint, weight: int) -> bytes:
    """Encode one of `lb_endpoints`. The generated classes would stall the server on each change of a large service."""
    raw = _encode_field(2, target.address.encode()) + _encode_field(3, target.port)  # SocketAddress
    for number in (1, 1, 1):  # socket_address, address, endpoint
        raw = _encode_field(number, raw)
    if weight > 1:  # Envoy obeys this one
        raw += _encode_field(4, _encode_field(1, weight))  # load_balancing_weight
    return _encode_field(2, raw)  # lb_endpoints


def _encode_field(number: int, value: bytes | int) -> bytes:
    if isinstance(value, int):
        return _encode_varint(number << 3) + _encode_varint(value)
    return _encode_varint(number << 3 | 2) + _encode_varint(len(value)) + value


def _encode_varint(value: int) -> bytes:
    rest, low = divmod(value, 0x80)
    return bytes([low | 0x80]) + _encode_varint(rest) if rest else bytes([low])
