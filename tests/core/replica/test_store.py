"""The store: reads, merges, deletions, purges, and the contents of deltas."""

import random
from collections.abc import Callable

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from gossip_grpc.core.crdt.leases import is_over
from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.model import origin_log
from gossip_grpc.core.model import tombstones as superseded
from gossip_grpc.core.model.origin_log import OriginLogs
from gossip_grpc.core.model.records import Dot, Kind, Lease, Member, Origin, Receipt, Record, fingerprint, wins
from gossip_grpc.core.model.version_vector import Coverage
from gossip_grpc.core.replica import deltas as module
from gossip_grpc.core.replica.digests import Delta, Digest
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.sync.inbound import InboundDelta
from gossip_grpc.lab.sim.checkers.counter_bounds import classify_deleted
from gossip_grpc.lab.sim.checkers.counters import counter_surplus
from tests.core.crdt.shadow import Shadow
from tests.support import samples
from tests.support.samples import A, B, C, D, addition, count_guards, cover_dots, lease, member, register, reset, share

DAY = 86_400.0


def put(store: Store, key: str, value: str | bytes | None, now: float = 0.0) -> Record:
    return store.write(Kind.REGISTER, key, value, now)


def add(store: Store, key: str, amount: int) -> Record:
    added, subtracted = store.counters.share(key, store.origin)
    content = (added + max(amount, 0), subtracted + max(-amount, 0))
    return store.write(Kind.COUNTER_SHARE, (key, store.origin), content, 0.0)


def reset_seen(store: Store, key: str) -> list[Record]:
    return [
        store.write(Kind.COUNTER_RESET, (key, origin), store.counters.share(key, origin), 0.0)
        for origin in store.counters.actors(key)
    ]


def set_add(store: Store, key: str, element: str | bytes) -> Record:
    sequence = store.coverage.sequence(store.origin) + 1
    return store.write(Kind.SET_ELEMENT, (key, element, store.origin), (sequence, False), 0.0)


def set_remove(store: Store, key: str, element: str | bytes) -> list[Record]:
    removed = []
    for origin in store.sets.elements(key).get(element, ()):
        held = store.get(Kind.SET_ELEMENT, (key, element, origin))
        assert held is not None
        removed.append(store.write(Kind.SET_ELEMENT, (key, element, origin), (held.content[0], True), 0.0))
    return removed


def pull(here: Store, there: Store, now: float = 0.0, *, repair: bool = False) -> Delta:
    """Sync everything that `here` lacks from `there`. Returns the delta."""
    delta = there.delta(here.digest(), repair=repair)
    inbound = InboundDelta(here, delta)
    inbound.merge(delta.records, now)
    inbound.merge(delta.superseded, now, superseded=True)
    inbound.complete()
    return delta


def graves(store: Store) -> list[Record]:
    """Return the retained superseded tombstones."""
    return [record for record in store.delta(Digest()).superseded if record.deletes]


def aging(store: Store) -> dict[Dot, tuple[Record, float]]:
    """Return all tombstones, each with the start of its retention."""
    return dict(store.delta(Digest()).tombstones)


def value(store: Store, key: str) -> object:
    record = store.registers.get(key)
    return None if record is None else record.content


def check(store: Store) -> None:
    """Assert that the indexes and totals match the records. Assumes that no member is DEAD or has left."""
    dead, _ = classify_deleted(store)
    user = [record for record in store.records() if record.kind not in (Kind.MEMBER, Kind.COUNTER_RECEIPT)]
    live = [record for record in user if not record.is_tombstone and not is_ended_lease(store, record)]
    live = [record for record in live if record.dot not in dead]
    assert store.live_count == len(live)
    assert store.tombstone_count == len(user) - len(live) + len(graves(store))
    assert store.fingerprint == sum(fingerprint(record) for record in live if not record.is_lease) % 2**64
    assert list(store.registers.keys.after()) == sorted(str(r.slot) for r in live if r.kind is Kind.REGISTER)
    for key in store.counters.keys.after():
        assert store.counters.value(key) == expected_count(store, key)


def is_ended_lease(store: Store, record: Record) -> bool:
    """Whether a record is an expired or abandoned lease, as of the store's last input."""
    if not record.is_lease:
        return False
    member = store.members().get(record.origin.node_id)
    return is_over(record, store.now, store.wall_offset, None if member is None else member.origin)


def expected_count(store: Store, key: str) -> int:
    """Compute the value of a counter from its definition."""
    sums = {}
    for origin in store.counters.actors(key):
        reset = store.get(Kind.COUNTER_RESET, (key, origin))
        sums[origin] = store.counters.share(key, origin), reset.content if reset else (0, 0)
    voids = [r.slot for r in store.records() if r.kind is Kind.COUNTER_VOID and r.slot[0] == key]
    total = sum(max(share[0] - seen[0], 0) - max(share[1] - seen[1], 0) for share, seen in sums.values())
    return int(total - counter_surplus(voids, sums))


# Writing


def test_writes_have_consecutive_sequences_and_increasing_clocks() -> None:
    store = Store(A)
    written = [put(store, "x", "1"), add(store, "n", 1), set_add(store, "s", "e"), put(store, "x", None)]
    assert [record.sequence for record in written] == [1, 2, 3, 4]
    assert [record.clock for record in written] == [1, 2, 3, 4]
    assert store.coverage == Coverage({A: 4})


def test_a_local_write_wins_over_all_merged_records() -> None:
    store = Store(A)
    store.merge([register("x", "z", B, 1, clock=1000)], 0.0)
    assert put(store, "x", "mine").clock == 1001
    assert value(store, "x") == "mine"


def test_every_state_change_increases_the_version() -> None:
    store, peer = Store(A), Store(B)
    versions = [store.version]
    put(store, "x", "1")
    versions.append(store.version)
    store.merge([put(peer, "y", "1")], 0.0)
    versions.append(store.version)
    pull(store, peer)
    versions.append(store.version)
    store.learn_context({C: 1})
    versions.append(store.version)
    put(store, "x", None)
    versions.append(store.version)
    store.purge(DAY, DAY)
    versions.append(store.version)
    store.forget(Kind.REGISTER, "y")
    versions.append(store.version)
    assert versions == sorted(set(versions))


