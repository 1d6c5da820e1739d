"""Failure detection in simulated clusters: crashed members are declared dead in time, and healthy ones are not."""

import random
from itertools import islice
from typing import NamedTuple

import pytest

from gossip_grpc.core.crdt.members import accusation_of
from gossip_grpc.core.engine import Engine, EngineSettings
from gossip_grpc.core.members.membership import MemberState
from gossip_grpc.core.members.phi_accrual import DetectorSettings, Phase
from gossip_grpc.core.members.reachability import ReachabilityTracker
from gossip_grpc.core.messages import (
    Call,
    Heartbeat,
    HostProbe,
    LinkEnd,
    Neighbours,
    Notice,
    ProbeReply,
    ProbeRequest,
    Send,
    Stage,
)
from gossip_grpc.core.model.limits import Limits
from gossip_grpc.core.model.records import Kind, Lease, Member, Origin, Record, UnreachableReason
from gossip_grpc.core.replica.digests import Digest
from gossip_grpc.core.replica.store import Store
from gossip_grpc.errors import LocalError, NotFoundError, Reason
from gossip_grpc.lab.sim.actions import Simulation
from gossip_grpc.lab.sim.schedule import parse
from gossip_grpc.lab.sim.stats import KIND_PROBE
from gossip_grpc.node.wire import digests
from gossip_grpc.process.config import Config
from tests.support.samples import A, B, C, D, accusation, member

ALIVE, SUSPECT, DEAD, LEFT = MemberState.ALIVE, MemberState.SUSPECT, MemberState.DEAD, MemberState.LEFT

QUICK = DetectorSettings(heartbeat_interval=0.5, acceptable_pause=1.0)


class Seen(NamedTuple):
    """A change as one node saw it."""

    time: float
    at: str
    member: str
    after: MemberState | None


class Watched(Simulation):
    """A simulation that records each node's view of the members."""

    def __init__(self, text: str, seed: int = 1) -> None:
        super().__init__(parse(text), seed)
        self.seen: list[Seen] = []
        self.after_change.append(
            lambda host, change: self.seen.append(Seen(self.now, host.name, change.node_id, change.after))
        )

    def of(self, host: str) -> Engine:
        engine = self.hosts[host].engine
        assert engine is not None
        return engine

    def views(self, name: str) -> set[MemberState | None]:
        """A member's status at all other nodes that are running and not paused."""
        standings = [
            self.of(host.name).membership.member_info(name)
            for host in self.live_hosts()
            if host.name != name and not host.paused
        ]
        return {None if standing is None else standing.status for standing in standings}

    def when(self, name: str, after: MemberState | None) -> list[float]:
        return [one.time for one in self.seen if (one.member, one.after) == (name, after)]

    def ever(self, after: MemberState | None) -> set[str]:
        return {one.member for one in self.seen if one.after is after}

    def all_alive(self) -> bool:
        return all(self.views(host.name) == {ALIVE} for host in self.live_hosts())

    def accusers(self) -> set[str]:
        """The nodes that have written an accusation."""
        return {
            str(slot[1])
            for host in self.hosts.values()
            for record in host.store.records()
            if record.kind is Kind.ACCUSATION and isinstance(slot := record.slot, tuple)
        }


def run(text: str, until: float, seed: int = 1) -> Watched:
    world = Watched(text, seed)
    world.run_until(until)
    return world


# Crashes


@pytest.mark.parametrize("seed", range(3))
def test_a_crashed_node_is_suspect_and_then_dead_everywhere_within_seconds(seed: int) -> None:
    world = run("cluster 20\nat 10s crash n7", 15.0, seed)
    assert world.views("n7") == {DEAD}
    assert len(world.when("n7", DEAD)) == 19
    assert max(world.when("n7", DEAD)) < 14.0
    assert min(world.when("n7", SUSPECT)) < min(world.when("n7", DEAD))
    assert world.ever(DEAD) == {"n7"}


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.no_cover
def test_an_unresponsive_host_is_declared_dead_despite_packet_loss(seed: int) -> None:
    text = "cluster 20\nnetwork loss=10%\nat 10s link n7 loss=100%"
    world = run(text, 22.0, seed)
    assert {world.of(f"n{number}").membership.status("n7") for number in range(1, 21) if number != 7} == {DEAD}


@pytest.mark.parametrize("count", [2, 3, 4])
def test_a_crash_is_detected_in_the_smallest_clusters(count: int) -> None:
    world = run(f"cluster {count}\nat 10s crash n2", 20.0)
    assert world.views("n2") == {DEAD}
    assert world.ever(DEAD) == {"n2"}


def test_the_simultaneous_crash_of_half_the_nodes_is_detected() -> None:
    crashes = "\n".join(f"at 10s crash n{number}" for number in range(1, 21, 2))
    world = run(f"cluster 20\n{crashes}", 25.0)
    for number in range(1, 21):
        assert world.views(f"n{number}") == {DEAD if number % 2 else ALIVE}


@pytest.mark.long
@pytest.mark.parametrize("crashed_monitors", [2, 3])
def test_a_member_that_crashes_with_its_monitors_is_dead_within_a_second(crashed_monitors: int) -> None:
    monitors = run("cluster 30", 0.0).of("n1").membership.monitors.monitors_of("n7")
    victims = {"n7", *monitors[:crashed_monitors]}
    world = run("cluster 30\n" + "\n".join(f"at 5s crash {name}" for name in sorted(victims)), 6.0)
    assert all(world.views(name) == {DEAD} for name in victims)
    assert world.ever(SUSPECT) | world.ever(DEAD) == victims


