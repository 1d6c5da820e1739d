"""Checks that a healthy cluster ends in sync, and has a majority or names the members to forget.

The check runs at each *calm*: a time at which no fault is active, and the last action is so long ago that every
stopped member has been reaped. It compares with the previous calm, and counts only nodes that may vote.
A stop with a disk counts as a crash, because the node may return:

| if, since the previous calm                                            | then every node                       |
| ---------------------------------------------------------------------- | ------------------------------------- |
| more nodes have kept running than have crashed                         | has kept its majority                 |
| a node has kept running, and more nodes are running than have crashed  | is in sync, if all were before        |
| anything else has happened                                             | has a majority, or names absent nodes |
"""

from collections.abc import Iterator
from itertools import pairwise

from gossip_grpc.core.engine import Engine
from gossip_grpc.lab.sim.checkers.members import MEMBERSHIP_GRACE
from gossip_grpc.lab.sim.history import ProcessRun
from gossip_grpc.lab.sim.scenario import ClusterSpec, StartMode
from gossip_grpc.lab.sim.world import World


class ResilienceCheck:
    """Checks one cluster at each calm of its schedule."""

    def __init__(self, world: World, spec: ClusterSpec) -> None:
        self._world = world
        self._cluster = spec.name
        self._engines = self._list_voting_engines()  # this and the next three are as of the previous calm
        self._crashes = 0
        self._was_in_sync = self._had_majority = spec.start is StartMode.FORMED
        if spec.heartbeat > spec.pause or not spec.links:
            return  # failures are not detected
        schedule = world.schedule
        times = sorted(action.time for action in schedule.actions if action.verb not in ("agree", "check"))
        repeats_until = max((repeat.until for repeat in schedule.repeats), default=0.0)
        for last, following in pairwise([*times, schedule.end]):
            calm = max(last, repeats_until) + spec.reap + MEMBERSHIP_GRACE
            if calm < following:
                world.at(calm, self._check_calm)

    def _check_calm(self) -> None:
        world = self._world
        hosts, voting = world.live_hosts(self._cluster), self._list_voting_engines()
        is_healthy = world.network.plain and world.has_converged() and not any(host.hindered for host in hosts)
        engines = {host.name: host.engine for host in hosts if host.engine is not None}
        # A node that has never reached a seed is no part of a cluster, and reports that.
        if not (is_healthy and voting and all(engine.sync_state.has_synced for engine in engines.values())):
            return
        for name, engine in engines.items():
            for problem in self._find_problems(engine, voting):
                world.record_failure(f"resilience: {name} {problem}")
        self._engines, self._crashes = voting, self._count_crashes()
        self._was_in_sync = all(engine.sync_state.is_in_sync for engine in engines.values())
        self._had_majority = all(engine.sync_state.has_majority for engine in engines.values())

    def _find_problems(self, engine: Engine, voting: dict[str, Engine]) -> Iterator[str]:
        state, crashed = engine.sync_state, self._count_crashes() - self._crashes
        kept = sum(self._engines.get(name) is one for name, one in voting.items())
        if self._was_in_sync and kept and len(voting) > crashed and not state.is_in_sync:
            yield f"{state.problem}, although {len(voting)} nodes run and only {crashed} crashed"
        if state.has_majority:
            return
        if self._had_majority and kept > crashed:
            yield f"has lost its majority, although {kept} nodes kept running and only {crashed} crashed"
        absent = engine.list_absent_members()
        if not absent or not voting.keys().isdisjoint(absent):
            yield f"has no majority, and names {absent} as absent while {sorted(voting)} are running"

    def _list_voting_engines(self) -> dict[str, Engine]:
        hosts = self._world.live_hosts(self._cluster)
        return {host.name: host.engine for host in hosts if host.is_voter and host.engine is not None}

    def _count_crashes(self) -> int:
        names = {host.name for host in self._world.hosts.values() if host.is_voter and host.cluster == self._cluster}
        lives = (life for life in self._world.history.lives if life.node in names)
        return sum(not self._has_ended_membership(life) for life in lives if life.ended)

    def _has_ended_membership(self, life: ProcessRun) -> bool:
        is_final = life.ended == "leave" and self._world.hosts[life.node].backup is None
        return is_final and not life.may_have_left_unnoticed
