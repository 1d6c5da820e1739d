"""Connections in the simulated network: they stay blackholed after a partition until a node reconnects."""

import pytest

from gossip_grpc.lab.sim.check import run
from gossip_grpc.lab.sim.faults import plant_fault

HEALS_SOON = {
    "cut for a minute": "at 2s cut n1 n2 | n3\nat 10s n1 put a 1\nat 62s heal\nat 62s agree 3s\nend 66s",
    "cut for three": "at 2s cut n1 n2 | n3\nat 10s n1 put a 1\nat 182s heal\nat 182s agree 3s\nend 186s",
    "forgotten": "at 2s forget n3\nat 2s n1 put a 1\nat 2s n3 put b 1\nat 2s agree 4s\nend 7s",
    "both": "at 2s cut n1 n2 | n3\nat 9s forget n3\nat 9s n1 put a 1\nat 20s heal\nat 20s agree 4s\nend 25s",
}


@pytest.mark.long
@pytest.mark.no_cover
@pytest.mark.parametrize("trouble", HEALS_SOON)
def test_nodes_agree_soon_after_new_connections_can_work(trouble: str) -> None:
    text = f"cluster 3 links=off\nnetwork tcp=on\n{HEALS_SOON[trouble]}\n"
    outcomes = [run(text, seed) for seed in range(5)]
    assert [violation for outcome in outcomes for violation in outcome.violations] == []
    with plant_fault("connections-never-replaced"):
        assert any(run(text, seed).has_failed for seed in range(5))


def test_a_link_delivers_its_frames_after_a_short_partition() -> None:
    text = "cluster 2 interval=1h heartbeat=1h\nnetwork tcp={}\nat 2s cut n1 | n2\nat 2s n1 put a 1\n"
    text += "at 2100ms heal\nat 2100ms agree 200ms\nend 3s\n"
    assert not run(text.format("off"), 0).has_failed


def test_a_call_on_a_dead_connection_does_not_outlive_a_process() -> None:
    text = "cluster 3\nnetwork tcp=on\nat 2s cut n1 | n2 n3\nat 4s crash n1\nat 5s restart n1\n"
    text += "at 9s heal\nat 9s agree 3s\nend 13s\n"
    assert not run(text, 0).has_failed
