"""Peer selection: guarantees that hold for every random seed."""

import os
import random
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip_grpc.core.members.peer_selection import RoundRobin, sample_peers, select_unreachable_peer


def numbered(count: int) -> tuple[str, ...]:
    return tuple(f"n{i:03}" for i in range(count))


# Round robin


@given(st.integers(1, 20), st.integers(0, 1000))
def test_round_robin_selects_every_peer_within_two_passes(count: int, seed: int) -> None:
    selector, peers = RoundRobin(random.Random(seed)), numbered(count)
    picks = [selector.select(peers) for _ in range(10 * count)]
    for start in range(0, 10 * count, count):
        assert set(picks[start : start + count]) == set(peers), "each pass takes everybody once"
    for start in range(8 * count):
        assert set(picks[start : start + 2 * count - 1]) == set(peers)


@given(st.integers(1, 15), st.integers(1, 5), st.integers(0, 30), st.integers(0, 1000))
def test_round_robin_takes_newcomers_within_the_bound_too(old: int, new: int, before: int, seed: int) -> None:
    selector = RoundRobin(random.Random(seed))
    for _ in range(before):
        selector.select(numbered(old))
    peers = numbered(old + new)
    picks = {selector.select(peers) for _ in range(2 * len(peers))}
    assert picks == set(peers)


def test_round_robin_lets_newcomers_in_at_a_random_place_of_the_pass() -> None:
    waits = set()
    for seed in range(50):
        selector = RoundRobin(random.Random(seed))
        selector.select(numbered(5))
        waits.add(next(i for i in range(20) if selector.select(numbered(6)) == "n005"))
    assert waits == set(range(5))


def test_round_robin_drops_a_peer_that_leaves_during_a_pass() -> None:
    selector = RoundRobin(random.Random(1))
    selector.select(numbered(10))
    assert {selector.select(numbered(2)) for _ in range(4)} == set(numbered(2))


def test_round_robin_reshuffles_for_each_pass() -> None:
    selector, peers = RoundRobin(random.Random(1)), numbered(8)
    passes = {tuple(selector.select(peers) for _ in range(8)) for _ in range(5)}
    assert len(passes) == 5


def test_several_newcomers_are_inserted_identically_in_every_process() -> None:
    # String hashes differ between processes, so a choice that depends on set order cannot be replayed.
    script = """
import random
from gossip_grpc.core.members.peer_selection import RoundRobin
selector = RoundRobin(random.Random(1))
selector.select(("n0",))
print([selector.select(tuple(f"n{i}" for i in range(9))) for _ in range(9)])
"""
    printed = {
        subprocess.run(
            [sys.executable, "-c", script],
            env={**os.environ, "PYTHONHASHSEED": seed},
            check=True,
            capture_output=True,
            text=True,
        ).stdout
        for seed in ("1", "2", "3")
    }
    assert len(printed) == 1


# Sampling


@given(st.integers(1, 40), st.integers(0, 12), st.sets(st.integers(0, 39)), st.integers(0, 100))
def test_a_sample_has_distinct_allowed_names_up_to_the_count(
    total: int, count: int, avoided: set[int], seed: int
) -> None:
    names = [f"n{i}" for i in range(total)]
    avoid = {f"n{i}" for i in avoided}
    picked = sample_peers(names, count, random.Random(seed), avoid=avoid)
    assert len(set(picked)) == len(picked) == min(count, len(set(names) - avoid))
    assert set(picked) <= set(names) - avoid


@pytest.mark.parametrize("avoided", [0, 3, 15])
def test_sampling_is_uniform_even_if_most_names_are_excluded(avoided: int) -> None:
    rng = random.Random(1)
    names = [f"n{i}" for i in range(20)]
    avoid = set(names[:avoided])
    counts = Counter(name for _ in range(10_000) for name in sample_peers(names, 2, rng, avoid=avoid))
    share = 2 / (20 - avoided)
    assert counts.keys() == set(names) - avoid
    assert all(count / 10_000 == pytest.approx(share, abs=0.02) for count in counts.values())


def test_sampling_reads_only_a_few_of_many_names() -> None:
    class Names(list[str]):
        looked = 0

        def __getitem__(self, index: Any) -> Any:
            self.looked += 1
            return super().__getitem__(index)

        def __iter__(self) -> Iterator[str]:
            raise AssertionError("all were looked at")

    names = Names(f"n{i}" for i in range(1000))
    assert len(sample_peers(names, 3, random.Random(1), avoid={"n7", "n8"})) == 3
    assert names.looked <= 5


# Unreachable peers


@pytest.mark.parametrize(
    ("dead", "reachable", "probability"), [(0, 5, 0.0), (1, 9, 0.1), (3, 5, 0.5), (4, 3, 1.0), (9, 0, 1.0)]
)
def test_the_retry_probability_grows_with_the_number_of_unreachable_peers(
    dead: int, reachable: int, probability: float
) -> None:
    rng = random.Random(1)
    names = [f"d{i}" for i in range(dead)]
    picks = Counter(select_unreachable_peer(names, reachable, rng) for _ in range(10_000))
    assert 1 - picks[None] / 10_000 == pytest.approx(probability, abs=0.02)
    assert set(picks) - {None} == set(names)
