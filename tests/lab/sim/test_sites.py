"""The model of sites behaves as real networks do, and its checks detect a protocol that ignores sites."""

from pathlib import Path

import pytest

from gossip_grpc.core.crdt.events import EventBuffer
from gossip_grpc.core.writing import writes
from gossip_grpc.lab.sim.actions import Simulation
from gossip_grpc.lab.sim.check import run, run_seed
from gossip_grpc.lab.sim.scenario import PROFILE_DEFAULTS
from gossip_grpc.lab.sim.schedule import ScheduleError, format, parse  # noqa: A004  its name in the language
from gossip_grpc.lab.sim.sites.generate import generate_sites
from gossip_grpc.process.config.node_settings import PROFILES

UNAWARE = "interval=2s pause=8s"
"""The profile `lan` with the timing of `wan`: a node that knows nothing of sites."""

PAIR = "site a n1\nsite b n2\n"
THREE = "site a n1 n2\nsite b n3 n4{0}\nsite c n5 n6{0}\n"
HUB = THREE.format("") + "path a b latency=40ms\npath a c latency=40ms\n"
NAT = THREE.format(" private") + "path a b latency=40ms\npath a c latency=40ms\n"
MESH = HUB + "path b c latency=40ms\n"


def simulate(text, seconds):
    world = Simulation(parse(text), 1)
    world.run_until(seconds)
    return world


def replay_seed(seed, timing=None):
    """Run the schedule that an earlier generator made for a seed. `timing` is another seed for the run itself."""
    return run(
        (Path(__file__).parent / "site_schedules" / f"{seed}.txt").read_text(), seed if timing is None else timing
    )


def test_the_profiles_are_those_of_a_node():
    timers = "gossip_interval", "heartbeat_interval", "acceptable_pause"  # a schedule has its own retention
    assert {name: tuple(settings[one] for one in timers) for name, settings in PROFILES.items()} == PROFILE_DEFAULTS


def test_generated_schedules_survive_formatting_and_are_connected():
    for seed in range(100):
        schedule = parse(generate_sites(seed))
        assert parse(format(schedule)) == schedule
        network, side = Simulation(schedule, seed).sites, ["n1"]
        for name in side:
            linked = (one for one in network.site_of if network.can_dial(name, one) or network.can_dial(one, name))
            side += [one for one in linked if one not in side]
        assert sorted(side) == sorted(network.site_of)


def test_generated_schedules_have_up_to_30_sites_with_branches_batches_and_events():
    schedules = [parse(generate_sites(seed)) for seed in range(15, 500, 16)]
    assert max(len(schedule.sites) for schedule in schedules) == 30
    assert all(site.is_branch for schedule in schedules for site in schedule.sites[1:])
    assert {"batch", "publish"} <= {action.verb for schedule in schedules for action in schedule.actions}


SERIES = f"""cluster 2 profile=wan\n{PAIR}path a b bandwidth=125000
at 5s n1 batch config/ 8 25000\nat 10s n1 publish news 4 50000\nat 10.1s n1 publish news 1\nat 14s check\nend 15s"""


def test_batches_stay_whole_and_events_in_order_on_a_thin_link():
    assert run(SERIES, 1).violations == ()


@pytest.mark.parametrize(
    ("check", "owner", "name", "result"),
    [("batches", writes, "list_batch_sizes", ()), ("events", EventBuffer, "_is_deliverable", True)],
)
def test_a_torn_batch_and_an_event_that_overtakes_are_found(monkeypatch, check, owner, name, result):
    monkeypatch.setattr(owner, name, lambda *_: result)
    assert check in run(SERIES, 1).kinds


def test_checks_that_overlapping_faults_disturb_are_counted():
    faults = "at 41s n1 put k v\nat 50s down a b\nat 51s up a b\nat 52s n1 put k w\nat 60s check\nend 61s"
    counts = run(f"cluster 2 profile=wan\n{PAIR}path a b\n{faults}", 1).site_checks
    assert (counts + counts).describe_skipped() == "calm 0 of 2, delivery 2 of 4, idle 0 of 2"