def test_a_dead_member_is_only_called_occasionally(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(DetectorSettings, "silence_probe_delay", float("inf"))  # those probes go to live members
    world = run("cluster 10\nat 5s crash n4", 10.0)
    assert all("n4" not in world.of(host.name).membership.directory.peers() for host in world.live_hosts())
    probes = world.stats.requests[KIND_PROBE][0]
    world.run_until(60.0)
    assert world.stats.requests[KIND_PROBE][0] == probes


def test_a_node_restarted_from_disk_is_alive_immediately_and_knows_all_members() -> None:
    world = run("cluster 5\nat 5s crash n1 disk\nat 15s restart n1", 18.0)
    assert world.all_alive()
    assert max(world.when("n1", ALIVE)) < 17.0
    world.apply(parse("cluster 5\nat 1s crash n2").actions[0])
    world.run_until(30.0)
    assert world.views("n2") == {DEAD}


def test_a_node_back_without_its_disk_under_another_address_is_alive_everywhere_in_three_seconds() -> None:
    # B1 belongs to another cluster, and swaps addresses with n1.
    text = "cluster 8\ncluster B 2\nat 5s crash n1\nat 5s crash B1\nat 10s swap n1 B1\nat 15s restart n1"
    world = run(text, 18.0)
    assert {world.of(f"n{number}").membership.status("n1") for number in range(2, 9)} == {ALIVE}
    assert {world.of(f"n{number}").membership.directory.address("n1") for number in range(2, 9)} == {
        world.hosts["n1"].address
    }


def test_a_leaving_member_is_left_and_never_suspect() -> None:
    world = run("cluster 6\nat 5s leave n3", 30.0)
    assert world.views("n3") == {LEFT}
    assert not world.when("n3", SUSPECT)
    assert world.ever(DEAD) == set()


# Joining long after a member has died

NEWCOMER = "cluster {count}\nat 1s n2 put k v node-bound\nat 2s crash n3\nat 9s crash n2\nat 60s restart n3"


@pytest.mark.parametrize("count", [3, 4, 6])
def test_a_newcomer_never_shows_a_node_bound_value_of_a_member_that_is_long_dead(count: int) -> None:
    world = Watched(NEWCOMER.format(count=count))
    for moment in range(6010, 7600, 10):
        world.run_until(moment / 100)
        if world.of("n3").ready:
            assert world.hosts["n3"].store.registers.get("k") is None, (
                moment,
                world.of("n3").membership.member_info("n2"),
            )
    assert world.of("n3").membership.status("n2") is DEAD
    assert world.ever(DEAD) == {"n2", "n3"}


def test_a_newcomer_shows_a_suspects_node_bound_value_once_it_is_alive() -> None:
    engine = engine_of()
    value = Record(Kind.REGISTER, "k", B, 2, 2, Lease("v", 0, node_bound=True))
    engine.on_push(C, "c:1", [member(B), member(C), accusation(B, C), value], None, 0.0)
    assert (engine.membership.status("b"), engine.store.registers.get("k")) == (SUSPECT, None)
    engine.on_push(C, "c:1", [accusation(B, C, 3, withdrawn=True)], None, 1.0)
    assert engine.store.registers.get("k") == value
    engine.on_push(C, "c:1", [accusation(B, C, 4)], None, 2.0)
    assert (engine.membership.status("b"), engine.store.registers.get("k")) == (SUSPECT, value), (
        "it was alive here before"
    )
    engine.lifecycle.stage = Stage.JOINING
    engine.on_push(C, "c:1", [member(B, 5, incarnation=2), accusation(B, C, 5, incarnation=2)], None, 3.0)
    assert engine.store.registers.get("k") is None, "its accusation came after its record, in the first sync"


# False positives


@pytest.mark.long
@pytest.mark.no_cover
def test_loss_and_latency_cause_no_false_deaths() -> None:
    world = run("cluster 15\nnetwork loss=10% latency=20ms..100ms", 300.0)
    assert world.ever(DEAD) == set()


def deaf(name: str, count: int, at: str = "5s") -> str:
    """Drop all inbound traffic of a node. Its outbound traffic still passes."""
    others = " ".join(f"n{number}" for number in range(1, count + 1) if f"n{number}" != name)
    return f"at {at} cut {others} > {name}"


def declared_dead(world: Watched, *, but: str = "") -> set[str]:
    """The members that any node has declared dead, ignoring one node's view."""
    return {one.member for one in world.seen if one.after is DEAD and one.at != but}


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.no_cover
def test_a_monitor_without_inbound_traffic_causes_no_false_deaths(seed: int) -> None:
    world = run(f"cluster 10\n{deaf('n1', 10)}", 60.0, seed)
    assert "n1" in world.accusers()
    assert declared_dead(world, but="n1") <= {"n1"}
    for number in range(2, 11):
        assert {world.of(f"n{other}").membership.status(f"n{number}") for other in range(2, 11)} == {ALIVE}
    world.network.heal()
    world.run_until(70.0)
    assert world.all_alive()


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in (1, 2))])
@pytest.mark.long
def test_one_way_links_cause_no_false_deaths(seed: int) -> None:
    rng = random.Random(seed)
    links = [rng.sample(range(1, 11), 2) for _ in range(8)]
    cuts = "\n".join(f"at 5s cut n{here} > n{there}" for here, there in links)
    world = run(f"cluster 10\n{cuts}", 120.0, seed)
    assert declared_dead(world) == set()


def test_a_node_paused_for_a_minute_recovers_without_accusing_others() -> None:
    """As with SIGSTOP and SIGCONT."""
    world = run("cluster 10\nat 10s pause n4\nat 70s resume n4", 69.9)
    assert world.views("n4") == {DEAD}
    world.run_until(73.0)
    assert world.all_alive()
    world.run_until(100.0)
    assert world.all_alive()
    assert "n4" not in world.accusers()
    assert declared_dead(world) == {"n4"}


