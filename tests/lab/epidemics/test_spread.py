"""Rounds until everyone knows: the formulae, what can be counted by hand, graphs and selectors."""

import math
from collections import Counter
from itertools import pairwise, product

import numpy as np
import pytest
from numpy.typing import NDArray

from gossip_grpc.core.replica.digests import Strategy
from gossip_grpc.lab.epidemics import spread, topology
from gossip_grpc.lab.epidemics.spread import SpreadResult, SpreadSetup, simulate
from gossip_grpc.lab.epidemics.topology import (
    InvalidTopologyError,
    PartnerKind,
    Topology,
    build_graph,
    check_parameters,
    is_connected,
    make_selector,
)

PUSH, PULL, PUSH_PULL = Strategy.PUSH, Strategy.PULL, Strategy.PUSH_PULL
RANDOM, ROUND_ROBIN = PartnerKind.RANDOM, PartnerKind.ROUND_ROBIN
HYPERCUBE, ZONE_AWARE = PartnerKind.HYPERCUBE, PartnerKind.ZONE_AWARE


def error(values: NDArray[np.float64]) -> float:
    return float(values.std(ddof=1)) / math.sqrt(len(values))


def rng() -> np.random.Generator:
    return np.random.default_rng(5)


# --- beside the formulae ---

LOSSLESS = {PUSH: (1.0, 2.3), PULL: (1.0, 1.5), PUSH_PULL: (0.0, 0.15)}
LOSSY = {PUSH: (1.0, 2.3), PULL: (1.2, 2.1), PUSH_PULL: (1.2, 2.1)}
"""Measured minus formula, as an independent simulation found it."""


@pytest.mark.parametrize(
    ("nodes", "runs"),
    [
        (10**3, 400),
        (10**4, 60),
        *(pytest.param(10**n, 10 ** (6 - n), marks=pytest.mark.long) for n in (5, 6)),
    ],
)
@pytest.mark.parametrize("loss", [0.0, 0.25])
@pytest.mark.parametrize("strategy", Strategy)
def test_rounds_are_the_formula_and_a_constant(strategy: Strategy, loss: float, nodes: int, runs: int) -> None:
    setting = SpreadSetup(strategy, nodes, loss)
    rounds = simulate(setting, runs, seed=2).rounds
    expected = setting.predict_rounds()
    assert expected is not None
    least, most = (LOSSY if loss else LOSSLESS)[strategy]
    # One run says nothing of its own spread, which is about a round.
    doubt = 3 * (error(rounds) if runs > 1 else 1.0)
    assert least - doubt <= rounds.mean() - expected <= most + doubt


@pytest.mark.parametrize("strategy", Strategy)
@pytest.mark.parametrize("loss", [0.0, 0.3])
@pytest.mark.parametrize("fanout", [1, 3])
def test_shares_follow_the_mean_field_after_the_first_rounds(strategy: Strategy, loss: float, fanout: int) -> None:
    """From about a tenth that know on, each round is as expected from the round before."""
    setting = SpreadSetup(strategy, 10**5, loss, fanout)
    shares = simulate(setting, 1, seed=1).informed
    for before, after in pairwise(shares):
        if 0.1 < before < 0.99:
            missed = math.exp(-fanout * (1 - loss) * before) if strategy.sends else 1.0
            missed *= (1 - (1 - loss) * before) ** fanout if strategy.fetches else 1.0
            assert after == pytest.approx(1 - (1 - before) * missed, abs=0.005)


@pytest.mark.parametrize("nodes", [2, 3, 4, 5, 7, 8, 9, 31, 32, 33, 1000])
@pytest.mark.parametrize("strategy", Strategy)
def test_the_hypercube_doubles_until_all_know(strategy: Strategy, nodes: int) -> None:
    rounds = simulate(SpreadSetup(strategy, nodes, selector=HYPERCUBE), 3, seed=0).rounds
    exact = math.floor(math.log2(nodes)) if strategy is PUSH_PULL else math.ceil(math.log2(nodes))
    assert rounds.tolist() == [exact] * 3
    assert SpreadSetup(strategy, nodes, selector=HYPERCUBE).predict_rounds() == exact


def test_there_is_no_prediction_without_a_formula() -> None:
    assert SpreadSetup(topology=Topology.RING).predict_rounds() is None
    assert SpreadSetup(topology=Topology.RING).predict_shares() is None
    assert SpreadSetup(selector=ROUND_ROBIN).predict_rounds() is None
    assert SpreadSetup(selector=HYPERCUBE, loss=0.1).predict_rounds() is None
    assert SpreadSetup(topology=Topology.ZONES).predict_rounds() is not None


# --- counted by hand ---


