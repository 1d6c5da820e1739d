"""The monitor's checks of joining nodes and of deleted values, and the cases that the protocol allows."""

import pytest

from gossip_grpc.lab.sim import faults
from gossip_grpc.lab.sim.actions import Simulation
from gossip_grpc.lab.sim.monitor import WorldMonitor
from gossip_grpc.lab.sim.schedule import parse


def findings_when_ready_without_k(text: str, *names: str) -> list[str]:
    """What the monitor has found when the first of some nodes is ready, which must be without the key k."""
    world = Simulation(parse(f"{text}end 20s"), 0)
    monitor = WorldMonitor(world)
    world.run_until(max(action.time for action in world.schedule.actions))
    hosts = [world.hosts[name] for name in names]
    while not (ready := [host for host in hosts if host.engine and host.engine.ready]):
        assert world.now < world.schedule.end
        world.run_until(world.now + 0.01)
    assert ready[0].store.registers.get("k") is None
    return monitor.take_violations()


def test_a_newcomer_may_lack_a_write_that_has_not_reached_its_peer_yet() -> None:
    text = "cluster 2 links=off interval=1h\nnetwork latency=100ms\nat 0s crash n1\nat 1s restart n1\n"
    text += "at 1310ms n2 put k v\nat 1350ms join n3\n"  # the delta for n1 is on its way
    assert findings_when_ready_without_k(text, "n3") == []


def test_a_new_node_may_sync_with_a_node_that_bootstrapped_alone() -> None:
    text = "cluster 2 links=off interval=1h\nnetwork latency=400ms\nat 0s crash n1\nat 0s n2 put k v\n"
    text += "at 1s cut n1 | n2\nat 1s restart n1\nat 10990ms heal\nat 10990ms join n3 via n1\n"
    assert findings_when_ready_without_k(text, "n3") == []


RESTARTS = (
    "cluster 3 links=off interval=1h\nnetwork latency=10ms\nat 0s crash n1\nat 0s crash n2\nat 0s n3 put k v\n"
    "at 1s restart n1\nat 1s restart n2\nat 1s forget n3\n"
)
"""Two of three seeds start empty, just as a firewall forgets the connections of the third."""


def test_nodes_do_not_bootstrap_together_while_a_firewall_hides_their_ready_seed() -> None:
    world = Simulation(parse(f"{RESTARTS}end 20s"), 0)
    monitor = WorldMonitor(world)
    world.run_until(9.0)
    assert [host.store.live_count for host in world.hosts.values() if host.engine and host.engine.ready] == [1, 1, 1]
    assert monitor.take_violations() == []


def test_readiness_without_data_is_a_violation_despite_a_firewall() -> None:
    with faults.plant_fault("ready-with-one-that-joins"):
        found = findings_when_ready_without_k(RESTARTS, "n1")
    assert any(one.startswith("readiness: n1 is ready without") for one in found)


def test_a_new_process_inherits_no_blackholed_connection() -> None:
    world = Simulation(parse("cluster 2\nat 0s crash n2\nat 900ms forget n1\nat 1s restart n2\nend 2s"), 0)
    world.run_until(1.5)
    engine = world.hosts["n2"].engine
    assert engine is not None
    assert engine.ready


OUTAGES = {
    "never": "",
    "before the write": "at 1s cut n1 | n2 n3\nat 30s heal\n",
    "after the write": "at 41s cut n1 | n2 n3\nat 70s heal\n",
}


@pytest.mark.parametrize("is_purged", [False, True])
@pytest.mark.parametrize("reaped", OUTAGES)
@pytest.mark.parametrize("option", ["", "ttl=600s", "node-bound"])
def test_a_deleted_value_may_return_only_with_its_reaped_node_after_the_purge(option, reaped, is_purged) -> None:
    writes = f"at 40s n1 put k v {option}\nat 80s cut n1 | n2 n3\nat 80100ms n2 delete k\n"
    world = Simulation(parse(f"cluster 3 reap=6s\n{OUTAGES[reaped]}{writes}end 81s"), 0)
    monitor = WorldMonitor(world)
    world.run_until(80.2)
    assert ("n1" in world.reaped) == (reaped != "never")
    store, [deletion] = world.hosts["n1"].store, world.history.writes[-1].dots
    store.coverage.add(*deletion)
    if is_purged:
        store.garbage.raise_floor(*deletion)
    world.write("n1", "put", "other", "v")  # the monitor checks a store when it changes
    is_allowed = option == "node-bound" and reaped == "after the write" and is_purged
    assert any(found.startswith("ghosts") for found in monitor.take_violations()) != is_allowed
