"""Sites find their bridges without configuration, and members are declared dead only if no path leads to them."""

import pytest

from gossip_grpc.core.members.membership import Peer
from gossip_grpc.core.model.records import Origin
from tests.core.sites.worlds import BRANCHES, GOOD, MESH, OFFICE, THREE, SiteWorld


def test_branches_with_one_private_address_stay_alive_and_agree_on_the_voters():
    world = SiteWorld(4, BRANCHES)
    world.advance(60)
    assert world.bridges() == {"n1": (), "n2": (), "n3": ("n1", "n2"), "n4": ("n1", "n2")}
    assert not world.deaths
    assert set(world.statuses().values()) == {"IN_SYNC"}
    assert {len(voters.origins) for host in world.live_hosts() for voters in host.engine.quorum.voters} == {4}


def test_a_site_uses_two_bridges_without_a_common_member_and_drops_the_others():
    world = SiteWorld(6, f"site a n1 n2 n3\nsite b n4 n5 n6 private via n3\npath b > a {GOOD}")
    world.advance(50)
    bridges = [(name, other) for name, others in world.bridges().items() for other in others]
    assert len(bridges) == 2
    assert len({end for bridge in bridges for end in bridge}) == 4


def test_members_that_know_each_other_before_their_first_bridge_wait_for_its_handshakes():
    world = SiteWorld(4, OFFICE + "path b > a latency=350ms", start="formed")
    world.advance(25)
    assert not world.deaths


def test_one_member_of_each_site_is_enough_to_connect_them():
    world = SiteWorld(4, f"site a n1 n2 in n2\nsite b n3 n4 private out n4\npath b > a {GOOD}\nat 30s n3 put k v")
    world.advance(31)
    assert world.holders("k") == {"n1", "n2", "n3", "n4"}
    assert not world.deaths


def test_a_broken_path_is_given_up_without_a_death_and_is_used_again_when_it_returns():
    world = SiteWorld(3, MESH + "at 10s down a c\nat 40s n1 put k v\nat 41s up a c")
    world.advance(40.2)
    assert world.holders("k") == {"n1", "n2", "n3"}
    assert world.report("n1")["c"].via == "b"
    world.advance(100)
    assert world.report("n1")["c"].via is None
    assert not world.deaths


@pytest.mark.parametrize(("path", "seconds"), [("a b", 11), ("b > a", 16)])
def test_all_members_of_a_site_that_is_cut_off_are_declared_dead_and_return_with_it(path, seconds):
    world = SiteWorld(5, f"site a n1 n2\nsite b n3 n4 n5 out n3\npath {path} {GOOD}\nat 40s down a b\nat 70s up a b")
    world.advance(40 + seconds + 6)  # the one bridge has one witness, which waits for a refutation
    assert world.dead_at("n1") == {"n3", "n4", "n5"}
    assert not world.report("n1")["b"].is_reached
    world.advance(75)
    assert set(world.statuses().values()) <= {"IN_SYNC", "CATCHING_UP"}
    world.advance(86)  # a gateway that is back before the majority is distrusted for the isolation timeout of 11 s
    assert set(world.statuses().values()) == {"IN_SYNC"}


@pytest.mark.parametrize(("fault", "seconds"), [("crash", 4), ("pause", 12)])
def test_a_lone_member_that_nobody_can_dial_is_declared_dead(fault, seconds):
    world = SiteWorld(4, BRANCHES + f"at 35s {fault} n3")
    world.advance(35 + seconds)
    assert world.dead_at("n4") == {"n3"}


def test_a_killed_member_of_another_site_is_declared_dead_within_a_second():
    world = SiteWorld(3, MESH + "at 20s crash n3")
    world.advance(21)
    assert world.dead_at("n1") == {"n3"}


def test_a_hung_member_is_not_given_more_time_for_being_far_away():
    world = SiteWorld(3, "site a n1 n2\nsite b n3\npath a b latency=350ms\nat 60s pause n3")
    world.advance(72)
    assert world.dead_at("n1") == {"n3"}


