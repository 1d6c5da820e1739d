"""Opens the listening sockets that gRPC does not manage (HTTP and DNS), with the same behaviour as gRPC's."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterable
from weakref import WeakSet

Ancillary = tuple[int, int, bytes]

ANCILLARY_BYTES = socket.CMSG_SPACE(20)
"""Buffer size for the ancillary data that holds a datagram's destination address."""

_IP_PKTINFO = 8  # Linux's value

_listening: WeakSet[socket.socket] = WeakSet()


def _after_fork() -> None:
    """Close inherited listeners in a forked child, which would otherwise keep the ports bound while it runs."""
    for inherited in list(_listening):
        if inherited.fileno() >= 0:
            os.close(inherited.detach())


os.register_at_fork(after_in_child=_after_fork)


def listening_socket(host: str, port: int, kind: socket.SocketKind) -> socket.socket:
    """Return a TCP or UDP socket that is bound to a local address.

    The host `::` means all addresses, including IPv4, even if the kernel lacks IPv6.

    Raises:
        OSError: the address cannot be bound.
    """
    family, _, _, _, address = socket.getaddrinfo(host, port, type=kind)[0]
    try:
        sock = socket.socket(family, kind)
    except OSError:
        if host != "::":
            raise
        return listening_socket("0.0.0.0", port, kind)  # noqa: S104  the caller asked for all addresses
    try:
        if host == "::":
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        if kind is socket.SOCK_STREAM:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        elif sock.family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
        else:
            sock.setsockopt(socket.IPPROTO_IP, _IP_PKTINFO, 1)
        sock.bind(address)
    except OSError:
        sock.close()
        raise
    _listening.add(sock)
    return sock


def reply_ancillary(received: Iterable[Ancillary]) -> list[Ancillary]:
    """Return the ancillary data that makes a reply come from the address to which the query was sent.

    A multi-homed host could otherwise pick another source address, and the client would ignore the reply. The 4-byte
    interface index is zeroed, so that the kernel chooses the interface.
    """
    return [
        (level, kind, bytes(4) + data[4:] if level == socket.IPPROTO_IP else data[:-4] + bytes(4))
        for level, kind, data in received
    ]