@pytest.mark.parametrize(
    ("lines", "error"),
    [
        ("site a n1", "each node in exactly one `site` line"),
        ("site a n1 n2\nsite b n2", "each node in exactly one `site` line"),
        (PAIR + "path a c", "expected a site that is declared above"),
        (PAIR + "path a b\npath b > a", "no path yet"),
        (PAIR + "path a b reorder=1%", "expected one of latency"),
    ],
)
def test_an_invalid_topology_is_rejected(lines, error):
    with pytest.raises(ScheduleError, match=error):
        parse(f"cluster 2\n{lines}")


@pytest.mark.parametrize(("latency", "members"), [("300ms", 2), ("350ms", 1)])
def test_a_handshake_takes_three_round_trips_of_the_connect_timeout(latency, members):
    world = simulate(f"cluster 2 start=cold\n{PAIR}path a b latency={latency}", 20)
    assert len(world.hosts["n1"].store.members()) == members


def test_a_private_address_leads_to_the_own_site_and_a_firewall_admits_only_its_nodes():
    world = simulate(f"cluster 6\n{NAT}".replace("n1 n2", "n1 n2 in n1"), 0)
    hosts = world.hosts
    assert world.tcp.find_host(hosts["n3"], hosts["n6"].address) is hosts["n4"]
    assert world.tcp.find_host(hosts["n1"], hosts["n6"].address) is None
    assert world.tcp.find_host(hosts["n3"], hosts["n1"].address) is hosts["n1"]
    assert world.tcp.find_host(hosts["n3"], hosts["n2"].address) is None


def test_data_takes_the_time_of_the_bandwidth_and_is_counted_with_headers():
    world = simulate(f"cluster 2 interval=1h\n{PAIR}path a b bandwidth=200000\nat 5s n1 fill k 10 10000", 8)
    assert 0.5 < max(write.agreed_at - write.time for write in world.stats.spreads) < 0.7
    assert 103_000 < world.sites.traffic["a", "b", "rumor"] < 110_000


@pytest.mark.parametrize(
    ("fault", "earliest", "latest"),
    [("down a b\nat 5500ms up a b", 0.5, 1.0), ("nat-reset b", 0.5, 8.0), ("down a b\nat 15s up a b", 10.0, 15.0)],
)
def test_a_write_waits_for_a_retransmission_or_a_new_connection(fault, earliest, latest):
    write = simulate(f"cluster 2\n{PAIR}path a b\nat 5s {fault}\nat 5s n1 put k v", 25).stats.spreads[-1]
    assert earliest <= write.agreed_at - write.time <= latest


@pytest.mark.long
@pytest.mark.parametrize(
    ("checks", "lines"),
    [
        ({"views", "majority"}, f"cluster 2 {UNAWARE} start=cold\n{PAIR}path a b latency=350ms\nat 41s check"),
        ({"deaths"}, f"cluster 6 {UNAWARE}\n{NAT}at 41s check"),
        ({"voters"}, f"cluster 6 {UNAWARE} start=cold\n{NAT}at 41s check"),
        ({"copies"}, f"cluster 6 {UNAWARE}\n{MESH}at 41s n1 fill k 60 10000\nat 55s check"),
        (
            {"delivery"},
            f"cluster 2 {UNAWARE}\n{PAIR}path a b bandwidth=125000\nat 41s n1 fill k 200 10000\nat 42s n1 put k v",
        ),
        ({"detection"}, f"cluster 6 interval=2s pause=16s\n{MESH}at 41s pause n3\nat 55s resume n3"),
    ],
    ids=lambda value: "-".join(sorted(value)) if isinstance(value, set) else "",
)
def test_each_check_fails_for_nodes_that_ignore_sites_or_detect_late(checks, lines):
    assert run(lines, 1).kinds >= checks


@pytest.mark.long
@pytest.mark.parametrize("seed", range(5))  # one for each topology
def test_random_sites_pass_all_checks(seed):
    assert run_seed(seed, has_sites=True).violations == ()


WAVERING_GATEWAY = """
cluster 6 profile=wan
site a n1 n2 out n1
site b n3 n4 n5 out n3
site c n6 in n6
path a b latency=40ms bandwidth=125000
path a c latency=5ms bandwidth=12500000
path b c latency=20ms bandwidth=125000 loss=2%
at 41s down a b
at 41s down b c
at 41500ms n6 fill load1/ 60 10000
at 66s up a b
at 66s up b c
at 95s check
end 100s
"""


