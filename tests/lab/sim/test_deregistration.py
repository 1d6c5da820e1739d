"""A node that returns after the others have purged its instance brings it back only if nobody has deregistered it."""

import pytest

from gossip_grpc.core.model.records import Kind
from gossip_grpc.core.replica import deltas
from gossip_grpc.lab.sim.actions import Simulation
from gossip_grpc.lab.sim.schedule import parse
from gossip_grpc.node.discovery.instances import HEALTHY

RETURNS_AT, ENDS_AT = 800, 850


def iter_instances(world, name):
    return world.services.registries[name].state.catalog.iter_instances("db")


@pytest.mark.parametrize(
    ("registration", "fault", "repair"),
    [
        ("renew n3 db 3600s", "leave n3 disk", "restart n3"),
        ("renew n3 db 3600s", "cut n1 n2 | n3", "heal"),
        ("hold n3 db r1", "leave n3 disk", "restart n3"),
    ],
)
def test_an_instance_without_an_open_call_stays_deregistered(registration, fault, repair):
    lines = "cluster 3", f"at 5s {registration}", f"at 10s {fault}", "at 15s deregister n1 db"
    world = Simulation(parse("\n".join([*lines, f"at {RETURNS_AT}s {repair}", f"end {ENDS_AT}s"])), 0)
    world.run_until(9)
    assert list(iter_instances(world, "n1"))
    for second in range(RETURNS_AT, ENDS_AT):
        world.run_until(second)
        assert not list(iter_instances(world, "n1")), second
    assert not list(iter_instances(world, "n3"))


@pytest.mark.parametrize("stop", ["leave", "crash"])
def test_an_instance_with_a_ttl_survives_the_restart_of_a_reaped_node(stop):
    lines = "cluster 3 retention=4s reap=6s", "at 5s renew n3 db 100s", f"at 10s {stop} n3 disk"
    purge = "at 12s n1 put a b", "at 13s n1 delete a"  # forces a full sync
    world = Simulation(parse("\n".join([*lines, *purge, "at 70s restart n3", "end 180s"])), 0)
    for second, count in (69, 0), (90, 1), (165, 1), (175, 0):
        world.run_until(second)
        assert len(list(iter_instances(world, "n1"))) == count, second


def test_an_instance_that_the_first_sync_has_dropped_does_not_return_without_a_holder(monkeypatch):
    monkeypatch.setattr(deltas, "MAX_ABANDONED_ORIGINS", 0)  # the peers have reaped more members than they can name
    lines = "cluster 3 retention=4s reap=6s", "at 5s hold n3 db r1", "at 10s leave n3 disk"
    purge = "at 12s n1 put a b", "at 13s n1 delete a"
    world = Simulation(parse("\n".join([*lines, *purge, "at 70s restart n3", "end 180s"])), 0)
    world.run_until(179)
    assert not [name for name in world.hosts if list(iter_instances(world, name))]


def test_a_value_that_has_expired_while_its_node_was_down_is_not_written_again():
    lines = "cluster 3 retention=4s reap=6s", "at 5s n3 put k v node-bound ttl=100s", "at 10s leave n3 disk"
    purge = "at 12s n1 put a b", "at 13s n1 delete a"
    later = [f"at 69s skew {name} +60s" for name in ("n1", "n2", "n3")]  # past the TTL, while n3's timer has time left
    world = Simulation(parse("\n".join([*lines, *purge, *later, "at 70s restart n3", "end 90s"])), 0)
    world.run_until(80)
    assert not [name for name, host in world.hosts.items() if host.store.get(Kind.REGISTER, "k")]


@pytest.mark.parametrize("cluster", ["cluster 3", "cluster 3 retention=60s reap=60s"])
def test_a_restored_instance_that_awaits_its_renewal_hides_no_healthy_registration(cluster):
    lines = cluster, "at 5s renew n3 db 300s", "at 10s leave n3 disk", "at 11s hold n1 db w1"
    purge = "at 12s n1 put a b", "at 13s n1 delete a"
    world = Simulation(parse("\n".join([*lines, *purge, "at 400s restart n3", "end 430s"])), 0)
    world.run_until(420)
    for name in world.hosts:
        assert [(one.node_id, one.health) for _, one in iter_instances(world, name)] == [("n1", HEALTHY)]


@pytest.mark.parametrize("failure", ["crash", "leave"])
def test_a_restored_instance_that_awaits_its_renewal_hides_no_newer_one_in_its_grace_period(failure):
    lines = "cluster 3", "at 5s renew n3 db 30s", "at 10s leave n3 disk", "at 60s restart n3"
    later = "at 63s hold n1 db w1", f"at 65s {failure} n1 disk", "end 100s"
    world = Simulation(parse("\n".join([*lines, *later])), 0)
    for second in range(64, 95):
        world.run_until(second)
        assert [one.health for _, one in iter_instances(world, "n2")] == [HEALTHY], second


def test_a_restored_instance_that_is_never_renewed_ends_the_record_from_which_it_had_moved():
    moves = "at 2s renew n3 db 300s", "at 5s leave n3 disk", "at 7s renew n1 db 10s", "at 9s leave n1 disk"
    world = Simulation(parse("\n".join(["cluster 3", *moves, "at 30s restart n1", "at 60s restart n3", "end 80s"])), 0)
    world.run_until(70)
    assert not [name for name in world.hosts if list(iter_instances(world, name))]
