"""Branches that are set up from one image may have the same node ID, and even the same private address."""

import pytest

from gossip_grpc.core.model.records import Origin
from gossip_grpc.lab.sim.host import SimulatedHost
from tests.core.sites.worlds import GOOD, MESH, THREE, SiteWorld

SITES = f"site a n1 via n1\nsite b n2 n3 n4 private\nsite c n5 private\npath b > a {GOOD}\npath c > a {GOOD}\n"


def duplicate_id(monkeypatch, original, copy):
    new_origin = SimulatedHost.new_origin

    def duplicate_origin(host, now):
        origin = new_origin(host, now)
        return Origin(original, origin.generation) if host.name == copy else origin

    monkeypatch.setattr(SimulatedHost, "new_origin", duplicate_origin)


def run_with_duplicate(monkeypatch, original, actions):
    """Node n5 starts with the ID of `original`. Returns the hosts that are running at the end."""
    duplicate_id(monkeypatch, original, "n5")
    world = SiteWorld(4, SITES + actions)
    world.run_until(120)
    return {host.name for host in world.live_hosts()}


@pytest.mark.parametrize("original", ["n2", "n4"], ids=["a gateway at the same address", "no gateway"])
def test_a_new_node_stops_if_its_id_runs_at_another_branch(monkeypatch, original):
    assert run_with_duplicate(monkeypatch, original, "at 40s join n5") == {"n1", "n2", "n3", "n4"}


def test_a_node_that_has_started_alone_yields_to_the_established_one(monkeypatch):
    actions = "at 1s down a c\nat 40s join n5\nat 60s up a c"
    assert run_with_duplicate(monkeypatch, "n2", actions) == {"n1", "n2", "n3", "n4"}


def test_a_node_that_has_moved_to_another_branch_keeps_its_id(monkeypatch):
    assert run_with_duplicate(monkeypatch, "n2", "at 40s pause n2\nat 40s join n5\nat 60s crash n2") == {
        "n1",
        "n3",
        "n4",
        "n5",
    }


@pytest.mark.parametrize(
    ("options", "fault", "survivor"),
    [
        ("outage=60s", "at 40s crash n2", "n3"),
        ("heartbeat=10s pause=30s", "at 40s pause n2", "n3"),
        ("outage=60s", "", "n2"),
    ],
    ids=["killed", "hung", "running"],
)
def test_a_replacement_at_another_site_waits_for_patient_monitors(monkeypatch, options, fault, survivor):
    duplicate_id(monkeypatch, "n2", "n3")
    world = SiteWorld(2, f"{MESH}{fault}\nat 40s join n3", options)
    world.run_until(150)
    assert survivor in {host.name for host in world.live_hosts() if host.engine.ready}
    assert ("n3" in {host.name for host in world.live_hosts()}) == (survivor == "n3")


def test_a_duplicate_stops_if_only_other_sites_can_dial_the_original(monkeypatch):
    duplicate_id(monkeypatch, "n2", "n3")
    world = SiteWorld(2, f"{THREE}path a b {GOOD}\npath a c {GOOD}\nat 40s join n3")
    world.run_until(150)
    assert {host.name for host in world.live_hosts()} == {"n1", "n2"}
