"""Compaction folds the counter shares of past members, and keeps the value."""

import pytest

from gossip_grpc.errors import LocalError
from gossip_grpc.lab.sim.actions import Simulation
from gossip_grpc.lab.sim.schedule import parse


def simulate(*actions: str, until: float = 15.0) -> Simulation:
    lines = ["cluster 3 reap=5s retention=5s retire=1", *(f"at {action}" for action in actions), "end 99s"]
    world = Simulation(parse("\n".join(lines)), 1)
    world.run_until(until)
    return world


def compact(world: Simulation, name: str = "n1") -> int:
    shares = world.hosts[name].engine.compact_counter("jobs", world.now)
    world.pump(world.hosts[name])
    return shares


def values_at(world: Simulation, time: float) -> set[int]:
    world.run_until(time)
    assert (world.failures, world.history.heals) == ([], 0)
    return {host.store.counters.value("jobs") for host in world.live_hosts()}


def test_a_compacted_member_is_retired_and_counts_once_when_it_returns() -> None:
    writes = "1s n3 add jobs 100", "2s n2 reset jobs", "3s n3 add jobs 7", "3s n3 add jobs -2", "3s n2 add jobs 10"
    world = simulate(*writes, "4s leave n3 disk", "41s restart n3", "44s n3 add jobs 1")
    assert (compact(world), compact(world)) == (1, 0)
    assert values_at(world, 40.0) == {15}
    assert [len(host.store.coverage.origins()) for host in world.live_hosts()] == [2, 2]
    assert values_at(world, 48.0) == {16}


def test_an_unreplicated_increment_that_arrives_before_the_drop_counts_once() -> None:
    crash = "2s cut n3 | n1 n2", "2100ms n3 add jobs 1", "2200ms crash n3 disk", "3s heal", "26s restart n3"
    world = simulate("1s n3 add jobs 5", *crash, until=25.0)
    assert compact(world) == 1
    assert values_at(world, 35.0) == {6}


def test_a_dead_member_does_not_prevent_a_compaction() -> None:
    world = simulate("1s join n4", "3s n4 add jobs 5", "4s leave n4 disk", "12s crash n3")
    assert (compact(world), values_at(world, 35.0)) == (1, {5})
    assert len(world.hosts["n2"].store.counters.all_records("jobs")) == 1


def test_a_concurrent_reset_cancels_the_folded_value() -> None:
    world = simulate("1s n3 add jobs 5", "2s leave n3 disk")
    compact(world)
    world.write("n2", "reset", "jobs")
    assert values_at(world, 30.0) == {0}


def test_a_share_with_a_retried_increment_stays() -> None:
    world = simulate("2s leave n3", until=1.0)
    for name in ("n2", "n3"):
        world.write(name, "add", "jobs", 5, "request")
    world.run_until(15.0)
    assert (compact(world), values_at(world, 16.0)) == (0, {5})


@pytest.mark.parametrize(
    ("name", "action", "until", "message"),
    [
        ("n2", "1s leave n3", 2.0, "connect to n1"),
        ("n1", "1s cut n1 | n2 n3", 50.0, "in sync"),
    ],
)
def test_only_the_oldest_member_of_a_healthy_cluster_compacts(
    name: str, action: str, until: float, message: str
) -> None:
    with pytest.raises(LocalError, match=message):
        compact(simulate(action, until=until), name)
