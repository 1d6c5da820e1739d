"""Restarts, moves and partitions neither hide a running instance nor revive one that has ended, at any instant."""

import random

import pytest

from gossip_grpc.lab.sim.actions import Simulation
from gossip_grpc.lab.sim.monitor import WorldMonitor
from gossip_grpc.lab.sim.schedule import parse

NODES = ("n1", "n2", "n3")


def generate_moves(seed):
    """One client moves among three nodes that restart. The fourth node only observes."""
    rng, now, steps, down, call = random.Random(seed), 1.0, [], set(), None
    for _ in range(14):
        now += rng.choice([0.05, 0.5, 1, 1.5, 3, 8, 25])
        node, verb = (
            rng.choice(NODES),
            rng.choice(["hold", "renew", "stop"] * 2 + ["stop", "end", "cut"]),
        )
        if node in down:
            down.remove(node)
            steps.append(f"{now:.2f} restart {node}")
        elif verb == "stop":
            down.add(node)
            steps.append(f"{now:.2f} {rng.choice(['crash', 'leave'])} {node} disk")
        elif verb == "renew":
            steps.append(f"{now:.2f} renew {node} web {rng.choice([5, 20, 300])}s")
        elif verb == "cut":
            others = " ".join(sorted({*NODES, "n4"} - {node}))
            steps += [f"{now:.2f} cut {node} | {others}", f"{now + rng.choice([1, 12]):.2f} heal"]
        elif verb == "hold":
            steps.append(f"{now:.2f} hold {node} web w1")
            if call not in (None, node):
                steps.append(f"{now + 0.02:.2f} release {call} web w1")
            call = node
        else:
            steps.append(f"{now:.2f} " + (f"release {call} web w1" if call else f"deregister {node} web"))
            call = None
    return "; ".join([*steps, *(f"{now + 1:.2f} restart {node}" for node in sorted(down))])


def find_failures(steps, settings=""):
    timed = sorted((float(time), action) for time, action in (one.strip().split(" ", 1) for one in steps.split(";")))
    lines = [f"at {time}s {action}" for time, action in timed]
    head = f"cluster 4 {settings}", "network latency=1ms"
    world = Simulation(parse("\n".join([*head, *lines, f"end {timed[-1][0] + 35}s"])), 1)
    WorldMonitor(world)
    return world.run()


SCHEDULES = {
    "the old node restores a moved call, and the new node restarts": (
        "1 hold n1 web r1; 2 crash n1 disk; 2.5 cut n1 n3 n4 | n2; 3 hold n2 web r1; 3.1 restart n1; 4 heal; "
        "5.2 leave n2 disk; 5.9 restart n2; 12 hold n3 web r1"
    ),
    "an instance expires while both of its nodes are stopped": (
        "2 renew n1 web 300s; 5 leave n1 disk; 7 renew n2 web 10s; 9 leave n2 disk; 45 restart n1"
    ),
    "one node restores a TTL, and the holder's node restarts": (
        "2 renew n3 web 20s; 4 leave n3 disk; 5 hold n1 web r1; 30 restart n3; 33 crash n1 disk; 35 restart n1; "
        "42 hold n2 web r1"
    ),
    "a call is deregistered in a long partition": (
        "2 hold n1 web r1; 4 cut n1 | n2 n3 n4; 5 deregister n2 web; 700 heal"
    ),
}


@pytest.mark.parametrize("steps", SCHEDULES.values(), ids=SCHEDULES)
def test_listings_are_right_at_every_instant(steps):
    assert not find_failures(steps)


def test_an_expired_instance_does_not_return_while_its_nodes_records_arrive_one_by_one():
    assert not find_failures("2 renew n1 web 5s; 4 leave n1 disk; 30 restart n1", "chunk=32 links=off")


@pytest.mark.parametrize("seed", range(8))
def test_listings_are_right_at_every_instant_of_random_moves(seed):
    assert not find_failures(generate_moves(seed))
