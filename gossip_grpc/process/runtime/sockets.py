"""Opens the listening sockets that gRPC does not manage (HTTP and DNS), with the same behaviour as gRPC's."""

import os
import socket
from weakref import WeakSet

from gossip_grpc.common.platforms.sockets import allow_rebinding, record_destinations
from gossip_grpc.process.runtime.process import on_fork

_listening: WeakSet[socket.socket] = WeakSet()


def _after_fork() -> None:
    """Close inherited listeners in a forked child, which would otherwise keep the ports bound while it runs."""
    for inherited in list(_listening):
        if inherited.fileno() >= 0:
            os.close(inherited.detach())


on_fork(after_in_child=_after_fork)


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
            allow_rebinding(sock)
        else:
            record_destinations(sock)
        sock.bind(address)
    except OSError:
        sock.close()
        raise
    _listening.add(sock)
    return sock
