"""Takes instances and nodes out of the lookups, and puts them back."""

from typing import Any

from gossip_grpc.client import arguments as checked
from gossip_grpc.client.calls import (
    ClientCall,
    Listing,
    paged_call,
    unary_call,
)
from gossip_grpc.client.operations.discovery import check_port, read_maintenance, select_service
from gossip_grpc.client.operations.fields import (
    read_session,
)
from gossip_grpc.client.results import (
    Maintenance,
)
from gossip_grpc.gen.gossip.v1 import discovery_pb2


def start_maintenance(
    service: str = "", port: int = 0, *, reason: str, address: str = "", node_id: str = "", timeout: float | None = None
) -> ClientCall[int]:
    """Take an instance, or all instances on a node's machine, out of every lookup until `end_maintenance`.

    That survives a restart of the instance or of any node, a move and a new registration. A repeated call only replaces
    the reason.

    Args:
        service: the instance's service.
        port: the instance's port.
        reason: why, in up to 200 characters. Listings show it.
        address: the instance's IP address or host name, with the same default as in `register`.
        node_id: instead of an instance, the node whose machine is meant, with its present and future instances.
        timeout: the deadline in seconds; None for the client's default.

    Returns:
        The number of registered instances to which the maintenance applies now.
    """
    return unary_call(
        lambda stubs: stubs.discovery.StartMaintenance,
        discovery_pb2.DiscoveryServiceStartMaintenanceRequest(
            **_name_target(service, port, address, node_id), reason=checked.check_text("reason", reason)
        ),
        lambda response: response.instances,
        read_session,
        timeout=timeout,
    )


def end_maintenance(
    service: str = "", port: int = 0, *, address: str = "", node_id: str = "", timeout: float | None = None
) -> ClientCall[bool]:
    """End the maintenance of an instance or of a node, and return whether there was one. Neither ends the other.

    Args:
        service: the instance's service.
        port: the instance's port.
        address: the instance's IP address or host name, with the same default as in `register`.
        node_id: instead of an instance, the node.
        timeout: the deadline in seconds; None for the client's default.
    """
    return unary_call(
        lambda stubs: stubs.discovery.EndMaintenance,
        discovery_pb2.DiscoveryServiceEndMaintenanceRequest(**_name_target(service, port, address, node_id)),
        lambda response: response.found,
        read_session,
        timeout=timeout,
    )


def list_maintenance(service: str | None = None, *, timeout: float | None = None) -> Listing[Maintenance]:
    """Iterate over the instances and nodes that are in maintenance, including those that are not running.

    Args:
        service: only the instances of this service, and the nodes; None for all services.
        timeout: the deadline in seconds for each page; None for the client's default.
    """
    service = select_service(service)
    return paged_call(
        lambda stubs: stubs.discovery.ListMaintenance,
        lambda token: discovery_pb2.DiscoveryServiceListMaintenanceRequest(service=service, page_token=token),
        lambda response: map(read_maintenance, response.maintenances),
        timeout=timeout,
    )


def _name_target(service: str, port: int, address: str, node_id: str) -> dict[str, Any]:
    return {
        "service": checked.check_text("service", service),
        "port": check_port(port),
        "address": checked.check_text("address", address),
        "node_id": checked.check_text("node_id", node_id),
    }
