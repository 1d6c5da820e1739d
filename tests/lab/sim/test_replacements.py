"""The checks of a returning member's sync find their faults. tests/lab/test_workloads.py runs its schedules."""

import pytest

from gossip_grpc.lab.sim import faults
from gossip_grpc.lab.sim.check import run_seed

pytestmark = pytest.mark.no_cover


@pytest.mark.parametrize(("plant", "check"), [("nothing-deferred", "room"), ("replaced-value-dropped", "dropped")])
def test_each_check_finds_its_fault(plant, check):
    with faults.plant_fault(plant):
        assert any(check in run_seed(seed, workload="replacements").kinds for seed in range(10))
