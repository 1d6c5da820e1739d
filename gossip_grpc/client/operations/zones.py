"""Adds the zone of a client to its requests."""

from gossip_grpc.gen.gossip.v1 import discovery_pb2

_REGISTRATIONS = discovery_pb2.DiscoveryServiceHoldRequest, discovery_pb2.DiscoveryServiceRegisterRequest
_LOOKUPS = discovery_pb2.DiscoveryServiceResolveRequest, discovery_pb2.DiscoveryServiceWatchRequest


def state_zone(request: object, zone: str) -> None:
    """Add a client's zone to a request that registers or looks up instances. Other requests are left alone."""
    if isinstance(request, _REGISTRATIONS):
        request.registration.zone = zone
    elif isinstance(request, _LOOKUPS):
        request.zone = zone