def test_a_merge_without_effect_keeps_the_version_of_the_store() -> None:
    store = Store(A)
    record = register("x", "1", B)
    store.merge([record], 0.0)
    version = store.version
    store.merge([record], 0.0)
    store.merge_superseded([record], 0.0)
    store.learn_context({A: 5})
    store.forget(Kind.REGISTER, "nothing")
    assert store.purge(DAY, DAY) == 0
    assert store.version == version


# Registers and listings


def test_a_deleted_register_has_no_value_but_a_tombstone() -> None:
    store = Store(A)
    put(store, "x", "1")
    put(store, "x", None)
    assert store.registers.get("x") is None
    tombstone = store.get(Kind.REGISTER, "x")
    assert tombstone is not None
    assert tombstone.is_tombstone
    assert (store.live_count, store.tombstone_count, store.fingerprint) == (0, 1, 0)


def test_each_kind_has_its_own_key_space() -> None:
    store = Store(A)
    put(store, "x", "text")
    add(store, "x", 7)
    set_add(store, "x", "e")
    assert value(store, "x") == "text"
    assert store.counters.value("x") == 7
    assert list(store.sets.elements("x")) == ["e"]


def test_listings_hold_live_keys_in_order_a_page_at_a_time() -> None:
    store = Store(A)
    for key in ("b2", "a1", "b1", "b3", "c1"):
        put(store, key, "v")
        add(store, key, 1)
        set_add(store, key, "e")
    put(store, "b2", None)
    set_remove(store, "b2", "e")
    assert list(store.registers.keys.after()) == ["a1", "b1", "b3", "c1"]
    assert list(store.registers.keys.after("b")) == ["b1", "b3"]
    assert list(store.registers.keys.after("b", "b1")) == ["b3"]
    assert list(store.counters.keys.after("b", "b1")) == ["b2", "b3"]
    assert list(store.sets.keys.after("b")) == ["b1", "b3"]
    assert list(store.sets.keys.after("b", "b1")) == ["b3"]
    put(store, "b2", "again")
    set_add(store, "b2", "e")
    assert list(store.registers.keys.after("b")) == list(store.sets.keys.after("b")) == ["b1", "b2", "b3"]


# Counters


def test_a_counter_is_the_sum_of_all_shares() -> None:
    here, there = Store(A), Store(B)
    add(here, "n", 5)
    add(here, "n", -7)
    add(there, "n", 10)
    pull(here, there)
    assert here.counters.value("n") == 8
    assert here.counters.share("n", A) == (5, 7)
    assert here.counters.actors("n") == [A, B]
    assert here.counters.value("unknown") == 0
    assert here.counters.share("n", C) == (0, 0)


def test_a_reset_cancels_observed_additions_but_not_concurrent_ones() -> None:
    here, there = Store(A), Store(B)
    add(here, "n", 5)
    pull(there, here)
    reset_seen(there, "n")
    assert there.counters.value("n") == 0
    add(here, "n", 3)
    pull(here, there)
    pull(there, here)
    assert here.counters.value("n") == there.counters.value("n") == 3


def test_two_concurrent_resets_cancel_once() -> None:
    here, there = Store(A), Store(B)
    add(here, "n", 5)
    pull(there, here)
    reset_seen(there, "n")
    add(here, "n", -2)
    reset_seen(here, "n")
    add(here, "n", 1)
    pull(here, there)
    pull(there, here)
    assert here.counters.value("n") == there.counters.value("n") == 1


@pytest.mark.parametrize("first", ["share", "reset"])
def test_a_reset_may_arrive_before_the_share_that_it_observed(first: str) -> None:
    records = {"share": share("n", 5, 2, A, 1), "reset": reset("n", A, (5, 2), B, 1)}
    store = Store(C)
    store.merge([records[first]], 0.0)
    if first == "reset":
        assert store.counters.value("n") == 0
    store.merge(records.values(), 0.0)
    assert store.counters.value("n") == 0
    assert store.counters.actors("n") == [A]
    assert list(store.counters.keys.after()) == ["n"]


def test_a_late_share_below_a_reset_counts_as_zero() -> None:
    store = Store(C)
    store.merge([reset("n", A, (5, 2), B, 1), share("n", 3, 2, A, 1)], 0.0)
    assert store.counters.value("n") == 0
    store.merge([share("n", 6, 4, A, 9)], 0.0)
    assert store.counters.value("n") == (6 - 5) - (4 - 2)


# Sets


def test_an_addition_survives_a_removal_that_did_not_observe_it() -> None:
    here, there = Store(A), Store(B)
    set_add(here, "s", "e")
    pull(there, here)
    set_add(here, "s", "e")
    set_remove(there, "s", "e")
    assert there.sets.elements("s") == {}
    pull(here, there)
    pull(there, here)
    assert here.sets.elements("s") == there.sets.elements("s") == {"e": (A,)}


def test_an_element_stays_until_every_addition_is_removed() -> None:
    here, there = Store(A), Store(B)
    set_add(here, "s", "e")
    set_add(there, "s", "e")
    set_remove(there, "s", "e")
    pull(here, there)
    pull(there, here)
    assert here.sets.elements("s") == {"e": (A,)}
    set_add(there, "s", "e")
    pull(here, there)
    assert here.sets.elements("s") == {"e": (A, B)}
    assert len(set_remove(here, "s", "e")) == 2
    assert here.sets.elements("s") == {}
    assert list(here.sets.keys.after()) == []


def test_text_and_bytes_are_different_elements() -> None:
    store = Store(A)
    set_add(store, "s", "e")
    set_add(store, "s", b"e")
    assert set(store.sets.elements("s")) == {"e", b"e"}
    assert store.sets.elements("unknown") == {}


# Merging


