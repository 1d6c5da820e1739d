"""The simulated world: the effects of its network, clocks and processes on real engines."""

import subprocess
import sys
from random import Random
from statistics import mean

import pytest

from gossip_grpc.core.messages import Call, PushRequest
from gossip_grpc.core.model.records import Dot, Origin
from gossip_grpc.errors import RemoteError
from gossip_grpc.lab.sim.actions import Simulation
from gossip_grpc.lab.sim.history import ACKNOWLEDGED, DOWN, PAUSED
from gossip_grpc.lab.sim.host import START_UNIX_TIME, SimulatedHost
from gossip_grpc.lab.sim.scenario import Action
from gossip_grpc.lab.sim.schedule import parse
from gossip_grpc.lab.sim.stats import KIND_RUMOR
from gossip_grpc.lab.sim.trace import TraceEvent, TraceRecorder

SILENT = "interval=1h heartbeat=1h links=off"
"""Disables rounds, heartbeats and links, so that records replicate only through the calls of `push`."""


def world(text: str, seed: int = 1, trace: TraceRecorder | None = None) -> Simulation:
    sim = Simulation(parse(text), seed, trace=trace)
    sim.after_input.append(lambda host: push(sim, host))
    return sim


def push(sim: Simulation, host: SimulatedHost) -> None:
    """Let a node without links push its new records to its peers, since most tests here are about calls."""
    engine = host.engine
    if engine is None or host.spec.links:
        return
    fresh = engine.broadcast._fresh.take()  # noqa: SLF001  else only links get it
    for peer in engine.membership.directory.peers():
        records = [recent.record for recent in fresh if peer not in recent.known]
        if records:
            call = Call(engine.membership.directory.peer(peer), PushRequest(records=records))
            sim.exchanges.start_call(host, engine, host.protocol.begin_call(call))


def ran(text: str, until: float, seed: int = 1) -> Simulation:
    sim = world(text, seed)
    sim.run_until(until)
    return sim


def run_to_ready(sim: Simulation, name: str) -> SimulatedHost:
    """Run until a node is ready."""
    while (host := sim.hosts.get(name)) is None or host.engine is None or not host.engine.ready:
        assert sim.now < sim.schedule.end, f"{name} is not ready"
        sim.run_until(sim.now + 0.05)
    return host


def values(sim: Simulation, key: str, cluster: str | None = None) -> dict[str, object]:
    """What each live node has in a register."""
    records = {host.name: host.store.registers.get(key) for host in sim.live_hosts(cluster)}
    return {name: None if record is None else record.content for name, record in records.items()}


def having(sim: Simulation, key: str) -> set[str]:
    return {name for name, value in values(sim, key).items() if value is not None}


def events_of(text: str, seed: int = 1) -> list[TraceEvent]:
    events: list[TraceEvent] = []
    sim = world(text, seed, TraceRecorder(events.append))
    sim.run()
    return events


# The beginning


def test_a_formed_cluster_knows_all_members_and_agrees_from_the_start() -> None:
    sim = world("cluster 5")
    assert sim.has_converged()
    for host in sim.live_hosts():
        assert sorted(host.store.members()) == ["n1", "n2", "n3", "n4", "n5"]
        assert host.engine is not None
        assert host.engine.ready
    assert sim.events.done == 0


def test_a_cold_cluster_joins_by_its_seeds() -> None:
    sim = world("cluster 8 start=cold")
    assert [len(host.store.members()) for host in sim.live_hosts()] == [0] * 8
    sim.run_until(5.0)
    assert sim.has_converged()
    assert [len(host.store.members()) for host in sim.live_hosts()] == [8] * 8


def test_preloaded_registers_are_everywhere_and_no_write_of_the_history() -> None:
    sim = world("cluster 3 preload=10")
    assert having(sim, "preload/10") == {"n1", "n2", "n3"}
    assert sim.history.preloaded == {"n": 10}
    assert not sim.history.writes
    assert sim.has_converged()


def test_nodes_are_spread_over_the_zones_in_turn() -> None:
    zones = {host.name: host.member_record().zone for host in world("cluster 4 zones=2").live_hosts()}
    assert zones == {"n1": "z1", "n2": "z2", "n3": "z1", "n4": "z2"}
    assert {host.member_record().zone for host in world("cluster 2").live_hosts()} == {""}


def test_the_world_needs_neither_grpc_nor_numpy_nor_rich() -> None:
    script = """if True:
        import sys
        import gossip_grpc.lab.sim.world, gossip_grpc.lab.sim.trace
        print([name for name in ("grpc", "numpy", "matplotlib", "rich", "click", "asyncio") if name in sys.modules])
    """
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "[]"


# Determinism


EVENTFUL = """\
cluster 4 interval=300ms
cluster B 2
network latency=1ms..20ms+5ms loss=15% duplicate=5% reorder=5% bandwidth=100KB
every 70ms from 0s to 8s any put key{i} {i}
every 90ms from 0s to 8s any set-add s e{i}
every 110ms from 0s to 8s any add hits 2
at 2s cut n1 n2 | n3 n4
at 3s crash n2
at 4s heal
at 4s restart n2
at 5s pause n3
at 5s slow n4 15ms
at 6s resume n3
at 6s swap n1 B1
at 7s crash n1 disk
at 7500ms restart n1
at 8s join n5
at 9s leave n4
end 12s
"""

PRINT_TRACE = """if True:
    import sys
    from gossip_grpc.lab.sim.actions import Simulation
    from gossip_grpc.lab.sim.schedule import parse
    from gossip_grpc.lab.sim.trace import TraceRecorder
    Simulation(parse(sys.stdin.read()), 7, trace=TraceRecorder(lambda event: print(event))).run()
"""


