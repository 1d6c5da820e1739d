"""Data enters each site once, and a small write waits neither for bulk data nor for a hung gateway."""

import pytest

from tests.core.sites.worlds import BRANCHES, GOOD, MESH, OFFICE, THIN, THREE, SiteWorld

LOAD = "fill load/ 100 10KB"
LOAD_BYTES = 1_024_000
SIZES = ((20, 100), (22, 300))
"""When a large value is written, and its kilobytes. The second fits only into a window that the first has widened."""


def test_a_write_crosses_one_bridge_into_each_site():
    world = SiteWorld(3, MESH + "every 200ms from 10s to 20s n1 fill k{i}/ 1 20KB")
    world.advance(10)
    assert world.advance(22) < 1.2 * 2 * LOAD_BYTES
    assert world.has_converged()


@pytest.mark.parametrize("writer", ["n2", "n4"])
def test_a_bulk_load_crosses_once_in_either_direction_and_reaches_every_node_at_once(writer):
    world = SiteWorld(4, OFFICE + f"path b > a {GOOD}\nat 20s {writer} fill load/ 500 2KB")
    world.advance(20)
    assert world.advance(22) < 1.2 * LOAD_BYTES
    assert len(world.holders("load/500")) == 4


def test_a_bulk_load_passes_through_a_hub():
    world = SiteWorld(4, BRANCHES + f"at 20s n3 {LOAD}")
    world.advance(20)
    assert world.advance(22.5) < 1.2 * 2 * LOAD_BYTES
    assert "n4" in world.holders("load/100")


@pytest.mark.parametrize("path", ["c a", "a > c"])
def test_a_site_that_returns_gets_its_backlog_from_only_one_of_two_sites(path):
    paths = f"path a b {GOOD}\npath {path} {THIN}\npath {path.replace('a', 'b')} {THIN}\n"
    faults = f"at 20s down a c\nat 20s down b c\nat 21s n1 {LOAD}\nat 50s up a c\nat 50s up b c"
    world = SiteWorld(3, "site a n1\nsite b n2\nsite c n3 via n1\n" + paths + faults)
    world.advance(50)
    assert world.advance(80) < 1.3 * LOAD_BYTES
    assert world.has_converged()


def test_a_flag_overtakes_a_bulk_load_on_a_thin_link_and_no_node_there_claims_to_be_current():
    world = SiteWorld(4, OFFICE + f"path b > a {THIN}\nat 20s n1 fill load/ 200 10KB\nat 22s n1 put flag on")
    world.advance(25)
    assert len(world.holders("flag")) == 4
    world.advance(32)
    for name in ("n3", "n4"):
        assert world.statuses()[name] == "CATCHING_UP"
        assert 0 < world.report(name)["a"].missing_writes < 200
    world.advance(45)
    assert set(world.statuses().values()) == {"IN_SYNC"}
    assert world.report("n3")["a"].missing_writes == 0


def test_a_small_write_does_not_overtake_a_large_one_on_an_idle_bridge():
    writes = "".join(f"at {at}s n1 fill large{at}/ 1 {size}KB\nat {at}.01s n1 put flag{at} on\n" for at, size in SIZES)
    world, overtaken = SiteWorld(4, OFFICE + f"path b > a {GOOD}\n{writes}"), set()

    def check(host):
        holds = host.store.registers.get
        overtaken.update(at for at, _ in SIZES if holds(f"flag{at}") and not holds(f"large{at}/1"))

    world.after_input.append(check)
    world.advance(25)
    assert world.has_converged()
    assert not overtaken


def test_events_stay_in_order_while_one_of_them_waits_behind_a_bulk_load():
    world = SiteWorld(2, f"site a n1\nsite b n2\npath a b {THIN}\nat 20s n1 fill load/ 200 10KB")
    publisher = world.hosts["n1"]
    for number, size in enumerate((200_000, 1, 1)):
        world.advance(21 + number)
        publisher.engine.writes.publish("topic", bytes(size), "", publisher.monotonic_time(world.now))
        world.pump(publisher)
    world.advance(50)
    events = world.engine("n2").store.events
    assert [len(events.get_delivered(number).content.payload) for number in events.retained_numbers] == [200_000, 1, 1]
    assert events.gaps.count == 0


def test_a_branch_uploads_while_it_downloads():
    world = SiteWorld(
        2, f"site a n1\nsite b n2 private\npath b > a {THIN}\nat 20s n1 fill down/ 300 10KB\nat 22s n2 fill up/ 20 10KB"
    )
    world.advance(32)
    assert "n1" in world.holders("up/20")
    assert "n2" not in world.holders("down/300")


@pytest.mark.parametrize("hung", ["n1", "n2", "n3", "n4"])
def test_a_write_passes_a_hung_member(hung):
    writer = "n2" if hung == "n1" else "n1"
    world = SiteWorld(4, OFFICE + f"path b > a {GOOD}\nat 20s pause {hung}\nat 20s {writer} put k v")
    world.advance(22.5)
    assert world.holders("k") == {"n1", "n2", "n3", "n4"} - {hung}


def test_the_standby_bridge_does_not_repeat_the_records_of_a_slow_primary():
    world = SiteWorld(4, OFFICE + f"path b > a {THIN}\nevery 100ms from 20s to 30s n1 fill k{{i}}/ 1 10KB")
    world.advance(20)
    assert world.advance(40) < 1.25 * LOAD_BYTES
    assert world.has_converged()


def test_a_new_member_fetches_from_its_own_site_although_its_seed_is_elsewhere():
    world = SiteWorld(2, f"site a n1 via n1\nsite b n2 n3\npath a b {GOOD}\nat 10s n1 {LOAD}\nat 20s join n3 via n1")
    world.advance(20)
    assert world.advance(25) < 0.1 * LOAD_BYTES
    assert "n3" in world.holders("load/100")


def test_a_new_member_fetches_from_another_site_if_its_own_does_not_respond():
    world = SiteWorld(
        2, f"site a n1 via n1\nsite b n2 n3\npath a b {GOOD}\nat 9s n1 put k v\nat 20s pause n2\nat 20s join n3 via n1"
    )
    world.advance(25)
    assert "n3" in world.holders("k")


def test_a_join_over_a_failing_link_resumes_and_ends_before_the_node_is_ready():
    text = f"site a n1 via n1\nsite b n2 private\npath b > a {THIN}\nat 1s n1 {LOAD}\nat 20s join n2\n"
    world = SiteWorld(1, text + "at 23s nat-reset b", "bootstrap=15s")
    while not (world.now > 21 and world.engine("n2").ready):
        world.advance(world.now + 0.5)
    assert "n2" in world.holders("load/100")


def test_a_session_follows_its_client_between_branches_without_a_path():
    world = SiteWorld(4, BRANCHES + "at 20s n3 as shop put k v\nat 20001ms n4 as shop get k")
    world.advance(25)
    assert "n4" in world.holders("k")


def test_node_bound_values_return_to_a_site_that_has_purged_them():
    text = OFFICE + f"path b > a {GOOD}\nat 10s n4 put k v node-bound\nat 20s down a b\nat 100s up a b"
    world = SiteWorld(4, text, "reap=20s retention=10s")
    world.advance(99)
    assert "n1" not in world.holders("k")
    world.advance(125)
    assert len(world.holders("k")) == 4


def test_an_idle_branch_sends_few_bytes():
    world = SiteWorld(3, THREE + f"path b > a {GOOD}\npath c > a {GOOD}")
    world.advance(150)
    assert world.advance(250) / 100 / 2 < 500
