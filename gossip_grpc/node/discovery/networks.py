"""Decides whether an address names the same machine at two nodes.

It need not: a private address may be used at two branches behind NAT, and a loopback address on every host.
"""

from __future__ import annotations

from functools import lru_cache
from ipaddress import ip_address

from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.replica.store import Store
from gossip_grpc.process.config.addresses import Address


def is_same_machine(store: Store, address: str, first: str, second: str, first_zone: str | None = None) -> bool:
    """Whether an address means the same at two nodes. `first_zone` places a node that may no longer be a member."""
    if first == second:
        return True
    is_loopback, is_global = _classify_address(address)
    if is_loopback:
        members = store.members()
        hosts = [
            member_of(members[name]).peer_address.rpartition(":")[0] for name in (first, second) if name in members
        ]
        return len({"" if Address(host.strip("[]"), 0).is_loopback else host for host in hosts}) <= 1
    if is_global or (store.leases.shares_network(first) and store.leases.shares_network(second)):
        return True
    return first_zone == zone_of(store, second)


def zone_of(store: Store, node_id: str) -> str:
    """Return a member's zone; empty if it has none, or is unknown."""
    member = store.members().get(node_id)
    return "" if member is None else member_of(member).zone


@lru_cache(maxsize=1 << 14)
def _classify_address(text: str) -> tuple[bool, bool]:
    """Whether an address is a loopback one, and whether it is global. Each lookup asks for each instance that moves."""
    return (address := ip_address(text)).is_loopback, address.is_global