def traced_elsewhere(hash_seed: str) -> str:
    """The trace as another process makes it."""
    done = subprocess.run(
        [sys.executable, "-c", PRINT_TRACE],
        input=EVENTFUL,
        capture_output=True,
        text=True,
        check=True,
        env={"PYTHONHASHSEED": hash_seed, "PATH": ""},
    )
    return done.stdout


@pytest.mark.long
@pytest.mark.no_cover
def test_the_same_schedule_and_seed_make_the_same_trace_in_every_process() -> None:
    first = traced_elsewhere("1")
    assert first.count("\n") > 1000
    assert traced_elsewhere("2") == first
    assert "".join(f"{event}\n" for event in events_of(EVENTFUL, seed=7)) == first


@pytest.mark.no_cover
def test_another_seed_makes_another_trace() -> None:
    assert events_of(EVENTFUL, seed=1) != events_of(EVENTFUL, seed=2)


@pytest.mark.no_cover
def test_hooks_do_not_change_a_simulation() -> None:
    quiet, watched = ran(EVENTFUL, 12.0), world(EVENTFUL, 1, TraceRecorder(lambda _: None))
    watched.after_input.append(lambda host: host.store.digest())
    watched.run_until(12.0)
    assert quiet.stats.requests == watched.stats.requests
    assert [write.dots for write in quiet.history.writes] == [write.dots for write in watched.history.writes]


@pytest.mark.no_cover
def test_leaving_out_an_action_leaves_the_others_as_they_were() -> None:
    """An independent action less, and the first seconds are the same to the byte."""
    whole, less = events_of(EVENTFUL), events_of(EVENTFUL.replace("at 5s slow n4 15ms\n", ""))
    before = [event for event in whole if event.time < 5.0]
    assert [event for event in less if event.time < 5.0] == before


# The network


def test_a_write_reaches_other_nodes_after_the_link_latency() -> None:
    sim = world(f"cluster 3 {SILENT}\nnetwork latency=10ms\nat 1s n1 put a 1")
    sim.run_until(1.0099)
    assert having(sim, "a") == {"n1"}
    sim.run_until(1.0101)
    assert having(sim, "a") == {"n1", "n2", "n3"}


def test_with_all_messages_lost_nothing_arrives_and_the_caller_sees_a_deadline() -> None:
    text = f"cluster 2 {SILENT} timeout=2s\nnetwork loss=100%\nat 1s n1 put a 1\nend 10s"
    sim = ran(text, 10.0)
    assert having(sim, "a") == {"n1"}
    assert sim.stats.lost == 1
    failed = [event for event in events_of(text) if event.kind == "failed"]
    assert [(event.time, event.source, event.what) for event in failed] == [
        (3.0, "n1", "rumor: nobody answered in time")
    ]


def test_a_lost_answer_looks_like_a_lost_request_but_the_records_arrived() -> None:
    text = f"cluster 2 {SILENT} timeout=2s\nat 0s link n2 > n1 loss=100%\nat 1s n1 put a 1"
    sim = ran(text, 10.0)
    assert having(sim, "a") == {"n1", "n2"}
    kinds = [event.kind for event in events_of(text) if event.kind in ("call", "answer", "answer lost", "failed")]
    assert kinds == ["call", "answer lost", "failed"]


def test_an_answer_after_the_deadline_is_dropped() -> None:
    text = f"cluster 2 {SILENT} timeout=1s\nnetwork latency=700ms\nat 1s n1 put a 1\nend 5s"
    assert having(ran(text, 5.0), "a") == {"n1", "n2"}
    times = [event.time for event in events_of(text) if event.kind == "failed"]
    assert times == [2.0]


def test_a_request_that_takes_longer_than_the_deadline_is_given_up_at_the_deadline() -> None:
    text = f"cluster 2 {SILENT} timeout=1s\nnetwork latency=3s\nat 1s n1 put a 1\nend 9s"
    assert [event.time for event in events_of(text) if event.kind == "failed"] == [2.0]
    assert having(ran(text, 9.0), "a") == {"n1", "n2"}


def test_each_host_has_its_own_random_source() -> None:
    hosts = world("cluster 3").live_hosts()
    assert len({host.random.random() for host in hosts}) == 3


def test_a_duplicate_is_served_again_and_changes_nothing() -> None:
    text = f"cluster 2 {SILENT}\nnetwork duplicate=100%\nat 1s n1 put a 1\nend 5s"
    sim = ran(text, 5.0)
    first, second = sim.live_hosts()
    assert (first.engine, second.engine) != (None, None)
    assert second.engine is not None
    assert second.engine.stats.pushes_received == 2
    assert second.engine.stats.records_merged == 1
    assert sim.stats.answers[KIND_RUMOR] == [1, sim.stats.answers[KIND_RUMOR][1]]
    assert sim.has_converged()
    assert [event.kind for event in events_of(text) if event.target == "n2"] == ["call", "duplicate"]


def test_a_cut_stops_rumors_and_rounds_until_it_heals() -> None:
    text = "cluster 4\nat 1s cut n1 n2 | n3 n4\nat 2s n1 put a 1\nat 20s heal\nend 40s"
    sim = ran(text, 19.9)
    assert having(sim, "a") == {"n1", "n2"}
    sim.run_until(40.0)
    assert having(sim, "a") == {"n1", "n2", "n3", "n4"}
    assert sim.has_converged()


