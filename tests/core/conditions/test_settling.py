"""A node that restarts is in sync only once it has the conditional writes that were acknowledged."""

import pytest

from gossip_grpc.core.conditions.settling import MAX_HOPELESS_SECONDS
from gossip_grpc.lab.sim.history import ACKNOWLEDGED
from tests.core.conditions.scenarios import DISKS, SITE, act, creation, decide, play, wait_until


def is_in_sync(world, name):
    return world.hosts[name].engine.sync_state.is_in_sync


def crash_after_a_write(world):
    """Crash all nodes at the instant at which a write is acknowledged, and return those that hold it."""
    act(world, "create n1 name")
    wait_until(world, lambda: world.conditions.outcomes[-1:] == [ACKNOWLEDGED])
    holders = [name for name, host in world.hosts.items() if host.store.promise.held.records or name == "n1"]
    for name in world.hosts:
        act(world, f"crash {name} disk")
    return holders


@pytest.mark.parametrize("delay", [0, 90])
def test_after_a_power_failure_no_node_is_in_sync_without_the_last_write(delay):
    world = play(f"{SITE}; at 0s join n4 non-voter; at 0s disk n4 2ms; at 2s update n1 list", 3.0)
    assert len(crash_after_a_write(world)) == 2
    act(world, "restart n4; restart n3")
    world.run_until(world.now + delay)
    act(world, "restart n2; restart n1")

    def have_all_settled():
        synced = [name for name in world.hosts if is_in_sync(world, name)]
        assert all(world.hosts[name].store.registers.get("name") for name in synced)
        return len(synced) == 4

    wait_until(world, have_all_settled, 8.0)


def test_a_node_that_restarts_alone_is_in_sync_again_at_once():
    world = play(f"{SITE}; at 1s update n1 list; at 2s crash n3 disk; at 2100ms restart n3", 2.1)
    wait_until(world, lambda: is_in_sync(world, "n3"), 0.1)


@pytest.mark.parametrize("holds_group", [True, False])
def test_without_a_quorum_only_a_node_that_holds_a_group_stays_out_of_sync(holds_group):
    workers = "; ".join(f"at 0s join n{number}; at 0s disk n{number} 2ms" for number in (4, 5, 6, 7))
    world = play(f"cluster 3 declared=on; {DISKS}; {workers}; at 19s update n1 list", 20.0)
    if holds_group:
        decide(world, "n1", creation("name"))
        act(world, "cut n1 | n2 n3")
        world.run_until(20.1)
    act(world, "crash n1 disk; crash n2 disk; crash n3 disk; heal; restart n1")
    world.run_until(world.now + 3 * MAX_HOPELESS_SECONDS)
    assert world.hosts["n1"].engine.conditions.settling.is_waiting == holds_group
    act(world, "restart n2")
    wait_until(world, lambda: not world.hosts["n1"].engine.conditions.settling.is_waiting)


def test_a_voter_that_returns_with_a_group_that_was_never_chosen_gets_the_next_one():
    world = play(f"{SITE}; at 1s update n1 list; at 1500ms cut n1 | n2 n3; at 1500ms create n1 name", 1.6)
    act(world, "crash n1 disk; heal; update n2 list")
    world.run_until(9.0)
    act(world, "restart n1")
    world.run_until(10.0)
    assert world.hosts["n1"].store.promise.held.records
    act(world, "update n2 list")
    wait_until(world, lambda: is_in_sync(world, "n1"), 1.0)
