"""Shares of windows converge in any order and form, survive a restart, and are freed."""

import random
from collections import Counter

import pytest

from gossip_grpc.core.crdt.counter.share_batches import expand_batches
from gossip_grpc.core.model.limits import Limits
from gossip_grpc.core.model.records import Kind, Window
from gossip_grpc.core.replica.garbage import CLEANUP_BATCH_SIZE
from gossip_grpc.core.replica.store import Store
from gossip_grpc.errors import LimitError, RemoteError
from gossip_grpc.node.wire.records import decode_records, encode_records
from tests.core.crdt.shadow import Shadow
from tests.core.test_short_lived import DAY, MINUTE_MS, UNIX, held, start, sync
from tests.support.samples import A, B, C

NUMBER = int(UNIX * 1000) // MINUTE_MS
PERIOD = MINUTE_MS, NUMBER, 0


def totals(store):
    return store.windows.table(MINUTE_MS, NUMBER).totals


def many_keys(count):
    return {f"key{number}": 1 for number in range(count)}


@pytest.mark.parametrize("seed", range(12))
def test_batches_single_shares_and_deltas_converge_despite_loss_and_reordering(seed):
    rng, engines = random.Random(seed), [start(origin) for origin in (A, B, C)]
    disks = [Shadow(engine.store) for engine in engines]
    expected, sent, keys = Counter(), [], list(many_keys(80))
    for _ in range(80):
        engine, other = rng.sample(engines, 2)
        keep = rng.choice([0, 0, MINUTE_MS, 2 * MINUTE_MS][: 2 + seed % 3])
        amounts = {key: rng.randrange(1, 9) for key in rng.sample(keys, rng.choice([1, 2, 40]))}
        sent += engine.store.add_to_windows((MINUTE_MS, NUMBER, keep), amounts, 0.0)
        expected.update(amounts)
        if rng.random() < 0.1:
            sent.append(engine.writes.add(Window("key0", MINUTE_MS, NUMBER), -3, 0.0))
            expected["key0"] -= 3
        arrivals = rng.choices(sent[-8:], k=3)
        other.store.merge(arrivals if rng.random() < 0.7 else list(expand_batches(arrivals))[::2], 0.0)
        if rng.random() < 0.3:
            sync(other.store, engine.store, 0.0)
    for engine, disk in zip(engines, disks, strict=True):
        for other in engines:
            sync(engine.store, other.store, 0.0)
        disk.follow(engine.store)
        assert totals(engine.store) == totals(disk.load(0.0, UNIX, rng)) == dict(expected)
    for engine, disk in zip(engines, disks, strict=True):
        assert set(engine.store.windows.origins()) == {A, B, C}
        engine.store.forget_windows(1_000.0, DAY)
        disk.follow(engine.store)
        assert (engine.store.windows.memory_bytes, list(engine.store.windows.origins())) == (0, [])
        assert held(disk.load(1_000.0)) == {}


def test_a_reset_cancels_only_the_batched_hits_before_it():
    engine, peer = start(A), Store(B)
    engine.store.add_to_windows(PERIOD, {"ann": 5, "bob": 5}, 0.0)
    engine.writes.reset(Window("ann", MINUTE_MS, NUMBER), 0.0)
    engine.store.add_to_windows(PERIOD, {"ann": 2}, 0.0)
    sync(peer, engine.store, 0.0)
    assert totals(peer) == totals(engine.store) == {"ann": 2, "bob": 5}
    assert (peer.windows.lengths("an"), peer.windows.lengths("x")) == ({MINUTE_MS}, set())


def test_a_request_that_two_nodes_counted_is_voided_even_if_the_void_arrives_first():
    first, second, late = start(A), start(B), Store(C)
    window = Window("ann", MINUTE_MS, NUMBER)
    for engine in (first, second):
        engine.writes.add(window, 5, 0.0, request_id="r")
    sync(first.store, second.store, 0.0)
    late.merge(first.store.void_duplicates(0.0), 0.0)
    sync(late, first.store, 0.0)
    assert totals(late) == totals(first.store) == {"ann": 5}
    assert late.get(Kind.COUNTER_SHARE, (window, A)) is None  # the share belongs to an epoch of A
    late.forget_windows(1_000.0, DAY)
    assert held(late) == {}


def test_a_large_table_is_freed_in_steps_and_a_key_with_a_longer_keep_stays():
    store = Store(A)
    store.add_to_windows(PERIOD, many_keys(CLEANUP_BATCH_SIZE + 11), 0.0)
    store.add_to_windows((MINUTE_MS, NUMBER, 60 * MINUTE_MS), {"key0": 1}, 0.0)
    assert [store.forget_windows(200.0, DAY) for _ in range(3)] == [CLEANUP_BATCH_SIZE, 10, 0]
    assert totals(store) == {"key0": 2}


def test_replaced_rows_that_a_crash_has_left_count_once_and_are_deleted():
    store = Store(A)
    store.add_to_windows(PERIOD, {"ann": 1}, 0.0)
    disk = Shadow(store)
    stale = dict(disk.kept)
    store.add_to_windows(PERIOD, {"ann": 1}, 0.0)
    disk.follow(store)
    disk.kept |= stale
    loaded = disk.load(0.0)
    assert (totals(loaded), loaded.take_changes().removed) == ({"ann": 2}, list(stale))


def test_a_flood_of_keys_leaves_room_for_other_data_and_for_known_keys():
    engine, peer = start(A, limits=Limits(max_records=10)), Store(B)
    engine.store.merge(peer.add_to_windows(PERIOD, many_keys(10), 0.0), 0.0)
    with pytest.raises(LimitError, match="max_records"):
        engine.writes.add(Window("new", MINUTE_MS, NUMBER), 1, 0.0)
    engine.writes.add(Window("key0", MINUTE_MS, NUMBER), 1, 0.0)
    engine.writes.put("flag", "on", 0.0)
    assert (totals(engine.store)["key0"], held(engine.store)["keys"]) == (2, 1)


@pytest.mark.parametrize(
    ("column", "values"),
    [("keys", ["a"]), ("keys", ["a", ""]), ("sequences", [2, 2]), ("sequences", [0, 2]), ("sequences", [1, 3])],
)
def test_a_malformed_batch_is_rejected(column, values):
    [chunk] = encode_records(Store(A).add_to_windows(PERIOD, many_keys(2), 0.0), 1 << 20)
    getattr(chunk.share_batches[0], column)[:] = values
    with pytest.raises(RemoteError, match=column):
        decode_records(chunk, "delta")
