"""Leases: when a value with a TTL or a node is visible, and that no older value returns after it ends."""

import math

import pytest

from gossip_grpc.core.crdt import leases as module
from gossip_grpc.core.crdt.leases import is_over, lease_of
from gossip_grpc.core.model.changes import RegisterUpdate, UpdateCause
from gossip_grpc.core.model.records import Dot, Kind, Lease, Member, Origin, Record
from gossip_grpc.core.model.version_vector import Coverage
from gossip_grpc.core.replica.digests import Delta, Digest
from gossip_grpc.core.replica.store import Store
from tests.core.crdt.shadow import Shadow
from tests.core.replica.test_store import DAY, aging, check, graves, pull, put, value
from tests.support.samples import A, B, C, lease, member, register

UNIX = 1_700_000_000.25
"""Unix time minus the monotonic time of these stores."""


def at(seconds: float) -> int:
    """Convert monotonic seconds to Unix milliseconds."""
    return round((UNIX + seconds) * 1000)


def store_of(origin: Origin = A, *members: Origin) -> Store:
    """A store that knows some members, itself among them."""
    store = Store(origin)
    store.wall_offset = UNIX
    store.write(Kind.MEMBER, origin.node_id, Member(1, f"{origin.node_id}:1"), 0.0)
    store.merge([member(one) for one in members], 0.0)
    return store


def put_lease(store: Store, key: str, value: str, now: float, *, ttl: float = 0.0, node_bound: bool = False) -> Record:
    return store.write(Kind.REGISTER, key, Lease(value, at(now + ttl) if ttl else 0, node_bound), now)


def state(store: Store, key: str) -> tuple[bool, bool]:
    """Return whether a register is visible, and whether its record is retained as a tombstone."""
    record = store.get(Kind.REGISTER, key)
    assert record is not None
    return store.registers.get(key) is record, record.dot in aging(store)


# Visibility and tombstone status: the table in leases.py

SHOWN, HIDDEN, AGES = (True, False), (False, False), (False, True)

LASTING = lease("x", "v", B, 2, expires_at=at(10))
ETERNAL = lease("x", "v", B, 2, node_bound=True)
BOTH = lease("x", "v", B, 2, expires_at=at(10), node_bound=True)
B2 = Origin("b", 2)


@pytest.mark.parametrize("order", ["member first", "lease first"])
@pytest.mark.parametrize(
    ("record", "life", "down", "now", "expected"),
    [
        (LASTING, B, False, 9.999, SHOWN),
        (LASTING, B, True, 9.999, SHOWN),
        (LASTING, None, False, 9.999, SHOWN),
        (LASTING, B2, True, 9.999, SHOWN),
        (LASTING, B, False, 10.0, AGES),
        (ETERNAL, B, False, 1e9, SHOWN),
        (ETERNAL, B, True, 0.0, HIDDEN),
        (ETERNAL, None, False, 0.0, AGES),
        (ETERNAL, B2, False, 0.0, AGES),
        (ETERNAL, B2, True, 0.0, AGES),
        (BOTH, B, False, 9.999, SHOWN),
        (BOTH, B, True, 9.999, HIDDEN),
        (BOTH, None, False, 9.999, AGES),
        (BOTH, B2, False, 9.999, AGES),
        (BOTH, B, False, 10.0, AGES),
        (BOTH, B, True, 10.0, AGES),
    ],
)
def test_visibility_and_tombstone_status_depend_on_expiry_and_node_state(
    record: Record, life: Origin | None, down: bool, now: float, expected: tuple[bool, bool], order: str
) -> None:
    store = store_of(A)
    said = [] if life is None else [member(life)]
    store.merge([*said, record] if order == "member first" else [record, *said], 0.0)
    store.leases.set_down("b", 0.0, down=down)
    store.expire(now)
    assert state(store, "x") == expected
    assert list(store.registers.keys.after()) == (["x"] if expected == SHOWN else [])
    assert store.live_count == (expected != AGES)
    assert store.tombstone_count == (expected == AGES)
    assert store.fingerprint == 0


