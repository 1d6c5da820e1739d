"""The invariant checker immediately names the record that corrupts a store, and never flags a healthy store."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip_grpc.core.engine import Engine, EngineSettings
from gossip_grpc.core.model.records import Member
from gossip_grpc.core.replica.digests import Digest
from gossip_grpc.core.replica.invariants import Invariants
from gossip_grpc.core.replica.store import Store
from tests.core.crdt.world import World
from tests.support.samples import A, B, C, register


@given(st.integers(0, 10_000))
def test_no_schedule_violates_an_invariant(seed: int) -> None:
    checks: dict[int, Invariants] = {}

    def look(world: World) -> None:
        for store in world.stores:
            if id(store) not in checks:
                checks[id(store)] = Invariants(store)
            assert checks[id(store)].find_violations() == []

    World(seed, watch=look).run(steps=40)
    assert checks


def test_a_record_dropped_too_early_is_reported() -> None:
    store = Store(A)
    invariants = Invariants(store)
    store.merge([register("x", "1", B, 1, clock=1), register("x", "2", C, 1, clock=2)], 0.0)
    assert invariants.find_violations() == []
    (kept,) = store.delta(Digest()).superseded
    store._superseded.remove(kept)  # noqa: SLF001  no input breaks an invariant
    (broken,) = invariants.find_violations()
    assert broken == f"{kept} was dropped unsettled, and no later record of its origin is held (I2)"


def test_a_record_held_twice_is_reported() -> None:
    store = Store(A)
    store.merge([register("x", "1", B, 1, clock=1)], 0.0)
    invariants = Invariants(store)
    again = register("x", "1", B, 1, clock=1)
    store._superseded.put(again)  # noqa: SLF001  no input breaks an invariant
    assert invariants.find_violations() == [f"{again} is held twice"]


def test_a_held_record_that_is_not_covered_is_reported() -> None:
    store = Store(A)
    invariants = Invariants(store)
    stray = register("x", "1", B, 1, clock=9)
    store._merger.apply_record(stray, 0.0)  # noqa: SLF001  no input breaks an invariant
    assert invariants.find_violations() == [
        f"{stray} was stored, but its dot is not covered (I1)",
        f"{stray} was stored, but the Lamport clock is still 0",
    ]


def test_the_state_of_an_origin_is_checked_too() -> None:
    store = Store(A)
    invariants = Invariants(store)
    store.coverage.add(A, 3)
    store.changes.add(A)
    store.floor[B] = 5
    store.changes.add(B)
    assert invariants.find_violations() == [
        "a/1 is this node, but has a gap in the coverage of its own writes",
        "b/1 has a purged tombstone that is not covered",
    ]


def test_an_engine_checks_invariants_unless_disabled() -> None:
    def broken(settings: EngineSettings) -> Engine:
        engine = Engine(A, Member(0, "a:1"), settings, random.Random(1), 0.0)
        engine.effects()
        engine.store.changes.add(register("k", "v", B))
        return engine

    with pytest.raises(AssertionError, match=r"\(I1\)"):
        broken(EngineSettings()).effects()
    assert not broken(EngineSettings(check_invariants=False)).effects()