def test_a_partial_cut_is_bridged_by_the_others() -> None:
    sim = ran("cluster 3\nat 0s cut n1 | n2\nat 1s n1 put a 1", 5.0)
    assert having(sim, "a") == {"n1", "n2", "n3"}


def test_a_one_way_partition_blocks_only_one_direction() -> None:
    sim = ran(f"cluster 2 {SILENT}\nat 0s cut n1 > n2\nat 1s n1 put a 1\nat 1s n2 put b 2", 3.0)
    assert having(sim, "a") == {"n1"}
    assert having(sim, "b") == {"n1", "n2"}


def test_limited_bandwidth_delays_large_messages() -> None:
    value = "x" * 50_000
    text = f'cluster 2 {SILENT}\nnetwork latency=1ms bandwidth=100KB\nat 1s n1 put a "{value}"'
    sim = world(text)
    sim.run_until(1.48)
    assert having(sim, "a") == {"n1"}
    sim.run_until(1.50)
    assert having(sim, "a") == {"n1", "n2"}


def test_a_fetch_of_many_chunks_takes_as_long_as_the_link_needs_and_arrives_in_order() -> None:
    sim = world("cluster 3 preload=5000 chunk=4KB\nnetwork latency=1ms..50ms bandwidth=200KB\nat 1s join n4 via n1")
    sim.run_until(1.6)
    held = sim.hosts["n4"].store.live_count
    assert 0 < held < 5000
    sim.run_until(6.0)
    assert sim.hosts["n4"].store.live_count == 5000
    assert sim.has_converged()
    assert sim.largest_message < 8192


def test_no_message_of_a_stream_overtakes_another() -> None:
    sim = ran("cluster 3 preload=2000 chunk=4KB\nnetwork latency=1ms..50ms\nat 1s join n4 via n1", 2.0)
    assert sim.hosts["n4"].store.live_count == 2000
    engine = sim.hosts["n4"].engine
    assert engine is not None
    assert engine.stats.rounds_failed == 0


def test_an_interrupted_fetch_keeps_its_records_and_resumes_later() -> None:
    text = "cluster 2 preload=5000 chunk=4KB timeout=1s\nnetwork loss=5%\nat 1s join n3 via n1\nend 60s"
    sim = world(text, seed=3)
    held: list[int] = []
    for step in range(1, 240):
        sim.run_until(step / 4)
        if "n3" in sim.hosts:
            held.append(sim.hosts["n3"].store.live_count)
    assert held == sorted(held)
    assert len({count for count in held if 0 < count < 5000}) > 1
    assert held[-1] == 5000


# Processes


def test_a_crash_without_a_disk_loses_the_state_and_takes_a_new_generation() -> None:
    text = "cluster 3\nat 1s n1 put a 1\nat 3s crash n1\nat 4s restart n1\nend 10s"
    sim = ran(text, 3.5)
    assert not sim.hosts["n1"].up
    assert sim.hosts["n1"].engine is None
    sim.run_until(10.0)
    first, second = (life for life in sim.history.lives if life.node == "n1")
    assert (first.start, first.end, first.ended) == (0.0, 3.0, "crash")
    assert (second.start, second.end, second.from_disk) == (4.0, None, False)
    assert second.origin.generation == first.origin.generation + 4000
    assert having(sim, "a") == {"n1", "n2", "n3"}
    assert sim.has_converged()


def test_a_restart_from_disk_keeps_the_origin() -> None:
    sim = ran("cluster 3\nat 1s n1 put a 1\nat 3s crash n1 disk\nat 4s restart n1\nat 6s n1 put b 2\nend 8s", 8.0)
    first, second = (life for life in sim.history.lives if life.node == "n1")
    assert first.origin == second.origin
    assert second.from_disk
    # Between them it has refuted its death.
    assert [dot.sequence for write in sim.history.writes for dot in write.dots] == [2, 4]
    assert sim.has_converged()


def test_a_restart_loads_state_from_disk_rather_than_memory() -> None:
    sim = world("cluster 3\nat 1s n1 put a 1\nat 3s crash n1 disk\nat 4s restart n1\nend 8s")
    sim.run_until(3.5)
    before = sim.hosts["n1"].store
    sim.run_until(4.5)
    after = sim.hosts["n1"].store
    assert after is not before
    assert after.registers.get("a") == before.registers.get("a")
    # A crash that is not in the schedule behaves in the same way.
    sim.apply(Action(4.5, "crash", ("n2",), (True,)))
    sim.apply(Action(4.6, "restart", ("n2",)))
    assert values(sim, "a") == {"n1": "1", "n2": "1", "n3": "1"}


RESTORED = (
    "cluster 3\nat 1s n1 put a 1\nat 2s snapshot n1\nat 3s n1 put b 2\nat 4s crash n1\nat 5s restore n1{}\nend 12s"
)


def test_a_restored_backup_begins_a_new_life_and_loses_nothing_of_what_others_had() -> None:
    sim = ran(RESTORED.format(""), 12.0)
    first, second = (life for life in sim.history.lives if life.node == "n1")
    assert second.from_disk
    assert second.restored
    assert second.origin.generation == first.origin.generation + 5000
    assert having(sim, "a") == having(sim, "b") == {"n1", "n2", "n3"}
    assert sim.has_converged()


def test_restoring_twice_starts_two_generations_even_with_a_late_clock() -> None:
    restores = "at 4s crash n1\nat 8s restore n1\nat 14s crash n1\nat 18s restore n1\n"
    sim = ran(f"cluster 2\nat 2s skew n1 -30s\nat 3s snapshot n1\n{restores}end 30s", 30.0)
    _, second, third = (life.origin for life in sim.history.lives if life.node == "n1")
    assert second != third
    assert sim.has_converged()