def test_stale_duplicate_and_reordered_records_change_nothing() -> None:
    peer, store = Store(B), Store(A)
    history = [put(peer, "x", "1"), put(peer, "x", "2"), add(peer, "n", 1), add(peer, "n", 1), put(peer, "x", None)]
    assert store.merge(reversed(history), 0.0) == history[::-1]
    before = (store.digest(), store.version, list(store.records()))
    assert store.merge(history, 1.0) == []
    assert (store.digest(), store.version, list(store.records())) == before
    assert store.registers.get("x") is None
    assert store.counters.value("n") == 2


def test_a_merged_record_covers_its_own_dot_only() -> None:
    store = Store(A)
    store.merge([register("x", "3", B, 3)], 0.0)
    assert store.coverage == cover_dots([(B, 3)])


def test_a_covered_record_is_ignored_even_where_it_would_win() -> None:
    store = Store(A)
    store.merge([register("x", "old", B, 1, clock=1)], 0.0)
    assert store.merge([register("x", "other", B, 1, clock=99)], 0.0) == []
    assert value(store, "x") == "old"
    assert store.clock.time == 1


@pytest.mark.parametrize(
    ("merge", "record"),
    [
        (Store.merge, register("x", "1", B, 7)),
        (Store.merge, share("n", 1, 0, B, 7)),
        (Store.merge, addition("s", "e", B, 7)),
        (Store.merge, member(B, 7)),
        (Store.merge_superseded, register("x", "1", B, 7)),
    ],
)
def test_every_merged_record_advances_the_clock(merge: Callable[..., object], record: Record) -> None:
    store = Store(A)
    merge(store, [record], 0.0)
    assert put(store, "y", "1").clock == 8


few_keys = st.sampled_from(["k", "l"])
of_any_kind = st.one_of(
    samples.registers(few_keys),
    samples.leases(few_keys),
    samples.shares(few_keys),
    samples.resets(few_keys),
    samples.elements(few_keys),
    samples.members(),
)


@given(st.lists(of_any_kind, max_size=30), st.data())
def test_counts_fingerprint_and_listings_agree_with_the_records(records: list[Record], data: st.DataObject) -> None:
    store = Store(C)
    store.merge(records, 0.0)
    check(store)
    store.expire(1.0)
    check(store)
    slots = {record.dot: (record.kind, record.slot) for record in reversed(records)}
    again = data.draw(st.lists(of_any_kind, max_size=10))
    honest = [one for one in again if slots.setdefault(one.dot, (one.kind, one.slot)) == (one.kind, one.slot)]
    store.merge(honest, 1.0, repair=True)
    check(store)
    store.learn_context({record.origin: record.sequence for record in data.draw(st.permutations(records))[:3]})
    store.expire(DAY)
    store.purge(DAY, DAY)
    check(store)


ONE_DOT_IN_TWO_SLOTS = [
    register("k", None, A, 1),
    register("l", None, A, 2),
    Record(Kind.REGISTER, "l", Origin("11", 1), 2, 1, Lease("", 0, node_bound=True, lifetime=0)),
    Record(Kind.COUNTER_RESET, ("k", A), A, 1, 1, (0, 0)),
    Record(Kind.COUNTER_SHARE, ("k", Origin("11", 1)), Origin("11", 1), 2, 1, (0, 0)),
    register("l", None, Origin("11", 1), 2),
]


@example([], ONE_DOT_IN_TWO_SLOTS)
@given(st.lists(of_any_kind, max_size=20), st.lists(of_any_kind, max_size=20))
def test_no_malicious_repair_crashes_the_store(records: list[Record], lies: list[Record]) -> None:
    store = Store(C)
    store.merge(records, 0.0)
    store.merge(lies, 0.0, repair=True)
    store.expire(DAY)
    store.learn_context({record.origin: 9 for record in lies})
    store.purge(2 * DAY, DAY)
    store.delta(Digest())


@pytest.mark.parametrize("clock", [1, 9])
@pytest.mark.parametrize("held", [register("x", None, B, 1, clock=2), lease("x", "v", B, 1, clock=2, expires_at=1)])
@pytest.mark.parametrize("buried", [True, False])
def test_a_dot_is_held_in_one_place_even_if_a_repair_alters_its_content(buried: bool, held: Record, clock: int) -> None:
    store = Store(A)
    store.merge([held], 0.0)
    if buried:
        put(store, "x", "later")
    store.merge([register("x", "altered", B, 1, clock=clock)], 1.0, repair=True)
    store.merge([register("x", None, B, 1, clock=clock)], 1.0, repair=True)
    delta = store.delta(Digest())
    dots = [record.dot for record in [*delta.records, *delta.superseded]]
    assert sorted(dots) == ([Dot(A, 1)] if buried else []) + [Dot(B, 1)]
    store.expire(1.0)
    check(store)


def test_a_repair_ignores_a_deletion_that_reuses_the_dot_of_another() -> None:
    store = Store(A)
    held = register("x", None, B, 1)
    store.merge([held], 0.0)
    assert store.merge([register("y", None, B, 1)], 1.0, repair=True) == []
    assert store.get(Kind.REGISTER, "y") is None
    assert store.get(Kind.REGISTER, "x") is held


def test_members_are_neither_counted_nor_fingerprinted() -> None:
    store = Store(A)
    store.merge([member(B)], 0.0)
    assert (store.live_count, store.fingerprint) == (0, 0)
    assert list(store.members()) == ["b"]
    assert member_of(store.members()["b"]) == Member(1, "b:1")


def test_a_newer_member_record_replaces_the_old_one() -> None:
    store = Store(A)
    store.merge([member(B, 1, incarnation=1), member(B, 2, incarnation=2, zone="z")], 0.0)
    assert member_of(store.members()["b"]).zone == "z"
    assert store.merge([member(Origin("b", 0), 9, incarnation=9)], 0.0)
    assert member_of(store.members()["b"]).zone == "z"


def test_a_locally_dropped_record_never_returns() -> None:
    store = Store(A)
    record = member(B)
    store.merge([record], 0.0)
    store.forget(Kind.MEMBER, "b")
    assert store.members() == {}
    assert store.merge([record], 0.0) == []
    assert store.members() == {}


