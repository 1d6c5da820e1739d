"""The table of cases for the registry's rules, on three simulated nodes.

A case has steps in the language of lab/sim/README.md, each after its time in seconds. Its timeline says what `n3` lists
for the service `web` from which second on: the node whose record applies, or `gone`. So a gap, however short, fails it.
"""

import math
from typing import NamedTuple

import pytest

from gossip_grpc.lab.sim.actions import Simulation
from gossip_grpc.lab.sim.schedule import parse
from gossip_grpc.node.discovery import instances
from gossip_grpc.node.discovery.deadlines import Deadlines


class Case(NamedTuple):
    """`registered_at` has the nodes that still have a claim at `end`."""

    steps: str
    timeline: str
    end: float
    registered_at: str = ""


CASES = {
    # One node
    "a call holds the instance until it ends": Case("1 hold n1 web w1; 3 release n1 web w1", "1 n1; 3 gone", 4),
    "the last of several calls ends it": Case(
        "1 hold n1 web w1; 1 hold n1 web w2; 2 release n1 web w1; 3 release n1 web w2", "1 n1; 3 gone", 4
    ),
    "a renewal restarts the TTL": Case("1 renew n1 web 4s; 3 renew n1 web 4s", "1 n1; 7 gone", 8),
    "a renewal can shorten the TTL": Case("1 renew n1 web 1h; 2 renew n1 web 2s", "1 n1; 4 gone", 5),
    "a failing check is published": Case("1 hold n1 web w1; 2 unhealthy n1 web", "1 n1; 2 n1 unhealthy", 3, "n1"),
    "a client that is sent away has 10 s": Case("1 hold n1 web w1; 2 release n1 web w1 sent-away", "1 n1; 12 gone", 13),
    "its return ends that wait": Case(
        "1 hold n1 web w1; 2 release n1 web w1 sent-away; 3 hold n1 web w1; 4 release n1 web w1", "1 n1; 4 gone", 13
    ),
    # Moves
    "its end at another node ends that wait too": Case(
        "1 hold n1 web w1; 2 release n1 web w1 sent-away; 3 hold n2 web w1; 4 release n2 web w1",
        "1 n1; 3 n2; 5 gone",
        6,
    ),
    "an instance drains when all its workers do": Case(
        "1 hold n1 web w1; 2 hold n2 web w2 draining; 3 release n1 web w1", "1 n1; 3 n2 draining", 4, "n2"
    ),
    "a holder that returns makes an unchanged record the newest": Case(
        "1 renew n1 web 1h; 2 renew n2 web 1h; 3 renew n1 web 1h", "1 n1; 2 n2; 3 n1", 4, "n1 n2"
    ),
    "a leftover does not revive the instance": Case("1 renew n1 web 1h; 2 renew n2 web 2s", "1 n1; 2 n2; 4 gone", 5),
    "the record of another worker is no leftover": Case(
        "1 hold n1 web w1; 2 hold n2 web w2; 3 release n2 web w2", "1 n1; 2 n2; 3 n1", 4, "n1"
    ),
    "an abandoned move leaves no gap": Case(
        "1 hold n1 web w1; 2 hold n2 web w1; 3 release n2 web w1", "1 n1; 2 n2; 3 n1", 5, "n1"
    ),
    "the end of a trial does not turn a move around": Case(
        "1 hold n1 web w1; 2 hold n2 web w1trial; 2 hold n2 web w1; 3 release n2 web w1trial; 3.1 pause n2; "
        "3.2 release n1 web w1; 5 resume n2",
        "1 n1; 2 n2",
        7,
        "n2",
    ),
    "the last call of a holder fences the leftover": Case(
        "1 hold n1 web w1; 2 pause n1; 2 hold n2 web w1trial; 2 hold n2 web w1; 3 release n2 web w1trial; "
        "3 release n2 web w1",
        "1 n1; 2 n2; 4 gone",
        5,
        "n1",
    ),
    "the check of a leftover does not make it the newest record": Case(
        "1 renew n1 web 1h; 2 renew n2 web 1h; 3 unhealthy n1 web", "1 n1; 2 n2", 4, "n1 n2"
    ),
    "an older TTL lasts as long as the newer one": Case(
        "1 renew n1 web 1h; 2 renew n2 web 12s; 9 renew n2 web 12s", "1 n1; 2 n2", 15, "n2"
    ),
    # Partitions
    "a renewal survives an earlier fence of another node": Case(
        "1 renew n1 web 1h; 2 cut n1 | n2 n3; 2 renew n2 web 1s; 3.5 renew n1 web 1h; 4 heal",
        "1 n1; 2 n2; 3 gone; * n1",
        10,
        "n1",
    ),
    "and the later expiry of an earlier renewal": Case(
        "1 renew n1 web 1h; 2 cut n1 | n2 n3; 2 renew n2 web 1s; 2.5 renew n1 web 1h; 4 heal",
        "1 n1; 2 n2; 3 gone; * n1",
        10,
        "n1",
    ),
    "a majority fences the record of a node that is down": Case(
        "1 renew n1 web 1h; 2 cut n1 | n2 n3; 15 hold n2 web w1; 16 release n2 web w1; 17 heal",
        "1 n1; 15 n2; 16 gone",
        30,
    ),
    "a minority does not": Case(
        "1 renew n1 web 1h; 2 cut n1 n3 | n2; 15 hold n2 web w1; 16 release n2 web w1; 17 heal", "1 n1", 30, "n1"
    ),
    # Deregistration
    "deregistering ends the claims at all nodes": Case(
        "1 hold n1 web w1; 2 renew n2 web 1h; 3 deregister n3 web", "1 n1; 2 n2; 3 gone", 4
    ),
    "deregistering at one node spares the others": Case(
        "1 hold n1 web w1; 2 hold n2 web w2; 3 deregister n2 web node", "1 n1; 2 n2; 3 n1", 4, "n1"
    ),
    "deregistering reaches a node that was down": Case(
        "1 renew n1 web 1h; 2 crash n1 disk; 4 deregister n3 web; 5 restart n1", "1 n1; 4 gone", 8
    ),
    "a registration that reconnects stays deregistered, even while its node hangs": Case(
        "1 hold n1 web r1; 2 pause n1; 3 deregister n3 web; 4 hold n2 web r1; 5 resume n1", "1 n1; 3 gone", 8
    ),
    "and if it has missed the end of its call": Case(
        "1 hold n1 web r1; 2 deregister n1 web node; 3 hold n1 web r1 draining; 4 hold n2 web r1", "1 n1; 2 gone", 5
    ),
    "and if it reconnects before the deregistration has arrived": Case(
        "1 hold n1 web r1; 2 cut n1 n3 | n2; 2 deregister n3 web; 2.5 hold n2 web r1; 3 heal",
        "1 n1; 2 gone; * n2; * gone",
        10,
    ),
    "and if the deregistering node restarts": Case(
        "1 hold n1 web r1; 2 deregister n2 web; 3 crash n2 disk; 4 restart n2; 7 hold n1 web r1", "1 n1; 2 gone", 8
    ),
    "a new registration may follow a deregistration": Case(
        "1 hold n1 web r1; 2 deregister n1 web; 3 hold n1 web r2; 4 hold n1 web r1 draining",
        "1 n1; 2 gone; 3 n1",
        5,
        "n1",
    ),
    "so may a process that always has the same holder": Case(
        "1 hold n1 web w1; 2 deregister n1 web; 3 hold n1 web w1", "1 n1; 2 gone; 3 n1", 4, "n1"
    ),
    "deregistering at one node spares a registration that has moved on": Case(
        "1 hold n1 web r1; 2 hold n2 web r1; 3 deregister n1 web node; 4 hold n2 web r1", "1 n1; 2 n2", 6, "n2"
    ),
    "and the grace period of another one": Case(
        "1 hold n1 web r1; 2 hold n2 web r2 draining; 3 crash n1; 15 deregister n2 web node", "1 n1; 33 gone", 35
    ),
    # A drained registration beside a newer one
    "the drained one does not hide the one that is sent away": Case(
        "1 hold n1 web r1; 1 hold n1 web r2 draining; 2 release n1 web r1 sent-away; 3 hold n2 web r1",
        "1 n1; 3 n2",
        6,
        "n1 n2",
    ),
    "nor the one that a restarted node awaits": Case(
        "1 hold n1 web r1; 2 crash n1 disk; 3 restart n1; 5 hold n1 web r2 draining", "1 n1; 33 n1 draining", 35, "n1"
    ),
    # Restarts
    "an instance outlives its node by the failover grace": Case("1 hold n1 web w1; 2 crash n1", "1 n1; 32 gone", 34),
    "a restart from disk restarts the TTL": Case(
        "1 renew n1 web 5s; 2 crash n1 disk; 4 restart n1", "1 n1; 9 gone", 10
    ),
    "after a downtime longer than the TTL the instance is unconfirmed": Case(
        "1 renew n1 web 3s; 2 crash n1 disk; 8 restart n1; 10 renew n1 web 3s",
        "1 n1; 8 n1 unhealthy; 10 n1",
        11,
        "n1",
    ),
    "so it is at a reinstalled node": Case(
        "1 renew n1 web 3s; 2 crash n1; 40 restart n1", "1 n1; 32 gone; 40 n1 unhealthy; 43 gone", 45
    ),
    "and after the restore of an old backup": Case(
        "1 renew n1 web 5s; 2 snapshot n1; 3 crash n1 disk; 3 crash n2; 3 crash n3; 60 restore n1; 71 restart n3",
        "1 n1; * gone; * n1 unhealthy; * gone",
        80,
    ),
    "and after a power failure, although peers that returned first have just accused the node": Case(
        "0 disk n1 1ms; 1 renew n1 web 20s; 2 crash n1 disk; 2 crash n2 disk; 2 crash n3 disk; 90 restart n2; "
        "90 restart n3; 100 restart n1",
        "1 n1; * gone; 100 n1 unhealthy",
        105,
        "n1",
    ),
    "a peer that saw the crash proves a short downtime": Case(
        "0 disk n1 1ms; 1 renew n1 web 8s; 7 renew n1 web 8s; 12 crash n1 disk; 16 restart n1", "1 n1; 24 gone", 25
    ),
    "also to a node without a disk": Case(
        "1 renew n1 web 8s; 7 renew n1 web 8s; 12 crash n1; 16 restart n1", "1 n1; 24 gone", 25
    ),
    "and so does a graceful stop": Case(
        "1 renew n1 web 8s; 7 renew n1 web 8s; 12 leave n1 disk; 16 restart n1", "1 n1; 24 gone", 25
    ),
    "a crash loop does not keep an instance that nobody renews": Case(
        "1 renew n1 web 10s; 5 leave n1 disk; 7 restart n1; 11 leave n1 disk; 13 restart n1; 17 leave n1 disk; "
        "19 restart n1",
        "1 n1; 19 n1 unhealthy; 29 gone",
        30,
    ),
    "but a renewal between the restarts does": Case(
        "1 renew n1 web 10s; 5 leave n1 disk; 7 restart n1; 11 leave n1 disk; 13 restart n1; 15 renew n1 web 10s; "
        "17 leave n1 disk; 19 restart n1",
        "1 n1; 29 gone",
        30,
    ),
    "a restored instance waits for its call": Case(
        "1 hold n1 web w1; 2 crash n1 disk; 3 restart n1", "1 n1; 33 gone", 34
    ),
    "a restored instance yields to a call at another node": Case(
        "1 hold n1 web w1; 2 crash n1 disk; 3 restart n1; 5 hold n2 web w2; 7 release n2 web w2",
        "1 n1; 5 n2; 7 gone",
        8,
    ),
    "and does not serve while that call drains": Case(
        "2 renew n1 web 60s; 4 leave n1 disk; 6 hold n2 web r1; 8 hold n2 web r1 draining; 10 restart n1",
        "2 n1; 6 n2; 8 n2 draining",
        14,
        "n2",
    ),
    "a restart without a disk does not hide the node's record from a deregistration": Case(
        "1 hold n1 web w1; 2 crash n1; 3 restart n1; 6 deregister n1 web", "1 n1; 6 gone", 8
    ),
    "a record that was restored after the move leaves the other node's grace period alone": Case(
        "1 hold n1 web w1; 2 crash n1 disk; 2.5 cut n1 n3 | n2; 3 hold n2 web w1; 3.1 restart n1; 4 heal; 6 leave n2",
        "1 n1; * n2; 36 gone",
        38,
    ),
    "an instance that has moved is not restored": Case(
        "1 renew n1 web 1h; 2 crash n1 disk; 3 renew n2 web 1h; 5 restart n1", "1 n1; 3 n2", 7, "n2"
    ),
}


