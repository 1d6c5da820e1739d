"""Simulates a large cluster of real engines in virtual time: `python -m bench.large_cluster 5000 --crash 0.002`.

All engines run in one process and each holds the whole member list, so time and memory grow with the square of the
size. 1,000 members take 1 GB and about eight minutes of CPU time, mostly for the crash of a tenth. With 5,000 members
and `--crash 0.002`, it takes 12 GB and 25 minutes.
"""

import argparse
import gc
import random
from collections.abc import Callable, Iterator

from bench.results import number
from gossip_grpc.core.members.membership import MemberChange, MemberState
from gossip_grpc.lab.sim.actions import Simulation
from gossip_grpc.lab.sim.host import SimulatedHost
from gossip_grpc.lab.sim.links import DEFAULT_LATENCY, LinkQuality
from gossip_grpc.lab.sim.scenario import Action, ClusterSpec, Schedule

ZONES = 3

WARM_UP, IDLE, GIVE_UP = 4.0, 6.0, 60.0
"""Virtual seconds until all links are open, for which idle traffic is counted, and after which a wait fails."""

STEP = 0.01
"""Virtual seconds between checks of a condition, and so the resolution of simulated times."""


class LargeCluster(Simulation):
    """A formed cluster in three zones that records which nodes have declared which members dead."""

    def __init__(self, nodes: int, seed: int) -> None:
        self.deaths: dict[str, set[str]] = {}
        gc.disable()  # building allocates millions of objects and frees almost none
        try:
            super().__init__(Schedule((ClusterSpec(nodes, zones=ZONES),), LinkQuality(DEFAULT_LATENCY)), seed)
            self.after_change.append(self._record_death)
            self.run_until(WARM_UP)
            gc.freeze()
        finally:
            gc.enable()

    def _record_death(self, host: SimulatedHost, change: MemberChange) -> None:
        if change.after is MemberState.DEAD:
            self.deaths.setdefault(change.node_id, set()).add(host.name)

    def seconds_until(self, condition: Callable[[SimulatedHost], bool]) -> float:
        """Run until a condition has held at every live node."""
        start, pending = self.now, self.live_hosts()
        while pending:
            if condition(pending[-1]):
                pending.pop()
            elif self.now - start > GIVE_UP:
                raise TimeoutError(f"{pending[-1].name} has not converged after {GIVE_UP:g} virtual seconds")
            else:
                self.run_until(self.now + STEP)
        return self.now - start

    def bytes_sent(self) -> int:
        return sum(host.engine.stats.bytes_sent for host in self.live_hosts() if host.engine is not None)


def simulate(nodes: int, crash: float, seed: int) -> Iterator[tuple[str, str, float]]:
    """Yield the name, unit and value of each measurement. `crash` is the fraction of processes that are killed."""
    world = LargeCluster(nodes, seed)
    before = world.bytes_sent()
    world.run_until(world.now + IDLE)
    yield "idle traffic of a node", "B/s", (world.bytes_sent() - before) / nodes / IDLE

    for value in ("first", "second"):  # the first write floods, and the second follows the tree
        dot = world.write("n1", "put", "key", value).dots[-1]
        seconds = world.seconds_until(lambda host, dot=dot: host.store.coverage.covers(*dot))  # type: ignore[misc]
        yield f"{value} write of a node reaches all", "s", seconds
        world.run_until(world.now + 1.0)

    newcomer = f"n{nodes + 1}"
    world.apply(Action(world.now, "join", (newcomer,), ()))
    yield "a join is known to all", "s", world.seconds_until(lambda host: newcomer in host.store.members())
    world.run_until(world.now + 1.0)

    victims = random.Random(seed).sample(list(world.hosts), max(round(crash * nodes), 1))
    for name in victims:
        world.apply(Action(world.now, "crash", (name,), (False,)))
    seconds = world.seconds_until(lambda host: all(host.name in world.deaths.get(name, ()) for name in victims))
    yield f"{100 * crash:g} % crash: the last death is known to all", "s", seconds
    world.run_until(world.now + 2.0)
    yield "false deaths", "", len(world.deaths.keys() - set(victims))
    gc.unfreeze()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m bench.large_cluster", description=__doc__)
    parser.add_argument("nodes", type=int, help="number of simulated members")
    parser.add_argument("--crash", type=float, default=0.1, help="fraction of them that crash (default %(default)s)")
    parser.add_argument("--seed", type=int, default=1, help="random seed (default %(default)s)")
    options = parser.parse_args()
    for what, unit, value in simulate(options.nodes, options.crash, options.seed):
        print(f"{what}: {number(value)} {unit}", flush=True)
