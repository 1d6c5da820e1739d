"""Permanent registrations keep their invariants through restarts, partitions, reaping and rollbacks."""

from pathlib import Path

import pytest

from gossip_grpc.lab.sim import faults
from gossip_grpc.lab.sim.catalog.faults import PLANTS
from gossip_grpc.lab.sim.check import run, run_seed

CATALOG_FAULTS = {
    "address-identifies-a-registration": ("ended", "two-roles-at-one-node"),
    "fences-end-no-row": ("tables", "deregistered-at-another-node"),
    "failing-registrations-add-tags": ("tags", "one-role-fails"),
    "registrations-of-the-dead-hidden": ("failures", "machine-with-a-registration-dies"),
    "members-change-no-list": ("indexes", "machine-with-a-registration-dies"),
    "each-outage-restarts-the-grace": ("dead", "restarts-faster-than-probes"),
    "announced-restart-ignored": ("missing", "announced-restart-with-a-local-instance"),
    "start-publishes-unchecked": ("missing", "short-crash-with-a-probe"),
    "start-distrusts-heartbeats": ("missing", "restart-between-heartbeats"),
    "old-record-not-written": ("rollback", "rollback-and-upgrade"),
    "table-outlasts-a-rollback": ("tables", "rollback-and-upgrade"),
    "heartbeat-reaches-one-node": ("missing", "heartbeats-for-two-nodes"),
    "late-definition-registers": ("tables", "definition-after-a-deregistration"),
}
"""For each planted fault: the check that finds it, and a schedule in which it shows."""


@pytest.mark.no_cover
@pytest.mark.parametrize(
    "seeds", [range(1, 3), pytest.param(range(3, 24), marks=pytest.mark.long)], ids=["first", "rest"]
)
def test_random_schedules_keep_the_invariants(seeds):
    assert {seed: found for seed in seeds if (found := run_seed(seed, workload="catalog").violations)} == {}


@pytest.mark.no_cover
@pytest.mark.parametrize("fault", [plant.__name__.replace("_", "-") for plant in PLANTS])
def test_a_schedule_passes_and_fails_with_its_planted_fault(fault):
    check, name = CATALOG_FAULTS[fault]
    schedule = (Path(__file__).parent / "schedules" / f"{name}.txt").read_text()
    assert run(schedule, seed=1).violations == ()
    with faults.plant_fault(fault):
        assert check in run(schedule, seed=1).kinds
