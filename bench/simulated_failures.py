"""The failures of bench/failures.py in the simulator, which shows whether its model of the network is realistic."""

import os
import random

from gossip_grpc.core.members.membership import MemberState
from gossip_grpc.lab.sim.actions import Simulation
from gossip_grpc.lab.sim.schedule import parse

WARM_UP, TIMEOUT, STEP = 35.0, 100.0, 0.01

ACTIONS = {"kill": "crash {name}", "hang": "pause {name}", "silence": "cut {name} | {others}"}


def simulate_failure(fault: str, count: int, hosts: int, seed: int) -> float:
    """Seconds until all survivors report `count` members dead that suffer one of `ACTIONS` together."""
    rng = random.Random(seed)
    names = [f"n{number}" for number in range(1, hosts + 1)]
    victims, begun = rng.sample(names, count), WARM_UP + rng.randrange(3000) / 1000
    lines = [f"cluster {hosts} cores={os.cpu_count()}", "network latency=0ms..1ms"]
    lines += [f"at {number * 100}ms {name} put k v" for number, name in enumerate(names, 10)]  # builds trees
    for name in victims:
        others = " ".join(other for other in names if other != name)
        lines.append(f"at {begun:.3f}s {ACTIONS[fault].format(name=name, others=others)}")
    world = Simulation(parse("\n".join(lines)), seed)
    world.run_until(begun)
    views = [host.engine.membership for host in world.live_hosts() if host.engine and host.name not in victims]
    while world.now < begun + TIMEOUT and any(
        view.status(name) is not MemberState.DEAD for view in views for name in victims
    ):
        world.run_until(world.now + STEP)
    return world.now - begun