@pytest.mark.parametrize("jump", ["+1h", "-1h"])
def test_a_wall_clock_that_jumps_changes_nothing(jump: str) -> None:
    world = run(f"cluster 6\nat 5s skew n2 {jump}\nat 10s crash n5", 30.0)
    assert world.ever(SUSPECT) == {"n5"}
    assert world.views("n5") == {DEAD}


def test_a_short_pause_is_no_death() -> None:
    world = run("cluster 8\nat 5s pause n1\nat 6s resume n1\nat 10s pause n2\nat 11s resume n2", 20.0)
    assert declared_dead(world) == set()


def test_a_long_pause_and_the_following_burst_do_not_slow_detection() -> None:
    world = run("cluster 6\nat 10s pause n2\nat 40s resume n2", 60.0)
    assert world.all_alive()
    for host in world.live_hosts():
        for watch in world.of(host.name).failure_detection.detector.peers.values():
            assert watch.intervals.mean < 3.2
    world.apply(parse("cluster 6\nat 1s crash n2").actions[0])
    world.run_until(65.0)
    assert world.views("n2") == {DEAD}


def test_a_broadcast_write_triggers_no_round() -> None:
    def rounds(text: str) -> int:
        world = run(text, 60.0)
        assert world.has_converged()
        return sum(world.of(host.name).stats.rounds for host in world.live_hosts())

    assert rounds("cluster 8\nevery 5s from 5s to 55s n1 put k v") < 1.2 * rounds("cluster 8")


@pytest.mark.parametrize("pause", [1, 4, 8])
def test_the_simulator_uses_the_nodes_detector_defaults(pause: int) -> None:
    assert Watched(f"cluster 2 pause={pause}s").of("n1").settings.detector == Config(acceptable_pause=pause).detector


# Recovery


@pytest.mark.long
def test_both_sides_of_a_partition_declare_the_other_dead_and_converge_after_it() -> None:
    text = "cluster 10\nat 5s cut n1 n2 n3 n4 n5 | n6 n7 n8 n9 n10\nat 60s heal"
    world = run(text, 59.9)
    assert {world.of("n1").membership.status(f"n{number}") for number in range(6, 11)} == {DEAD}
    world.run_until(65.0)
    assert world.all_alive()
    assert world.has_converged()


def test_a_partition_heals_after_both_sides_have_reaped_each_other() -> None:
    world = Watched("cluster 6 reap=20s\nat 5s cut n1 n2 n3 | n4 n5 n6\nat 60s heal")
    world.run_until(59.9)
    assert {world.of("n1").membership.member_info(name) for name in ("n4", "n5", "n6")} == {None}
    world.run_until(70.0)
    assert world.all_alive()
    incarnations = [world.of(host.name).membership.next_incarnation() for host in world.live_hosts()]
    world.run_until(90.0)
    assert [world.of(host.name).membership.next_incarnation() for host in world.live_hosts()] == incarnations
    assert max(incarnations) <= 5, "once is enough"


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
def test_node_bound_values_purged_during_a_partition_converge(seed: int) -> None:
    cut, heal = "at 5s cut n1 n2 | n3 n4\n", "at 60s heal\n"
    world = Watched(f"cluster 4 reap=20s retention=10s\nat 1s n1 put k v node-bound\n{cut}{heal}", seed)
    world.run_until(59.9)
    assert [host.store.registers.get("k") is None for host in world.live_hosts()] == [False, False, True, True]
    assert world.of("n3").store.floor, "it is purged there"
    world.run_until(80.0)
    assert world.has_converged()
    assert [host.store.registers.get("k") is None for host in world.live_hosts()] == [False] * 4
    written = world.of("n1").store.coverage.sequence(world.of("n1").store.origin)
    world.run_until(120.0)
    assert world.of("n1").store.coverage.sequence(world.of("n1").store.origin) == written, "once is enough"


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
def test_two_nodes_partitioned_together_return_without_false_deaths(seed: int) -> None:
    world = run("cluster 8\nat 5s cut n1 n2 | n3 n4 n5 n6 n7 n8\nat 40s heal", 39.9, seed)
    healthy = {f"n{number}" for number in range(3, 9)}
    before = len(world.seen)
    world.run_until(50.0)
    assert not [one for one in world.seen[before:] if one.after is DEAD and {one.at, one.member} <= healthy]
    assert world.all_alive()


def test_two_mutually_dead_nodes_recover_without_a_storm() -> None:
    world = run("cluster 2\nat 5s cut n1 | n2\nat 60s heal", 59.9)
    assert (world.views("n1"), world.views("n2")) == ({DEAD}, {DEAD})
    world.run_until(65.0)
    assert world.all_alive()
    incarnations = [world.of(name).membership.next_incarnation() for name in ("n1", "n2")]
    calls = sum(count for count, _ in world.stats.requests)
    world.run_until(75.0)
    assert [world.of(name).membership.next_incarnation() for name in ("n1", "n2")] == incarnations
    assert max(incarnations) <= 3, "each refutes at most once"
    assert sum(count for count, _ in world.stats.requests) - calls < 100, "heartbeats and rounds"
    assert world.all_alive()


def test_a_whole_cluster_that_stops_and_starts_forms_again_from_disk() -> None:
    names = [f"n{number}" for number in range(1, 7)]
    stops = "\n".join(f"at {10 + number}s crash {name} disk" for number, name in enumerate(names))
    starts = "\n".join(f"at {30 + number}s restart {name}" for number, name in enumerate(names))
    world = run(f"cluster 6\n{stops}\n{starts}", 50.0)
    assert world.all_alive()
    assert world.has_converged()


def test_clusters_whose_nodes_swap_addresses_never_meet() -> None:
    world = run("cluster 4\ncluster B 4\nat 5s swap n1 B1\nat 5s swap n2 B2", 60.0)
    for host in world.live_hosts():
        assert all(name.startswith(host.cluster) for name in host.store.members())


