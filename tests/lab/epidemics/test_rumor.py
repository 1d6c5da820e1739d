"""The epidemics of Demers et al.: their tables, their laws, and what the definitions say of two nodes."""

import math

import numpy as np
import pytest
from numpy.typing import NDArray

from gossip_grpc.core.replica.digests import Strategy
from gossip_grpc.lab.epidemics import rumor, theory
from gossip_grpc.lab.epidemics.rumor import Rules, RumorResult, simulate

PUSH, PULL, PUSH_PULL = Strategy.PUSH, Strategy.PULL, Strategy.PUSH_PULL

TABLE_1 = {1: (0.18, 1.7, 16.8), 2: (0.037, 3.3, 16.9), 3: (0.011, 4.5, 17.4), 4: (0.0036, 5.6, 17.5),
           5: (0.0012, 6.7, 17.7)}  # fmt: skip
TABLE_2 = {1: (0.96, 0.04, 38), 2: (0.20, 1.6, 33), 3: (0.060, 2.8, 32), 4: (0.021, 3.9, 32), 5: (0.008, 4.9, 32)}
TABLE_3 = {1: (3.1e-2, 2.7, 17.63, 9.97), 2: (5.8e-4, 4.5, 15.39, 10.07), 3: (4.0e-6, 6.1, 14.00, 10.08)}


def error(values: NDArray[np.float64]) -> float:
    return float(values.std(ddof=1)) / math.sqrt(len(values))


def agrees(values: NDArray[np.float64], published: float) -> bool:
    """Within 5 %, or what chance allows."""
    return abs(float(values.mean()) - published) <= max(0.05 * published, 3 * error(values))


def run(mode: Strategy, *, feedback: bool, counter: bool, k: int, nodes: int = 1000, runs: int = 1000) -> RumorResult:
    return simulate(Rules(mode, feedback=feedback, counter=counter, k=k), nodes, runs, seed=k)


# --- the paper's tables ---


@pytest.mark.long
@pytest.mark.parametrize("k", TABLE_1)
def test_push_with_feedback_and_counter_gives_table_1(k: int) -> None:
    outcome = run(PUSH, feedback=True, counter=True, k=k)
    s, m, t_last = TABLE_1[k]
    assert agrees(outcome.residue, s)
    assert agrees(outcome.traffic, m)
    assert agrees(outcome.t_last, t_last)


@pytest.mark.long
@pytest.mark.parametrize("k", TABLE_2)
def test_blind_push_with_a_coin_gives_table_2(k: int) -> None:
    outcome = run(PUSH, feedback=False, counter=False, k=k, runs=5000 if k == 1 else 1000)
    s, m, t_last = TABLE_2[k]
    # For 4 and 5 the paper's residues are 6 and 15 % above its own law, s = e^-m, which holds here.
    assert agrees(outcome.residue, s if k < 4 else theory.residue_blind(k))
    assert agrees(outcome.traffic, m)
    assert agrees(outcome.t_last, t_last)


@pytest.mark.parametrize("k", TABLE_3)
@pytest.mark.long
def test_pull_with_feedback_and_counter_gives_table_3(k: int) -> None:
    outcome = run(PULL, feedback=True, counter=True, k=k)
    s, m, t_last, t_ave = TABLE_3[k]
    assert agrees(outcome.residue, s)
    assert agrees(outcome.traffic, m)
    assert agrees(outcome.t_last, t_last)
    assert agrees(outcome.t_ave, t_ave)


# --- the laws ---


@pytest.mark.parametrize("feedback", [True, False])
@pytest.mark.parametrize("counter", [True, False])
@pytest.mark.long
def test_the_residue_of_push_is_e_to_the_minus_traffic_for_every_rule(feedback: bool, counter: bool) -> None:
    for k in (2, 3, 4):
        outcome = run(PUSH, feedback=feedback, counter=counter, k=k, nodes=5000, runs=100)
        assert outcome.residue.mean() == pytest.approx(theory.residue_of_traffic(outcome.traffic.mean()), rel=0.05)


@pytest.mark.long
@pytest.mark.parametrize(("fanout", "published"), [(3, 0.0595), (4, 0.0198), (6, 0.0025), (8, 0.00034)])
def test_the_residue_of_infect_and_die_matches_its_formula(fanout: int, published: float) -> None:
    outcome = run(PUSH, feedback=False, counter=True, k=fanout, nodes=20_000, runs=50)
    assert agrees(outcome.residue, published)
    assert agrees(outcome.residue, theory.residue_blind(fanout))


def test_a_blind_node_sends_k_messages_on_average_with_a_coin_and_exactly_with_a_counter() -> None:
    coin = run(PUSH, feedback=False, counter=False, k=3, runs=500)
    assert coin.traffic.mean() == pytest.approx(3 * (1 - coin.residue.mean()), rel=0.01)
    counter = run(PUSH, feedback=False, counter=True, k=3, runs=20)
    assert counter.traffic == pytest.approx(3 * (1 - counter.residue))


# --- two nodes, counted by hand ---


@pytest.mark.parametrize(
    ("mode", "feedback", "k", "traffic"),
    [
        (PUSH, True, 1, 1.5),  # one useful push, then a redundant one in each direction
        (PUSH, True, 2, 2.5),  # and once more
        (PUSH, False, 1, 1.0),  # one message each
        (PULL, True, 1, 1.5),  # one useful pull, then a redundant one in each direction
        (PUSH_PULL, True, 1, 3.0),  # both ways of both contacts: 2, and then 4
        (PUSH_PULL, False, 1, 2.0),  # the source stops after 2; then the other tells it, and is asked: 2 more
    ],
)
def test_two_nodes_need_one_cycle_and_leave_no_residue(mode: Strategy, feedback: bool, k: int, traffic: float) -> None:
    outcome = run(mode, feedback=feedback, counter=True, k=k, nodes=2, runs=5)
    assert outcome.traffic.tolist() == [traffic] * 5
    assert outcome.residue.tolist() == [0.0] * 5
    assert outcome.t_last.tolist() == outcome.t_ave.tolist() == [1.0] * 5


# --- runs ---


def test_results_are_deterministic_per_seed() -> None:
    one, same = (simulate(Rules(k=2), 300, 20, seed=7) for _ in range(2))
    assert one.traffic.tolist() == same.traffic.tolist()
    assert one.susceptible == same.susceptible
    assert simulate(Rules(k=2), 300, 20, seed=8).traffic.tolist() != one.traffic.tolist()


def test_the_course_goes_from_one_infective_node_to_none_and_to_the_residue() -> None:
    outcome = simulate(Rules(k=2), 500, 30, seed=1)
    assert outcome.susceptible[0] == 1 - 1 / 500
    assert outcome.infective[0] == 1 / 500
    assert outcome.infective[-1] == 0
    assert outcome.susceptible[-1] == pytest.approx(outcome.residue.mean())
    assert all(before >= after for before, after in zip(outcome.susceptible, outcome.susceptible[1:], strict=False))


def test_runs_in_several_batches_are_like_runs_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    at_once = simulate(Rules(k=1), 500, 100, seed=1)
    monkeypatch.setattr(rumor, "_BATCH_SIZE", 1500)
    told: list[float] = []
    batches = simulate(Rules(k=1), 500, 100, seed=1, on_progress=told.append)
    assert abs(batches.residue.mean() - at_once.residue.mean()) < 4 * error(at_once.residue)
    assert batches.susceptible[-1] == pytest.approx(batches.residue.mean())
    assert batches.infective[-1] == 0
    assert told == sorted(told)
    assert told[-1] == 100
