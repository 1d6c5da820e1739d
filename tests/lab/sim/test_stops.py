"""A member that stops and restarts beyond a partition loses no session, and brings no deleted key back."""

import pytest

from gossip_grpc.lab.sim import faults
from gossip_grpc.lab.sim.check import run, run_seed


@pytest.mark.no_cover
@pytest.mark.parametrize("seeds", [range(3), pytest.param(range(3, 60), marks=pytest.mark.long)], ids=["first", "rest"])
def test_random_schedules_give_the_results_of_a_cluster_that_purges_nothing(seeds):
    assert {seed: found for seed in seeds if (found := run_seed(seed, workload="stops").violations)} == {}


@pytest.mark.no_cover
def test_both_results_are_wrong_if_a_stopped_member_does_not_count():
    with faults.plant_fault("stopped-members-cannot-write"):
        outcomes = (" ".join(run_seed(seed, workload="stops").violations) for seed in (20, 25))
        assert any("although the delete" in found and "which nobody has deleted" in found for found in outcomes)


@pytest.mark.no_cover
def test_both_sides_have_a_majority_if_a_returning_member_counts_at_once():
    far = [f"n{number}" for number in range(4, 8)]
    lines = ["cluster 7", *(f"at 2s leave {name} disk" for name in far), f"at 6s cut n1 n2 n3 | {' '.join(far)}"]
    schedule = "\n".join([*lines, *(f"at 7s restart {name}" for name in far), "at 62s heal", "end 100s"])
    with faults.plant_fault("returning-members-count-at-once"):
        assert "both have a majority" in " ".join(run(schedule, 1).violations)