@pytest.mark.long
@pytest.mark.no_cover
def test_two_thousand_members_fit_in_messages_of_less_than_four_mebibytes() -> None:
    """Checks message sizes with long names. To save time, convergence is tested with fewer members."""
    store = Store(A)
    origins = [Origin(f"a-node-with-quite-a-long-name-{number}", 1_700_000_000_000) for number in range(2000)]
    tags = {"role": "x" * 100}
    store.merge([member(origin, tags=tags) for origin in origins], 0.0)
    store.merge([accusation(origin, origins[0], 2 + number) for number, origin in enumerate(origins)], 0.0)
    messages = [
        *digests.encode_delta(store.delta(Digest()), Limits().chunk_bytes),
        digests.encode_digest(store.digest()),
    ]
    assert max(message.ByteSize() for message in messages) < 4 << 20
    world = run("cluster 60\nat 1s join n61\nat 5s crash n7", 10.0)
    assert {frozenset(host.store.members()) for host in world.live_hosts()} == {frozenset(world.hosts)}
    assert world.views("n7") == {DEAD}
    assert world.largest_message < 4 << 20


# Reaping


def test_a_dead_member_is_reaped_and_not_learned_again_from_a_slow_node() -> None:
    world = Watched("cluster 6 reap=30s\nat 5s crash n3\nat 15s pause n6\nat 60s resume n6")
    world.run_until(59.9)
    assert world.views("n3") == {None}
    assert world.of("n6").membership.status("n3") is DEAD, "it slept"
    assert world.hosts["n6"].store.members().keys() >= {"n3"}
    world.run_until(90.0)
    assert world.views("n3") == {None}
    assert len(world.when("n3", None)) == 5
    assert not world.when("n3", ALIVE)
    assert not [host for host in world.live_hosts() if host.store.accusations("n3")]


@pytest.mark.parametrize(("member", "end"), [("n5", "crash"), ("n3", "leave")], ids=["monitored by it", "by others"])
def test_a_resumed_node_detects_the_death_of_an_already_reaped_member(member: str, end: str) -> None:
    away = "at 5s pause n1\nat 5s cut n1 | n2 n3 n4 n5 n6"
    world = Watched(f"cluster 6 reap=20s\n{away}\nat 7s {end} {member}\nat 60s heal\nat 60s resume n1")
    world.run_until(59.9)
    assert world.of("n2").membership.member_info(member) is None
    world.run_until(200.0)
    assert [one.after for one in world.seen if (one.at, one.member) == ("n1", member)][-2:] == [DEAD, None]


def test_a_stale_suspect_is_accused_once_in_each_reap_after() -> None:
    settings = EngineSettings(check_invariants=False, detector=DetectorSettings(reap_after=30.0))
    engine = Engine(A, Member(0, "a:1"), settings, random.Random(0), 0.0)
    others = [Origin(name, 1) for name in "bcde"]
    engine.on_push(B, "b:1", [*map(member, others), accusation(C, B)], None, 0.0)
    written = []
    for now in (29.0, 31.0, 32.0, 60.0, 62.0):
        engine.failure_detection.reaper.accuse_stale_suspects(now)
        own = engine.membership.accusations("c").get("a")
        written.append(own and accusation_of(own).at - engine.store.wall_offset)
    assert written == [None, 31.0, 31.0, 31.0, 62.0]


def test_a_node_seconds_only_the_latest_incarnation_of_a_reaped_member() -> None:
    engine = Engine(A, Member(0, "a:1"), EngineSettings(check_invariants=False), random.Random(0), 0.0)
    engine.on_push(B, "b:1", [member(B), member(C), member(D)], None, 0.0)
    engine.failure_detection.reaper.drop_member("d")
    engine.on_push(B, "b:1", [accusation(D, B, incarnation=2), accusation(D, C, incarnation=1)], None, 1.0)
    seconded = engine.store.accusations("d")["a"]
    assert accusation_of(seconded).incarnation == 2
    engine.on_push(C, "c:1", [accusation(D, C, 3, incarnation=1)], None, 2.0)
    assert engine.store.accusations("d")["a"] is seconded, "two nodes would answer each other forever"


def test_a_member_whose_host_stays_silent_is_probed_once_after_many_failed_calls() -> None:
    tracker, due = ReachabilityTracker(), []
    for failures in range(1, 50):
        tracker.record_failure("b", "b:1", "no answer")
        due += [failures] * tracker.needs_probe("b", is_accused=False)
        assert not tracker.needs_probe("b", is_accused=True)
    assert due == [22]


def test_a_node_that_left_long_ago_does_not_reap_itself() -> None:
    left = "at 5s leave n1\nat 5001ms crash n1 disk\nat 10s skew n1 +48h"
    back = "at 12s cut n1 | n2 n3\nat 12s restart n1\nat 14s heal"
    world = run(f"cluster 3\n{left}\n{back}", 11.9)
    assert world.views("n1") == {LEFT}
    world.run_until(40.0)
    assert world.all_alive(), "its incarnations have not begun anew, below the one in which it left"


def test_a_node_that_has_reaped_its_peers_relearns_them_without_a_call_from_each() -> None:
    cut = "at 6s skew n4 -30s\nat 7s cut n5 > n4 n3 n2 n1\nat 8s skew n3 -30s\nat 22s heal"
    world = run(f"cluster 5 reap=3s\nnetwork latency=1ms..200ms\n{cut}", 21.9, seed=282)
    assert world.of("n5").membership.member_info("n4") is None
    world.run_until(40.0)
    assert world.all_alive()