def test_a_lease_record_keeps_its_value_and_is_not_marked_as_a_tombstone() -> None:
    record = lease("x", b"v", expires_at=7)
    assert (record.is_lease, record.is_tombstone, record.deletes) == (True, False, True)
    assert lease_of(record) == Lease(b"v", 7, False)


# Expiry


def test_a_lease_expires_on_time_and_reports_its_deadline() -> None:
    store = store_of(A)
    assert store.leases.deadline() == math.inf
    put_lease(store, "later", "v", 0.0, ttl=20.0)
    put_lease(store, "x", "v", 0.0, ttl=10.0)
    due = store.leases.deadline()
    assert due == pytest.approx(10.0, abs=0.001)
    assert store.expire(due - 0.001) == 0
    assert value(store, "x") is not None
    assert store.expire(due) == 1
    assert value(store, "x") is None
    assert store.leases.expired == 1
    assert store.leases.deadline() == pytest.approx(20.0, abs=0.001)


@pytest.mark.parametrize("wall_offset", [0.0, 0.1, 1 / 3, 1e9 / 7, UNIX, -12.7])
def test_a_value_has_expired_at_its_deadline_despite_rounding(wall_offset: float) -> None:
    for number in range(1000):
        store = Store(A)
        store.wall_offset = wall_offset
        store.merge([lease("x", "v", B, 1, expires_at=20_000 + int(wall_offset * 1000) + number)], 0.0)
        due = store.leases.deadline()
        assert store.expire(due) == 1, f"a driver that wakes at {due!r} would wake again and again"
        record = store.get(Kind.REGISTER, "x")
        assert record is not None
        assert is_over(record, due, wall_offset, None)


def test_values_that_expire_together_are_processed_in_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "EXPIRY_BATCH_SIZE", 3)
    store = store_of(A)
    for number in range(7):
        put_lease(store, f"k{number}", "v", 0.0, ttl=1.0 + number / 1000)
    assert [store.expire(5.0) for _ in range(4)] == [3, 3, 1, 0]
    assert store.live_count == 0
    assert store.leases.deadline() == math.inf


def test_a_value_hidden_by_a_fast_wall_clock_returns_when_the_clock_is_corrected() -> None:
    store = store_of(A, B)
    put(store, "x", "plain", 0.0)
    store.write(Kind.REGISTER, "deleted", None, 0.0)
    put_lease(store, "superseded", "v", 0.0, ttl=100.0)
    put_lease(store, "short", "v", 0.0, ttl=10.0)
    put_lease(store, "long", "v", 0.0, ttl=100.0)
    store.merge([lease("abandoned", "v", C, 1, expires_at=at(100), node_bound=True)], 0.0)
    store.wall_offset += 500
    store.merge([lease("late", "v", B, 2, expires_at=at(100))], 1.0)
    store.expire(1.0)
    store.write(Kind.REGISTER, "superseded", None, 1.0)
    assert list(store.registers.keys.after()) == ["x"]
    store.wall_offset -= 500
    store.expire(20.0)
    assert list(store.registers.keys.after()) == ["late", "long", "x"]
    assert store.leases.deadline() == pytest.approx(100.0, abs=0.001)
    check(store)
    store.expire(100.1)
    assert list(store.registers.keys.after()) == ["x"]


@pytest.mark.parametrize(("wrong_for", "passed_on"), [(DAY - 1, True), (DAY, False)])
def test_a_wrong_clock_withholds_a_value_from_a_new_node_only_after_the_retention(
    wrong_for: float, passed_on: bool
) -> None:
    writer, ahead, newcomer = store_of(A, B, C), store_of(B, A, C), store_of(C, A, B)
    leased = put_lease(writer, "x", "v", 0.0, ttl=3 * DAY)
    ahead.wall_offset += 3 * DAY
    pull(ahead, writer)
    ahead.learn_context({A: leased.sequence})
    ahead.purge(wrong_for, DAY)
    pull(newcomer, ahead, wrong_for)
    pull(newcomer, writer, wrong_for)
    assert [store.registers.get("x") == leased for store in (writer, ahead, newcomer)] == [True, False, passed_on]


def test_a_lease_that_arrives_expired_is_never_visible() -> None:
    store = store_of(A, B)
    store.changes.set_watched(on=True)
    store.merge([lease("x", "v", B, 2, expires_at=at(10))], 10.0)
    assert state(store, "x") == AGES
    assert store.changes.take_updates() == []
    assert store.expire(11.0) == 0
    check(store)


