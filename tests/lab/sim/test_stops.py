"""A member that stops and restarts beyond a partition loses no session, and brings no deleted key back."""

import pytest

from gossip_grpc.lab.sim import faults
from gossip_grpc.lab.sim.check import run_seed


@pytest.mark.no_cover
@pytest.mark.parametrize("seeds", [range(3), pytest.param(range(3, 60), marks=pytest.mark.long)], ids=["first", "rest"])
def test_random_schedules_give_the_results_of_a_cluster_that_purges_nothing(seeds):
    assert {seed: found for seed in seeds if (found := run_seed(seed, workload="stops").violations)} == {}


@pytest.mark.no_cover
def test_both_results_are_wrong_if_a_stopped_member_does_not_count():
    with faults.plant_fault("stopped-members-cannot-write"):
        outcomes = (" ".join(run_seed(seed, workload="stops").violations) for seed in range(20))
        assert any("although the delete" in found and "which nobody has deleted" in found for found in outcomes)