def test_an_unmarked_copy_starts_a_new_generation_when_a_peer_reveals_the_rollback() -> None:
    sim = ran(RESTORED.format(" unmarked"), 12.0)
    first, second = (life for life in sim.history.lives if life.node == "n1")
    assert second.origin.generation > first.origin.generation
    assert having(sim, "b") == {"n1", "n2", "n3"}
    assert sim.has_converged()
    lost = sim.history.writes[1].dots[0]
    assert sim.history.is_rolled_back(lost)
    assert not sim.history.is_rolled_back(sim.history.writes[0].dots[0])


def test_a_crash_right_after_a_restore_keeps_the_new_generation() -> None:
    sim = ran(f"{RESTORED.format('').rsplit('end', 1)[0]}at 5001ms crash n1 disk\nat 6s restart n1\nend 8s\n", 8.0)
    _, restored, restarted = (life.origin for life in sim.history.lives if life.node == "n1")
    assert restarted == restored


def test_restore_needs_a_snapshot_and_a_stopped_node() -> None:
    sim = ran("cluster 2\nat 1s restore n2\nat 2s crash n1\nat 2s snapshot n1\nat 3s restore n1\nend 5s", 5.0)
    assert not sim.hosts["n1"].up
    assert len(sim.history.lives) == 2


def test_a_value_expires_by_each_nodes_wall_clock() -> None:
    sim = world("cluster 3\nat 1s n1 put a 1 ttl=4s\nat 2s skew n3 +2s\nend 12s")
    sim.run_until(2.9)
    assert having(sim, "a") == {"n1", "n2", "n3"}
    sim.run_until(4.0)
    assert having(sim, "a") == {"n1", "n2"}
    sim.run_until(5.5)
    assert having(sim, "a") == set()


def test_a_slow_monotonic_clock_does_not_delay_expiry() -> None:
    sim = ran("cluster 2\nat 1s drift n2 0.5\nat 2s n1 put a 1 ttl=10s\nend 30s", 11.9)
    assert having(sim, "a") == {"n1", "n2"}
    sim.run_until(15.0)
    assert having(sim, "a") == set()


def test_a_node_bound_value_is_hidden_while_its_node_is_dead_and_ends_with_its_generation() -> None:
    sim = world("cluster 4\nat 1s n1 put a 1 node-bound\nat 2s pause n1\nat 20s resume n1\nat 30s crash n1\nend 60s")
    sim.run_until(15.0)
    assert having(sim, "a") == {"n1"}
    sim.run_until(28.0)
    assert having(sim, "a") == {"n1", "n2", "n3", "n4"}
    sim.run_until(50.0)
    assert having(sim, "a") == set()
    sim.apply(Action(50.0, "restart", ("n1",)))
    sim.run_until(60.0)
    assert having(sim, "a") == set()


def test_a_node_without_a_process_refuses_at_once() -> None:
    text = f"cluster 2 {SILENT}\nnetwork latency=10ms\nat 1s crash n2\nat 2s n1 put a 1\nend 5s"
    failed = [event for event in events_of(text) if event.kind == "failed"]
    assert [event.what for event in failed] == ["rumor: connection refused"]
    assert failed[0].time == pytest.approx(2.02)


def test_a_restarted_node_takes_no_writes_until_it_has_synced() -> None:
    sim = ran("cluster 2\nat 1s crash n1\nat 2s restart n1\nat 2s n1 put a 1\nat 4s n1 put a 2\nend 5s", 5.0)
    assert [write.outcome for write in sim.history.writes] == ["NOT_READY", ACKNOWLEDGED]
    assert values(sim, "a") == {"n1": "2", "n2": "2"}


def test_a_node_that_joins_is_ready_once_it_holds_what_its_cluster_held() -> None:
    text = "cluster 1 preload=3000 bootstrap=1s chunk=4KB\nnetwork latency=1ms bandwidth=20KB\nat 1s join n2\nend 60s"
    sim = world(text)
    assert run_to_ready(sim, "n2").store.live_count == 3000
    assert sim.now > 3.0, "the data takes longer than the bootstrap window"


def test_joining_nodes_do_not_mistake_each_other_for_the_cluster() -> None:
    text = "cluster 3 preload=500 chunk=4KB\nnetwork latency=1ms bandwidth=20KB\nat 1s link n1 latency=50ms\n"
    text += "at 1s crash n2\nat 1s crash n3\nat 2s restart n2\nat 2s restart n3\nend 60s"
    sim = world(text)
    sim.run_until(2.0)
    assert run_to_ready(sim, "n2").store.live_count == 500
    assert run_to_ready(sim, "n3").store.live_count == 500


FOREIGN_SEED = "cluster 3 preload=10 bootstrap=1s\ncluster B 1\nat 1s crash n1\nat 1s crash B1\nat 1s swap n1 B1\n"
"""A node of another cluster gets the address of a seed."""

LATE_NODE = "at 500ms join n4\nat 500ms crash n4\nat 2s restart B1\nat 3s restart n4\nend 60s"
"""A new node, whose seeds were listed before that address changed hands."""


def test_a_foreign_node_at_a_seed_address_does_not_prevent_joining() -> None:
    sim = world(FOREIGN_SEED + LATE_NODE)
    assert run_to_ready(sim, "n4").store.live_count == 10


