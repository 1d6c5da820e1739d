"""Decides whether a node's list may lack running instances, for DNS and Prometheus, which have no earlier list."""

from __future__ import annotations

import asyncio

from gossip_grpc.common import instance_lists
from gossip_grpc.core.engine import Engine


def is_awaiting_instances(engine: Engine) -> bool:
    """Whether running instances may still be registering again, after a restart of all nodes or a partition.

    A node with neither seeds nor stored state starts a new cluster, as far as it can tell.
    """
    has_restarted = engine.view.lifecycle.former_run is not None
    if not (has_restarted or engine.settings.has_seeds):
        return False
    if engine.sync_state.has_synced and not engine.sync_state.is_in_sync:  # it has lost members, and awaits nothing
        return False
    is_recent = asyncio.get_running_loop().time() - engine.sync_state.since < instance_lists.REREGISTRATION_PERIOD
    # The peers of a restarted node may have restarted too, and a disk keeps a node's generation.
    return is_recent and (has_restarted or not _has_established_peer(engine))


def _has_established_peer(engine: Engine) -> bool:
    """Whether a live member has been running for long enough to know all instances. A generation is a start time."""
    started_before = 1000 * (engine.store.unix_time - instance_lists.REREGISTRATION_PERIOD)
    members = engine.store.members()
    return any(members[name].origin.generation < started_before for name in engine.view.membership.reachable_peers())


def is_awaiting_members(engine: Engine) -> bool:
    """Whether the node has just restarted, and most other nodes are not back with their instances."""
    has_restarted = engine.view.lifecycle.former_run is not None
    are_most_down = len(engine.store.leases.down) > len(engine.view.membership.reachable_peers())
    return has_restarted and are_most_down and is_awaiting_instances(engine)
