"""The changes that a store reports to its disk always add up to the store. Crash recovery depends on that."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip_grpc.core.model.changes import Area, OriginState, StoredRecord
from gossip_grpc.core.model.records import Kind, Lease, Member, Origin, Receipt, Record
from gossip_grpc.core.model.version_vector import Coverage
from gossip_grpc.core.replica.digests import Delta, Digest
from gossip_grpc.core.replica.store import Store
from tests.core.crdt.shadow import Shadow, same
from tests.core.crdt.world import RETENTION, World
from tests.core.replica.test_store import DAY, aging, pull, put
from tests.support import samples
from tests.support.samples import A, B, C, D, count_guards, lease, register, share

few_keys = st.sampled_from(["k", "l"])
anything = st.one_of(
    samples.registers(few_keys),
    samples.leases(few_keys),
    samples.shares(few_keys),
    samples.resets(few_keys),
    samples.receipts(few_keys),
    samples.voids(few_keys),
    samples.elements(few_keys),
    samples.members(),
    samples.accusations(),
)
kept_aside = st.one_of(samples.registers(few_keys), samples.leases(few_keys), samples.elements(few_keys))


def assert_stay_equal(one: Store, other: Store, now: float, retention: float) -> None:
    """Assert that two equal stores stay equal when the same operations are applied to both."""
    name = one.origin.node_id
    peer = Store(Origin("peer", 1))
    peer.merge(one.delta(Digest()).records, now)
    put(peer, "a", None, now)
    for store in (one, other):
        store.write(Kind.REGISTER, "a", Lease("after", int((now + store.wall_offset) * 1000) + 2_000, True), now)
        store.write(Kind.MEMBER, name, Member(99, f"{name}:1"), now)
        store.expire(now + 1.0)
        pull(store, peer, now + 1.0)
        store.expire(now + 10.0)
        store.learn_context({origin: one.coverage.sequence(origin) for origin in sorted(one.coverage.origins())})
        store.purge(now + retention, retention)
    same(one, other)


# Random histories


@pytest.mark.no_cover
def test_a_disk_that_follows_holds_the_store_at_any_moment(schedules: range) -> None:
    for seed in schedules[::10]:
        order = random.Random(seed)

        def check(world: World, order: random.Random = order) -> None:
            if order.random() < 0.2:
                for store, disk in zip(world.stores, world.disks, strict=True):
                    disk.check(store, world.now, order)

        world = World(seed, watch=check)
        try:
            world.run(steps=120)
            for store, disk in zip(world.stores, world.disks, strict=True):
                assert_stay_equal(store, disk.check(store, world.now), world.now, RETENTION)
        except Exception as error:
            raise AssertionError(f"schedule with seed {seed}: {error}") from error


class Change:
    """An operation on a store, drawn by Hypothesis. Some are hostile."""

    @staticmethod
    def merge(store: Store, data: st.DataObject, now: float) -> None:
        store.merge(data.draw(st.lists(anything, max_size=8)), now)

    @staticmethod
    def repair(store: Store, data: st.DataObject, now: float) -> None:
        # Each dot always has the same slot, since the disk is keyed by dot and would keep only one of two records.
        kept = [*store.records(), *(one for one, _ in aging(store).values()), *store.delta(Digest()).superseded]
        held = {one.dot: (one.kind, one.slot) for one in kept}
        drawn = data.draw(st.lists(anything, max_size=8))
        honest = [one for one in drawn if held.setdefault(one.dot, (one.kind, one.slot)) == (one.kind, one.slot)]
        store.merge(honest, now, repair=True)

    @staticmethod
    def superseded(store: Store, data: st.DataObject, now: float) -> None:
        store.merge_superseded(data.draw(st.lists(kept_aside, max_size=8)), now)

    @staticmethod
    def write(store: Store, data: st.DataObject, now: float) -> None:
        key = data.draw(few_keys)
        content = data.draw(st.sampled_from(["v", b"v", None, Lease("v", 3_000), Lease("v", 0, True)]))
        store.write(Kind.REGISTER, key, content, now)

    @staticmethod
    def count(store: Store, data: st.DataObject, now: float) -> None:
        key = data.draw(few_keys)
        added, subtracted = store.counters.share(key, store.origin)
        store.write(Kind.COUNTER_SHARE, (key, store.origin), (added + 2, subtracted + 1), now)

    @staticmethod
    def request(store: Store, data: st.DataObject, now: float) -> None:
        key, amount = data.draw(few_keys), data.draw(samples.few_amounts)
        added, subtracted = store.counters.share(key, store.origin)
        share = (added + max(amount, 0), subtracted + max(-amount, 0))
        slot = (key, data.draw(samples.few_names), store.origin)
        store.write(Kind.COUNTER_RECEIPT, slot, Receipt(amount, share), now)
        store.write(Kind.COUNTER_SHARE, (key, store.origin), share, now)

    @staticmethod
    def take_back(store: Store, data: st.DataObject, now: float) -> None:
        store.void_duplicates(now)

    @staticmethod
    def forget_requests(store: Store, data: st.DataObject, now: float) -> None:
        store.forget_receipts(now, data.draw(st.sampled_from([1.0, 100.0])), data.draw(st.sampled_from([1, 100])))

    @staticmethod
    def announce(store: Store, data: st.DataObject, now: float) -> None:
        store.write(Kind.MEMBER, store.origin.node_id, Member(data.draw(st.integers(1, 3)), "h:1"), now)

    @staticmethod
    def full(store: Store, data: st.DataObject, now: float) -> None:
        origin = data.draw(samples.few_origins)
        coverage = Coverage({origin: 3})
        if data.draw(st.booleans()):
            coverage.mark_lost(origin, 2, 4)
        snapshot = Digest(coverage, {origin: 2}, {origin: 3})
        if coverage.highest_sequence(store.origin) <= store.coverage.sequence(store.origin):  # as InboundDelta checks
            received = data.draw(st.sampled_from([Coverage(), Coverage({origin: 2}), None]))
            store.complete_delta(Delta(Digest(), snapshot, full=received is not None), received)

    @staticmethod
    def learn(store: Store, data: st.DataObject, now: float) -> None:
        store.learn_context({data.draw(samples.few_origins): data.draw(st.integers(1, 3))})

    @staticmethod
    def forget(store: Store, data: st.DataObject, now: float) -> None:
        store.forget(Kind.MEMBER, data.draw(samples.few_names))

    @staticmethod
    def purge(store: Store, data: st.DataObject, now: float) -> None:
        store.purge(now, 2.0)

    @staticmethod
    def expire(store: Store, data: st.DataObject, now: float) -> None:
        store.expire(now)

    @staticmethod
    def judge(store: Store, data: st.DataObject, now: float) -> None:
        store.leases.set_down(data.draw(samples.few_names), now, down=data.draw(st.booleans()))

    @staticmethod
    def renew(store: Store, data: st.DataObject, now: float) -> None:
        store.start_generation(store.origin.generation + 1)


CHANGES = [name for name in vars(Change) if not name.startswith("_")]


@given(st.lists(st.sampled_from(CHANGES), max_size=12), st.data())
def test_the_disk_matches_the_store_after_any_operations(changes: list[str], data: st.DataObject) -> None:
    store = Store(Origin("c", 1))
    shadow = Shadow(store)
    now = 0.0
    for name in changes:
        now += 0.5
        getattr(Change, name)(store, data, now)
        if data.draw(st.booleans()):
            shadow.follow(store)
            shadow.clock = store.clock.time  # the clock may advance without a logged change: see below
            shadow.check(store, now)


@given(st.lists(st.sampled_from(CHANGES), max_size=12), st.data())
def test_tracking_that_starts_late_reports_the_existing_state(changes: list[str], data: st.DataObject) -> None:
    store = Store(Origin("c", 1))
    for number, name in enumerate(changes):
        getattr(Change, name)(store, data, number / 2)
    Shadow(store).check(store, len(changes) / 2)


# Individual cases


def test_changes_are_not_tracked_until_requested() -> None:
    store = Store(A)
    put(store, "x", "1")
    with pytest.raises(KeyError, match="DISK"):
        store.take_changes()
    store.track_disk_changes()
    changes = store.take_changes()
    assert changes is not None
    assert [one.record.slot for one in changes.stored] == ["x"]
    assert store.take_changes() is None


def persisted_store(store: Store) -> Store:
    """Return the store, with all its existing state already persisted."""
    store.track_disk_changes()
    store.take_changes()
    return store


def test_changes_list_stored_records_removed_dots_and_origin_states() -> None:
    store = persisted_store(Store(A))
    first = put(store, "x", "1", now=1.0)
    second = put(store, "x", None, now=2.0)
    changes = store.take_changes()
    assert changes is not None
    assert (changes.origin, changes.clock, changes.sequence, changes.has_own_writes) == (A, 2, 2, True)
    assert changes.stored == [StoredRecord(second, Area.SLOT, 2.0)]
    assert changes.removed == [first.dot]
    assert changes.origins == {A: OriginState(2)}


def test_changes_from_other_nodes_are_not_marked_as_own() -> None:
    store = persisted_store(Store(A))
    store.merge([register("x", "1", B, 1, clock=1), register("x", None, C, 2, clock=2)], 3.0)
    changes = store.take_changes()
    assert changes is not None
    assert not changes.has_own_writes
    assert changes.sequence == 0
    assert {one.area for one in changes.stored} == {Area.SLOT, Area.SUPERSEDED}
    assert changes.origins == {B: OriginState(1), C: OriginState(0, ((2, 2),))}


def test_a_superseded_deletion_is_persisted_with_its_age() -> None:
    store = persisted_store(Store(A))
    deleted = put(store, "x", None, now=1.0)
    put(store, "x", "1", now=5.0)
    changes = store.take_changes()
    assert changes is not None
    assert StoredRecord(deleted, Area.SUPERSEDED, 1.0) in changes.stored


@pytest.mark.parametrize("others", [[], [register("x", "older", C, 1, clock=1)]], ids=["alone", "among others"])
def test_a_record_restored_by_a_repair_is_persisted_in_its_slot(others: list[Record]) -> None:
    store = Store(A)
    shadow = Shadow(store)
    store.merge([*others, register("x", "v", B, 1, clock=2)], 0.0)
    store.complete_delta(Delta(Digest(), Digest(Coverage({B: 1}), floor={B: 1}), full=True), Coverage())
    assert count_guards(store) == 1 + len(others), "not settled"
    shadow.check(store, 0.0)
    store.merge([register("x", "v", B, 1, clock=2)], 1.0, repair=True)
    assert count_guards(store) == len(others)
    loaded = shadow.check(store, 1.0)
    assert loaded.registers.get("x") is not None


def test_a_changed_origin_state_is_persisted() -> None:
    store = persisted_store(Store(A))
    store.learn_context({B: 3})
    changes = store.take_changes()
    assert changes is not None
    assert changes.origins == {B: OriginState(0, (), 0, 3)}


def test_lost_ranges_are_persisted() -> None:
    store = persisted_store(Store(A))
    store.reserved_sequence = 3
    put(store, "x", "1")
    changes = store.take_changes()
    assert changes is not None
    assert changes.origins == {A: OriginState(4, lost=((1, 3),))}


def test_a_new_generation_is_persisted() -> None:
    store = persisted_store(Store(A))
    put(store, "x", "1")
    store.take_changes()
    store.start_generation(9)
    changes = store.take_changes()
    assert changes is not None
    assert (changes.origin, changes.sequence, changes.has_own_writes) == (Origin("a", 9), 0, False)
    assert changes.origins == {A: OriginState(1, (), 0, 1)}


def test_a_clock_advance_without_a_change_is_persisted_with_the_next_change() -> None:
    store = persisted_store(Store(A))
    store.clock.witness(40)
    assert store.take_changes() is None
    put(store, "x", "1")
    changes = store.take_changes()
    assert changes is not None
    assert changes.clock == 41


def test_a_loaded_store_resumes_writing_where_it_stopped() -> None:
    store = Store(A)
    shadow = Shadow(store)
    put(store, "x", "1")
    shadow.follow(store)
    loaded = shadow.load(5.0)
    record = put(loaded, "x", "2", 6.0)
    assert (record.sequence, record.clock) == (2, 2)


def test_loading_accepts_rows_in_any_order_and_keeps_tombstone_ages() -> None:
    kept = [
        StoredRecord(register("y", None, B, 2), Area.SLOT, 7.0),
        StoredRecord(lease("z", "v", B, 3, expires_at=1), Area.SLOT, 5.0),
        StoredRecord(register("x", None, B, 1), Area.SUPERSEDED, -DAY),
        StoredRecord(share("n", 2, 1, C, 1), Area.SLOT),
        StoredRecord(register("x", "v", D, 1), Area.SUPERSEDED),
    ]
    store = Store.load(A, 9, kept, {B: OriginState(3, (), 0, 3)}, 8.0, 0.0)
    assert (store.clock.time, store.live_count, store.tombstone_count, count_guards(store)) == (9, 1, 3, 1)
    assert {record.slot: since for record, since in aging(store).values()} == {"x": -DAY, "z": 5, "y": 7}
    assert store.purge(8.0, DAY) == 1
    assert store.floor == {B: 1}


def test_a_lease_that_ended_before_a_restart_stays_ended_despite_a_wrong_wall_clock() -> None:
    record = lease("x", "v", B, 1, expires_at=9_000)
    store = Store.load(A, 9, [StoredRecord(record, Area.SLOT, 5.0)], {B: OriginState(1)}, 8.0, 0.0)
    assert (store.registers.get("x"), store.live_count, store.tombstone_count) == (None, 0, 1)
    store.expire(10.0)
    assert store.registers.get("x") is None


def test_a_purged_abandoned_lease_is_deleted_from_disk() -> None:
    store = Store(A)
    shadow = Shadow(store)
    record = lease("x", "v", B, 1, node_bound=True)
    store.merge([record], 0.0)
    shadow.follow(store)
    store.learn_context({B: 1})
    store.purge(DAY, DAY)
    shadow.follow(store)
    assert shadow.kept == {}
    assert shadow.origins == {B: OriginState(1, (), 1, 1)}