@pytest.mark.long
def test_a_site_that_returns_over_two_paths_fetches_its_data_once():
    assert run(WAVERING_GATEWAY, 1010).violations == ()


def test_the_checks_pass_on_good_paths():
    faults = "at 41s crash n3 disk\nat 42s n1 put k v\nat 50s restart n3\nat 91s check\nend 100s"
    assert run(f"cluster 6 profile=wan\n{MESH}{faults}", 1).violations == ()


@pytest.mark.parametrize(("cut", "is_unnoticed"), [("n1 | n2", False), ("n1 | n2 n3", True), ("n1 n2 | n3", True)])
def test_a_leave_counts_as_a_crash_only_if_a_peer_cannot_hear_of_it(cut, is_unnoticed):
    life = simulate(f"cluster 3\nat 1s cut {cut}\nat 1s leave n1", 6).hosts["n1"].life
    assert (life.ended, life.may_have_left_unnoticed) == ("leave", is_unnoticed)


def test_a_site_stays_alive_if_its_only_remaining_route_is_a_satellite_link():
    paths = "path a b latency=350ms\npath a c latency=75ms\npath b c latency=20ms\n"
    text = f"cluster 4 profile=wan\nsite a n1\nsite b n2\nsite c n3 n4\n{paths}at 41s down a c\nat 65s check\nend 66s"
    assert run(text, 1).violations == ()


@pytest.mark.long
def test_any_frame_on_a_bridge_shows_that_a_silent_neighbour_is_not_a_local_outage():
    assert replay_seed(200252).violations == ()


@pytest.mark.long
def test_monitors_across_slow_links_stop_asking_each_other_about_a_live_member():
    assert replay_seed(1100129).violations == ()


def test_a_site_stays_connected_if_its_only_open_port_crashes():
    assert replay_seed(1100161).violations == ()


def test_a_monitor_that_cannot_dial_confirms_a_crash_without_waiting_for_a_detour():
    assert replay_seed(1100151).violations == ()


def test_the_first_frames_of_a_redialled_satellite_link_clear_its_member():
    assert replay_seed(2050348).violations == ()


def test_a_redialled_bridge_replaces_a_dead_link_that_the_other_end_has_dialled():
    text = (
        f"cluster 2 profile=wan start=cold\n{PAIR}path a b latency=40ms\nat 41650ms nat-reset a\nat 41750ms n2 put k v"
    )
    world = Simulation(parse(text), 5)
    world.run_until(50)
    assert world.stats.spreads[-1].agreed_at - world.stats.spreads[-1].time < 3


def test_a_pull_that_brings_more_than_the_compared_digest_is_not_repeated_over_another_path():
    thin = "path a c latency=75ms bandwidth=125000\npath b c latency=110ms bandwidth=125000\n"
    loads = "at 41s n1 fill k 40 10000\nat 41200ms n1 fill l 200 10000\nat 80s check\nend 81s"
    assert run(f"cluster 3 profile=wan\n{PAIR}site c n3\npath a b latency=20ms\n{thin}{loads}", 1).violations == ()


@pytest.mark.long
def test_the_records_that_unlist_surplus_bridges_are_not_idle_traffic(monkeypatch):
    assert replay_seed(7000505, timing=0).violations == ()
    monkeypatch.setattr("gossip_grpc.lab.sim.sites.checks.UNLISTING_BYTES", 0)
    assert replay_seed(7000505, timing=0).kinds == {"idle"}


def test_the_backlog_before_a_load_is_not_counted_as_its_copies():
    writes = "at 40900ms n1 fill early/ 30 10000\nat 41s n1 fill load/ 40 10000\nat 60s check\nend 61s"
    checked = run(f"cluster 2 profile=wan\n{PAIR}path a b bandwidth=125000\n{writes}", 1)
    assert (checked.violations, checked.site_checks.due["copies"], checked.site_checks.skipped["copies"]) == ((), 1, 0)


def test_a_replaced_link_that_a_nat_has_dropped_does_not_hide_a_later_crash():
    assert replay_seed(9000376).violations == ()
