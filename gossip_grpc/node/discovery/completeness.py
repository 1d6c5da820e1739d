"""Decides whether a node's list may lack running instances, for DNS and Prometheus, which have no earlier list.

That is so for `REREGISTRATION_PERIOD` after a start of the whole cluster. A node that has just started cannot tell that
from its own restart, so it asks its peers for how long the cluster has been up.
"""

from __future__ import annotations

import asyncio
import random
from functools import partial

from gossip_grpc.common import instance_lists
from gossip_grpc.core.engine import Engine
from gossip_grpc.core.liveness.sync_state import SyncState
from gossip_grpc.node.peers.driver import Driver
from gossip_grpc.node.peers.pings import ping_timeout, probe_directly

ASKED_PEERS = 3
"""The peers that a node asks for the cluster's uptime, because some may be down or have just started too."""


def is_awaiting_instances(engine: Engine) -> bool:
    """Whether running instances may still be registering again, after a restart of all nodes.

    A node with neither seeds nor stored state starts a new cluster, as far as it can tell.
    """
    if engine.view.lifecycle.former_run is None and not engine.settings.has_seeds:
        return False
    if engine.sync_state.has_synced and not engine.sync_state.is_in_sync:  # it has lost members, and awaits nothing
        return False
    uptime = asyncio.get_running_loop().time() - engine.view.uptime.cluster_up_since
    return uptime < instance_lists.REREGISTRATION_PERIOD


def is_awaiting_members(engine: Engine) -> bool:
    """Whether the node has just restarted, and most other nodes are not back with their instances."""
    has_restarted = engine.view.lifecycle.former_run is not None
    are_most_down = len(engine.store.leases.down) > len(engine.view.membership.directory.reachable_peers())
    return has_restarted and are_most_down and is_awaiting_instances(engine)


def learn_cluster_uptime(driver: Driver) -> None:
    """Probe a few peers whenever the node comes in sync without knowing that the cluster is established.

    A node with stored members also probes them now, so that it knows the uptime before it serves its first lookup.
    """
    engine = driver.engine

    def on_sync_change(old: SyncState, new: SyncState) -> None:
        if new.is_in_sync and not old.is_in_sync and is_awaiting_instances(engine):
            engine.view.uptime.record_cluster_uptime(_estimate_uptime(engine), driver.now())
            if is_awaiting_instances(engine):
                _probe_peers(driver)

    driver.on_sync_change(on_sync_change)
    _probe_peers(driver)


def _estimate_uptime(engine: Engine) -> float:
    """Return the age of the oldest live peer's generation, so that a new node need not wait for a probe.

    A disk keeps a generation across restarts. So a node that has restarted from its own disk trusts none.
    """
    if engine.view.lifecycle.former_run is not None:
        return 0.0
    members = engine.store.members()
    starts = (
        members[name].origin.generation
        for name in engine.view.membership.directory.reachable_peers()
        if name in members
    )
    return max((engine.store.unix_time - milliseconds / 1000 for milliseconds in starts), default=0.0)


def _probe_peers(driver: Driver) -> None:
    """Start the probes. The peer protocol records the uptime in their responses."""
    engine = driver.engine
    membership, members = engine.view.membership, engine.store.members()
    names = [name for name in membership.directory.peers() if membership.topology.may_have_path(name)]
    random.shuffle(names)
    names.sort(key=lambda name: (not membership.directory.is_reachable(name), membership.is_remote(name)))

    async def probe(name: str) -> None:
        if (member := members.get(name)) is not None:
            await probe_directly(driver, member, ping_timeout(engine))

    for name in names[:ASKED_PEERS]:
        driver.background.run("asking for the uptime of the cluster", partial(probe, name), ends=True)
