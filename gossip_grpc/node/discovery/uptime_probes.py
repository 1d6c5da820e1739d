"""Finds out for how long the cluster has been up, which completeness.py needs.

A node that has just started cannot tell a start of the whole cluster from its own restart, so it asks its peers.
"""

import random
from functools import partial

from gossip_grpc.core.engine import Engine
from gossip_grpc.core.liveness.sync_state import SyncState
from gossip_grpc.node.discovery.completeness import has_restarted, is_awaiting_instances
from gossip_grpc.node.peers.driver import Driver
from gossip_grpc.node.peers.pings import ping_timeout, probe_directly

ASKED_PEERS = 3
"""The peers that a node asks for the cluster's uptime, because some may be down or have just started too."""


def learn_cluster_uptime(driver: Driver) -> None:
    """Probe a few peers whenever the node comes in sync without knowing that the cluster is established.

    A node with stored members also probes them now, so that it knows the uptime before it serves its first lookup.
    """
    engine = driver.engine

    def on_sync_change(old: SyncState, new: SyncState) -> None:
        now, has_come_in_sync = driver.now(), new.is_in_sync and not old.is_in_sync
        if has_come_in_sync and is_awaiting_instances(engine, now):
            engine.view.uptime.record_cluster_uptime(_estimate_uptime(engine), now)
            if is_awaiting_instances(engine, now):
                _probe_peers(driver)

    driver.on_sync_change(on_sync_change)
    _probe_peers(driver)


def _estimate_uptime(engine: Engine) -> float:
    """Return the age of the oldest live peer's generation, so that a new node need not wait for a probe.

    A disk keeps a generation across restarts. So a node that has restarted from its own disk trusts none.
    """
    if has_restarted(engine):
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
