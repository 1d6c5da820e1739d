"""Socket options and datagrams."""

import asyncio
import os
import socket
import stat
import struct
import sys
from collections.abc import Callable, Container, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

with suppress(ImportError):  # Windows has neither. A later import would fail without a free descriptor
    import fcntl
    import termios

_PKTINFO_BYTES = 20

_TCP_INFO = struct.Struct("=B51xI")  # tcpi_state and tcpi_last_data_recv
_TCP_ESTABLISHED, _TCP_CLOSE = 1, 7

BALANCES_SHARED_PORTS = sys.platform == "linux"
"""Whether the kernel divides new connections among the sockets that listen on one port."""


def allow_rebinding(listener: socket.socket) -> None:
    """Let a TCP socket bind a port whose old connections are in TIME_WAIT.

    Windows does that by default. Its SO_REUSEADDR would also bind a port on which another process listens.
    """
    if sys.platform != "win32":
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)


def allow_port_sharing(listener: socket.socket) -> None:
    """Let other sockets of this user that ask for it bind the port of this one. Needs `BALANCES_SHARED_PORTS`."""
    if sys.platform == "linux":
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)


def enable_keepalive(connection: socket.socket, *, idle: int, interval: int, count: int) -> None:
    """Enable TCP keepalive: after `idle` seconds, send up to `count` probes, `interval` seconds apart."""
    idle_option = "TCP_KEEPALIVE" if sys.platform == "darwin" else "TCP_KEEPIDLE"
    with suppress(OSError):
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in ((idle_option, idle), ("TCP_KEEPINTVL", interval), ("TCP_KEEPCNT", count)):
            if hasattr(socket, name):  # old versions of Windows lack them
                connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def limit_unacknowledged_time(connection: socket.socket, seconds: float) -> None:
    """On Linux, close a TCP connection whose sent data stays unacknowledged for this long, as gRPC does."""
    if sys.platform == "linux":
        with suppress(OSError):
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(1000 * seconds))


def count_unacknowledged_bytes(connection: socket.socket) -> int:
    """On Linux, return the bytes in a socket's send queue, whether sent or not. Return 0 on other systems."""
    if sys.platform == "linux":
        with suppress(OSError):
            return int.from_bytes(fcntl.ioctl(connection.fileno(), termios.TIOCOUTQ, bytes(4)), sys.byteorder)
    return 0


def measure_abandonment(connection: socket.socket | None) -> float:
    """On Linux, return the seconds since a peer that has closed its side sent its last data. Otherwise return 0."""
    state, silence = _read_tcp_info(connection)
    return 0.0 if state == _TCP_ESTABLISHED else silence / 1000


def is_reset(connection: socket.socket) -> bool:
    """On Linux, return whether the peer has reset a TCP connection. Return False on other systems."""
    return _read_tcp_info(connection)[0] == _TCP_CLOSE


def _read_tcp_info(connection: socket.socket | None) -> tuple[int, ...]:
    if sys.platform == "linux" and connection is not None:
        with suppress(OSError, struct.error):
            return _TCP_INFO.unpack(connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size))
    return _TCP_ESTABLISHED, 0


def shut_down_connections(peers: Container[tuple[str, int]], ports: Container[int]) -> None:
    """End the TCP connections from some addresses to local ports, which a library owns. Windows cannot list them."""
    _shut_down_sockets(lambda each: _normalize_name(each.getpeername()) in peers and each.getsockname()[1] in ports)


def shut_down_accepted_connections(listeners: Container[str | tuple[str, int]]) -> None:
    """Like `shut_down_connections`, for those that were accepted at some numeric addresses or absolute paths."""

    def is_accepted(each: socket.socket) -> bool:
        each.getpeername()  # fails for a listening socket
        if isinstance(name := _normalize_name(each.getsockname()), str):
            return bool(name) and os.path.realpath(name) in listeners
        return any((host, name[1]) in listeners for host in (name[0], "0.0.0.0", "::"))  # noqa: S104  binds nothing

    _shut_down_sockets(is_accepted)


def _normalize_name(name: Any) -> str | tuple[str, int]:
    """Return a socket's host and port, or its path; the empty string if it has neither."""
    if isinstance(name, tuple):
        return str(name[0]).removeprefix("::ffff:"), name[1]
    return name if isinstance(name, str) else ""