def test_a_relayed_probe_starts_the_inquiry_of_the_second_monitor():
    world = SiteWorld(4, BRANCHES + "at 60s pause n3")
    world.advance(75)
    times = [accusation.content.at for accusation in world.engine("n1").membership.accusations("n3").values()]
    assert len(times) == 2
    assert max(times) - min(times) < 0.3


def test_a_bridge_is_replaced_before_it_times_out_when_a_nat_loses_its_table():
    world = SiteWorld(4, BRANCHES + "at 20s nat-reset b\nat 20s n1 put k v")
    world.advance(24.5)
    assert "n3" in world.holders("k")
    world.advance(40)
    assert not world.deaths


def test_a_site_that_restarts_offline_redials_the_bridges_on_its_disk():
    text = (
        BRANCHES + "at 20s down a b\nat 21s crash n3 disk\nat 22s restart n3 via n4\nat 60s up a b\nat 60s n1 put k v"
    )
    world = SiteWorld(4, text)
    world.advance(59)
    assert world.bridges()["n3"] == ("n1", "n2")
    world.advance(66)
    assert "n3" in world.holders("k")


def test_sites_reconnect_although_all_gateways_of_one_were_lost_while_it_was_offline():
    sites = f"site a n1 n2 n3\nsite b n4 private\npath b > a {GOOD}\n"
    world = SiteWorld(4, sites + "at 40s down a b\nat 60s crash n1\nat 60s crash n2\nat 61s n3 put k v\nat 62s up a b")
    world.advance(130)
    assert world.holders("k") == {"n3", "n4"}
    assert "n3" in world.bridges()["n4"]


def test_a_hub_that_restarts_empty_learns_the_voters_from_its_branches():
    world = SiteWorld(3, THREE + f"path b > a {GOOD}\npath c > a {GOOD}\nat 30s crash n1\nat 35s restart n1 via n1")
    world.advance(50)
    assert len({host.engine.quorum.voters for host in world.live_hosts()}) == 1


def test_a_seed_that_cannot_call_back_is_retried_until_its_member_record_has_arrived():
    world = SiteWorld(1, "site a n1")
    world.advance(1)
    membership = world.engine("n1").membership
    membership.directory.set_seeds(["hub:1"])
    membership.directory.record_contact(Origin("hub", 1), "hub:1", called="hub:1")
    assert membership.directory.unreached_seeds() == ["hub:1"]


def test_a_branch_finds_a_hub_that_has_left_and_returned():
    world = SiteWorld(4, BRANCHES + "at 20s leave n1 disk\nat 21s leave n2 disk\nat 40s restart n1\nat 70s n3 put k v")
    world.advance(71)
    assert world.holders("k") == {"n1", "n3", "n4"}


@pytest.mark.parametrize(("one", "other"), [("n1", "n2"), ("n3", "n4")])
def test_the_halves_of_a_split_site_stay_connected_through_another_site(one, other):
    faults = f"at 20s cut {one} | {other}\nat 40s {one} put x v\nat 40s {other} put y v"
    world = SiteWorld(4, OFFICE + f"path b > a {GOOD}\n" + faults)
    world.advance(60)
    assert len(world.holders("x")) == len(world.holders("y")) == 4
    assert not world.deaths


def test_a_seed_at_a_forwarded_port_carries_the_bridge_until_the_advertised_address_works():
    world = SiteWorld(3, THREE + f"path a b {GOOD}\npath a c {GOOD}")
    world.advance(10)
    engine, advertised = world.engine("n2"), world.engine("n2").membership.directory.peer("n1")
    engine.sites.finder.record_response("n1", "forwarded:1", engine.store.now, has_link=True)
    assert engine.membership.directory.peer("n1") == advertised  # a working bridge does not move
    engine.sites.finder.record_response("n1", "forwarded:1", engine.store.now)
    assert Peer("forwarded:1", "n1") in engine.membership.directory.neighbours()
    world.advance(25)
    assert engine.membership.directory.peer("n1") == advertised