def comings_and_goings(seed: int) -> tuple[str, float]:
    """A schedule in which nodes are often away for longer than `reap_after`, and the time when the faults end."""
    rng = random.Random(seed)
    nodes = [f"n{number}" for number in range(1, rng.randint(3, 5) + 1)]
    now, lines = 1.0, [(0.0, "")]
    for _ in range(rng.randint(3, 12)):
        now += rng.choice([0.1, 1.0, 5.0])
        node, *others = rng.sample(nodes, len(nodes))
        rest, back = " ".join(others), now + rng.choice([1.0, 5.0, 15.0])
        leaves = [(now, f"leave {node}"), (now + 0.001, f"crash {node} disk"), (back, f"restart {node}")]
        lines += rng.choice(
            [
                leaves,
                [*leaves, (now + 0.5, f"skew {node} +30s"), (now + 0.5, f"cut {rest} | {node}"), (back + 1.0, "heal")],
                [(now, f"crash {node} disk"), (back, f"restart {node}")],
                [(now, f"{rng.choice(['crash', 'leave'])} {node}"), (back, f"restart {node}")],
                [(now, f"pause {node}"), (back, f"resume {node}")],
                [(now, f"cut {rest} {rng.choice('>|')} {node}"), (back, "heal")],
                [(now, f"cut {node} > {rest}"), (back, "heal")],
                [(now, f"skew {node} {rng.choice(['+30s', '-30s'])}")],
            ]
        )
    end = now + 30.0
    lines += [(end, f"restart {node}") for node in nodes]
    head = f"cluster {len(nodes)} reap={rng.choice([3, 10])}s\nnetwork latency={rng.choice(['1ms', '1ms..200ms'])}"
    return "\n".join([head, *(f"at {time * 1000:.0f}ms {line}" for time, line in sorted(lines) if line)]), end


@pytest.mark.no_cover
@pytest.mark.long
def test_membership_converges_after_arbitrary_reaping(simulated: range) -> None:
    for seed in simulated:
        schedule, end = comings_and_goings(seed)
        assert run(schedule, end + 30.0, seed).all_alive(), f"seed {seed}:\n{schedule}"


def test_an_operator_removes_a_dead_member_everywhere_and_a_new_generation_can_join() -> None:
    world = run("cluster 6\nat 5s crash n3\nat 40s restart n3", 20.0)
    world.of("n1").forget_member("n3", world.hosts["n1"].monotonic_time(world.now))
    world.run_until(25.0)
    assert world.views("n3") == {None}
    world.run_until(45.0)
    assert world.views("n3") == {ALIVE}


def test_a_removed_member_that_is_alive_rejoins() -> None:
    world = run("cluster 6\nat 5s cut n3 | n1 n2 n4 n5 n6\nat 30s heal", 15.0)
    world.of("n1").forget_member("n3", world.hosts["n1"].monotonic_time(world.now))
    world.run_until(29.9)
    assert world.views("n3") == {None}
    world.run_until(40.0)
    assert world.all_alive()


def test_only_members_that_are_dead_or_have_left_can_be_forgotten() -> None:
    world = run("cluster 3", 5.0)
    with pytest.raises(LocalError, match="n2 is ALIVE; only members that are DEAD or LEFT") as alive:
        world.of("n1").forget_member("n2", 5.0)
    assert alive.value.reason is Reason.MEMBER_ALIVE
    with pytest.raises(NotFoundError, match="there is no member 'n9'") as unknown:
        world.of("n1").forget_member("n9", 5.0)
    assert unknown.value.reason is Reason.MEMBER_NOT_FOUND


# A single engine


def engine_of(*peers: Origin, detector: DetectorSettings | None = None) -> Engine:
    """Node a at time 0: ready, with some peers and without rounds."""
    settings = EngineSettings(gossip_interval=1e9, detector=detector or QUICK)
    engine = Engine(A, Member(0, "a:1"), settings, random.Random(1), 0.0)
    engine.store.merge([member(peer) for peer in peers], 0.0)
    engine.tick(0.0)
    engine.effects()
    return engine


def probes(engine: Engine) -> list[Call]:
    """The probes of failure detection, without those that only test a silence."""
    return [one for one in engine.effects() if isinstance(one, Call) and type(one.request) is ProbeRequest]


def until(engine: Engine, end: float) -> list[Call]:
    """Advance time as a driver does, and return the probes that were sent."""
    asked: list[Call] = []
    while engine.deadline() <= end:
        engine.tick(engine.deadline())
        asked += probes(engine)
    return asked


def beat(engine: Engine, origin: Origin, now: float, *, incarnation: int = 1) -> None:
    message = Heartbeat(incarnation, 1 + int(now * 1000), engine.digest_hash())
    engine.on_message(origin, f"{origin.node_id}:1", message, now)


def accused(engine: Engine, name: str = "b") -> bool:
    return "a" in engine.membership.accusations(name)


def refuse(engine: Engine, call: Call, now: float) -> None:
    engine.on_failure(call, "connection refused", now, silence=UnreachableReason.REFUSED)


def host_probes(engine: Engine) -> dict[str | None, HostProbe]:
    return {one.peer.node_id: one for one in engine.effects() if isinstance(one, HostProbe)}


def accusing() -> Engine:
    """Node a at 1.0, which accuses b, its only peer."""
    engine = engine_of(B)
    (ping,) = until(engine, 1.0)
    refuse(engine, ping, 1.0)
    assert accused(engine)
    return engine


