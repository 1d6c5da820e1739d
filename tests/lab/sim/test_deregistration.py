"""A node that has missed a deregistration does not bring the instance back, even after the others have purged it."""

import pytest

from gossip_grpc.discovery.instances import iter_instances
from gossip_grpc.lab.sim.actions import Simulation
from gossip_grpc.lab.sim.schedule import parse

RETURNS_AT, ENDS_AT = 800, 850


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
    assert list(iter_instances(world.hosts["n1"].store, "db"))
    for second in range(RETURNS_AT, ENDS_AT):
        world.run_until(second)
        assert not list(iter_instances(world.hosts["n1"].store, "db")), second
    assert not list(iter_instances(world.hosts["n3"].store, "db"))
