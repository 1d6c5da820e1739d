"""Decides whether a node's list may lack running instances, for the consumers that have no earlier list.

That is so for `REREGISTRATION_PERIOD` after a start of the whole cluster. A node that has just started cannot tell that
from its own restart, so it asks its peers for how long the cluster has been up. It is also so for that period after the
node's own start, while an instance of the list awaits its holder or its first check.
"""

import asyncio
import random
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from gossip_grpc.common import instance_lists
from gossip_grpc.core.engine import Engine
from gossip_grpc.core.liveness.sync_state import SyncState
from gossip_grpc.gen.gossip.v1.discovery_pb2 import Instance
from gossip_grpc.node.discovery import instances
from gossip_grpc.node.discovery.networks import is_within_reach
from gossip_grpc.node.peers.driver import Driver
from gossip_grpc.node.peers.pings import ping_timeout, probe_directly

ASKED_PEERS = 3
"""The peers that a node asks for the cluster's uptime, because some may be down or have just started too."""

POLL_INTERVAL = 0.1
"""Seconds between two looks at an incomplete list. The end of the period is no event."""


class Completeness(NamedTuple):
    """The fields of that name in a response.

    Only a node with a disk counts `returning` instances. Any other node may be starting for the first time.
    """

    is_incomplete: bool = False
    returning: int = 0


def assess_list(
    engine: Engine, service: str, is_wanted: Callable[[Instance], bool], *, include_unhealthy: bool = False
) -> Completeness:
    """Tell whether a list may lack instances that are wanted, regardless of their health."""
    store, state, now = engine.store, engine.sync_state, asyncio.get_running_loop().time()
    is_cluster_new = state.has_synced and is_awaiting_instances(engine)
    if not is_cluster_new and now - state.since >= instance_lists.REREGISTRATION_PERIOD:
        return Completeness()
    listed = () if include_unhealthy else instances.iter_instances(store, service)
    missing = {name for name, one in listed if one.cause_code == instances.UNVERIFIED and is_wanted(one)}
    for record in store.leases.hidden_registers(now, instances.prefix_of(service)) if is_cluster_new else ():
        one, name = instances.instance_of(store, record), instances.name_of(record.slot)
        is_down = record.origin.node_id in store.leases.down and not store.leases.is_fenced(record)
        is_awaited = is_down and one is not None and is_within_reach(store, one.address, one.node_id) and is_wanted(one)
        if is_awaited and instances.find_by_name(store, name) is None:
            missing.add(name)
    has_restarted = engine.view.lifecycle.former_run is not None
    return Completeness(is_cluster_new or bool(missing), len(missing) * has_restarted)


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
