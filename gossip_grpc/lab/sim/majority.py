"""Checks that at most one side of a partition has a majority."""

from itertools import combinations

from gossip_grpc.lab.sim.host import SimulatedHost
from gossip_grpc.lab.sim.world import World

GRACE_SECONDS = 30
"""Seconds in which a side must notice a partition, in addition to the time that its failure detector allows."""


class MajorityCheck:
    """Looks once a second for two nodes that both report a majority, although no path connects them.

    A side on which every node has lost its state knows nothing of the voters, so the check compares only nodes that
    have been running since before the partition, or have restarted after a graceful stop.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self._since: dict[tuple[str, str], float] = {}
        self._engines = {name: host.engine for name, host in world.hosts.items()}  # before the partition
        self._members: set[str] = set()  # those that have ever had a majority outside a partition
        world.at(world.now + 1, self._check_pairs)

    def _check_pairs(self) -> None:
        world = self._world
        if not world.network.cuts:
            self._engines = {name: host.engine for name, host in world.hosts.items() if _has_majority(host)}
            self._members.update(self._engines)
        claimants = [host for host in world.live_hosts() if world.network.cuts and _has_majority(host)]
        informed = (
            host for host in claimants if host.engine is self._engines.get(host.name) or self._has_returned(host)
        )
        sides = {host.name: self._find_side(host) for host in informed}
        self._since = {
            (one, other): self._since.get((one, other), world.now)
            for one, other in combinations(sides, 2)
            if other not in sides[one] and world.hosts[one].cluster == world.hosts[other].cluster
        }
        for (one, other), since in self._since.items():
            engine = world.hosts[one].engine
            if engine and world.now - since > GRACE_SECONDS + engine.settings.detector.isolation_timeout:
                world.record_failure(f"majority: {one} and {other} are partitioned, and both have a majority")
                return
        world.at(world.now + 1, self._check_pairs)

    def _has_returned(self, host: SimulatedHost) -> bool:
        """Whether a member has restarted, but only ever after a graceful stop and with its disk."""
        lives = [life for life in self._world.history.lives if life.node == host.name]
        is_kept = all(life.ended in ("", "leave disk") and not life.restored for life in lives)
        return host.name in self._members and len(lives) > 1 and is_kept

    def _find_side(self, host: SimulatedHost) -> set[str]:
        """The running nodes that can exchange messages with a host, directly or through each other."""
        cuts = [cut for cut in self._world.network.cuts if not cut.one_way]
        side, others = [host.name], {one.name for one in self._world.live_hosts(host.cluster)} - {host.name}
        for name in side:
            linked = {other for other in others if not any(cut.blocks_message(name, other) for cut in cuts)}
            others -= linked
            side.extend(linked)
        return set(side)


def _has_majority(host: SimulatedHost) -> bool:
    engine = host.engine
    return engine is not None and not host.paused and not engine.leaving and engine.sync_state.has_majority