@pytest.mark.parametrize(
    ("strategy", "messages", "updates"),
    [(PUSH, 0.5, 0.5), (PULL, 1.0, 0.5), (PUSH_PULL, 1.0, 1.0)],
)
def test_two_nodes_need_one_round(strategy: Strategy, messages: float, updates: float) -> None:
    outcome = simulate(SpreadSetup(strategy, 2), 4, seed=0)
    assert outcome.rounds.tolist() == [1.0] * 4
    assert outcome.messages.tolist() == [messages] * 4
    assert outcome.updates.tolist() == [updates] * 4
    assert outcome.informed == [0.5, 1.0]


@pytest.mark.parametrize(("strategy", "fails"), [(PUSH, 0.5), (PULL, 0.5), (PUSH_PULL, 0.25)])
def test_each_exchange_is_lost_once_with_the_given_probability(strategy: Strategy, fails: float) -> None:
    rounds = simulate(SpreadSetup(strategy, 2, loss=0.5), 4000, seed=0).rounds
    assert rounds.mean() == pytest.approx(1 / (1 - fails), rel=0.03)


def test_pull_sends_the_update_once_per_node_and_push_sends_duplicates() -> None:
    pull = simulate(SpreadSetup(PULL, 500), 10, seed=0)
    assert pull.updates == pytest.approx(np.full(10, 499 / 500))
    assert pull.messages.tolist() == pull.rounds.tolist()
    push = simulate(SpreadSetup(PUSH, 500), 10, seed=0)
    assert push.messages.tolist() == push.updates.tolist()
    assert (push.messages < push.rounds).all()


def test_a_ring_in_which_both_neighbours_are_asked_takes_half_its_nodes() -> None:
    assert simulate(SpreadSetup(PUSH, 20, fanout=2, topology=Topology.RING), 3, seed=0).rounds.tolist() == [10.0] * 3
    assert simulate(SpreadSetup(PULL, 21, fanout=2, topology=Topology.RING), 3, seed=0).rounds.tolist() == [10.0] * 3


def test_a_grid_in_which_all_four_neighbours_are_told_takes_half_its_rows_and_columns() -> None:
    outcome = simulate(SpreadSetup(PUSH, 6 * 9, fanout=4, topology=Topology.GRID), 3, seed=0)
    assert outcome.rounds.tolist() == [3 + 4] * 3


# --- runs ---


def test_results_are_deterministic_per_seed() -> None:
    def outcome(seed: int) -> SpreadResult:
        return simulate(SpreadSetup(PUSH, 200, topology=Topology.SMALL_WORLD, selector=ROUND_ROBIN), 10, seed)

    assert outcome(1).informed == outcome(1).informed
    assert outcome(1).informed != outcome(2).informed


@pytest.mark.parametrize("loss", [0.0, 0.4])
def test_shares_grow_from_one_node_to_all(loss: float) -> None:
    outcome = simulate(SpreadSetup(PUSH_PULL, 300, loss), 20, seed=0)
    assert outcome.informed[0] == pytest.approx(1 / 300)
    assert outcome.informed[-1] == 1.0
    assert outcome.informed == sorted(outcome.informed)
    assert len(outcome.informed) == outcome.rounds.max() + 1


def test_batching_does_not_change_the_results(monkeypatch: pytest.MonkeyPatch) -> None:
    """More nodes than a batch: one run in parts. Fewer: some runs at a time. Exact where nothing is random."""
    monkeypatch.setattr(spread, "_BATCH_SIZE", 64)
    whole = simulate(SpreadSetup(PUSH, 200, selector=HYPERCUBE), 3, seed=0)
    assert whole.rounds.tolist() == [8.0] * 3
    assert whole.messages == pytest.approx(np.full(3, 199 / 200), abs=56 / 200)
    few = simulate(SpreadSetup(PULL, 20, fanout=2, topology=Topology.RING), 7, seed=0)
    assert few.rounds.tolist() == [10.0] * 7
    assert few.updates == pytest.approx(np.full(7, 20 / 20), abs=1 / 20)
    # What was learned in one part of a round is of no use to the next part before the next round.
    assert simulate(SpreadSetup(PULL, 201, fanout=2, topology=Topology.RING), 1, seed=0).rounds.tolist() == [100.0]


def test_progress_grows_to_the_number_of_runs() -> None:
    for setting in (SpreadSetup(PUSH, 100), SpreadSetup(PUSH, 100, topology=Topology.RING)):
        told: list[float] = []
        simulate(setting, 3, 0, told.append)
        assert told == sorted(told)
        assert told[-1] == 3


# --- graphs ---


def links(shape: Topology, nodes: int, runs: int = 1) -> list[list[int]]:
    graph = build_graph(shape, nodes, runs, rng())
    return [graph.ends[graph.start[x] : graph.start[x + 1]].tolist() for x in range(nodes * runs)]