def test_an_overdue_member_is_probed_directly_then_indirectly_and_accused_after_the_pause() -> None:
    engine = engine_of(B, C)
    beat(engine, C, 0.2)
    ping, asked = until(engine, 1.4)
    assert (ping.peer.node_id, ping.request) == ("b", ProbeRequest(B))
    assert (asked.peer.node_id, asked.request) == ("c", ProbeRequest(B, relay=True))
    assert engine.failure_detection.detector.peers["b"].phase is Phase.ASKING
    engine.on_failure(ping, "lost", 1.4)
    engine.on_probe_reply(asked, C, "c:1", ProbeReply(reached=False), 1.4)
    until(engine, 2.4)
    assert not accused(engine)
    until(engine, 2.5)
    assert engine.membership.status("b") is SUSPECT
    assert accusation_of(engine.membership.accusations("b")["a"]).phi > QUICK.phi_threshold


@pytest.mark.parametrize("answered", [False, True])
def test_only_a_probe_without_any_response_makes_its_peer_unreachable(answered: bool) -> None:
    engine = engine_of(B, C)
    beat(engine, C, 0.2)
    ping, _ = until(engine, 1.4)
    engine.on_failure(ping, "failed", 1.4, answered=answered)
    assert ("b" in engine.reachability.unreachable) is not answered


def test_all_indirect_probes_are_awaited_despite_late_results() -> None:
    engine = engine_of(B, C, D)
    engine.on_link_down(B, LinkEnd.ENDED, 0.1)
    (ping,) = probes(engine)
    refuse(engine, ping, 0.1)
    first, second = probes(engine)
    refuse(engine, ping, 0.15)
    engine.on_failure(first, "lost", 0.2)
    engine.on_failure(first, "lost", 0.2)
    assert not accused(engine)
    engine.on_failure(second, "lost", 0.25)
    assert accused(engine)


@pytest.mark.parametrize("failure", [None, UnreachableReason.REFUSED])
def test_a_monitor_calls_a_suspect_at_once_only_if_its_host_refuses(failure: UnreachableReason | None) -> None:
    engine = engine_of(B, C, D)
    engine.on_push(C, "c:1", [accusation(B, C, silence=UnreachableReason.REFUSED)], None, 0.1)
    engine.on_host_result(host_probes(engine)["b"], failure, 0.1)
    assert [call.peer.node_id for call in probes(engine)] == (["b"] if failure else [])
    engine.on_push(D, "d:1", [member(D, 2, incarnation=2)], None, 0.3)
    assert not host_probes(engine)
    assert not accused(engine)


@pytest.mark.parametrize("sender", [B, C])
def test_a_reachable_member_is_not_accused(sender: Origin) -> None:
    engine = engine_of(B, C)
    beat(engine, C, 0.2)
    ping = next(call for call in until(engine, 1.4) if call.peer.node_id == sender.node_id)
    engine.on_probe_reply(ping, sender, f"{sender.node_id}:1", ProbeReply(reached=True), 1.4)
    assert engine.failure_detection.detector.peers["b"].phase is Phase.LISTENING
    assert engine.failure_detection.phi("b", 1.4) == pytest.approx(0.0, abs=1e-6)
    refuse(engine, ping, 1.5)
    until(engine, 3.0)
    assert not accused(engine)


def test_a_response_from_another_generation_does_not_count() -> None:
    engine = engine_of(B)
    (ping,) = until(engine, 1.0)
    engine.on_probe_reply(ping, Origin("b", 2), "b:1", ProbeReply(reached=False), 1.1)
    assert accused(engine)


def test_the_result_of_a_probe_is_ignored_once_the_member_is_not_monitored() -> None:
    engine = engine_of(B)
    (ping,) = until(engine, 1.0)
    engine.store.merge([member(B, 2, left=True, incarnation=2)], 0.0)
    engine.tick(1.05)
    refuse(engine, ping, 1.1)
    assert not accused(engine)


def test_heartbeats_of_the_same_incarnation_withdraw_an_accusation() -> None:
    engine = accusing()
    beat(engine, B, 1.1)
    assert not accused(engine)
    assert engine.membership.status("b") is ALIVE
    assert [one for one in engine.store.accusations("b").values() if accusation_of(one).withdrawn]


def test_a_late_answer_to_a_probe_withdraws_an_accusation_too() -> None:
    engine = engine_of(B)
    (ping,) = until(engine, 2.0)
    assert accused(engine)
    engine.on_probe_reply(ping, B, "b:1", ProbeReply(reached=True), 2.0)
    assert not accused(engine)


def test_a_sole_monitors_accusation_kills_only_after_the_timeout() -> None:
    engine = accusing()
    until(engine, 1.74)
    assert engine.membership.status("b") is SUSPECT
    until(engine, 1.76)
    assert engine.membership.status("b") is DEAD


def test_a_monitor_that_keeps_stalling_accuses_after_a_minute() -> None:
    engine = engine_of(B)
    until(engine, 1.0)
    for now in range(2, 64):
        assert now > 60 or not accused(engine)
        engine.tick(now - 0.1)
    assert accused(engine)


def test_relayed_or_replayed_data_does_not_prove_liveness() -> None:
    engine = engine_of(B, C)
    for second in range(1, 3):
        until(engine, float(second))
        engine.on_push(C, "c:1", [member(B, 1 + second, incarnation=1 + second)], None, float(second))
        beat(engine, C, float(second))
    assert engine.failure_detection.detector.peers["b"].silent_since == 0.0
    assert "b" in {call.peer.node_id for call in until(engine, 3.0)}


def test_a_local_pause_discards_pending_probes() -> None:
    engine = engine_of(B)
    (ping,) = until(engine, 1.0)
    engine.on_failure(ping, "lost", 63.0)
    engine.tick(63.0)
    assert not accused(engine)
    assert engine.deadline() >= 63.0


def test_a_local_pause_is_logged_once_and_triggers_a_heartbeat() -> None:
    engine = engine_of(B)
    until(engine, 1.0)
    engine.tick(61.0)
    effects = engine.effects()
    assert [one.event for one in effects if isinstance(one, Notice)] == ["this process stood still"]
    assert [one for one in effects if isinstance(one, Send) and isinstance(one.message, Heartbeat)]
    engine.tick(61.5)
    assert not [one for one in engine.effects() if isinstance(one, Notice)]


