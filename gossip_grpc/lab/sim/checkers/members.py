"""Checks of the nodes' views of the membership."""

from collections.abc import Iterator

from gossip_grpc.core.members.membership import MemberState
from gossip_grpc.lab.sim.checkers.truth import GroundTruth, quiet_seconds
from gossip_grpc.lab.sim.world import World

MEMBERSHIP_GRACE = 60.0
"""Seconds beyond `reap_after` within which all nodes must have detected every departure and every return."""


def check_members(world: World, truth: GroundTruth) -> Iterator[str]:
    """Running nodes see each other alive, have reaped the rest, and are in sync if no node is missing."""
    if not truth.hosts or world.network.cuts:
        return
    spec, running = truth.hosts[0].spec, {host.name for host in truth.hosts}
    if quiet_seconds(world, truth) < spec.reap + MEMBERSHIP_GRACE or spec.heartbeat > spec.pause or not spec.links:
        return
    for host in truth.hosts:
        assert host.engine is not None  # noqa: S101  # the host is up
        seen = {name: host.engine.membership.status(name) for name in host.store.members()}
        # A node that missed a departure needs minutes to notice it, unless it monitors that member.
        for name in seen.keys() - running - set(host.engine.membership.monitored_members()):
            if seen[name] is MemberState.ALIVE:
                del seen[name]
        if seen != dict.fromkeys(running, MemberState.ALIVE):
            listed = ", ".join(f"{name} {status}" for name, status in sorted(seen.items()))
            yield f"{host.name} lists {listed}, and {', '.join(sorted(running))} are running"
        state = host.engine.sync_state
        if len(running) == len(truth.machines) and not state.is_in_sync:
            yield f"all nodes are running, and {host.name} {state.problem}"


def check_separation(world: World, truth: GroundTruth) -> Iterator[str]:
    """No node has a write of another cluster, which includes its member records."""
    foreign = {host.name for host in world.hosts.values() if host.cluster != truth.cluster}
    for host in truth.machines:
        if writers := foreign.intersection(origin.node_id for origin in host.store.coverage.origins()):
            yield f"{host.name} has writes of {', '.join(sorted(writers))}, from another cluster"
