"""Finds the address of the instances that run on the node's own machine."""

from contextlib import suppress

from gossip_grpc.errors import LocalError
from gossip_grpc.node.discovery import instances
from gossip_grpc.node.peers.routes import external_addresses, look_up
from gossip_grpc.process.config import addresses


async def own_address(peer_address: str, field: str) -> str:
    """Return the node's IP address, as the default for instances on its machine.

    Args:
        peer_address: the node's advertised address.
        field: the name of the empty request field, for error messages.

    Raises:
        LocalError: the node's host name cannot be resolved.
    """
    host = addresses.parse(peer_address).host
    try:
        with suppress(LocalError):
            return instances.check_address(host, field)
        return instances.check_address(external_addresses(host, await look_up(host, 1))[0], field)
    except OSError, LocalError:
        raise LocalError(
            f"{field} is empty, and the node's host {host} has no usable IP address. Specify one", field=field
        ) from None
