"""Resolves the host names of a node's own instances, for their health checks, A records and xDS endpoints."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from gossip_grpc.errors import LocalError
from gossip_grpc.node.discovery.host_names import scope_of
from gossip_grpc.node.discovery.instances import check_address
from gossip_grpc.node.peers.routes import external_addresses, look_up
from gossip_grpc.process.config import addresses

REFRESH_INTERVAL, RETRY_INTERVAL = 30.0, 5.0
"""Seconds between two lookups of a name that has an address, and of one that has none yet."""

MAX_LOOKUPS = 16
"""Concurrent lookups of one node. Each takes a thread."""


class HostName(NamedTuple):
    """An instance's name, its last IP address, and whether a client on this machine has registered it."""

    name: str
    ip: str
    is_from_local_caller: bool


async def follow_host_name(
    describe: Callable[[], HostName],
    slots: asyncio.Semaphore,
    changed: Callable[[str], None],
    finished: Callable[[], None],
) -> None:
    """Resolve an instance's name until cancelled, and report each new IP address. A failure keeps the last one.

    `finished` is called after each lookup, whether or not it has succeeded.
    """
    while True:
        found: list[str] = []
        with suppress(OSError):
            async with slots:
                found = await look_up(describe().name, 1)
        if (usable := _select_addresses(describe(), found)) and describe().ip not in usable:
            changed(min(usable, key=lambda address: (":" in address, address)))
        finished()
        await asyncio.sleep(REFRESH_INTERVAL if describe().ip else RETRY_INTERVAL)


def _select_addresses(host: HostName, found: list[str]) -> list[str]:
    """Return the addresses that the holders could have registered, so that a name lets a check reach no other one."""
    is_local = host.is_from_local_caller
    hosts = [addresses.parse(one).host for one in found]
    if is_local and found:
        hosts = external_addresses(host.name, found)
    usable = []
    for one in hosts:
        with suppress(LocalError):
            usable.append(check_address(one))
    return [address for address in usable if is_local or not scope_of(address).is_loopback]