def _shut_down_sockets(is_chosen: Callable[[socket.socket], bool]) -> None:
    descriptors: list[int] = []
    with suppress(OSError):
        descriptors = list(map(int, os.listdir("/proc/self/fd" if sys.platform == "linux" else "/dev/fd")))  # noqa: PTH208
    for descriptor in descriptors:
        with suppress(OSError):
            if not stat.S_ISSOCK(os.fstat(descriptor).st_mode):
                continue
            # With this type, Python leaves the descriptor's blocking mode alone.
            borrowed = socket.socket(type=socket.SOCK_STREAM | getattr(socket, "SOCK_NONBLOCK", 0), fileno=descriptor)
            try:
                if is_chosen(borrowed):
                    borrowed.shutdown(socket.SHUT_RDWR)
            finally:
                borrowed.detach()


class Datagram(NamedTuple):
    """A received UDP message. `destination` is the ancillary data with the address to which it was sent."""

    data: bytes
    sender: Any
    destination: Sequence[tuple[int, int, bytes]] = ()


def record_destinations(udp: socket.socket) -> None:
    """On Linux, make `send_reply` use the address to which a datagram was sent.

    A multi-homed host could otherwise pick another source address, and the client would ignore the reply.
    """
    if sys.platform != "linux":
        return
    if udp.family == socket.AF_INET6:
        udp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
    else:
        udp.setsockopt(socket.IPPROTO_IP, socket.IP_PKTINFO, 1)


def receive_datagram(udp: socket.socket, size: int) -> Datagram | None:
    """Return the next datagram of a non-blocking socket; None if there is none, or on an error."""
    try:
        if sys.platform != "linux":
            return Datagram(*udp.recvfrom(size))
        data, destination, _, sender = udp.recvmsg(size, socket.CMSG_SPACE(_PKTINFO_BYTES))
    except OSError:
        return None
    return Datagram(data, sender, destination)


async def read_datagrams(udp: socket.socket, size: int, handle: Callable[[Datagram | None], bool]) -> None:
    """Pass on a datagram, or None for an error, in each iteration of the event loop until `handle` returns False.

    Waking a task for each would double the cost of a DNS query. But the default loop of Windows has no `add_reader`.
    """
    loop = asyncio.get_running_loop()
    if sys.platform == "win32":
        while True:
            await asyncio.sleep(0)
            try:
                datagram = Datagram(*await loop.sock_recvfrom(udp, size))
            except OSError:  # the datagram is too long, or an earlier reply met a closed port
                datagram = None
            if not handle(datagram):
                return
    ended: asyncio.Future[None] = loop.create_future()

    def on_readable() -> None:
        try:
            if not ended.done() and not handle(receive_datagram(udp, size)):
                ended.set_result(None)
        except Exception as error:  # noqa: BLE001 - the caller raises it
            ended.set_exception(error)

    # unsupervised: the caller gets its errors
    loop.add_reader(udp, on_readable)
    try:
        await ended
    finally:
        loop.remove_reader(udp)


async def accept_connection(listening: socket.socket) -> tuple[socket.socket, Any]:
    """Wait for a connection. Unlike with `sock_accept`, a cancellation cannot leak it, except on Windows.

    Raises:
        OSError: the connection has gone again, or cannot be accepted.
    """
    if sys.platform == "win32":
        return await asyncio.get_running_loop().sock_accept(listening)
    await _wait_until_readable(listening)
    return listening.accept()


async def _wait_until_readable(sock: socket.socket) -> None:
    loop, readable = asyncio.get_running_loop(), asyncio.Event()
    # unsupervised: it only sets an event
    loop.add_reader(sock, readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(sock)


def send_reply(udp: socket.socket, request: Datagram, reply: bytes) -> None:
    """Reply to a datagram, unless its sender is unreachable."""
    with suppress(OSError):
        if sys.platform != "linux":
            udp.sendto(reply, request.sender)
            return
        # The 4-byte interface index is zeroed, so that the kernel chooses the interface.
        source = [
            (level, kind, bytes(4) + data[4:] if level == socket.IPPROTO_IP else data[:-4] + bytes(4))
            for level, kind, data in request.destination
        ]
        udp.sendmsg([reply], source, 0, request.sender)
