"""A small batch of keys is written, replicated and resolved as a whole."""

from __future__ import annotations

import pytest

from gossip_grpc.core.engine import EngineSettings
from gossip_grpc.core.model.atomic_batches import MAX_ATOMIC_BYTES, MAX_ATOMIC_KEYS
from gossip_grpc.core.model.limits import Limits
from gossip_grpc.core.model.records import Origin, value_of
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.writing.writes import PutEntry
from gossip_grpc.errors import LimitError
from tests.core.test_engine import ready_engine
from tests.core.virtual import VirtualCluster


def values_in(store: Store) -> dict[str, object]:
    return {key: value_of(store.registers.get(key)) for key in store.registers.keys.after()}


def test_a_batch_puts_and_deletes_with_one_clock_that_no_other_write_has() -> None:
    engine = ready_engine()
    before = engine.writes.put("old", "v", 1.0)
    records = engine.writes.apply_batch([PutEntry("new", "v")], ["old", "absent", "old"], 1.0)
    after = engine.writes.put("other", "v", 1.0)
    assert [(record.slot, record.content) for record in records] == [("new", "v"), ("old", None)]
    assert before.clock < records[0].clock == records[1].clock < after.clock
    assert engine.writes.apply_batch([], ["old"], 1.0) == []


def test_a_rejected_batch_deletes_nothing() -> None:
    engine = ready_engine(EngineSettings(limits=Limits(max_records=1)))
    engine.writes.put("old", "v", 1.0)
    with pytest.raises(LimitError):
        engine.writes.apply_batch([PutEntry("new", "v")], ["old"], 1.0)
    assert values_in(engine.store) == {"old": "v"}


@pytest.mark.parametrize("order", [1, -1])
def test_the_last_write_of_a_key_in_a_batch_wins_everywhere(order: int) -> None:
    engine, peer = ready_engine(), Store(Origin("peer", 1))
    puts = [
        PutEntry("a", "z"),
        PutEntry("b", "z", ttl=5000),
        PutEntry("c", "z"),
        PutEntry("a", "1"),
        PutEntry("b", "2"),
    ]
    peer.merge(engine.writes.apply_batch(puts, ["c"], 1.0)[::order], 1.0)
    assert values_in(engine.store) == values_in(peer) == {"a": "1", "b": "2"}
    assert engine.store.fingerprint == peer.fingerprint


@pytest.mark.parametrize(
    ("values", "is_atomic"),
    [
        (["v"] * MAX_ATOMIC_KEYS, True),
        (["v"] * (MAX_ATOMIC_KEYS + 1), False),
        (["é" * (MAX_ATOMIC_BYTES // 4), bytes(MAX_ATOMIC_BYTES // 2)], True),
        (["é" * (MAX_ATOMIC_BYTES // 4), bytes(MAX_ATOMIC_BYTES // 2 + 1)], False),
    ],
)
def test_only_a_batch_within_the_limits_is_atomic(values: list[str | bytes], is_atomic: bool) -> None:
    records = ready_engine().writes.put_many([PutEntry(f"k{at}", value) for at, value in enumerate(values)], 1.0)
    assert len({record.clock for record in records}) == (1 if is_atomic else len(values))


def test_of_two_concurrent_batches_one_wins_all_common_keys() -> None:
    cluster = VirtualCluster()
    engines = cluster.grow(2)
    cluster.pass_time(3)
    keys = [f"k{number}" for number in range(20)]
    cluster.act("n0", lambda engine, now: engine.writes.put_many([PutEntry(key, "0") for key in keys], now))
    cluster.act("n1", lambda engine, now: engine.writes.put_many([PutEntry(key, "1") for key in keys[::-1]], now))
    cluster.pass_time(3)
    assert len({value for engine in engines for value in values_in(engine.store).values()}) == 1