def test_renewing_a_value_replaces_its_expiry_time() -> None:
    store = store_of(A)
    put_lease(store, "x", "v", 0.0, ttl=10.0)
    put_lease(store, "x", "v", 5.0, ttl=10.0)
    assert store.expire(12.0) == 0
    assert value(store, "x") is not None
    assert (store.live_count, store.tombstone_count) == (1, 0), "its earlier versions are not retained"
    assert store.expire(15.0) == 1
    check(store)


def test_a_plain_value_written_over_a_lease_does_not_expire() -> None:
    store = store_of(A)
    put_lease(store, "x", "v", 0.0, ttl=10.0)
    put(store, "x", "for ever", 1.0)
    assert store.leases.deadline() == math.inf
    assert store.expire(20.0) == 0
    assert value(store, "x") == "for ever"


@pytest.mark.parametrize("ended_by", ["the next lease", "a plain value"])
def test_repeated_renewals_use_bounded_memory_and_lose_no_expiry(ended_by: str) -> None:
    store = store_of(A)
    for n in range(5):
        put_lease(store, f"k{n}", "v", 0.0, ttl=10.0 + n)
    for number in range(1_000):
        put_lease(store, "x", "v", number / 1000, ttl=600.0)
        if ended_by == "a plain value":
            put(store, "x", "for ever")
    assert len(store.leases._expiry_heap) <= module._HEAP_SLACK + 2 * 6 + 1  # noqa: SLF001  memory use is not otherwise visible
    leased = ended_by == "the next lease"
    assert (store.live_count, store.tombstone_count) == (6, 0 if leased else 1)
    for n in range(5):
        assert store.leases.deadline() == pytest.approx(10.0 + n)
        assert store.expire(10.0 + n) == 1
    assert store.expire(605.0) == leased


# Node-bound leases


def test_a_node_bound_value_becomes_visible_when_its_member_record_arrives() -> None:
    store = store_of(A)
    store.changes.set_watched(on=True)
    record = lease("x", "v", B, 2, node_bound=True)
    store.merge([record], 0.0)
    assert state(store, "x") == AGES
    store.merge([member(B)], DAY - 1)
    assert state(store, "x") == SHOWN
    assert [update.cause for update in store.changes.take_updates() if isinstance(update, RegisterUpdate)] == [
        UpdateCause.SHOWN
    ]
    store.learn_context({B: 2})
    assert store.purge(2 * DAY, DAY) == 0, "it is no longer a tombstone"
    check(store)


def test_an_expired_value_stays_hidden_when_its_node_joins_later() -> None:
    store = store_of(A)
    store.merge([lease("x", "v", B, 2, expires_at=at(10), node_bound=True)], 0.0)
    store.merge([member(B)], 10.0)
    assert state(store, "x") == AGES


def test_a_new_generation_ends_only_the_node_bound_values_of_the_old_one() -> None:
    store = store_of(A, B, C)
    store.changes.set_watched(on=True)
    store.merge(
        [
            lease("x", "v", B, 2, node_bound=True),
            lease("y", "v", B, 3, expires_at=at(99)),
            lease("z", "v", C, 2, node_bound=True),
        ],
        0.0,
    )
    store.merge([member(B, 4, incarnation=2)], 1.0)
    assert list(store.registers.keys.after()) == ["x", "y", "z"], "the same generation updates its member record"
    store.changes.take_updates()
    store.merge([member(B2)], 2.0)
    assert list(store.registers.keys.after()) == ["y", "z"]
    (update,) = store.changes.take_updates()
    assert isinstance(update, RegisterUpdate)
    assert (update.key, update.after, update.cause) == ("x", None, UpdateCause.EXPIRED)
    assert state(store, "x") == AGES
    check(store)


