"""Decides whether an address names the same machine at two nodes.

It need not: a private address may be used at two branches behind NAT, and a loopback address on every host.
"""

from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.engine import Engine
from gossip_grpc.core.replica.store import Store
from gossip_grpc.gen.gossip.v1.discovery_pb2 import StoredMaintenance
from gossip_grpc.node.discovery.host_names import scope_of
from gossip_grpc.process.config.addresses import Address


def is_same_machine(engine: Engine, address: str, first: str, second: str) -> bool:
    """Whether an address means the same at two nodes. A node that is no member counts as a neighbour of all others."""
    if first == second:
        return True
    store, topology = engine.store, engine.view.membership.topology
    is_loopback, is_global = scope_of(address)
    if is_loopback:
        return len({host_of(store, name) for name in (first, second) if name in store.members()}) <= 1
    return is_global or (topology.shares_network(first) and topology.shares_network(second))


def is_within_reach(engine: Engine, address: str, node_id: str) -> bool:
    """Whether clients at this node's site may reach an address of another node's site.

    A private address needs a shared network, or a route into the other one: this site dials that one, whose node has a
    private address too. So a branch reaches its head office through a VPN, and neither reaches another branch.
    """
    topology = engine.view.membership.topology
    if topology.shares_network(node_id) or any(scope_of(address)):
        return True
    return topology.may_have_path(node_id) and not scope_of(host_of(engine.store, node_id).strip("[]")).is_global


def is_at_place(engine: Engine, address: str, place: StoredMaintenance, node_id: str) -> bool:
    """Whether an address means the same at a node as where it was stored, even if the node there is long forgotten."""
    store = engine.store
    is_member = place.node_id in store.members()
    if is_member and is_same_machine(engine, address, place.node_id, node_id):
        return True
    is_loopback, is_global = scope_of(address)
    if is_loopback:
        return not is_member and place.host == host_of(store, node_id)
    return is_global or (place.site == _zone_of(store, node_id) if place.site else not site_of(store, node_id))


def host_of(store: Store, node_id: str) -> str:
    """Return the host of a member's peer address; empty if it is a loopback address, or the member is unknown."""
    member = store.members().get(node_id)
    host = "" if member is None else member_of(member).peer_address.rpartition(":")[0]
    return "" if Address(host.strip("[]"), 0).is_loopback else host


def site_of(store: Store, node_id: str) -> str:
    """Return a member's zone if that is a site of its own, and otherwise an empty name."""
    zone, members = _zone_of(store, node_id), map(member_of, store.members().values())
    return zone if any(one.zone == zone and one.has_wan_profile for one in members) else ""


def _zone_of(store: Store, node_id: str) -> str:
    member = store.members().get(node_id)
    return "" if member is None else member_of(member).zone
