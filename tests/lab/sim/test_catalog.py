"""Permanent registrations keep their invariants through restarts, partitions, reaping and rollbacks."""

import pytest

from gossip_grpc.lab.sim import faults
from gossip_grpc.lab.sim.catalog.faults import PLANTS
from gossip_grpc.lab.sim.check import run, run_seed

LOOP = "; ".join(
    f"{time} announce-restart n1; {time} leave n1 disk; {time + 2} restart n1" for time in range(20, 130, 4)
)

STORIES = {
    "address-identifies-a-registration": ("ended", "2 register n1 db primary; 3 register n1 db replica; 5 check"),
    "fences-end-no-row": ("tables", "2 register n1 db primary; 7 unregister n2 db primary; 10 check"),
    "failing-registrations-add-tags": (
        "tags",
        "2 register n1 db primary; 2 register n2 db replica; 7 fail n1 db primary; 15 check",
    ),
    "registrations-of-the-dead-hidden": ("failures", "2 register n1 local primary; 7 crash n1 disk; 20 check"),
    "each-outage-restarts-the-grace": ("dead", f"2 register n1 db primary; 20 fail n1 db primary; {LOOP}"),
    "start-publishes-unchecked": ("missing", "2 register n1 db primary; 60 crash n1 disk; 63 restart n1; 70 check"),
    "start-distrusts-heartbeats": (
        "missing",
        "2 register n1 local primary heartbeat; 60 announce-restart n1; 60 leave n1 disk; 75 restart n1; 85 check",
    ),
    "members-change-no-list": ("indexes", "2 register n1 local primary; 7 crash n1 disk; 20 check"),
    "old-record-not-written": (
        "rollback",
        "2 register n1 db primary; 7 downgrade n1; 7 leave n1 disk; 9 restart n1; 12 check",
    ),
    "table-outlasts-a-rollback": (
        "tables",
        (
            "2 register n1 db primary; 7 downgrade n1; 7 leave n1 disk; 9 restart n1; 12 unregister n1 db primary; "
            "13 upgrade n1; 13 leave n1 disk; 15 restart n1; 22 check"
        ),
    ),
}
"""For each planted fault: the check that finds it, and a schedule in which it shows."""


def play(steps):
    lines = [f"at {time}s {action}" for time, action in (step.split(" ", 1) for step in steps.split("; "))]
    return run("\n".join(["cluster 3", "at 0s disk n1 1ms", *lines, "end 200s"]), seed=1)


@pytest.mark.no_cover
@pytest.mark.parametrize(
    "seeds", [range(1, 3), pytest.param(range(3, 24), marks=pytest.mark.long)], ids=["first", "rest"]
)
def test_random_schedules_keep_the_invariants(seeds):
    assert {seed: found for seed in seeds if (found := run_seed(seed, workload="catalog").violations)} == {}


@pytest.mark.no_cover
@pytest.mark.parametrize("fault", [plant.__name__.replace("_", "-") for plant in PLANTS])
def test_a_schedule_passes_and_fails_with_its_planted_fault(fault):
    check, steps = STORIES[fault]
    assert play(steps).violations == ()
    with faults.plant_fault(fault):
        assert check in play(steps).kinds
