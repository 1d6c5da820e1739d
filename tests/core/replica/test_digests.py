"""Digests, their comparison, and the split of superseded records into layers."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip_grpc.core.model.records import Kind, Record
from gossip_grpc.core.model.version_vector import Coverage
from gossip_grpc.core.replica.digests import Comparison, Digest, Strategy, compare_digests
from gossip_grpc.node.wire.records import split_by_slot
from tests.support import samples
from tests.support.samples import A, B, addition, register

SOME, MORE, OTHER = Coverage({A: 1}), Coverage({A: 2}), Coverage({B: 1})


def test_each_strategy_pulls_pushes_or_both() -> None:
    assert [(strategy.value, strategy.fetches, strategy.sends) for strategy in Strategy] == [
        ("push", False, True),
        ("pull", True, False),
        ("push-pull", True, True),
    ]


@pytest.mark.parametrize(
    ("ours", "theirs", "verdict"),
    [
        (Digest(SOME), Digest(SOME), Comparison(we_lack=False, they_lack=False, diverged=False)),
        (Digest(SOME), Digest(MORE), Comparison(we_lack=True, they_lack=False, diverged=False)),
        (Digest(MORE), Digest(SOME), Comparison(we_lack=False, they_lack=True, diverged=False)),
        (Digest(SOME), Digest(OTHER), Comparison(we_lack=True, they_lack=True, diverged=False)),
        (
            Digest(SOME, fingerprint=1),
            Digest(SOME, fingerprint=2),
            Comparison(we_lack=False, they_lack=False, diverged=True),
        ),
        (
            Digest(SOME, fingerprint=1),
            Digest(MORE, fingerprint=2),
            Comparison(we_lack=True, they_lack=False, diverged=False),
        ),
        (
            Digest(MORE, fingerprint=1),
            Digest(SOME, fingerprint=2),
            Comparison(we_lack=False, they_lack=True, diverged=False),
        ),
    ],
)
def test_comparing_two_digests_shows_what_each_side_lacks(ours: Digest, theirs: Digest, verdict: Comparison) -> None:
    assert compare_digests(ours, theirs) == verdict
    assert verdict.is_converged == (not (verdict.we_lack or verdict.they_lack or verdict.diverged))


def test_the_hash_depends_only_on_coverage_and_fingerprint() -> None:
    digest = Digest(SOME, fingerprint=1)
    assert digest.hash() == Digest(SOME.copy(), {A: 1}, {A: 1}, 1).hash()
    assert digest.hash() != Digest(MORE, fingerprint=1).hash()
    assert digest.hash() != Digest(SOME, fingerprint=2).hash()


@given(st.lists(samples.registers() | samples.leases() | samples.elements(), max_size=20))
def test_layers_hold_no_slot_twice_lose_nothing_and_keep_the_order(records: list[Record]) -> None:
    split = split_by_slot(records)
    for layer in split:
        slots = [(record.kind, record.slot) for record in layer]
        assert len(set(slots)) == len(slots) > 0
    for slot in {(record.kind, record.slot) for record in records}:
        of_slot = [record for record in records if (record.kind, record.slot) == slot]
        assert [record for layer in split for record in layer if (record.kind, record.slot) == slot] == of_slot
    most_writes = max((sum(r.slot == s.slot and r.kind == s.kind for r in records) for s in records), default=0)
    unbatched = [Record(r.kind, r.slot, r.origin, r.sequence, clock, r.content) for clock, r in enumerate(records, 1)]
    assert len(split_by_slot(unbatched)) == most_writes


def test_an_atomic_batch_stays_in_one_layer_even_if_that_takes_more_layers() -> None:
    writes = enumerate([("a", 1), ("a", 2), ("b", 2), ("b", 3)], 1)
    first, *batch, last = (Record(Kind.REGISTER, key, A, sequence, clock, "") for sequence, (key, clock) in writes)
    assert split_by_slot([first, *batch, last]) == [[first], batch, [last]]


def test_slots_of_different_kinds_share_a_layer() -> None:
    assert len(split_by_slot([register("x", "1"), addition("x", "1")])) == 1