# Repair


def test_a_repair_merges_covered_records() -> None:
    store = Store(A)
    store.merge([register("x", "old", B, 1, clock=1)], 0.0)
    won = register("x", "other", B, 1, clock=2)
    assert store.merge([won], 0.0, repair=True) == [won]
    assert value(store, "x") == "other"


def test_a_repair_keeps_the_winner_and_counts_only_what_it_changed() -> None:
    store = Store(A)
    store.merge([register("x", "new", B, 2, clock=9)], 0.0)
    version = store.version
    assert store.merge([register("x", "old", B, 2, clock=3)], 0.0, repair=True) == []
    assert value(store, "x") == "new"
    assert store.version == version


def test_a_repair_that_covers_a_new_dot_increases_the_version_even_if_the_record_loses() -> None:
    store = Store(A)
    store.merge([register("x", "new", B, 2, clock=9)], 0.0)
    version = store.version
    lost = register("x", "old", C, 1, clock=3)
    assert store.merge([lost], 0.0, repair=True) == [lost]
    assert store.coverage.covers(C, 1)
    assert store.version > version


def test_a_repair_bypasses_superseded_records() -> None:
    store = Store(A)
    guard, guarded = register("x", None, B, 1, clock=5), register("x", "v", C, 1, clock=3)
    store.merge_superseded([guard], 0.0)
    store.merge([guarded], 0.0, repair=True)
    assert value(store, "x") == "v"


# Digests and deltas


def test_a_digest_is_a_snapshot() -> None:
    store = Store(A)
    put(store, "x", "1")
    digest = store.digest()
    before = (digest.coverage.copy(), dict(digest.floor), dict(digest.context), digest.fingerprint)
    put(store, "x", None)
    store.purge(DAY, DAY)
    assert (digest.coverage, digest.floor, digest.context, digest.fingerprint) == before


def test_a_delta_holds_members_first_then_records_by_origin_and_sequence() -> None:
    store = Store(B)
    put(store, "own", "1")
    store.merge([register("k3", "v", C, 3), register("k1", "v", C, 1), member(C, 2), register("k2", "v", A, 1)], 0.0)
    delta = store.delta(Digest())
    assert [str(record.dot) for record in delta.records] == ["c/1:2", "b/1:1", "c/1:1", "c/1:3", "a/1:1"]


def test_a_delta_holds_what_the_digest_lacks_and_nothing_else() -> None:
    store = Store(B)
    for number in range(6):
        put(store, f"k{number}", "v")
    store.merge([member(C, 1), register("x", "v", C, 2)], 0.0)
    digest = Digest(cover_dots([(B, 1), (B, 2), (B, 4), (C, 1)]))
    delta = store.delta(digest)
    assert [str(record.dot) for record in delta.records] == ["b/1:3", "b/1:5", "b/1:6", "c/1:2"]
    assert (delta.full, delta.repair, delta.base) == (False, False, digest)
    assert delta.snapshot == store.digest()
    assert store.delta(store.digest()).records == []


def test_a_repair_delta_holds_everything() -> None:
    store = Store(A)
    put(store, "x", "1")
    put(store, "y", "1")
    delta = store.delta(store.digest(), repair=True)
    assert (len(delta.records), delta.full, delta.repair) == (2, False, True)


def test_overwriting_keys_leaves_only_the_live_records_in_a_log() -> None:
    store = Store(A)
    for number in range(20_000):
        put(store, f"k{number % 100}", "v")
    delta = store.delta(Digest())
    assert [record.sequence for record in delta.records] == list(range(19_901, 20_001))
    assert store.delta(Digest(Coverage({A: 19_998}))).records == delta.records[-2:]


def test_records_that_arrive_out_of_order_are_sorted_in_the_log() -> None:
    store = Store(A)
    store.merge([register(f"k{n % 7}", "v", B, n) for n in range(300, 0, -1)], 0.0)
    assert [record.sequence for record in store.delta(Digest()).records] == list(range(294, 301))


