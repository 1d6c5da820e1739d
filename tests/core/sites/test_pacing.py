"""Probes, redials and rounds between sites are paced, because each costs bytes on a slow link."""

from itertools import pairwise
from types import SimpleNamespace

import pytest

from gossip_grpc.core.messages import Call, Outbox, PathProbe, Redial
from gossip_grpc.core.sites import bridge_finder
from gossip_grpc.core.sites.bridge_links import BridgeLinks
from gossip_grpc.core.sites.site_sync import SiteSync
from tests.core.sites.worlds import GOOD, THREE, SiteWorld


def record_effects(monkeypatch, world, name, is_wanted):
    """Return a list that gets the time of each wanted effect of a running node."""
    times, engine = [], world.engine(name)
    take_effects = engine.effects

    def take_and_record(*arguments):
        effects = take_effects(*arguments)
        times.extend(world.now for effect in effects if is_wanted(effect))
        return effects

    monkeypatch.setattr(engine, "effects", take_and_record)
    return times


def is_path_probe(effect):
    return isinstance(effect, Call) and isinstance(effect.request, PathProbe)


def test_probes_of_a_path_that_never_works_back_off(monkeypatch):
    world = SiteWorld(2, f"site a n1\nsite b n2\npath b > a {GOOD}")
    world.advance(1)
    probes = record_effects(monkeypatch, world, "n1", is_path_probe)
    world.advance(320)
    assert [round(later - earlier) for earlier, later in pairwise(probes)][-2:] == [80, 160]


@pytest.mark.parametrize("fault", ["", "at 20s crash n3\nat 20s crash n4"], ids=["online", "offline"])
def test_a_branch_tries_each_other_branch_once_and_then_one_a_minute(monkeypatch, fault):
    branches = "".join(
        f"site {site} n{number} non-voter\npath {site} > a {GOOD}\n" for number, site in enumerate("bcde", 2)
    )
    world = SiteWorld(5, "site a n1\n" + branches + fault)
    probes = record_effects(monkeypatch, world, "n2", lambda one: is_path_probe(one) and one.peer.node_id != "n1")
    world.advance(5)
    assert len(probes) == 3
    world.advance(100)
    assert [round(later - earlier) for earlier, later in pairwise(probes[3:])] == [60]


def test_a_member_that_has_left_and_returned_is_probed_without_its_earlier_backoff(monkeypatch):
    faults = "at 7s leave n2 disk\nat 11s restart n2"
    world = SiteWorld(3, THREE + f"path b > a {GOOD}\npath a c {GOOD}\n{faults}")
    probes = record_effects(monkeypatch, world, "n1", lambda one: is_path_probe(one) and one.peer.node_id == "n2")
    world.advance(24)
    assert [round(later - earlier) for earlier, later in pairwise(probes)][-1] == 10


def test_the_younger_members_of_a_site_leave_the_first_probes_to_the_older_ones(monkeypatch):
    world = SiteWorld(4, f"site a n1 n2 n3 n4\nsite b n5\npath b > a {GOOD}\nat 10s join n5 via n1")
    world.advance(9)
    probes = [record_effects(monkeypatch, world, f"n{number}", is_path_probe) for number in range(1, 5)]
    world.advance(12.5)
    assert sorted(map(len, probes)) == [0, 0, 1, 1]


def test_the_probes_in_flight_are_bounded(monkeypatch):
    monkeypatch.setattr(bridge_finder, "MAX_PATH_PROBES", 1)
    world = SiteWorld(1, THREE + f"path b > a {GOOD}\npath c > a {GOOD}\nat 10s join n2 via n1\nat 10s join n3 via n1")
    world.advance(9)
    probes = record_effects(monkeypatch, world, "n1", is_path_probe)
    world.advance(12)
    assert len(probes) == 1


def test_a_second_new_bridge_is_announced_half_a_second_after_the_first():
    world = SiteWorld(1, THREE + f"path a b {GOOD}\npath a c {GOOD}\nat 10s join n2 via n1\nat 10.1s join n3 via n1")
    announced_at = {}
    for step in range(200, 300):
        world.advance(step / 20)
        announced_at.setdefault(len(world.bridges()["n1"]), world.now)
    assert announced_at[2] - announced_at[1] == pytest.approx(0.5, abs=0.06)


def test_a_direct_probe_waits_for_a_second_after_the_relayed_one(monkeypatch):
    world = SiteWorld(2, f"site a n1\nsite b n2\npath b > a {GOOD}")
    world.advance(20)
    probes, engine = record_effects(monkeypatch, world, "n2", is_path_probe), world.engine("n2")
    host = world.hosts["n2"]
    engine.sites.finder.on_dial_failure("n1", host.monotonic_time(world.now))
    world.pump(host)
    world.advance(23)
    assert probes == [pytest.approx(21.1, abs=0.1)]


def test_a_silent_bridge_is_redialled_once_in_ten_seconds(monkeypatch):
    world = SiteWorld(2, f"site a n1\nsite b n2\npath b > a {GOOD}\nat 20s pause n1", "pause=60s")
    world.advance(19)
    redials = record_effects(monkeypatch, world, "n2", lambda effect: isinstance(effect, Redial))
    world.advance(32)
    assert len(redials) == 1


def test_an_idle_bridge_measures_its_round_trip_once_a_minute():
    outbox = Outbox()
    links = BridgeLinks(outbox)
    for now in range(150):
        links.record_frame("b", now)
    assert len(outbox.take()) == 3


def list_round_times(seconds, *, is_idle):
    """The start times of the rounds with a new gateway whose digest differs eight times a second."""
    rounds = []
    scheduler = SimpleNamespace(start_one_way_round=lambda _peer, _strategy, now: rounds.append(now) or True)
    world = SiteWorld(2, f"site a n1\nsite b n2\npath a b {GOOD}")
    world.advance(5)
    membership = world.engine("n1").membership
    sync = SiteSync(membership, scheduler, ["n2"], Outbox())
    sync.on_map_change(membership.sites, 0.0)
    for now in (step / 8 for step in range(8 * seconds)):
        sync.on_digest_mismatch(membership.sites, "n2", now, is_idle=is_idle)
        if now >= sync.deadline:
            sync.tick(membership.sites, now)
    return rounds


def test_rounds_wait_for_a_new_gateway_to_settle_and_are_batched():
    assert list_round_times(3, is_idle=True) == [2, 2.25, 2.5, 2.75]


def test_gateways_rarely_compare_their_data_while_writes_keep_arriving():
    assert list_round_times(25, is_idle=False) == [2, 10, 20]