def test_a_node_that_reaches_only_a_foreign_node_reports_it_and_bootstraps_alone() -> None:
    sim = world(f"{FOREIGN_SEED}at 1s crash n2 disk\nat 1s crash n3 disk\n{LATE_NODE}")
    sim.run_until(3.9)
    host = sim.hosts["n4"]
    assert host.engine is not None
    assert not host.engine.ready
    assert host.engine.lifecycle.describe_wait().startswith(
        f"{sim.hosts['B1'].address} refuses it: sender.cluster is 'n'"
    )
    sim.run_until(4.5)
    assert host.engine.sync_state.status == "GAVE_UP"


def test_a_foreign_node_at_a_seed_address_does_not_delay_a_cold_start() -> None:
    text = "at 1s crash n2\nat 1s crash n3\nat 2s restart B1\nat 3s restart n2\nat 3s restart n3\nend 60s"
    sim = world(FOREIGN_SEED.replace("bootstrap=1s", "bootstrap=1h") + text)
    sim.run_until(4.0)
    assert all(host.engine is not None and host.engine.ready for host in (sim.hosts["n2"], sim.hosts["n3"]))


def test_a_response_to_a_crashed_process_is_dropped() -> None:
    text = f"cluster 2 {SILENT}\nnetwork latency=100ms\nat 1s n1 put a 1\nat 1150ms crash n1 disk\nend 3s"
    sim = ran(text, 3.0)
    assert having(sim, "a") == {"n2"}
    assert not [event for event in events_of(text) if event.kind == "failed"]


def test_a_paused_node_handles_queued_inputs_when_it_resumes() -> None:
    text = f"cluster 2 {SILENT} timeout=2s\nat 1s pause n2\nat 2s n1 put a 1\nat 10s resume n2\nend 12s"
    sim = ran(text, 9.9)
    assert having(sim, "a") == {"n1"}
    assert sim.hosts["n2"].paused
    sim.run_until(12.0)
    assert having(sim, "a") == {"n1", "n2"}
    assert [event.time for event in events_of(text) if event.kind == "failed"] == [4.0]


PAUSED_CALLER = (
    f"cluster 2 {SILENT} timeout=2s\nnetwork latency=100ms\nat 1s n1 put a 1\nat 1100ms pause n1\n"
    "at {resumed} resume n1\nend 10s"
)


def test_a_paused_caller_finds_its_deadline_passed() -> None:
    text = PAUSED_CALLER.format(resumed="9s")
    failed = [(event.time, event.what) for event in events_of(text) if event.kind == "failed"]
    assert failed == [(9.0, "rumor: nobody answered in time")]


def test_a_short_pause_delays_an_answer_and_loses_nothing() -> None:
    text = PAUSED_CALLER.format(resumed="2s")
    assert not [event for event in events_of(text) if event.kind == "failed"]


def test_a_paused_node_makes_no_rounds() -> None:
    sim = ran("cluster 2\nat 1s pause n1\nend 20s", 1.0)
    engine = sim.hosts["n1"].engine
    assert engine is not None
    before = engine.stats.rounds
    sim.run_until(20.0)
    assert engine.stats.rounds == before


def test_writes_to_a_stopped_or_paused_node_have_no_effect() -> None:
    sim = ran("cluster 3\nat 1s crash n1\nat 1s pause n2\nat 2s n1 put a 1\nat 2s n2 put a 1\nat 3s resume n2", 5.0)
    assert [(write.outcome, write.is_rejected, write.dots) for write in sim.history.writes] == [
        (DOWN, True, ()),
        (PAUSED, True, ()),
    ]
    assert having(sim, "a") == set()


def test_a_slow_node_takes_its_time_for_each_input() -> None:
    sim = world(f"cluster 2 {SILENT} gather=0s\nnetwork latency=1ms\nat 1s slow n2 100ms\nat 2s n1 fill k 3")
    seen: list[tuple[float, int]] = []
    sim.after_input.append(
        lambda host: seen.append((round(sim.now, 3), host.store.live_count)) if host.name == "n2" else None
    )
    sim.run_until(4.0)
    assert seen[:3] == [(2.101, 1), (2.201, 2), (2.301, 3)]


def test_a_slow_node_is_fast_again_after_slow_0s() -> None:
    sim = world(f"cluster 2 {SILENT}\nnetwork latency=1ms\nat 1s slow n2 5s\nat 2s slow n2 0s\nat 3s n1 put a 1")
    sim.run_until(3.01)
    assert having(sim, "a") == {"n1", "n2"}


def test_a_joining_node_receives_all_data() -> None:
    sim = ran("cluster 3\nat 1s n1 put a 1\nat 2s join n4 via n2\nend 6s", 6.0)
    assert having(sim, "a") == {"n1", "n2", "n3", "n4"}
    assert all("n4" in host.store.members() for host in sim.live_hosts())


def test_a_node_that_leaves_tells_the_others_and_stops() -> None:
    sim = ran("cluster 3\nat 1s leave n3\nend 5s", 5.0)
    assert [host.name for host in sim.live_hosts()] == ["n1", "n2"]
    assert sim.hosts["n3"].left
    member = sim.hosts["n1"].store.members()["n3"].content
    assert member.left
    assert sim.history.lives[2].ended == "leave"


def test_a_node_that_leaves_alone_gives_up_in_the_end() -> None:
    sim = ran("cluster 2\nat 1s cut n1 | n2\nat 2s leave n1\nend 9s", 9.0)
    life = sim.history.lives[0]
    assert life.end is not None
    assert 4.5 < life.end < 5.5


