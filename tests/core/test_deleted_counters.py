"""A node that has missed the delete of a counter for longer than the retention does not bring the counter back."""

import pytest

from gossip_grpc.core.crdt.counter.purge import ABSENCE_FACTOR
from gossip_grpc.lab.sim.actions import Simulation
from gossip_grpc.lab.sim.schedule import parse

RETENTION = 20


def simulate(*actions, reap="20s"):
    """The others delete two counters to which n3 has added, while n3 is partitioned."""
    start = "1s n3 add owed 1000", "1s n3 add idle 1", "5s cut n1 n2 | n3"
    actions = *start, "6s n1 counter-delete owed", "6s n1 counter-delete idle", *actions
    lines = [f"cluster 3 retention={RETENTION}s reap={reap}", *(f"at {action}" for action in actions), "end 9999s"]
    return Simulation(parse("\n".join(lines)), 1)


def count_records(world, key):
    return {len(host.store.counters.all_records(key)) for host in world.live_hosts()}


@pytest.mark.parametrize("reap", ["20s", "1h"])
def test_only_the_increments_since_the_delete_count_and_the_rest_is_freed(reap):
    world = simulate("7s n3 add owed 1", "100s heal", reap=reap)
    world.run_until(180)
    assert [host.store.counters.value("owed") for host in world.live_hosts()] == [1, 1, 1]
    assert (count_records(world, "idle"), world.failures) == ({0}, [])


def test_the_wait_for_a_node_that_never_returns_ends():
    world = simulate("7s crash n3")
    world.run_until(ABSENCE_FACTOR * RETENTION)
    assert count_records(world, "owed") == {2}
    world.run_until((ABSENCE_FACTOR + 1) * RETENTION)
    assert count_records(world, "owed") == {0}
