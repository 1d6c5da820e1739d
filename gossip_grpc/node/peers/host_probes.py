"""Tests whether a member's host is up, by opening a TCP connection to its peer port. No data is sent.

The kernel completes or refuses the handshake even if the node's process is stalled or has no CPU.
"""

import asyncio
import errno
import socket
from collections import deque

from gossip_grpc.core.messages import HOST_PROBE_ATTEMPTS, HostProbe
from gossip_grpc.core.model.records import UnreachableReason
from gossip_grpc.node.peers.routes import look_up_or_empty
from gossip_grpc.process.config import addresses

MAX_OPEN_ATTEMPTS = 4
"""Connection attempts of one probe that are open at a time. The first stays open throughout, for distant hosts."""

FIRST_POLL_DELAY = 0.01
"""Seconds after which the first attempt is checked. On a LAN, that ends nearly every probe."""

_NO_RESPONSE_ERRORS = (errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EHOSTDOWN, errno.ETIMEDOUT)


async def probe_host(probe: HostProbe) -> UnreachableReason | None:
    """Return `NO_ANSWER`, `REFUSED`, or None if the host is up or a local error has prevented the test.

    The kernel would repeat a lost SYN only after a second, so each attempt uses a new socket. The sockets are polled
    after each wait, so that a late event loop can delay the result but cannot miss a response.
    """
    targets = await look_up_or_empty(probe.peer.address)
    if not targets:
        return None
    loop = asyncio.get_running_loop()
    started_at, interval = loop.time(), probe.timeout / HOST_PROBE_ATTEMPTS
    attempts: deque[socket.socket] = deque()
    try:
        for number in range(HOST_PROBE_ATTEMPTS):
            if len(attempts) == MAX_OPEN_ATTEMPTS:
                attempts[1].close()
                del attempts[1]
            host, port = addresses.parse(targets[number % len(targets)])
            family, kind, _, _, remote = socket.getaddrinfo(
                host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST
            )[0]
            attempts.append(attempt := socket.socket(family, kind))
            attempt.setblocking(False)
            _raise_unless_pending(attempt.connect_ex(remote))
            delay = max(started_at + (number + 1) * interval - loop.time(), interval / 2)
            for seconds in (delay,) if number else (FIRST_POLL_DELAY, delay - FIRST_POLL_DELAY):
                await asyncio.sleep(seconds)
                if any(map(_is_connected, attempts)):
                    return None
    except OSError as error:
        return UnreachableReason.REFUSED if isinstance(error, ConnectionRefusedError) else None
    finally:
        for attempt in attempts:
            attempt.close()
    return UnreachableReason.NO_ANSWER


def _raise_unless_pending(code: int) -> None:
    if code not in (0, errno.EINPROGRESS, errno.EWOULDBLOCK, *_NO_RESPONSE_ERRORS):
        raise OSError(code, "cannot connect")


def _is_connected(attempt: socket.socket) -> bool:
    _raise_unless_pending(attempt.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR))
    try:
        attempt.getpeername()
    except OSError:
        return False
    return True
