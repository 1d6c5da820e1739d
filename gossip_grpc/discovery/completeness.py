"""Decides whether a node's list may lack running instances, for DNS and Prometheus, which have no earlier list."""

from __future__ import annotations

import asyncio

from gossip_grpc.common import instance_lists
from gossip_grpc.core.engine import Engine


def is_awaiting_instances(engine: Engine) -> bool:
    """Whether running instances may still be registering again, after a restart of all nodes or a partition.

    A node with neither seeds nor stored state starts a new cluster, as far as it can tell.
    """
    if not engine.settings.has_seeds and engine.view.lifecycle.former_run is None:
        return False
    return asyncio.get_running_loop().time() - engine.sync_state.since < instance_lists.REREGISTRATION_PERIOD


def is_awaiting_members(engine: Engine) -> bool:
    """Whether the node knows that it has just restarted, and that other nodes are not back with their instances."""
    has_restarted = engine.view.lifecycle.former_run is not None
    return has_restarted and bool(engine.store.leases.down) and is_awaiting_instances(engine)