def test_heartbeats_rotate_among_monitors_and_stop_on_leave() -> None:
    engine = engine_of(B, C, detector=DetectorSettings(heartbeat_interval=0.5, acceptable_pause=30.0))

    def beats(end: float) -> list[str]:
        sent = []
        while engine.deadline() <= end:
            engine.tick(engine.deadline())
            sent += [
                one.node_id for one in engine.effects() if isinstance(one, Send) and isinstance(one.message, Heartbeat)
            ]
        return sent

    assert beats(10.0) in (["b", "c"] * 10, ["c", "b"] * 10)
    engine.leave(10.0)
    assert beats(20.0) == []


def test_an_accused_node_refutes_once_and_ignores_impossible_incarnations() -> None:
    engine = engine_of(B, C)
    engine.on_push(B, "b:1", [accusation(A, B, incarnation=2**64 - 1)], None, 1.0)
    assert engine.membership.own_member() == Member(1, "a:1", abstains=True, first_incarnation=1)
    engine.on_push(B, "b:1", [accusation(A, B, 3)], None, 1.0)
    assert engine.membership.own_member() == Member(2, "a:1", abstains=True, first_incarnation=1)
    engine.on_push(C, "c:1", [accusation(A, C)], None, 1.0)
    assert engine.membership.own_member() == Member(2, "a:1", abstains=True, first_incarnation=1)


@pytest.mark.parametrize(("silent", "left"), [([B], ["b"]), ([B, C], [])])
def test_an_accused_node_withdraws_its_accusations_of_a_majority(silent: list[Origin], left: list[str]) -> None:
    engine = engine_of(B, C, D)
    for target in silent:
        said = accusation(target, A)
        engine.store.write(said.kind, said.slot, said.content, 0.2)
    engine.lifecycle.update_derived_state(0.2)
    engine.on_push(D, "d:1", [accusation(A, D, 9)], None, 1.0)
    assert engine.membership.own_member() == Member(2, "a:1", abstains=True, first_incarnation=1)
    assert engine.membership.accused_by("a") == left


def test_a_live_node_refutes_a_request_to_forget_it() -> None:
    engine = engine_of(B)
    engine.on_push(B, "b:1", [accusation(A, B, incarnation=9, forget=True)], None, 1.0)
    assert engine.membership.own_member() == Member(10, "a:1", abstains=True, first_incarnation=1)


def test_a_leaving_node_refutes_no_accusation() -> None:
    engine = engine_of(B)
    engine.leave(1.0)
    engine.on_push(B, "b:1", [accusation(A, B, incarnation=2)], None, 1.0)
    assert engine.membership.own_member() == Member(
        2, "a:1", abstains=True, left=True, left_at=1.0, first_incarnation=1
    )


def test_a_monitor_answers_a_probe_of_itself_and_relays_one_of_another() -> None:
    engine = engine_of(B, C)
    assert engine.on_probe(B, "b:1", ProbeRequest(A), 0.0) == ProbeReply(reached=True)
    assert engine.on_probe(B, "b:1", ProbeRequest(Origin("a", 2)), 0.0) == ProbeReply(reached=False)
    relayed = engine.on_probe(B, "b:1", ProbeRequest(C, relay=True), 0.0)
    assert isinstance(relayed, Call)
    assert (relayed.peer, relayed.request) == (("c:1", "c"), ProbeRequest(C))


def test_a_direct_probe_that_reaches_another_node_is_not_relayed() -> None:
    engine = engine_of(B, C)
    assert engine.on_probe(B, "b:1", ProbeRequest(C), 0.0) == ProbeReply(reached=False)
    assert engine.on_probe(B, "b:1", ProbeRequest(D, relay=True), 0.0) == ProbeReply(reached=False), (
        "it knows no such member"
    )


def test_void_accusations_are_eventually_dropped() -> None:
    engine = engine_of(B)
    engine.failure_detection.reaper.reap_members(0.0, 86_400.0)
    engine.on_push(C, "c:1", [accusation(B, C, incarnation=0)], None, 0.6)
    engine.failure_detection.reaper.reap_members(1.0, 86_400.0)
    engine.failure_detection.reaper.reap_members(86_400.9, 86_400.0)
    assert engine.store.accusations("b")
    engine.failure_detection.reaper.reap_members(86_401.1, 86_400.0)
    assert not engine.store.accusations("b")
    assert engine.membership.status("b") is ALIVE


def test_a_new_incarnation_restarts_monitoring() -> None:
    engine = accusing()
    engine.on_push(C, "c:1", [member(C)], None, 1.1)  # with a second monitor, one accusation does not kill
    engine.on_push(C, "c:1", [member(B, 2, incarnation=2), accusation(B, C, 2, incarnation=2)], None, 1.2)
    assert engine.membership.status("b") is SUSPECT
    assert engine.failure_detection.detector.peers["b"].phase is Phase.LISTENING
    assert not accused(engine)
    until(engine, 2.0)
    beat(engine, C, 2.0)
    until(engine, 4.0)
    assert accused(engine)


def test_a_sole_monitor_extends_the_suspicion_timeout_after_its_own_pause() -> None:
    engine = accusing()
    engine.tick(60.0)
    assert engine.membership.status("b") is SUSPECT
    until(engine, 65.0)
    assert engine.membership.status("b") is DEAD


def test_slightly_late_timers_are_no_local_pause() -> None:
    engine = engine_of(B, detector=DetectorSettings(acceptable_pause=0.05))
    asked: list[Call] = []
    for beats in range(20):
        engine.tick(beats * 0.5 + 0.06)
        asked += probes(engine)
    assert asked