def test_node_bound_values_are_hidden_while_their_node_is_dead_or_has_left() -> None:
    store = store_of(A, B)
    store.merge([lease("x", "v", B, 2, node_bound=True), lease("y", "v", B, 3, node_bound=True)], 0.0)
    store.changes.set_watched(on=True)
    store.leases.set_down("b", 1.0, down=True)
    store.leases.set_down("b", 1.0, down=True)
    assert list(store.registers.keys.after()) == []
    assert (store.live_count, store.tombstone_count) == (2, 0), "they are retained, and are not tombstones"
    store.merge([lease("z", "v", B, 4, node_bound=True)], 2.0)
    assert value(store, "z") is None, "values written while it is down are hidden too"
    store.leases.set_down("b", 3.0, down=False)
    assert list(store.registers.keys.after()) == ["x", "y", "z"]
    assert [(update.key, str(update.cause)) for update in store.changes.take_updates()] == [  # type: ignore[union-attr]
        ("x", "HIDDEN"), ("y", "HIDDEN"), ("x", "SHOWN"), ("y", "SHOWN"), ("z", "SHOWN"),
    ]  # fmt: skip
    store.leases.set_down("nobody", 3.0, down=True)
    check(store)


def test_a_hidden_lease_can_expire_and_be_overwritten() -> None:
    store = store_of(A, B)
    store.merge([lease(key, "v", B, n, expires_at=at(5), node_bound=True) for n, key in ((2, "x"), (3, "y"))], 0.0)
    store.changes.set_watched(on=True)
    store.leases.set_down("b", 1.0, down=True)
    store.changes.take_updates()
    put(store, "y", "mine", 2.0)
    assert store.expire(5.0) == 1
    seen = [one.key for one in store.changes.take_updates() if isinstance(one, RegisterUpdate)]
    assert seen == ["y"], "no update reports the hidden value's end"
    store.leases.set_down("b", 6.0, down=False)
    assert list(store.registers.keys.after()) == ["y"]
    check(store)


def test_the_values_of_a_reaped_member_are_abandoned_and_purged() -> None:
    store = store_of(A, B)
    store.merge([lease("x", "v", B, 2, node_bound=True), lease("y", "v", B, 3, expires_at=at(9 * DAY))], 0.0)
    store.leases.set_down("b", 1.0, down=True)
    store.forget(Kind.MEMBER, "b")
    store.learn_context({B: 3})
    assert state(store, "x") == AGES
    assert list(store.registers.keys.after()) == ["y"]
    assert store.purge(1.0 + DAY, DAY) == 1
    assert store.get(Kind.REGISTER, "x") is None
    assert store.floor == {B: 2}
    check(store)


def test_a_reaped_member_that_returns_revives_its_unpurged_values() -> None:
    store = store_of(A, B)
    store.merge([lease("x", "v", B, 2, node_bound=True)], 0.0)
    store.forget(Kind.MEMBER, "b")
    store.merge([member(B, 3, incarnation=2)], 5.0)
    assert state(store, "x") == SHOWN
    check(store)


def test_the_gc_floor_of_a_reaped_member_is_recorded_when_it_returns() -> None:
    store = store_of(A, B)
    store.merge([lease("x", "v", B, 2, node_bound=True)], 0.0)
    assert store.leases.returned == {}
    store.forget(Kind.MEMBER, "b")
    store.learn_context({B: 2})
    store.purge(DAY, DAY)
    store.merge([member(B, 3, incarnation=2)], DAY)
    assert store.leases.returned == {B: 2}
    store.merge([member(B, 4, incarnation=3)], DAY)
    assert store.leases.returned == {B: 2}
    store.forget(Kind.MEMBER, "b")
    assert store.leases.returned == {}


def test_a_rewritten_lease_looks_unchanged_except_to_nodes_that_purged_it() -> None:
    here, there = store_of(A, B), store_of(B, A)
    for key in "xyz":
        put_lease(here, key, "v", 0.0, node_bound=True)
    pull(there, here)
    put(there, "y", "newer", 0.0)
    there.changes.set_watched(on=True)
    here.changes.set_watched(on=True)
    again = here.rewrite_leases(here.leases.bound_to(A, 1.0, 3), 1.0)
    assert [record.slot for record in again] == ["x", "y"], "the third came later"
    there.merge(again, 1.0)
    assert (here.changes.take_updates(), there.changes.take_updates()) == ([], [])
    assert value(there, "y") == "newer"
    assert there.registers.get("x") == again[0]
    assert here.leases.bound_to(A, 1.0, 3) == []
    for store in (here, there):
        check(store)