@pytest.mark.parametrize("seed", range(20))
def test_a_log_holds_the_added_and_not_removed_records_in_order(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(origin_log, "_BLOCK_SIZE", 3)
    rng, logs, held = random.Random(seed), OriginLogs(), list[Record]()
    for _ in range(300):
        if held and rng.random() < 0.4:
            logs.discard(held.pop(rng.randrange(len(held))))
        else:
            number = rng.randrange(1, 60)  # a faulty peer may send several writes with one dot
            many = [register("k", "v", B, number + step) for step in range(rng.choice([1, 1, 2, 9]))]
            logs.extend(many)
            held += many
        held.sort(key=lambda record: record.sequence)
        assert [one.sequence for one in logs.between(B, 0)] == [one.sequence for one in held]
        assert {*map(id, logs.between(B, 0))} == {*map(id, held)}
        assert [*logs.newest_first(B)] == logs.between(B, 0)[::-1]
        first, last = sorted(rng.sample(range(70), 2))
        expected = [one.sequence for one in held if first < one.sequence <= last]
        assert [one.sequence for one in logs.between(B, first, last)] == expected
        dots = {one.dot for one in held}
        if len(dots) == len(held):
            assert logs.droppable_dots(100) == cover_dots(dots)
        assert len(logs) == len(held)


def test_a_store_lists_the_current_records_of_an_origin_newest_first() -> None:
    store = Store(A)
    _, second, third = (put(store, key, "v") for key in "aba")
    assert [*store.newest_records_by(A)] == [third, second]
    assert not [*store.newest_records_by(B)]


# Completing a delta


def test_a_complete_delta_adopts_the_senders_coverage_including_its_gaps() -> None:
    sender = Store(B)
    for _ in range(3):
        put(sender, "x", "v")
    sender.merge([register("y", "v", C, 5)], 0.0)
    here = Store(A)
    pull(here, sender)
    assert here.coverage == sender.coverage == Coverage({B: 3}, {C: [(5, 5)]})


def test_context_is_learned_for_every_origin_but_the_local_one() -> None:
    store = Store(A)
    assert store.context == {}
    store.learn_context({A: 7, B: 3})
    store.learn_context({B: 2, C: 1})
    assert store.context == {B: 3, C: 1}
    put(store, "x", "1")
    assert store.context == {A: 1, B: 3, C: 1}


def test_a_complete_delta_brings_the_senders_context() -> None:
    sender, here = Store(B), Store(A)
    put(sender, "x", "1")
    sender.learn_context({C: 4})
    pull(here, sender)
    assert here.context == {B: 1, C: 4}


# Deleting and purging


def test_a_tombstone_is_purged_once_it_is_old_and_settled() -> None:
    store = Store(A)
    put(store, "x", "1", now=0.0)
    put(store, "x", None, now=10.0)
    assert store.purge(9.9 + DAY, DAY) == 0
    assert store.tombstone_count == 1
    assert store.purge(10.0 + DAY, DAY) == 1
    assert (store.tombstone_count, store.get(Kind.REGISTER, "x"), store.floor) == (0, None, {A: 2})


def test_a_removed_element_is_purged_like_a_deleted_register() -> None:
    store = Store(A)
    set_add(store, "s", "e")
    set_remove(store, "s", "e")
    assert store.purge(DAY, DAY) == 1
    assert (store.tombstone_count, store.floor) == (0, {A: 2})


def test_an_unsettled_tombstone_is_never_purged() -> None:
    deleter, here = Store(B), Store(A)
    put(deleter, "x", "1")
    here.merge([put(deleter, "x", None)], 0.0)
    assert here.purge(100 * DAY, DAY) == 0
    assert (here.tombstone_count, here.purge_blocked) == (1, 1)
    pull(here, deleter)
    assert here.purge(100 * DAY, DAY) == 1
    assert (here.tombstone_count, here.purge_blocked) == (0, 0)


def test_retention_starts_at_local_arrival() -> None:
    deleter, here = Store(B), Store(A)
    put(deleter, "x", None, now=0.0)
    pull(here, deleter, now=DAY)
    assert deleter.purge(DAY, DAY) == 1
    assert here.purge(DAY + 1, DAY) == 0
    assert here.purge(2 * DAY, DAY) == 1


def test_a_value_written_over_a_tombstone_is_not_purged() -> None:
    store = Store(A)
    put(store, "x", None)
    put(store, "x", "again")
    assert store.tombstone_count == 1
    assert store.purge(DAY, DAY) == 1
    assert (store.tombstone_count, store.floor) == (0, {A: 1})
    assert value(store, "x") == "again"


def test_a_peer_below_the_floor_gets_the_held_dots_and_drops_deleted_records() -> None:
    here, away = Store(A), Store(B)
    put(here, "x", "1")
    put(here, "keep", "1")
    pull(away, here)
    put(away, "mine", "unseen")
    put(here, "x", None)
    assert here.purge(DAY, DAY) == 1

    delta = pull(away, here)

    assert delta.full
    assert delta.records == []
    assert delta.held == cover_dots([(A, 2)])
    assert value(away, "x") is None
    assert away.get(Kind.REGISTER, "x") is None
    assert value(away, "mine") == "unseen"
    assert value(away, "keep") == "1"
    assert away.floor == {A: 3}
    check(away)


def floored_store(count: int) -> Store:
    """Return a store of registers that has purged a tombstone which a new node lacks."""
    store = Store(A)
    put(store, "x", "1")
    for number in range(count):
        put(store, f"k{number}", "1")
    put(store, "x", None)
    assert store.purge(DAY, DAY) == 1
    return store


@pytest.mark.parametrize("most", [10, 0], ids=["by what is held", "whole, for it would be too much"])
def test_a_full_delta_gives_a_new_node_everything(most: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_HELD_RANGES", most)
    here, newcomer = floored_store(3), Store(B)
    put(newcomer, "mine", "1")
    delta = pull(newcomer, here)
    assert delta.full
    assert (delta.held is None) == (most == 0)
    assert sorted(newcomer.registers.keys.after()) == ["k0", "k1", "k2", "mine"]
    assert newcomer.coverage.includes(here.coverage)
    check(newcomer)


def test_a_repeatedly_interrupted_full_delta_completes() -> None:
    here, newcomer = floored_store(300), Store(B)
    for _ in range(100):
        delta = here.delta(newcomer.digest())
        assert delta.full
        cut = InboundDelta(newcomer, delta)
        cut.merge(delta.records[:3], 0.0)
        assert cut.merged == 3
    assert pull(newcomer, here).records == []
    assert sum(1 for _ in newcomer.registers.keys.after()) == 300
    assert not here.delta(newcomer.digest()).full
    check(newcomer)


def test_the_held_dots_of_a_full_delta_form_a_valid_coverage() -> None:
    store = Store(D)
    store.merge([register(f"a{i}", "1", A, i) for i in (1, 2, 5, 6, 9)], 0.0)
    store.merge([register(f"b{i}", "1", B, i) for i in (3, 4)], 0.0)
    store.merge([register("c", "1", C, 1), register("c", "2", C, 2)], 0.0)
    held = cover_dots([*((A, i) for i in (1, 2, 5, 6, 9)), (B, 3), (B, 4), (C, 2)])
    store.floor[A] = 3
    assert store.delta(Digest()).held == held


def test_receipts_and_shares_add_no_ranges_to_the_held_dots() -> None:
    store = Store(A)
    put(store, "x", "1")
    for number in range(100):
        store.write(Kind.COUNTER_RECEIPT, ("n", f"r{number}", A), Receipt(1, (number + 1, 0)), 0.0)
        store.write(Kind.COUNTER_SHARE, ("n", A), (number + 1, 0), 0.0)
    put(store, "y", "1")
    store.floor[B] = 1
    held = store.delta(Digest()).held
    assert held is not None
    assert len(held.ranges_above(A)) == 1
    assert all(held.covers(A, sequence) for sequence in (1, 202))


def test_a_peer_above_the_floor_gets_no_full_delta() -> None:
    here, peer = Store(A), Store(B)
    put(here, "x", None)
    pull(peer, here)
    here.purge(DAY, DAY)
    put(here, "y", "1")
    assert not here.delta(peer.digest()).full
    assert here.delta(Digest()).full


def test_a_full_delta_drops_deletable_records_but_no_members() -> None:
    records = [register("x", "1", B, 1), addition("s", "e", B, 4)]
    here = Store(A)
    here.merge([*records, member(B, 5)], 0.0)
    header = Delta(Digest(), Digest(Coverage({B: 5}), floor={B: 5}), full=True)
    assert here.complete_delta(header, Coverage()) == 2
    assert here.live_count == 0
    assert list(here.members()) == ["b"]
    check(here)


def test_a_full_delta_never_lowers_the_floor() -> None:
    here = Store(A)
    put(here, "x", None)
    here.purge(DAY, DAY)
    here.complete_delta(Delta(Digest(), Digest(floor={A: 0, B: 3}, coverage=Coverage({B: 3})), full=True), Coverage())
    assert here.floor == {A: 1, B: 3}


def test_nothing_is_resurrected_after_delete_purge_and_heal() -> None:
    here, away, third = Store(A), Store(B), Store(C)
    old = put(here, "x", "old")
    pull(away, here)
    pull(third, here)
    put(here, "x", None)
    pull(third, here)
    here.purge(DAY, DAY)
    third.purge(DAY, DAY)
    pull(away, here)
    for one in (here, away, third):
        for other in (here, away, third):
            if one is not other:
                pull(one, other)
        one.merge([old], 0.0)
    assert [value(store, "x") for store in (here, away, third)] == [None, None, None]
    assert here.fingerprint == away.fingerprint == third.fingerprint == 0
    assert here.coverage == away.coverage == third.coverage


def test_after_a_sync_a_write_wins_over_purged_records() -> None:
    here, empty = Store(A), Store(B)
    for value in ("1", "2", None):
        put(here, "x", value)
    assert here.purge(DAY, DAY) == 1
    pull(empty, here)
    assert empty.clock.time == 3, "even though no received record had that clock"
    assert put(empty, "x", "new").clock == 4


# Superseded records, retained until they are settled


def test_a_key_written_by_many_generations_costs_no_more_than_others(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a member that invents generations could stall every node for minutes with one megabyte."""
    compared = 0

    def count(new: Record, old: Record) -> bool:
        nonlocal compared
        compared += 1
        return wins(new, old)

    monkeypatch.setattr(superseded, "wins", count)
    store = Store(A)
    lives = [Origin(f"n{number}", 1) for number in range(300)]
    for clock, life in enumerate(lives, 2):
        store.merge([register("x", "v", life, 1, clock=clock)], 0.0)
    assert compared < 3 * len(lives)
    store.learn_context({lives[-2]: 1})  # the highest-ranked retained record is no longer needed
    store.merge([register("x", "old", B, 1, clock=1)], 0.0)
    assert value(store, "x") == "v"
    assert count_guards(store) == len(lives) - 1


def test_a_superseded_write_is_kept_only_until_it_is_settled() -> None:
    def superseded(old: Record, new: Record, context: dict[Origin, int]) -> int:
        store = Store(A)
        store.learn_context(context)
        store.merge([old, new], 0.0)
        return count_guards(store)

    old, new = register("x", "1", B, 1, clock=1), register("x", "2", C, 1, clock=2)
    assert superseded(old, new, {}) == 1
    assert superseded(new, old, {}) == 1
    assert superseded(old, new, {B: 1}) == 0, "settled"
    assert superseded(register("x", "1", A, 1, clock=1), new, {}) == 0, "our own"
    assert superseded(old, register("x", "2", B, 2, clock=2), {}) == 0, "superseded by its own origin"
    assert superseded(reset("n", C, (1, 0), B), reset("n", C, (2, 0), C), {}) == 0, "a counter"


def test_a_superseded_record_keeps_lower_ranked_records_out_of_its_slot() -> None:
    store = Store(A)
    tombstone = register("x", None, B, 1, clock=5)
    store.merge_superseded([tombstone], 0.0)
    dead = register("x", "dead", C, 1, clock=3)
    assert store.merge([dead], 0.0) == [dead]
    assert value(store, "x") is None
    store.merge([register("x", "newer", C, 2, clock=6)], 0.0)
    assert value(store, "x") == "newer"


def test_superseded_writes_are_dropped_once_settled_whatever_their_arrival_order() -> None:
    store = Store(A)
    for origin, clock in ((B, 1), (C, 5)):  # in any order, each of b's superseded by one of c's
        store.merge([register(f"k{n}", "v", origin, n, clock=clock) for n in range(500, 1, -1)], 0.0)
    assert count_guards(store) == 499
    assert len(store.delta(Digest()).superseded) == 499
    store.learn_context({B: 100})
    assert store.delta(Digest()).superseded[0].sequence == 101
    assert count_guards(store) == 400


def test_a_superseded_record_guards_only_its_own_slot() -> None:
    store = Store(A)
    store.merge_superseded([register("x", None, B, 1, clock=5)], 0.0)
    store.merge([register("y", "1", C, 1, clock=3)], 0.0)
    assert value(store, "y") == "1"


def test_only_the_latest_superseded_record_per_origin_and_slot_is_kept() -> None:
    store = Store(A)
    later, earlier = register("x", "2", B, 2, clock=2), register("x", "1", B, 1, clock=1)
    store.merge_superseded([later, earlier], 0.0)
    assert store.delta(Digest()).superseded == [later]
    store = Store(A)
    store.merge_superseded([earlier, later], 0.0)
    assert store.delta(Digest()).superseded == [later]


def test_a_superseded_record_evicts_and_retains_a_record_that_it_outranks() -> None:
    store = Store(A)
    old, new = register("x", "1", B, 1, clock=1), register("x", "2", C, 1, clock=2)
    store.merge([old], 0.0)
    assert store.merge_superseded([new], 0.0) == [new]
    assert store.get(Kind.REGISTER, "x") is None
    assert sorted(record.dot for record in store.delta(Digest()).superseded) == [old.dot, new.dot]
    check(store)


def test_a_superseded_record_that_loses_leaves_the_slot_alone() -> None:
    store = Store(A)
    store.merge([register("x", "2", C, 1, clock=2)], 0.0)
    store.merge_superseded([register("x", "1", B, 1, clock=1)], 0.0)
    assert value(store, "x") == "2"
    assert store.coverage.covers(B, 1)


def test_deltas_carry_superseded_records_to_peers_that_lack_them() -> None:
    store, peer = Store(A), Store(C)
    lost = register("x", "1", B, 1, clock=1)
    store.merge([lost], 0.0)
    put(store, "x", "2")
    delta = pull(peer, store)
    assert (delta.superseded, [record.content for record in delta.records]) == ([lost], ["2"])
    assert value(peer, "x") == "2"
    assert count_guards(peer) == 1
    assert store.delta(peer.digest()).superseded == []


def test_deltas_omit_settled_superseded_records() -> None:
    store = Store(A)
    store.merge([register("x", "1", B, 1, clock=1), register("x", "1", C, 1, clock=1)], 0.0)
    put(store, "x", "2")
    store.learn_context({B: 1})
    assert [record.origin for record in store.delta(Digest()).superseded] == [C]


# Superseded tombstones, retained until they are purged


def test_a_superseded_tombstone_is_kept_until_it_is_old_and_settled_and_raises_the_floor() -> None:
    store = Store(A)
    store.merge([register("x", None, B, 1, clock=1)], 0.0)
    put(store, "x", "again", now=1.0)
    assert [record.dot for record in graves(store)] == [Dot(B, 1)]
    assert store.purge(DAY, DAY) == 0
    assert store.purge_blocked == 1
    store.learn_context({B: 1})
    assert store.purge(DAY - 1, DAY) == 0
    assert store.purge(DAY, DAY) == 1
    assert (graves(store), store.tombstone_count, store.floor, value(store, "x")) == ([], 0, {B: 1}, "again")


def test_a_superseded_deletion_reaches_a_node_that_purged_a_later_one_before_seeing_the_value() -> None:
    # B deletes a value that it has seen. C, which has seen neither, deletes later. D has only C's tombstone, and purges
    # it.
    a, b, c, d = Store(A), Store(B), Store(C), Store(D)
    old = put(a, "x", "old")
    pull(b, a)
    put(b, "x", None)
    for _ in range(5):
        put(c, "y", "1")  # C's clock runs ahead
    later = put(c, "x", None)
    pull(d, c, now=0.0)
    assert d.purge(DAY, DAY) == 1
    d.merge([old], DAY)
    assert value(d, "x") == "old", "it cannot know better yet"
    b.merge([later], DAY)
    assert value(b, "x") is None
    pull(d, b, now=DAY)
    assert value(d, "x") is None, "B's deletion is sent too, although it is superseded there"


def test_only_the_latest_tombstone_per_origin_and_slot_is_kept() -> None:
    first, second = register("x", None, B, 1, clock=1), register("x", None, B, 2, clock=2)
    for order in ([first, second], [second, first]):
        store = Store(A)
        store.merge_superseded(order, 0.0)
        assert graves(store) == [second]
        assert store.tombstone_count == 1
    store = Store(A)
    store.merge([second, first], 0.0)
    assert (graves(store), store.tombstone_count) == ([], 1)


def test_a_later_value_of_the_same_origin_does_not_replace_a_superseded_tombstone() -> None:
    store = Store(A)
    store.merge([register("x", None, B, 1, clock=1), register("x", "2", B, 2, clock=2)], 0.0)
    assert [record.dot for record in graves(store)] == [Dot(B, 1)]


def test_a_superseded_tombstone_guards_its_slot() -> None:
    store = Store(A)
    store.merge([register("x", None, B, 1, clock=5)], 0.0)
    put(store, "x", "1")
    store.forget(Kind.REGISTER, "x")
    store.merge([register("x", "dead", C, 1, clock=3)], 0.0)
    assert value(store, "x") is None


def test_deltas_carry_superseded_tombstones_in_order_to_peers_that_lack_them() -> None:
    store, peer = Store(A), Store(D)
    store.merge([register(key, None, B, n, clock=n) for n, key in ((3, "z"), (1, "x"), (2, "y"))], 0.0)
    for key in "xyz":
        put(store, key, "again")
    assert [record.sequence for record in store.delta(Digest(Coverage({B: 1}))).superseded] == [2, 3]
    pull(peer, store, now=7.0)
    assert graves(peer) == graves(store)
    peer.learn_context({B: 3})
    assert peer.purge(7.0 + DAY - 1, DAY) == 0, "its retention here starts at its arrival"
    assert peer.purge(7.0 + DAY, DAY) == 3


@pytest.mark.parametrize("shared", [True, False])
def test_a_repair_restores_a_superseded_tombstone_to_its_slot_and_keeps_its_age(shared: bool) -> None:
    store = Store(A)
    tombstone = register("x", None, B, 1, clock=1)
    store.merge([tombstone], 0.0)
    put(store, "x", "1", now=1.0)
    store.forget(Kind.REGISTER, "x")
    store.merge([tombstone if shared else register("x", None, B, 1, clock=1)], 2.0, repair=True)
    assert store.get(Kind.REGISTER, "x") == tombstone
    assert graves(store) == []
    assert store.delta(Digest()).records == [tombstone], "once"
    assert store.merge([register("x", None, B, 1, clock=1)], 3.0, repair=True) == []
    store.learn_context({B: 1})
    assert store.purge(DAY, DAY) == 1
    assert store.get(Kind.REGISTER, "x") is None
    check(store)


@pytest.mark.parametrize("shared", [True, False])
@pytest.mark.parametrize("content", ["v", None])
def test_a_record_removed_and_restored_by_a_repair_is_sent_once(content: str | None, shared: bool) -> None:
    store = Store(A)
    lost, again = (register("x", content, B, 1) for _ in range(2))
    store.merge([lost, register("y", "v", B, 2)], 0.0)
    header = Delta(Digest(), Digest(Coverage({B: 1}), floor={B: 1}), full=True)
    assert store.complete_delta(header, Coverage()) == 1
    for _ in range(2):
        store.merge([lost if shared else again], 1.0, repair=True)
    delta = store.delta(Digest())
    assert ([record.sequence for record in delta.records], delta.superseded) == ([1, 2], [])


@pytest.mark.parametrize("shared", [True, False])
def test_a_superseded_tombstone_repeated_by_a_repair_is_sent_once(shared: bool) -> None:
    store = Store(A)
    buried = register("x", None, B, 1, clock=1)
    store.merge([buried, register("x", "v", C, 1, clock=2)], 0.0)
    for _ in range(2):
        store.merge([buried if shared else register("x", None, B, 1, clock=1)], 1.0, repair=True)
    assert store.delta(Digest()).superseded == [buried]
    store.learn_context({B: 1, C: 1})
    assert store.purge(DAY, DAY) == 1, "it keeps its age"


def test_removed_superseded_tombstones_are_not_examined_again() -> None:
    store = Store(A)
    for n in range(200):
        put(store, f"k{n}", None, now=float(n))
        put(store, f"k{n}", "again", now=float(n))
    assert store.purge(DAY + 150, DAY) == 151
    assert len(graves(store)) == 49


# Reserved sequences


def test_a_new_generation_starts_at_sequence_1() -> None:
    store = Store(A)
    store.reserved_sequence = 5
    store.start_generation(2)
    assert store.write(Kind.REGISTER, "x", "1", 0.0).sequence == 1


# Snapshots


def test_a_snapshot_has_the_whole_state_and_does_not_start_change_tracking() -> None:
    store = Store(A)
    assert store.snapshot()().stored == []
    record = store.write(Kind.REGISTER, "x", "1", 0.0)
    taken = store.snapshot()
    store.write(Kind.REGISTER, "x", "2", 0.0)
    snapshot = taken()
    assert [kept.record for kept in snapshot.stored] == [record]
    assert snapshot.sequence == 1
    with pytest.raises(KeyError, match="DISK"):
        store.take_changes()


def test_a_snapshot_does_not_consume_pending_changes() -> None:
    store = Store(A)
    store.track_disk_changes()
    record = store.write(Kind.REGISTER, "x", "1", 0.0)
    store.snapshot()()
    changes = store.take_changes()
    assert changes is not None
    assert [kept.record for kept in changes.stored] == [record]


def test_a_loaded_store_has_no_pending_changes() -> None:
    store = Store(A)
    store.write(Kind.REGISTER, "x", "1", 0.0)
    store = Shadow(store).load(0.0)
    assert store.take_changes() is None
    record = store.write(Kind.REGISTER, "y", "1", 0.0)
    changes = store.take_changes()
    assert changes is not None
    assert [kept.record for kept in changes.stored] == [record]


# Old generations

A2 = Origin("a", 2)


def test_a_write_of_an_old_generation_that_only_one_node_has_is_not_lost() -> None:
    here, away = Store(D), Store(C)
    for store in (here, away):
        store.merge([member(A), register("known", "1", A, 2)], 0.0)
    away.merge([register("seen", "1", A, 3)], 0.0)
    here.merge([member(A2)], 0.0)
    put(here, "deleted", None)
    here.purge(9 * DAY, DAY)
    pull(away, here, now=99 * DAY)
    pull(here, away, now=99 * DAY)
    assert (value(here, "seen"), value(away, "seen")) == ("1", "1")
    assert here.digest().hash() == away.digest().hash()


def test_a_deletion_that_cannot_be_settled_is_kept_after_its_writer_is_gone() -> None:
    """The deleting node had seen a write of a partitioned node, and died before any peer converged with it."""
    here, away = Store(A), Store(C)
    written = put(away, "k", "1")
    deletion = register("k", None, B, 1, clock=9)
    here.merge([member(B, 2), deletion], 0.0)
    here.forget(Kind.MEMBER, "b")
    assert here.purge(2 * DAY, DAY) == 0
    assert (here.purge_blocked, here.unsettled_origins) == (1, set()), "peers are not queried forever"
    assert here.merge([written], 2 * DAY) == [written]
    assert value(here, "k") is None


def test_peers_are_queried_about_an_origin_while_its_tombstone_may_still_be_settled() -> None:
    here = Store(A)
    here.merge([register("k", None, B, 2)], 0.0)
    here.purge(DAY, DAY)
    assert here.unsettled_origins == {B}
    here.learn_context({B: 2})
    assert here.purge(DAY, DAY) == 1
    assert here.unsettled_origins == set()


def test_after_a_crash_the_next_write_marks_the_skipped_sequences_as_lost() -> None:
    store = Store(A)
    put(store, "x", "1")
    store.reserved_sequence = 5
    assert store.coverage == Coverage({A: 1}), "this is how a peer that covers more reveals a stale copy"
    assert put(store, "x", "2").sequence == 6
    assert (store.coverage.sequence(A), store.coverage.lost_ranges(A)) == (6, [(2, 5)])
    check(store)


# A new generation from an old disk


def test_a_node_with_a_new_generation_keeps_its_data_and_reuses_no_dot() -> None:
    store = Store(A)
    put(store, "x", "1")
    add(store, "n", 5)
    store.start_generation(7)
    assert store.origin == Origin("a", 7)
    assert (value(store, "x"), store.counters.value("n")) == ("1", 5)
    assert store.context == {A: 2}, "it covers its own old writes"
    record = add(store, "n", 2)
    assert record.dot == Dot(Origin("a", 7), 1)
    assert store.counters.value("n") == 7
    assert store.counters.actors("n") == [A, Origin("a", 7)]


def test_a_node_without_writes_starts_a_new_generation_with_nothing_to_settle() -> None:
    store = Store(A)
    version = store.version
    store.start_generation(7)
    assert store.context == {}
    assert store.version > version
