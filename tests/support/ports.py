"""Loopback ports that nothing else binds by chance while a test needs them free or closed."""

import asyncio
import itertools
import os
import random
import socket
from contextlib import suppress

_PORTS = range(10_000, 32_000)
"""Below the ephemeral range, which the kernel uses for port 0 and for outbound connections."""

# A port is unbound before its node starts and while the node is down. So each pytest worker has its own ports, and
# hands them out round-robin: two tests with the same port would fail to start, or join each other's clusters.
_WORKER = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
_OWN = _PORTS[_WORKER :: int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))]
candidates = itertools.cycle(random.SystemRandom().sample(_OWN, len(_OWN)))


def free_ports(count: int) -> list[str]:
    """Addresses on which nothing listens now, such as `127.0.0.1:12345`."""
    free = filter(_is_free, itertools.islice(candidates, len(_OWN)))
    return [f"127.0.0.1:{port}" for port in itertools.islice(free, count)]


def closed_port() -> str:
    """An address on which nothing listens, now or later."""
    return free_ports(1)[0]


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


async def stop_listening(server: asyncio.Server) -> None:
    """Close a server whose clients may be connecting. `close` alone leaks a connection that was just accepted."""
    with suppress(NotImplementedError):  # on Windows
        for listener in server.sockets:
            asyncio.get_running_loop().remove_reader(listener)
    for _ in range(4):  # the steps of asyncio from an accepted socket to its handler
        await asyncio.sleep(0)
    server.close()