@pytest.mark.parametrize("shape", Topology)
@pytest.mark.parametrize("nodes", [9, 36])
def test_links_go_both_ways_to_other_nodes_of_the_same_run_and_are_single(shape: Topology, nodes: int) -> None:
    found = links(shape, nodes, runs=3)
    for x, ends in enumerate(found):
        assert x not in ends
        assert len(set(ends)) == len(ends)
        assert all(end // nodes == x // nodes and x in found[end] for end in ends)


@pytest.mark.parametrize(("shape", "degree"), [("ring", 2), ("grid", 4), ("random-regular", 4), ("complete", 35)])
def test_every_node_has_as_many_neighbours_as_its_topology_says(shape: str, degree: int) -> None:
    assert {len(ends) for ends in links(Topology(shape), 36, runs=2)} == {degree}


def test_a_small_world_is_a_ring_with_a_tenth_of_its_links_moved() -> None:
    found = links(Topology.SMALL_WORLD, 2000)
    assert sum(map(len, found)) == 4 * 2000
    assert min(map(len, found)) >= 2
    far = sum(min((end - x) % 2000, (x - end) % 2000) > 2 for x, ends in enumerate(found) for end in ends)
    assert far / (4 * 2000) == pytest.approx(0.1, abs=0.02)


def test_each_run_gets_a_new_random_graph() -> None:
    for shape in (Topology.RANDOM_REGULAR, Topology.SMALL_WORLD):
        found = links(shape, 40, runs=2)
        assert [set(ends) for ends in found[:40]] != [{end - 40 for end in ends} for ends in found[40:]]


def test_a_graph_in_two_parts_is_not_connected() -> None:
    assert is_connected(4, np.array([0, 1, 2]), np.array([1, 2, 3]))
    assert not is_connected(4, np.array([0, 2]), np.array([1, 3]))


def test_a_graph_that_falls_into_parts_is_drawn_again(monkeypatch: pytest.MonkeyPatch) -> None:
    drawn = iter([(np.array([0, 2]), np.array([1, 3])), (np.array([0, 1, 2]), np.array([1, 2, 3]))])
    monkeypatch.setattr(topology, "_small_world", lambda nodes, rng: next(drawn))
    assert links(Topology.SMALL_WORLD, 4) == [[1], [2, 0], [3, 1], [2]]


# --- selectors ---


@pytest.mark.parametrize("shape", Topology)
@pytest.mark.parametrize("kind", PartnerKind)
def test_partners_are_others_of_the_same_run_that_can_be_reached(kind: PartnerKind, shape: Topology) -> None:
    nodes, runs = 36, 2
    try:
        check_parameters(shape, kind, nodes, 1, 4)
    except InvalidTopologyError:
        return
    selector = make_selector(kind, shape, nodes, runs, 1, 4, rng())
    everyone = np.arange(nodes * runs)
    for number in range(20):
        partners = selector.select(number, everyone)
        assert partners.shape == (nodes * runs, 1)
        assert (partners[:, 0] != everyone).all()
        assert (partners[:, 0] // nodes == everyone // nodes).all()


@pytest.mark.parametrize("shape", [Topology.COMPLETE, Topology.RANDOM_REGULAR])
@pytest.mark.parametrize("kind", [RANDOM, ROUND_ROBIN])
def test_partners_of_one_round_are_distinct_and_uniform(shape: Topology, kind: PartnerKind) -> None:
    selector = make_selector(kind, shape, 9, 1, 2, 4, rng())
    chosen: Counter[int] = Counter()
    for number in range(4000):
        one, other = selector.select(number, np.array([4]))[0].tolist()
        assert one != other
        chosen.update([one, other])
    degree = 8 if shape is Topology.COMPLETE else 4
    assert len(chosen) == degree
    assert all(count == pytest.approx(8000 / degree, rel=0.1) for count in chosen.values())


def test_a_random_selector_reaches_only_neighbours() -> None:
    selector = make_selector(RANDOM, Topology.RING, 10, 2, 1, 4, rng())
    reached = {int(selector.select(number, np.array([10]))[0, 0]) for number in range(50)}
    assert reached == {11, 19}


@pytest.mark.parametrize(("shape", "degree"), [(Topology.COMPLETE, 7), (Topology.RING, 2), (Topology.ZONES, 7)])
def test_round_robin_takes_every_peer_once_in_each_pass_in_an_order_of_its_own(shape: Topology, degree: int) -> None:
    selector = make_selector(ROUND_ROBIN, shape, 8, 30, 1, 2, rng())
    everyone = np.arange(8 * 30)
    passes = [
        np.concatenate([selector.select(start + step, everyone) for step in range(degree)], axis=1)
        for start in (0, degree, 2 * degree)
    ]
    for each in passes:
        assert all(len(set(row)) == degree for row in each.tolist())
    assert (passes[0] != passes[1]).any()
    assert len({tuple(row) for row in (passes[0] - everyone[:, None]).tolist()}) > 1


def test_round_robin_advances_for_nodes_that_did_not_call() -> None:
    selector = make_selector(ROUND_ROBIN, Topology.RING, 8, 1, 1, 2, rng())
    first = selector.select(0, np.arange(8))
    assert (selector.select(0, np.array([3])) == first[[3]]).all()
    second = selector.select(1, np.array([5]))
    assert second[0, 0] != first[5, 0]


@pytest.mark.long
def test_zone_aware_stays_in_its_zone_four_times_in_five_and_is_uniform_in_and_out_of_it() -> None:
    selector = make_selector(ZONE_AWARE, Topology.ZONES, 12, 2, 1, 3, rng())
    chosen = Counter(int(selector.select(number, np.array([12 + 5]))[0, 0]) - 12 for number in range(20_000))
    for other, count in chosen.items():
        share = 0.8 / 3 if other in (4, 6, 7) else 0.2 / 8
        assert count / 20_000 == pytest.approx(share, rel=0.15)
    assert len(chosen) == 11


@pytest.mark.parametrize(("selector", "between"), [(RANDOM, 0.75), (ZONE_AWARE, 0.2)])
def test_the_share_of_exchanges_between_zones_is_measured(selector: PartnerKind, between: float) -> None:
    outcome = simulate(SpreadSetup(nodes=1000, topology=Topology.ZONES, selector=selector), 10, seed=0)
    assert outcome.between_zones.mean() == pytest.approx(between, abs=0.02)


# --- what is refused ---


def test_every_combination_runs_or_is_rejected_with_a_hint() -> None:
    refused = set()
    for shape, kind in product(Topology, PartnerKind):
        try:
            check_parameters(shape, kind, 36, 1, 4)
        except InvalidTopologyError as problem:
            refused.add((shape, kind, "use it with" in str(problem)))
        else:
            assert simulate(SpreadSetup(nodes=36, topology=shape, selector=kind), 2, seed=0).informed[-1] == 1
    near = (Topology.RING, Topology.GRID, Topology.RANDOM_REGULAR, Topology.SMALL_WORLD)
    assert refused == {*product(near, [HYPERCUBE, ZONE_AWARE], [True]), (Topology.COMPLETE, ZONE_AWARE, True)}


@pytest.mark.parametrize(
    ("shape", "kind", "nodes", "fanout", "zones", "says"),
    [
        ("complete", RANDOM, 10_000_001, 1, 4, "2 to 10,000,000 nodes"),
        ("ring", RANDOM, 10_001, 1, 4, "3 to 10,000 nodes (it takes about as many rounds as there are nodes)"),
        ("ring", RANDOM, 2, 1, 4, "3 to 10,000 nodes"),
        ("random-regular", RANDOM, 5, 1, 4, "6 to 1,000,000 nodes"),
        ("grid", RANDOM, 997, 1, 4, "try 1,024 for a square"),
        ("ring", RANDOM, 10, 3, 4, "fan-out of 1 to 2, not 3"),
        ("small-world", RANDOM, 100, 3, 4, "fan-out of 1 to 2, not 3"),
        ("grid", RANDOM, 100, 5, 4, "fan-out of 1 to 4, not 5"),
        ("complete", RANDOM, 3, 3, 4, "fan-out of 1 to 2, not 3"),
        ("complete", HYPERCUBE, 8, 2, 4, "a fan-out of 1, not 2"),
        ("zones", RANDOM, 10, 1, 6, "2 to 5 zones, not 6"),
        ("complete", ROUND_ROBIN, 100_000, 1, 4, "for 100,000 nodes 40 GB"),
    ],
)
def test_invalid_or_oversized_parameters_are_rejected_with_the_valid_range(
    shape: str, kind: PartnerKind, nodes: int, fanout: int, zones: int, says: str
) -> None:
    with pytest.raises(InvalidTopologyError) as refused:
        check_parameters(Topology(shape), kind, nodes, fanout, zones)
    assert says in str(refused.value)


def test_the_maximum_sizes_are_accepted() -> None:
    for shape, (most, _) in topology.MAX_NODES.items():
        check_parameters(shape, RANDOM, most, 1, 4)
    check_parameters(Topology.COMPLETE, ROUND_ROBIN, math.isqrt(topology.MAX_ROUND_ROBIN_BYTES // 4), 1, 4)
