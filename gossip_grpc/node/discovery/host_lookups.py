"""Resolves the host names of a node's own instances, for their health checks, A records and xDS endpoints."""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from gossip_grpc.errors import LocalError
from gossip_grpc.node.discovery.host_names import scope_of
from gossip_grpc.node.discovery.instances import check_address
from gossip_grpc.node.discovery.local_instance import LocalInstance
from gossip_grpc.node.peers.routes import external_addresses, look_up
from gossip_grpc.process.config import addresses

REFRESH_INTERVAL, RETRY_INTERVAL = 30.0, 5.0
"""Seconds between two lookups of a name that has an address, and of one that has none yet."""

MAX_LOOKUPS = 16
"""Concurrent lookups of one node. Each takes a thread."""


async def follow_host_name(held: LocalInstance, slots: asyncio.Semaphore, changed: Callable[[str], None]) -> None:
    """Resolve an instance's name until cancelled, and report each new IP address. A failure keeps the last one."""
    while True:
        found: list[str] = []
        with suppress(OSError):
            async with slots:
                found = await look_up(held.instance.address, 1)
        if (usable := _select_addresses(held, found)) and held.ip not in usable:
            changed(min(usable, key=lambda address: (":" in address, address)))
        await asyncio.sleep(REFRESH_INTERVAL if held.ip else RETRY_INTERVAL)


def _select_addresses(held: LocalInstance, found: list[str]) -> list[str]:
    """Return the addresses that the holders could have registered, so that a name lets a check reach no other one."""
    is_local = any(claim.is_local for claim in held.claims.values())
    if is_local and found:
        hosts = external_addresses(held.instance.address, found)
    else:
        hosts = [addresses.parse(one).host for one in found]
    usable = []
    for host in hosts:
        with suppress(LocalError):
            usable.append(check_address(host))
    return [address for address in usable if is_local or not scope_of(address).is_loopback]
