"""Determines a caller's IP address, for instances that are registered without one.

Behind a proxy, calls come from the proxy's address. Most proxies can name the caller in X-Forwarded-For. To detect the
others, the client sends its own view of its route to the node.
"""

from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Any
from urllib.parse import unquote

from gossip_grpc.gen.gossip.v1 import discovery_pb2
from gossip_grpc.node.peers.routes import source_address
from gossip_grpc.process.config import addresses
from gossip_grpc.process.config.addresses import Address

_FORWARDED = "x-forwarded-for"

type _IpAddress = IPv4Address | IPv6Address


def address_of(context: Any) -> str | None:
    """Return the caller's IP address; None if the caller is on this machine."""
    for ip in (*_forwarded_addresses(context), _peer_address(context)):
        if ip is not None and not ip.is_loopback:  # a loopback address means the next hop's machine
            return str(ip)
    return None


def forwarded_address(context: Any) -> str:
    """Return the IP address that a proxy gives for the caller; empty if there is none."""
    return next((str(ip) for ip in _forwarded_addresses(context) if ip is not None), "")


def is_hidden(context: Any, route: discovery_pb2.Route, own: str) -> bool:
    """Whether a proxy hides the caller's address.

    Args:
        route: the route to this node as the caller sees it; empty if the caller sent none.
        own: this node's client address.
    """
    if forwarded := _forwarded_addresses(context):
        return None in forwarded
    sources = [ip for text in route.sources if (ip := _parse_ip(text)) is not None]
    if not sources:
        return False  # undetectable without a route
    # Without a proxy, the caller uses this node's own port, though possibly through NAT. Other hosts then see the
    # caller at the same address as the node does.
    called = [_parse_ip(target) for target in route.targets if target.rpartition(":")[2] == own.rpartition(":")[2]]
    peer = _peer_address(context)
    if peer is None or peer.is_loopback:
        # A container may know this machine by an address that is not configured on the machine.
        return not (any(map(_is_local_address, sources)) or any(not _is_local_address(ip) for ip in called))
    if peer in sources or all(ip.is_loopback for ip in sources):
        return False  # a direct call, or a proxy on the caller's machine
    return not any(map(_is_local_address, called))


def _forwarded_addresses(context: Any) -> list[_IpAddress | None]:
    """Return the addresses in X-Forwarded-For, original caller first, with None for a malformed entry."""
    metadata = () if context is None else context.invocation_metadata() or ()
    found = [str(value) for name, value in metadata if name == _FORWARDED]
    return [_parse_ip(text.strip()) for text in ",".join(found).split(",")] if found else []


def _peer_address(context: Any) -> _IpAddress | None:
    """Return the source address of a call; None for a Unix socket or an in-process call."""
    return None if context is None else _parse_ip(unquote(context.peer()).partition(":")[2])


def _parse_ip(text: str) -> _IpAddress | None:
    """Parse an IP address, with or without a port. Return None if it is malformed."""
    try:
        found = ip_address(addresses.parse(addresses.with_port(text)).host)
    except ValueError:
        return None
    return getattr(found, "ipv4_mapped", None) or found


def _is_local_address(ip: _IpAddress | None) -> bool:
    """Whether an address belongs to this machine, in which case it is the source of the route to itself."""
    return ip is not None and source_address(Address(str(ip), 9)) == str(ip)
