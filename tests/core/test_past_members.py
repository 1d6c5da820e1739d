"""When a cluster retires the origins of its past members."""

import pytest

from gossip_grpc.lab.sim.actions import Simulation
from gossip_grpc.lab.sim.schedule import parse


def simulate(actions: str = "", settings: str = "") -> Simulation:
    return Simulation(parse(f"cluster 3 reap=5s retire=1 {settings}\nat 1s leave n3 disk\n{actions}\nend 200s"), 1)


def archived(world: Simulation) -> list[int]:
    return [host.store.coverage.archive.size for host in world.live_hosts()]


@pytest.mark.parametrize("clock", ["hybrid", "logical"])
def test_one_member_retires_a_reaped_origin_which_can_still_return(clock: str) -> None:
    world = simulate("at 31s restart n3\nat 35s n3 add jobs 1", f"clock={clock}")
    world.run_until(30.0)
    assert archived(world) == [1, 1]
    assert [len(host.store.coverage.origins()) for host in world.live_hosts()] == [2, 2]
    world.run_until(45.0)
    assert [host.store.counters.value("jobs") for host in world.live_hosts()] == [1, 1, 1]
    assert world.has_converged()


def test_a_running_node_whose_origin_is_retired_lists_itself_again() -> None:
    world = Simulation(parse("cluster 1 reap=5s\nend 10s"), 1)
    store = world.hosts["n1"].store
    peer = Simulation(parse("cluster m 1\nend 10s"), 1).hosts["m1"].store
    peer.coverage.merge(store.coverage)
    peer.retirement.retire_origins([store.origin], 0.0)
    delta = peer.delta(store.digest())
    store.merge(delta.records[1:], 0.0)
    store.complete_delta(delta, delta.held)
    assert world.run() == []
    assert store.coverage.sequence(store.origin) > store.coverage.archive.sequence(store.origin) > 0
