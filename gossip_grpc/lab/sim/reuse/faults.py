"""Planted faults in the rules that keep clusters apart, and bring their members back."""

from gossip_grpc.core.members.membership import Membership
from gossip_grpc.core.node import addressing
from gossip_grpc.core.node.addressing import Addressing
from gossip_grpc.lab.planting import Patch


def any_node_accepts_a_call() -> list[Patch]:
    """Only the caller notices that another node has responded, and that node calls back."""
    return [(addressing, "check_node_id", lambda recipient, node_id: None)]


def remembered_addresses_nameless() -> list[Patch]:
    """A node calls the addresses on its disk like configured seeds."""
    return [(Addressing, "set_seeds", lambda self, configured, remembered: None)]


def disk_joins_any_seed() -> list[Patch]:
    """A node with the disk of one cluster accepts a seed of another."""
    return [(addressing, "MAX_KNOWN_ORIGINS", 0)]


def stopped_members_never_called() -> list[Patch]:
    """Nobody looks for a member that has left gracefully."""
    return [(Membership, "list_stopped_members", lambda self, now: {})]


PLANTS = (any_node_accepts_a_call, remembered_addresses_nameless, disk_joins_any_seed, stopped_members_never_called)
