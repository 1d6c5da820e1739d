"""Parses and formats addresses: HOST:PORT with IPv6 in brackets, or unix:/PATH for a Unix socket.

This module neither resolves names nor opens sockets. `parse` normalizes names to lower case and IPv6 addresses to their
shortest form, so that equal addresses compare equal; otherwise `str` is its inverse.
"""

import re
from ipaddress import AddressValueError, IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network
from typing import NamedTuple

from gossip_grpc.common.parsing import has_controls
from gossip_grpc.common.platforms.unix_sockets import HAS_UNIX_SOCKETS, MAX_SOCKET_PATH, NO_UNIX_SOCKETS

_LABEL = re.compile(r"[a-z0-9_]([a-z0-9_-]{0,61}[a-z0-9_])?")
_PORT = re.compile(r"[0-9]{1,5}")


SOCKET = "unix:"
"""The prefix of a Unix socket address in gRPC's syntax. An absolute path follows."""


def is_socket(text: str) -> bool:
    """Whether an address names a Unix socket."""
    return text.startswith(SOCKET)


def check_socket(text: str) -> None:
    """Raise ValueError if no server could listen on a Unix socket address."""
    if not HAS_UNIX_SOCKETS:
        raise ValueError(NO_UNIX_SOCKETS)
    path = text.removeprefix(SOCKET)
    if not path.startswith("/") or path.endswith("/") or path != path.strip() or has_controls(path):
        raise ValueError("the path must be absolute and name a file")
    if len(path.encode()) > MAX_SOCKET_PATH:
        raise ValueError(f"the path has {len(path.encode())} bytes, but the maximum is {MAX_SOCKET_PATH}")


class Address(NamedTuple):
    """A host, without brackets, and a port from 0 to 65535."""

    host: str
    port: int

    @property
    def is_wildcard(self) -> bool:
        """Whether the host means all interfaces, which is valid for listening but not for connecting."""
        return is_wildcard(self.host)

    @property
    def is_loopback(self) -> bool:
        """Whether the host always means the caller's own machine."""
        if self.host.removesuffix(".") == "localhost":
            return True
        try:
            address = ip_address(self.host)
        except ValueError:
            return False
        return (getattr(address, "ipv4_mapped", None) or address).is_loopback

    def __str__(self) -> str:
        return join(self.host, self.port)


class AddressSelector(NamedTuple):
    """Selects one of this host's addresses by the name of its interface, or by its subnet. Port 0 is the default."""

    within: str | IPv4Network | IPv6Network
    port: int


def parse_selector(text: str) -> AddressSelector | None:
    """Parse interface:NAME or ADDRESS/BITS, each with an optional :PORT. Returns None for other text.

    Raises:
        ValueError: the subnet or the port is invalid.
    """
    found = re.fullmatch(r"(?:interface:(?![0-9]+$)([^:]+)|([0-9A-Fa-f.:]+/[0-9]+))(?::([0-9]+))?", text)
    if found is None:
        return None
    return AddressSelector(found[1] or ip_network(found[2], strict=False), parse(f"host:{found[3] or 0}").port)


def join(host: str, port: int) -> str:
    """Format HOST:PORT, with brackets around an IPv6 host."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def with_port(text: str) -> str:
    """Append port 0 to a bare host, including an IPv6 address without brackets. Other text is returned unchanged."""
    try:
        return join(str(ip_address(text)), 0)
    except ValueError:
        return text if ":" in text else f"{text}:0"


def is_ip(host: str) -> bool:
    """Whether a host, without brackets, is an IP address and not a name."""
    try:
        ip_address(host)
    except ValueError:
        return False
    return True


def is_wildcard(host: str) -> bool:
    """Whether the host, a name or an address without brackets, means all interfaces (0.0.0.0, ::)."""
    if ":" not in host:
        return host == "0.0.0.0"  # noqa: S104 - it is compared, not bound
    address = IPv6Address(host)
    return (address.ipv4_mapped or address).is_unspecified


def parse(text: str) -> Address:
    """Parse HOST:PORT.

    The host is a DNS name (1 to 253 ASCII characters; container names may have underscores), an IPv4 address, or an
    IPv6 address in brackets with an optional zone (`[fe80::1%eth0]:7946`). The port is 0 to 65535.

    Raises:
        ValueError: the address is invalid. The message is a clause for the caller to embed.
    """
    host, colon, port = text.rpartition(":")
    if text.startswith("["):
        if not host.endswith("]"):
            raise ValueError("the bracketed host must be followed by :PORT")
        host = _parse_ipv6(host[1:-1])
    elif not colon:
        raise ValueError("the port is missing")
    elif ":" in host:
        raise ValueError("an IPv6 address needs brackets, as in [::1]:7946")
    else:
        host = _parse_name_or_ipv4(host)
    if not _PORT.fullmatch(port) or int(port) > 65535:
        raise ValueError("the port must be a number from 0 to 65535")
    return Address(host, int(port))


def _parse_ipv6(host: str) -> str:
    try:
        address = IPv6Address(host)
    except AddressValueError:
        raise ValueError("the text in brackets is not an IPv6 address") from None
    if address.scope_id is not None and not _LABEL.fullmatch(address.scope_id.lower()):
        raise ValueError("the zone of the IPv6 address is not an interface name")
    return str(address)


def _parse_name_or_ipv4(host: str) -> str:
    if not host:
        raise ValueError("the host is missing (use 0.0.0.0 or [::] for all interfaces)")
    host = host.lower()
    labels = host.removesuffix(".").split(".")
    # No top-level domain is numeric (RFC 3696), so this host must be an IPv4 address.
    if labels[-1].isdigit():
        try:
            return str(IPv4Address(host))
        except AddressValueError:
            raise ValueError("the host is not an IPv4 address") from None
    if len(host) > 253 or not all(_LABEL.fullmatch(label) for label in labels):
        raise ValueError("the host is not a name, an IPv4 address, or an IPv6 address in brackets")
    return host
