"""Links in the simulated network: they keep their order, stall while a path is cut, and end as in a real one."""

from gossip_grpc.lab.sim.actions import Simulation
from gossip_grpc.lab.sim.schedule import parse
from gossip_grpc.lab.sim.trace import TraceEvent, TraceRecorder

SILENT = "interval=1h heartbeat=1h"


def ran(text: str, until: float, events: list[TraceEvent] | None = None) -> Simulation:
    sim = Simulation(parse(text), 1, trace=None if events is None else TraceRecorder(events.append))
    sim.run_until(until)
    return sim


def linked(sim: Simulation, name: str) -> set[str]:
    return set(sim.hosts[name].protocol.links.open)


def value(sim: Simulation, name: str, key: str) -> object:
    record = sim.hosts[name].store.registers.get(key)
    return None if record is None else record.content


def test_each_node_has_about_six_links_and_both_ends_know_of_each() -> None:
    sim = ran(f"cluster 40 {SILENT}", 1.0)
    pairs = {(name, other) for name in sim.hosts for other in linked(sim, name)}
    assert pairs == {(other, name) for name, other in pairs}
    assert 5 <= len(pairs) / 40 <= 6


def test_frames_on_a_link_keep_their_order() -> None:
    text = f"cluster 2 {SILENT} gather=0ms\nnetwork latency=1ms..500ms\nevery 10ms from 3s to 4s n1 put a {{i}}"
    events: list[TraceEvent] = []
    sim = ran(text, 6.0, events)
    arrivals = [round(1e3 * e.time + float(e.what.rpartition("(")[2].split()[0])) for e in events if e.kind == "frame"]
    assert len(arrivals) > 50
    assert arrivals == sorted(arrivals)
    assert value(sim, "n2", "a") == "101"


def test_queued_frames_arrive_if_a_partition_heals_in_time() -> None:
    sim = ran(f"cluster 2 {SILENT}\nat 2s cut n1 | n2\nat 2s n1 put a 1\nat 3s heal", 2.9)
    assert value(sim, "n2", "a") is None
    sim.run_until(3.5)
    assert value(sim, "n2", "a") == "1"
    assert sim.stats.lost == 0


def test_a_blackholed_link_closes_on_both_sides_and_reconnects() -> None:
    sim = ran(f"cluster 3 {SILENT}\nat 2s forget n1\nat 3s n1 put a 1", 4.9)
    links = {name: list(sim.hosts[name].protocol.links.open["n1"]) for name in ("n2", "n3")}
    sim.run_until(5.3)
    assert linked(sim, "n1") == {"n2", "n3"}
    for name in ("n2", "n3"):
        assert sim.hosts[name].protocol.links.open["n1"][0] in links[name], "only the sender's timer has run"
    sim.run_until(7.0)
    assert value(sim, "n3", "a") == "1"
    sim.run_until(11.0)
    for name in ("n2", "n3"):
        assert sim.hosts[name].protocol.links.open["n1"][0] not in links[name]


def test_keepalives_detect_a_blackholed_idle_link() -> None:
    sim = ran(f"cluster 2 {SILENT}\nat 2s forget n1", 9.0)
    links = sim.hosts["n1"].protocol.links
    (before,) = links.open["n2"]
    sim.run_until(14.0)
    assert links.open["n2"] != [before]


def test_links_to_a_crashed_process_close_immediately() -> None:
    sim = ran(f"cluster 3 {SILENT}\nat 2s crash n1\nat 8s restart n1", 2.0)
    sim.run_until(2.1)
    assert "n1" not in linked(sim, "n2") | linked(sim, "n3")
    sim.run_until(12.0)
    assert linked(sim, "n1") == {"n2", "n3"}


def test_a_cluster_without_links_has_none() -> None:
    sim = ran(f"cluster 5 {SILENT} links=off", 2.0)
    assert not any(linked(sim, name) for name in sim.hosts)
