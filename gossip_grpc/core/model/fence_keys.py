"""The keys of fences, with which one node ends another node's registration of a service (node/discovery/fences.py)."""

from gossip_grpc.core.model.limits import RESERVED_PREFIX

FENCE_PREFIX = f"{RESERVED_PREFIX}fence/"
"""Begins the key of a fence. The ID of its writer and the key of the fenced record follow."""


def key_of_fence(key: str, writer: str) -> str:
    """Return the key of a node's fence for the record with this key."""
    return f"{FENCE_PREFIX}{writer}{key}"


def find_fenced_key(slot: str) -> str:
    """Return the key of the record for which a slot holds a fence; empty if it holds none."""
    return slot[slot.find(RESERVED_PREFIX, 1) :] if slot.startswith(FENCE_PREFIX) else ""