def split_steps(text):
    return [step.strip().split(" ", 1) for step in text.split(";")]


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_the_registry_follows_its_rules(case):
    lines = [f"at {time}s {action}" for time, action in split_steps(case.steps)]
    world = Simulation(parse("\n".join(["cluster 3", "network latency=1ms", *lines, f"end {case.end}s"])), seed=1)
    timeline = [(0, "gone")]

    def observe(_):
        state = "gone"
        for _, instance in world.services.registries["n3"].state.catalog.iter_instances():
            health = {instances.DRAINING: " draining", instances.UNHEALTHY: " unhealthy"}.get(instance.health, "")
            state = instance.node_id + health
        if state != timeline[-1][1]:
            timeline.append((math.floor(world.now), state))

    world.after_input.append(observe)
    assert not world.run()
    expected = split_steps(case.timeline)
    assert [state for _, state in timeline[1:]] == [state for _, state in expected]
    assert all(time in ("*", str(second)) for (time, _), (second, _) in zip(expected, timeline[1:], strict=True)), (
        timeline
    )
    registered = [
        host.name for host in world.live_hosts() if world.services.registries[host.name].registrations.instances
    ]
    assert registered == case.registered_at.split()


def test_replaced_deadlines_take_no_memory():
    deadlines = Deadlines()
    deadlines.set(("first", ""), 0.5)
    for time in range(1, 1000):
        deadlines.set(("renewed", ""), time)
    assert len(deadlines._heap) < 100  # noqa: SLF001  only memory would show it
    assert [deadlines.pop_due(now) for now in (998, 998, 999)] == [("first", ""), None, ("renewed", "")]