def test_a_member_update_in_the_same_generation_does_not_scan_its_leases(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    store = store_of(A, B)
    monkeypatch.setattr(module.Leases, "_refresh_node", None)
    store.merge([member(B, 3, incarnation=2)], 1.0)
    store.leases.set_down("b", 1.0, down=False)


def test_accusations_do_not_affect_leases() -> None:
    store = store_of(A, B)
    store.merge([lease("x", "v", B, 2, node_bound=True)], 0.0)
    store.write(Kind.ACCUSATION, ("b", "a"), None, 0.0)
    store.forget(Kind.ACCUSATION, ("b", "a"))
    assert state(store, "x") == SHOWN


# Overwritten values never return


def partitioned_stores() -> tuple[Store, Store, Record]:
    """Return two stores with one value. The first has since replaced it with a lease, unknown to the second."""
    here, away = store_of(A, B), store_of(B, A)
    put(here, "x", "old")
    pull(away, here)
    pull(here, away)
    return here, away, put_lease(here, "x", "new", 1.0, ttl=10.0)


def test_an_older_value_does_not_return_when_a_newer_one_expires() -> None:
    here, away, _ = partitioned_stores()
    here.expire(11.0)
    pull(away, here, 12.0)
    assert value(here, "x") is None
    assert value(away, "x") is None
    pull(here, away, 12.0)
    assert value(here, "x") is None
    assert here.fingerprint == away.fingerprint
    assert here.coverage == away.coverage


def test_an_expired_value_does_not_return_from_a_node_that_missed_its_expiry_and_purge() -> None:
    here, away, over = partitioned_stores()
    here.expire(11.0)
    assert here.purge(10.9 + DAY, DAY) == 0
    assert here.purge(11.0 + DAY, DAY) == 1, "its retention starts at its expiry"
    assert here.get(Kind.REGISTER, "x") is None
    assert here.floor == {A: over.sequence}
    delta = pull(away, here, 12.0 + DAY)
    assert delta.full
    assert value(away, "x") is None
    pull(here, away, 13.0 + DAY)
    assert value(here, "x") is None


def test_an_old_value_stays_hidden_after_the_write_over_its_lease_is_purged() -> None:
    here, away, leased = partitioned_stores()
    pull(away, here, 2.0)
    old = register("x", "old", A, 2, clock=leased.clock - 1)
    put(away, "x", "newest", 3.0)
    assert [record.dot for record in graves(away)] == [leased.dot]
    assert away.tombstone_count == 1
    away.forget(Kind.REGISTER, "x")
    third = store_of(C, A, B)
    third.merge_superseded([leased], 3.0)
    third.merge([old], 3.0)
    assert value(third, "x") is None, "the superseded lease guards the slot, live or not"
    assert away.purge(2.9 + DAY, DAY) == 0
    assert away.purge(3.0 + DAY, DAY) == 1, "its retention starts when it is superseded"
    assert away.floor == {A: leased.sequence}
    check(away)


def test_a_lease_received_as_superseded_evicts_a_record_that_it_outranks() -> None:
    store = store_of(A, B)
    store.changes.set_watched(on=True)
    store.merge([register("x", "old", B, 2, clock=2)], 0.0)
    late = lease("x", "v", B, 3, clock=3, expires_at=at(50))
    store.merge_superseded([late], 1.0)
    assert value(store, "x") is None
    assert store.get(Kind.REGISTER, "x") is None
    assert [record.dot for record in graves(store)] == [late.dot]
    assert store.expire(60.0) == 0
    check(store)


def test_a_lease_outranked_by_a_guard_immediately_becomes_a_superseded_tombstone() -> None:
    store = store_of(A)
    store.merge_superseded([register("x", None, C, 1, clock=9)], 0.0)
    store.merge([lease("x", "v", B, 1, clock=3, expires_at=at(50))], 1.0)
    assert value(store, "x") is None
    assert sorted(record.dot for record in graves(store)) == [Dot(B, 1), Dot(C, 1)]
    assert store.tombstone_count == 2
    check(store)


def test_only_the_latest_lease_or_deletion_of_one_writer_is_retained() -> None:
    store = store_of(A)
    put_lease(store, "x", "v", 0.0, ttl=10.0)
    deleted = put(store, "x", None, 1.0)
    assert graves(store) == []
    put_lease(store, "x", "v", 2.0, ttl=10.0)
    assert graves(store) == []
    assert store.tombstone_count == 0, "the lease guards against everything that the deletion did"
    assert store.coverage.covers(*deleted.dot)


def test_a_full_delta_drops_a_lease_that_the_sender_has_purged() -> None:
    here = store_of(A, B)
    here.merge([lease("x", "v", B, 2, expires_at=at(99))], 0.0)
    here.complete_delta(Delta(Digest(), Digest(Coverage({B: 2}), floor={B: 2}), full=True), Coverage())
    assert value(here, "x") is None
    assert (here.live_count, here.leases.deadline()) == (0, math.inf)
    check(here)


@pytest.mark.parametrize("moment", [1.0, 20.0])
def test_a_repair_restores_a_missing_lease_and_leaves_a_present_one_alone(moment: float) -> None:
    here, there = store_of(A), store_of(B, A)
    leased = put_lease(there, "x", "v", 0.0, ttl=10.0)
    pull(here, there)
    here.expire(moment)
    before, tombstones = here.get(Kind.REGISTER, "x"), aging(here)
    assert pull(here, there, moment, repair=True).records
    assert here.get(Kind.REGISTER, "x") is before
    assert aging(here) == tombstones
    here.forget(Kind.REGISTER, "x")
    copy = lease("x", "v", B, leased.sequence, leased.clock, expires_at=lease_of(leased).expires_at)
    assert here.merge([copy], moment, repair=True) == [copy]
    assert (value(here, "x") is not None) == (moment < 10.0)
    check(here)


# Persistence


def test_leases_are_loaded_from_disk_unchanged() -> None:
    store = store_of(A, B, C)
    shadow = Shadow(store)
    store.merge(
        [
            lease("over", "v", B, 2, expires_at=at(5)),
            lease("lasting", "v", B, 3, expires_at=at(50)),
            lease("dead", "v", B, 4, node_bound=True),
            lease("shown", "v", C, 2, node_bound=True),
            lease("lost", "v", Origin("d", 1), 1, node_bound=True),
        ],
        0.0,
    )
    store.leases.set_down("b", 1.0, down=True)
    store.expire(6.0)
    shadow.follow(store)
    loaded = shadow.check(store, 7.0)
    assert list(loaded.registers.keys.after()) == ["lasting", "shown"]
    loaded.leases.set_down("b", 8.0, down=False)
    assert list(loaded.registers.keys.after()) == ["dead", "lasting", "shown"]
    loaded.merge([member(Origin("d", 1), 2)], 8.0)
    assert list(loaded.registers.keys.after()) == ["dead", "lasting", "lost", "shown"]
    assert loaded.expire(50.0) == 1


def test_a_lease_that_expired_during_downtime_is_not_visible_after_the_restart() -> None:
    store = store_of(A)
    shadow = Shadow(store)
    put_lease(store, "x", "v", 0.0, ttl=10.0)
    put_lease(store, "y", "v", 0.0, ttl=10.0, node_bound=True)
    shadow.follow(store)
    loaded = shadow.load(20.0, UNIX)
    assert list(loaded.registers.keys.after()) == []
    loaded.write(Kind.MEMBER, "a", Member(2, "a:1"), 20.0)
    assert list(loaded.registers.keys.after()) == []
    assert loaded.purge(19.0 + DAY, DAY) == 0, "its retention starts when the node sees it expired"
    assert loaded.purge(20.0 + DAY, DAY) == 2


def test_a_lease_that_expired_during_downtime_keeps_its_age_across_the_next_restart() -> None:
    store = store_of(A)
    shadow = Shadow(store)
    put_lease(store, "x", "v", 0.0, ttl=10.0)
    shadow.follow(store)
    shadow.follow(shadow.load(20.0, UNIX))
    again = shadow.load(500.0, UNIX)
    assert again.take_changes() is None
    assert again.purge(20.0 + DAY, DAY) == 1