def test_inapplicable_actions_are_no_ops() -> None:
    sim = ran(
        "cluster 2\nat 1s restart n1\nat 1s resume n1\nat 2s crash n2\nat 3s crash n2\nat 3s pause n2\nat 3s leave n2\n"
        "at 3s rot n2 a\nat 3s rot n1 a\nend 5s",
        5.0,
    )
    for action in (
        Action(5.0, "crash", ("n9",), (False,)),
        Action(5.0, "swap", ("n1", "n9")),
        Action(5.0, "join", ("n1",)),
        Action(5.0, "join", ("x1",)),
        Action(5.0, "slow", ("n9",), (1.0,)),
        Action(5.0, "skew", ("n9",), (1.0,)),
        Action(5.0, "drift", ("n9",), (2.0,)),
        Action(5.0, "put", ("n9",), ("a", "b")),
    ):
        sim.apply(action)
    assert len(sim.history.lives) == 2
    assert [host.name for host in sim.live_hosts()] == ["n1"]


HINDERED = """\
cluster 4 interval=100ms timeout=400ms chunk=256B syncs=1 preload=60
network latency=20ms..80ms loss=5% duplicate=5%
every 30ms from 0s to 12s any put key{i} "a value that takes some room {i}"
at 1s slow n1 15ms
at 1s slow n2 15ms
at 2s pause n3
at 3s resume n3
at 3s pause n1
at 4s crash n1
at 4500ms restart n1
at 5s crash n2 disk
at 5100ms pause n4
at 6s restart n2
at 6s resume n4
at 7s slow n4 30ms
at 7s join n5
at 8s pause n1
at 8500ms crash n4
at 9s resume n1
at 9s restart n4
at 9s leave n3
at 12s slow n1 0s
at 12s slow n2 0s
at 12s slow n4 0s
at 13s agree 25s
end 40s
"""


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.long
def test_calls_finish_despite_slow_paused_and_crashed_peers(seed: int) -> None:
    sim = world(HINDERED, seed)
    assert sim.run() == []
    sim.network.heal()
    for host in sim.live_hosts():
        assert host.engine is not None
        assert host.engine.stats.rounds > 50


# Clocks


def test_a_clock_that_drifts_makes_more_rounds() -> None:
    sim = ran("cluster 2 heartbeat=1h\nat 0s drift n1 2\nend 200s", 200.0)
    fast, right = (host.engine.stats.rounds for host in sim.live_hosts() if host.engine is not None)
    assert fast / right == pytest.approx(2.0, rel=0.1)
    assert sim.has_converged()


def test_a_clock_never_goes_back_when_its_rate_changes() -> None:
    host = world("cluster 1").hosts["n1"]
    clocks = []
    for step, rate in enumerate((1.5, 0.5, 1.0, 0.7)):
        host.set_clock_rate(rate, float(step))
        clocks += [host.monotonic_time(step + part / 4) for part in range(4)]
        assert host.to_virtual_time(host.monotonic_time(step + 0.5)) == pytest.approx(step + 0.5)
    assert clocks == sorted(clocks)


def test_a_wall_clock_jump_only_changes_the_next_generation() -> None:
    sim = ran("cluster 2\nat 1s skew n1 +1h\nat 2s crash n1\nat 3s restart n1\nend 10s", 10.0)
    generations = [life.origin.generation for life in sim.history.lives if life.node == "n1"]
    assert generations == [int(START_UNIX_TIME * 1000), int(START_UNIX_TIME * 1000) + 3_603_000]
    assert sim.has_converged()


# Faults of their own


def test_rot_drops_a_covered_record_and_checksum_repair_restores_it() -> None:
    sim = ran("cluster 3\nat 1s n1 put a 1\nat 3s rot n2 a\nend 10s", 3.0)
    assert having(sim, "a") == {"n1", "n3"}
    assert not sim.has_converged()
    sim.run_until(10.0)
    assert having(sim, "a") == {"n1", "n2", "n3"}
    assert sim.history.rots == [(3.0, "n2", "a")]
    assert sim.history.heals >= 1


def test_clusters_that_swap_addresses_refuse_each_other() -> None:
    text = (
        "cluster 2 interval=200ms\ncluster B 2 interval=200ms\nat 1s n1 put a 1\nat 1s B1 put a 2\n"
        "at 2s swap n1 B1\nat 2s swap n2 B2\nend 10s"
    )
    sim = ran(text, 10.0)
    assert values(sim, "a", "n") == {"n1": "1", "n2": "1"}
    assert values(sim, "a", "B") == {"B1": "2", "B2": "2"}
    refused = [event for event in events_of(text) if event.kind == "refused"]
    assert refused
    assert all("sender.cluster" in event.what for event in refused)
    engine = sim.hosts["n2"].engine
    assert engine is not None
    assert not engine.membership.directory.is_reachable("n1")  # a foreign node's rejection is no sign of life


def test_a_swapped_node_announces_its_new_address_when_it_starts_again() -> None:
    text = "cluster 3\ncluster B 1\nat 1s swap n1 B1\nat 2s crash n1 disk\nat 3s restart n1\nend 12s"
    sim = ran(text, 12.0)
    assert (sim.hosts["n1"].address, sim.hosts["B1"].address) == ("10.2.0.1:7946", "10.1.0.1:7946")
    assert sim.hosts["n2"].store.members()["n1"].content.peer_address == "10.2.0.1:7946"
    assert sim.has_converged()


# The engine's errors


def test_an_exception_in_the_engine_propagates(monkeypatch: pytest.MonkeyPatch) -> None:
    sim = world("cluster 2 links=off\nat 1s n1 put a 1")
    engine = sim.hosts["n2"].engine
    assert engine is not None

    def broken(*_: object) -> None:
        raise ZeroDivisionError

    monkeypatch.setattr(engine, "on_push", broken)
    with pytest.raises(ZeroDivisionError):
        sim.run_until(3.0)


