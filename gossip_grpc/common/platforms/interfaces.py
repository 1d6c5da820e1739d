"""The IP addresses of this host's network interfaces."""

import socket
import struct
import sys
from collections.abc import Iterator
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import NamedTuple

# From netlink(7), rtnetlink(7) and RFC 5014
_RTM_GETLINK, _RTM_GETADDR, _DUMP_REQUEST, _END_MESSAGES = 18, 22, 0x301, (2, 3)
_IFA_ADDRESS, _IFA_LOCAL = 1, 2
_IFF_UP = 0x1
_IFA_F_SECONDARY_OR_DEPRECATED, _IFA_F_DADFAILED = 0x21, 0x08
_IPV6_ADDR_PREFERENCES, _IPV6_PREFER_SRC_PUBLIC = 72, 2


class InterfaceAddress(NamedTuple):
    """An address of an interface. `is_secondary` marks an alias, or a temporary or deprecated IPv6 address."""

    interface: str
    ip: IPv4Address | IPv6Address
    is_secondary: bool = False


if sys.platform == "linux":

    def list_addresses() -> list[InterfaceAddress]:
        """Return the addresses of the interfaces that are up. Raises OSError if a sandbox forbids that."""
        names = dict(socket.if_nameindex())
        links = dict(struct.unpack_from("=4xiI", body) for body in _dump_table(_RTM_GETLINK))
        found = []
        for body in _dump_table(_RTM_GETADDR):
            family, flags, index = struct.unpack_from("=BxBxI", body)
            is_usable = index in names and links.get(index, 0) & _IFF_UP and not flags & _IFA_F_DADFAILED
            if is_usable and family in (socket.AF_INET, socket.AF_INET6):
                attributes = dict(_split_records("=HH", body[8:]))
                # On a point-to-point link, IFA_ADDRESS is the other end.
                ip = ip_address(attributes.get(_IFA_LOCAL) or attributes[_IFA_ADDRESS])
                found.append(InterfaceAddress(names[index], ip, bool(flags & _IFA_F_SECONDARY_OR_DEPRECATED)))
        return found

    def _dump_table(request: int) -> Iterator[bytes]:
        with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as kernel:
            kernel.settimeout(2)
            kernel.send(struct.pack("=IHH24x", 32, request, _DUMP_REQUEST))
            while True:
                for kind, body in _split_records("=IH10x", kernel.recv(1 << 16)):
                    if kind in _END_MESSAGES:
                        return
                    yield body

    def _split_records(header: str, data: bytes) -> Iterator[tuple[int, bytes]]:
        """Yield the type and body of each record. A header has a length and a type, and records are 4-byte aligned."""
        offset = 0
        while offset < len(data):
            length, kind = struct.unpack_from(header, data, offset)
            yield kind, data[offset + struct.calcsize(header) : offset + length]
            offset += (length + 3) & ~3

else:

    def list_addresses() -> list[InterfaceAddress]:
        """Return the addresses of the interfaces that are up."""
        import psutil

        down = {name for name, state in psutil.net_if_stats().items() if not state.isup}
        return [
            InterfaceAddress(name, ip_address(entry.address.partition("%")[0]))
            for name, entries in psutil.net_if_addrs().items()
            for entry in entries
            if name not in down and entry.family in (socket.AF_INET, socket.AF_INET6)
        ]


def prefer_stable_source(probe: socket.socket) -> None:
    """Make a socket avoid temporary IPv6 source addresses, which expire within days. Only Linux can."""
    if sys.platform == "linux" and probe.family == socket.AF_INET6:
        with suppress(OSError):
            probe.setsockopt(socket.IPPROTO_IPV6, _IPV6_ADDR_PREFERENCES, _IPV6_PREFER_SRC_PUBLIC)
