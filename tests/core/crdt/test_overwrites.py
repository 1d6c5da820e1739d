"""The store's shortcuts for overwrites and deletes give the same state and notifications as the general path."""

import random
from typing import Any

import pytest

from gossip_grpc.core.model.limits import RESERVED_PREFIX
from gossip_grpc.core.model.records import Deletion, Kind, Lease, Origin, Record, Window, WindowSums
from gossip_grpc.core.replica import slots
from gossip_grpc.core.replica.store import Store

ORIGINS = Origin("a", 1), Origin("b", 1)
WINDOW = Window("w", 1_000, 0)
KEYS = "k", "l", f"{RESERVED_PREFIX}m"


def make_records(rng: random.Random) -> list[Record]:
    """Writes of two origins to a few slots, slightly out of order. Clocks and sums sometimes go backwards."""
    records = []
    for sequence in range(1, 150):
        origin, sums = rng.choice(ORIGINS), (sequence + rng.randrange(8), sequence // 2)
        writes: list[tuple[Kind, Any, Any]] = [
            (Kind.REGISTER, rng.choice(KEYS), rng.choice(["v", "w", "longer", b"\xff", None, Lease("v", 10**6)])),
            (Kind.COUNTER_SHARE, ("c", origin), sums),
            (Kind.COUNTER_SHARE, (WINDOW, origin), WindowSums(*sums, rng.choice([0, 5_000]))),
            (Kind.COUNTER_RESET, ("c", origin), rng.choice([sums, Deletion(*sums)])),
        ]
        ((kind, slot, content),) = rng.choices(writes, [20, 20, 10, 1])
        records.append(Record(kind, slot, origin, sequence, sequence + rng.randrange(8), content))
    return sorted(records, key=lambda record: record.sequence + rng.randrange(5))


def observe(store: Store) -> list[object]:
    counters = [store.counters.value(key) for key in ("c", WINDOW)]
    window = store.windows.timer_end(WINDOW), store.windows.keep_milliseconds(WINDOW)
    delta = store.delta(Store(ORIGINS[0]).digest())
    sizes = (
        store.size,
        store.usage.by_type(),
        store.usage.memory_bytes,
        dict(store.tombstones),
        [*store.registers.keys.after()],
    )
    return [store.fingerprint, counters, window, sizes, delta.records, delta.superseded, store.changes.take_updates()]


@pytest.mark.parametrize("seed", range(20))
def test_the_shortcut_and_the_general_path_agree(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slots, "MAX_UNHASHED_SHARES", 2)
    rng = random.Random(seed)
    fast, general = Store(Origin("z", 1)), Store(Origin("z", 1))
    for shortcut in ("try_overwrite", "try_delete"):
        monkeypatch.setattr(general._slots, shortcut, lambda *_: False)  # noqa: SLF001
    for store in (fast, general):
        store.changes.set_watched(on=bool(seed % 2))
    for now, record in enumerate(make_records(rng)):
        for store in (fast, general):
            store.merge([record], now, time_left={record.dot: 0.5} if now % 3 else {})
        if rng.random() < 0.1:  # settled writes leave no superseded records, which would rule out the shortcuts
            for store in (fast, general):
                store.learn_context(dict.fromkeys(ORIGINS, record.sequence))
        if rng.random() < 0.2:
            assert observe(fast) == observe(general)
    assert observe(fast) == observe(general)


def test_an_overwrite_does_not_pass_a_superseded_record() -> None:
    store, (writer, other) = Store(Origin("z", 1)), ORIGINS
    store.merge_superseded([Record(Kind.REGISTER, "k", other, 1, 9, "newest")], 0)
    store.merge([repaired := Record(Kind.REGISTER, "k", writer, 1, 1, "old")], 0, repair=True)
    store.merge([Record(Kind.REGISTER, "k", writer, 2, 2, "newer")], 0)
    assert store.get(Kind.REGISTER, "k") == repaired
