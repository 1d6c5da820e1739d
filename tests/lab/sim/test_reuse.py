"""Clusters that reuse each other's addresses and disks stay apart, and find their own members again."""

import pytest

from gossip_grpc.lab.sim.check import run_seed


@pytest.mark.no_cover
@pytest.mark.parametrize("seeds", [range(3), pytest.param(range(3, 60), marks=pytest.mark.long)], ids=["first", "rest"])
def test_random_schedules_keep_the_clusters_apart(seeds):
    assert {seed: found for seed in seeds if (found := run_seed(seed, workload="reuse").violations)} == {}
