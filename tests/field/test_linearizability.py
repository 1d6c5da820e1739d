"""Porcupine accepts the simulated histories of conditional writes, and rejects those of faulty code."""

import pytest

from gossip_grpc.core.model.records import value_of
from gossip_grpc.errors import Reason
from gossip_grpc.lab.sim.actions import Simulation
from gossip_grpc.lab.sim.conditions.generate import generate_conditions
from gossip_grpc.lab.sim.conditions.serial import PENDING
from gossip_grpc.lab.sim.conditions.workload import BRIEF_PREFIX
from gossip_grpc.lab.sim.faults import plant_fault
from gossip_grpc.lab.sim.history import ACKNOWLEDGED
from gossip_grpc.lab.sim.schedule import parse
from tests.field.linearizability import History

pytestmark = pytest.mark.long

OUTCOMES = {
    ACKNOWLEDGED: "ok",
    Reason.CONDITION_FAILED: "conflict",
    Reason.OUTCOME_UNKNOWN: "unknown",
    PENDING: "unknown",
}


def simulate(text, seed=0):
    """Return the history of a scenario, without the keys that expire, which the simulator's own checker covers."""
    world, history = Simulation(parse(text), seed), History()
    world.run_until(world.schedule.actions[-1].time + 10)
    for call in world.conditions.calls:
        if not any(BRIEF_PREFIX in key for key in call.read):
            conditions = {key: value_of(entry) if entry else "" for key, entry in call.read.items()}
            writes = dict.fromkeys(call.change.deletes, "") | {put.key: put.value for put in call.change.puts}
            outcome, conflict = OUTCOMES.get(call.outcome), call.conflict.key if call.conflict else ""
            history.add_call(call.called_at, min(call.returned_at, world.now), conditions, writes, outcome, conflict)
    registers = world.live_hosts()[0].store.registers
    history.add_final_read(world.now, {key: value_of(registers.get(key)) for key in registers.keys.after()})
    return history


@pytest.mark.parametrize("seeds", [range(4), range(4, 8), range(8, 12)], ids=str)
def test_generated_histories_are_linearizable(seeds):
    histories = {seed: simulate(generate_conditions(seed), seed) for seed in seeds}
    assert sum(history.counts["ok"] for history in histories.values()) > 20  # some schedules have few calls
    assert [seed for seed, history in histories.items() if not history.is_linearizable()] == []


@pytest.mark.parametrize(
    ("fault", "calls"),
    [
        ("group-shown-before-chosen", "at 2s transfer n1 x y; at 9s transfer n2 y z"),
        ("group-shown-before-chosen", "at 2s update-if n1 result job; at 9s update-if n2 job result"),
        ("conflict-not-confirmed", "at 2s remove n2 taken; at 3600ms create n1 taken"),
        ("write-not-confirmed", "at 2s create n1 name; at 9s create n2 name"),
    ],
)
def test_the_history_of_a_planted_fault_is_rejected(fault, calls):
    text = f"cluster 3 declared=on; at 1900ms create n1 taken; at 2s cut n1 | n2 n3; {calls}; at 12s heal"
    text = text.replace(";", "\n")
    assert simulate(text).is_linearizable()
    with plant_fault(fault):
        assert not simulate(text).is_linearizable()


@pytest.mark.parametrize("is_half_applied", [False, True])
def test_an_unknown_batch_is_checked_as_a_whole_beside_unrelated_keys(is_half_applied):
    history = History()
    history.add_call(0, 1, {"first": ""}, {"first": "1"})
    history.add_call(2, 3, {"x": ""}, {"x": "2", "y": "3"}, "unknown")
    history.add_call(4, 5, {"last": ""}, {"last": "4"})
    history.add_final_read(6, {"first": "1", "x": "2", "y": "" if is_half_applied else "3", "last": "4"})
    assert history.is_linearizable() != is_half_applied


def test_unrelated_keys_do_not_multiply_the_search():
    history, keys = History(), [f"key{number}" for number in range(40)]
    for key in keys:
        history.add_call(0, 1, {key: ""}, {key: "created"})
    history.add_final_read(2, dict.fromkeys(keys[1:], "created"))
    assert not history.is_linearizable()