def test_a_refusal_ends_the_call_as_answered(monkeypatch: pytest.MonkeyPatch) -> None:
    sim = world("cluster 2 links=off\nat 1s n1 put a 1")
    first, second = (host.engine for host in sim.live_hosts())
    assert first is not None
    assert second is not None
    outcomes: list[bool] = []

    def refuse(*_: object) -> None:
        raise RemoteError("no")

    def failed(call: Call, error: str, now: float, *, answered: bool = False, **_: object) -> None:
        outcomes.append(answered)

    monkeypatch.setattr(second, "on_push", refuse)
    monkeypatch.setattr(first, "on_failure", failed)
    sim.run_until(1.5)
    assert outcomes == [True]
    assert second.stats.refused == 1


# History and expectations


def test_the_history_records_the_writes_that_each_writer_had_seen() -> None:
    sim = ran(
        f"cluster 3 {SILENT}\nnetwork latency=10ms\nat 1s n1 put a 1\nat 1s n2 put a 2\nat 1s n3 put b 3\n"
        "at 2s n3 put a 4\nat 3s n1 set-add s x y\nat 3s n2 set-add s x\nat 4s n2 set-remove s x",
        5.0,
    )
    first, second, other, third, add, again, removal = sim.history.writes
    assert not first.seen_dots
    assert not second.seen_dots
    assert set(third.seen_dots) == {*first.dots, *second.dots}
    assert other.dots[0] not in third.seen_dots
    assert third.dots[0] not in first.seen_dots
    assert Dot(Origin("n1", int(START_UNIX_TIME * 1000)), 1) not in third.seen_dots  # covered, and about something else
    assert (add.keys, len(add.dots)) == ((("set", "s", "x"), ("set", "s", "y")), 2)
    assert not again.seen_dots
    assert set(removal.seen_dots) == {*add.dots, *again.dots}
    assert "seen" not in repr(first)
    assert list(sim.history.writes_to(("register", "a"))) == [first, second, third]
    assert first.origin == Origin("n1", int(START_UNIX_TIME * 1000))


def test_a_writer_may_have_seen_writes_with_gaps_between_them() -> None:
    sim = ran(
        f"cluster 2 {SILENT}\nat 0s cut n1 | n2\nat 1s n1 put a 1\nat 2s heal\nat 3s n1 put a 2\nat 4s n2 put a 3",
        5.0,
    )
    first, second, third = sim.history.writes
    assert first.dots[0] not in third.seen_dots
    assert list(third.seen_dots) == list(second.dots)
    assert repr(third.seen_dots) == f"{{{second.dots[0]}}}"
    assert Dot(Origin("n9", 1), 1) not in third.seen_dots


def test_a_refused_write_is_in_the_history_with_its_reason() -> None:
    sim = ran(f'cluster 1\nat 1s n1 put "{"k" * 600}" 1\nat 1s n1 add hits {2**62}\nat 2s n1 add hits {2**62}\n'
               "at 3s n1 add hits 0\nat 3s n1 delete nothing", 4.0)  # fmt: skip
    assert [write.outcome for write in sim.history.writes] == [
        "INVALID_ARGUMENT", ACKNOWLEDGED, "COUNTER_OVERFLOW", ACKNOWLEDGED, ACKNOWLEDGED,
    ]  # fmt: skip
    assert [len(write.records) for write in sim.history.writes] == [0, 1, 0, 0, 1]


def test_the_history_notes_when_a_node_has_purged() -> None:
    text = "cluster 3 retention=2s\nat 1s n1 put a 1\nat 2s n1 delete a\nend 30s"
    sim = ran(text, 3.0)
    assert not sim.history.purged
    sim.run_until(30.0)
    assert sim.history.purged


def test_any_selects_a_node_that_accepts_writes() -> None:
    text = "cluster 4\nat 1s crash n1\nat 1s pause n2\nevery 10ms from 2s to 4s any put key{i} {i}"
    sim = ran(text, 5.0)
    assert {write.node for write in sim.history.writes} == {"n3", "n4"}
    assert [write.args for write in sim.history.writes][:2] == [("key1", "1"), ("key2", "2")]
    assert len(sim.history.writes) == 201
    nobody = ran("cluster 1\nat 1s crash n1\nat 2s any put a 1", 3.0)
    assert nobody.history.writes == []


def test_missing_an_expected_convergence_is_a_failure() -> None:
    text = "cluster 4\nat 1s cut n1 n2 | n3 n4\nat 2s n1 put a 1\nat 3s agree 2s\nend 8s"
    assert ran(text, 8.0).failures == ["agreement: none within 2 s: n1 n2 | n3 n4 (at 5.000 s)"]
    assert ran(text.replace("at 3s agree", "at 1s agree"), 8.0).failures == []
    assert ran(text.replace("end 8s", "at 4s heal\nend 20s").replace("agree 2s", "agree 9s"), 20.0).failures == []


def test_convergence_is_checked_per_cluster() -> None:
    sim = ran("cluster 2\ncluster B 2\nat 1s n1 put a 1\nat 1s B1 put b 1\nat 1s agree 1s", 3.0)
    assert sim.failures == []
    assert sim.has_converged()
    sim.write("n1", "put", "c", "1")
    assert not sim.has_converged()


def test_a_check_reports_what_the_checkers_find() -> None:
    sim = ran("cluster 2\nat 0s cut n1 | n2\nat 1s n1 put a 1\nat 3s check", 2.0)
    sim.hosts["n2"].store.coverage.add(Origin("n1", int(START_UNIX_TIME * 1000)), 2)  # of a record that never came
    sim.run_until(3.0)
    assert sim.failures
    assert all(failure.endswith("(at 3.000 s)") for failure in sim.failures)