def test_phi_is_known_of_the_members_a_node_monitors_only() -> None:
    engine = engine_of(B)
    assert engine.failure_detection.phi("b", 0.1) == pytest.approx(0.0, abs=1e-6)
    assert engine.failure_detection.phi("a", 0.1) is None


def test_a_persistent_digest_mismatch_in_heartbeats_starts_a_round() -> None:
    engine = engine_of(B)
    for now, rounds in ((1.0, 0), (1.2, 0), (1.3, 1)):
        engine.on_message(B, "b:1", Heartbeat(1, 1, 99), now)
        assert (now, engine.stats.rounds) == (now, rounds)


def test_a_transient_mismatch_or_an_unknown_sender_starts_no_round() -> None:
    engine = engine_of(B)
    found = [
        engine.failure_detection.check_digest_mismatch(peer, 9, now)
        for now in (1.0, 2.0)
        for peer in (Origin("nobody", 1), A, B)
    ]
    assert found == [None, None, None, None, None, ("b:1", "b")]


@pytest.mark.parametrize("end", [3.0, 30.0])
def test_a_driver_never_spins(end: float) -> None:
    engine = engine_of(B, C)
    ticks = 0
    while engine.deadline() <= end:
        engine.tick(engine.deadline())
        for ping in probes(engine):
            engine.on_failure(ping, "lost", engine.deadline())
        ticks += 1
    assert ticks < 12 * end


# Links


def test_a_broken_link_triggers_a_probe_and_then_an_accusation() -> None:
    engine = engine_of(B)
    beat(engine, B, 0.1)
    engine.on_link_down(B, LinkEnd.ENDED, 0.2)
    (ping,) = probes(engine)
    assert ping.request == ProbeRequest(B)
    engine.on_failure(ping, "connection refused", 0.21, silence=UnreachableReason.REFUSED)
    assert accused(engine)


def test_a_member_that_responds_after_a_broken_link_is_not_accused() -> None:
    engine = engine_of(B)
    engine.on_link_down(B, LinkEnd.ENDED, 0.2)
    (ping,) = probes(engine)
    engine.on_probe_reply(ping, B, "b:1", ProbeReply(reached=True), 0.21)
    assert not accused(engine)
    assert not until(engine, 0.9)


@pytest.mark.parametrize(("origin", "end"), [(B, LinkEnd.BYE), (Origin("b", 9), LinkEnd.ENDED), (C, LinkEnd.ENDED)])
def test_a_graceful_close_or_an_unmonitored_generation_triggers_no_probe(origin: Origin, end: LinkEnd) -> None:
    engine = engine_of(B)
    engine.on_link_down(origin, end, 0.2)
    assert not probes(engine)


def test_a_broken_link_of_an_accused_member_triggers_no_probe() -> None:
    engine = engine_of(B)
    assert until(engine, 2.0)
    engine.on_link_down(B, LinkEnd.ENDED, 2.1)
    assert not probes(engine)


def test_a_monitor_stops_vouching_for_a_member_whose_link_broke() -> None:
    engine = engine_of(B)
    beat(engine, B, 0.1)
    assert engine.failure_detection.has_recent_heartbeat(B, 0.2)
    engine.on_link_down(B, LinkEnd.ENDED, 0.2)
    assert not engine.failure_detection.has_recent_heartbeat(B, 0.2)


def test_a_node_wants_links_to_its_monitors() -> None:
    engine = engine_of()
    engine.store.merge([member(peer) for peer in (B, C)], 0.0)
    engine.lifecycle.update_derived_state(0.0)
    (wanted,) = [one for one in engine.effects() if isinstance(one, Neighbours)]
    assert wanted.peers == tuple(map(engine.membership.directory.peer, engine.membership.monitors.monitors_of("a")))
    engine.on_link_up(B, "b:1", 0.1)
    engine.lifecycle.update_derived_state(0.2)
    assert not [one for one in engine.effects() if isinstance(one, Neighbours)]


def test_a_node_skips_most_rounds_while_its_neighbours_agree(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossip_grpc.core.sync.scheduler.ROUND_JITTER", 0.0)  # a round is due at each second
    engine = Engine(A, Member(0, "a:1"), EngineSettings(gossip_interval=1.0, detector=QUICK), random.Random(1), -1.0)
    engine.store.merge([member(B), member(C)], 0.0)
    seconds_left = iter(range(60))

    def rounds(seconds: int, hashes: dict[Origin, int]) -> int:
        before = engine.stats.rounds
        for now in islice(seconds_left, seconds):
            for origin, digest_hash in hashes.items():
                engine.on_message(origin, f"{origin.node_id}:1", Heartbeat(1, now, digest_hash), now)
            engine.tick(now)
            for call in engine.effects():
                if isinstance(call, Call) and call.round is not None:
                    engine.on_failure(call, "refused", now, answered=True)
        return engine.stats.rounds - before

    same = engine.digest_hash()
    assert rounds(20, {B: same, C: same}) == 2
    assert engine.scheduler.last_success is not None
    assert rounds(20, {B: same}) >= 15  # until the last heartbeat of c is old
    engine.store.write(Kind.REGISTER, "k", "v", 99.0)
    assert rounds(20, {B: same, C: same}) >= 20


@pytest.mark.parametrize(("slow", "at", "seconds"), [("c", 0.0, 1.15), ("cd", 0.0, 9.0), ("cd", -30.0, 1.15)])
def test_probes_wait_longer_while_two_nodes_are_slow(slow: str, at: float, seconds: float) -> None:
    engine = engine_of(B)
    for name in slow:
        engine.failure_detection.health.record_delay(name, 2.0, at)
    (ping,) = until(engine, 3.5)
    assert ping.timeout == seconds