def test_a_callback_runs_at_its_virtual_time() -> None:
    sim, times = world("cluster 1"), list[float]()
    sim.at(2.5, lambda: times.append(sim.now))
    sim.run_until(4.0)
    assert (times, sim.now) == ([2.5], 4.0)


def test_hooks_see_every_input_of_every_engine() -> None:
    sim = world(f"cluster 2 {SILENT}\nat 1s n1 put a 1")
    seen: list[str] = []
    sim.after_input.append(lambda host: seen.append(host.name))
    sim.run_until(3.0)
    assert seen == ["n1", "n2", "n1"]  # the write, the push, its answer


# Statistics


def test_a_write_has_agreed_when_the_last_live_node_covers_it() -> None:
    sim = ran(f"cluster 3 {SILENT}\nnetwork latency=10ms\nat 1s n1 put a 1", 2.0)
    (spread,) = sim.stats.spreads
    assert spread.agreed_at == pytest.approx(1.01)
    assert list(spread.delays) == pytest.approx([0.01, 0.01])


def test_a_write_converges_once_the_nodes_that_lack_it_are_gone() -> None:
    text = f"cluster 3 {SILENT}\nat 0s cut n3 | n1 n2\nat 1s n1 put a 1\nat 5s crash n3\nend 9s"
    sim = ran(text, 4.9)
    (spread,) = sim.stats.spreads
    assert spread.agreed_at is None
    sim.run_until(9.0)
    assert spread.agreed_at == 5.0


def test_a_node_that_comes_back_without_its_disk_is_waited_for_again() -> None:
    text = "cluster 3\nat 0s cut n3 | n1 n2\nat 1s n1 put a 1\nat 2s crash n2\nat 3s restart n2\nat 6s heal\nend 30s"
    sim = ran(text, 5.9)
    (spread,) = sim.stats.spreads
    assert spread.lacking == 1
    sim.run_until(30.0)
    assert spread.agreed_at is not None
    assert spread.agreed_at > 6.0


def test_samples_record_rounds_and_up_to_date_nodes_per_second() -> None:
    text = "cluster 4\nat 1500ms cut n1 | n2 n3 n4\nat 2500ms n2 put a 1\nat 10s heal\nend 30s"
    sim = ran(text, 30.0)
    samples = {sample.time: sample for sample in sim.stats.samples}
    assert len(samples) == 30
    assert 0.4 <= mean(sample.rounds for sample in samples.values()) < 2.0, "who agrees makes one round in ten"
    assert samples[3.0].informed == 0.75
    assert samples[30.0].informed == 1.0
    assert samples[30.0].agreed == samples[30.0].rounds


def test_node_counters_match_the_simulators_counters() -> None:
    """All traffic of a world without losses is in the nodes' own counters, as real nodes report them."""
    sim = ran("cluster 5\nevery 100ms from 1s to 5s any put key{i} {i}\nat 2s n1 fill bulk 100\nend 10s", 10.0)
    counters = [host.engine.stats for host in sim.live_hosts() if host.engine is not None]
    calls = sum(count.pushes_sent + count.pulls_sent + count.heartbeats_sent for count in counters)
    assert calls == sum(n for n, _ in sim.stats.requests) - sim.stats.requests[KIND_RUMOR][0]
    assert sum(count.bytes_sent for count in counters) == sim.stats.bytes
    assert sum(count.bytes_received for count in counters) == pytest.approx(sim.stats.bytes, rel=0.01)


def test_a_simulated_host_shows_its_name_and_state() -> None:
    sim = ran("cluster 2\nat 1s crash n1\nat 1s pause n2", 2.0)
    assert [repr(host) for host in sim.hosts.values()] == ["Host(n1, down)", "Host(n2, paused)"]
    assert isinstance(sim.hosts["n1"], SimulatedHost)


def test_queued_inputs_stay_in_order_when_a_node_stops_being_slow() -> None:
    # If the last chunk of a delta overtook one that waits still, the delta would seem complete without that one.
    world = Simulation(parse("cluster 2\nend 10s\n"), 0)
    host = world.hosts["n2"]
    done: list[int] = []
    world.apply(Action(0.0, "slow", ("n2",), (1.0,)))
    for number in (1, 2):
        host.handle_input(world.events, done.append, number)
    world.apply(Action(0.0, "slow", ("n2",), (0.0,)))
    assert host.hindered, "two inputs wait still"
    host.handle_input(world.events, done.append, 3)
    world.run_until(1.5)
    assert done == [1]
    world.run_until(3.0)
    assert done == [1, 2, 3]
    assert not host.hindered


@pytest.mark.parametrize("seed", range(8))
def test_nodes_that_leave_together_leave_their_last_writes_with_those_that_stay(seed: int) -> None:
    random = Random(seed)
    actions, keys = [], []
    for name in ("n4", "n5", "n6", "n7"):
        end = 3000 + random.randrange(400)
        actions.append((end, f"leave {name}"))
        for number in range(12):
            keys.append(f"{name}/{number}")
            actions.append((end - 1 - 7 * number, f"{name} put {keys[-1]} v"))
    lines = [f"at {time}ms {action}" for time, action in sorted(actions)]
    sim = ran("\n".join(["cluster 7", "network latency=1ms..300ms", *lines, "end 20s"]), 20.0, seed)
    assert [key for key in keys if having(sim, key) != {"n1", "n2", "n3"}] == []
