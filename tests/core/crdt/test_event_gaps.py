"""A store records a gap whenever it covers an event that it never delivered, and not for overwritten values."""

from random import Random

import pytest

from gossip_grpc.core.crdt import event_gaps
from gossip_grpc.core.crdt.event_gaps import DISRUPTION_WINDOW, EventGaps
from gossip_grpc.core.crdt.events import REORDER_TIMEOUT
from gossip_grpc.core.model.changes import OriginState
from gossip_grpc.core.model.records import Event, Kind, Origin, Record
from gossip_grpc.core.model.version_vector import Coverage
from gossip_grpc.core.replica.store import Store
from gossip_grpc.node.wire.digests import decode_delta, encode_delta
from tests.core.crdt.test_events import event, kept
from tests.support.samples import A, B, C


def publish(store: Store, now: float = 0.0, request_id: str = "") -> Record:
    content = Event("t", "x", previous=store.events.last_delivered().get(store.origin, 0), request_id=request_id)
    return store.write(Kind.EVENT, (store.origin, store.next_sequence), content, now)


def sync(source: Store, target: Store, now: float = 0.0, *, old_version: bool = False) -> None:
    """Send a delta over the wire. A horizon with too many origins is not sent."""
    [message] = encode_delta(source.delta(target.digest()), 1 << 20)
    if old_version:
        message.header.ClearField("event_horizon")
    chunk = decode_delta(message)
    assert chunk.header is not None
    target.merge(chunk.records, now)
    target.complete_delta(chunk.header)
    target.events.deliver_due(now)


def test_an_event_that_expired_before_it_arrived_is_a_gap_even_via_a_third_node() -> None:
    a, b, c = Store(A), Store(B), Store(C)
    publish(a)
    a.forget_events(60.0, 60.0)
    sync(a, b)
    sync(b, c)
    sync(a, c)
    assert (b.events.gaps.count, c.events.gaps.count) == (1, 1)


def test_an_event_that_arrives_from_another_node_during_the_sync_is_no_gap() -> None:
    a, b = Store(A), Store(B)
    record = publish(a)
    a.forget_events(60.0, 60.0)
    delta = a.delta(b.digest())
    b.merge([record], 60.0)
    b.complete_delta(delta)
    assert b.events.gaps.count == 0


def test_missed_overwrites_are_no_gap_although_earlier_events_have_expired() -> None:
    a, b = Store(A), Store(B)
    publish(a)
    sync(a, b)
    a.forget_events(60.0, 60.0)
    publish(a, 60.0)

    for count in range(1, 4):
        a.write(Kind.COUNTER_SHARE, ("hits", A), (count, 0), 60.0)
    sync(a, b)
    assert (kept(b), b.events.gaps.count) == ([1, 2], 0)


def test_a_store_that_was_loaded_from_disk_passes_on_a_gap_for_the_events_that_it_lost() -> None:
    restarted, behind = Store.load(A, 5, [], {A: OriginState(5)}, 0.0, 0.0), Store(B)
    sync(restarted, behind)
    assert behind.events.gaps.count == 1


def test_writes_that_were_lost_in_a_crash_are_a_gap_once() -> None:
    a, b = Store(A), Store(B)
    a.reserved_sequence = 10
    publish(a)
    sync(a, b)
    publish(a)
    b.complete_delta(a.delta(b.digest()))
    assert b.events.gaps.count == 1


def test_an_event_whose_predecessor_never_arrives_is_a_gap() -> None:
    store = Store(B)
    store.merge([event(1), event(3, 2)], 0.0)
    assert (store.events.position(), store.events.gaps.count) == ({A: 1}, 0)
    store.events.deliver_due(REORDER_TIMEOUT)
    assert (store.events.position(), store.events.gaps.count) == ({A: 3}, 1)
    assert not store.events.gaps.can_continue({A: 1})
    assert store.events.gaps.can_continue({A: 3})


def test_the_position_never_passes_an_event_that_is_covered_but_still_waits() -> None:
    store = Store(B)
    store.merge([event(3, 2)], 0.0)
    store.coverage.add_range(A, 1, 2)
    assert store.events.position() == {}
    store.events.deliver_due(REORDER_TIMEOUT)
    assert (store.events.position(), store.events.gaps.count) == ({A: 3}, 0)


@pytest.mark.parametrize(("disrupted_at", "gaps"), [(0.0, 1), (-DISRUPTION_WINDOW, 0)])
def test_dots_without_records_from_an_old_node_are_a_gap_after_a_disruption(disrupted_at: float, gaps: int) -> None:
    a, b = Store(A, Coverage({A: 3})), Store(B)
    b.events.gaps.record_disruption(disrupted_at)
    sync(a, b, old_version=True)
    assert b.events.gaps.count == gaps


def test_a_horizon_that_is_too_large_is_unknown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_gaps, "MAX_HORIZON_ORIGINS", 1)
    gaps = Store(A, Coverage({A: 1, B: 1})).events.gaps
    assert gaps.horizon_for(Coverage()) is None
    assert gaps.horizon_for(Coverage({A: 1})) == Coverage({B: 1})


def test_a_subscriber_learns_once_of_a_crash_that_occurred_while_it_was_disconnected() -> None:
    store = Store(B)
    store.merge([event(1)], 0.0)
    for record in (store.events.gaps.record_disappearance, store.events.gaps.record_crash):
        position = store.events.position()
        assert position[A] == 1, "a reaped member may still publish its next event"
        record(A)
        assert not store.events.gaps.can_continue(position)
        assert store.events.gaps.can_continue(store.events.position())


def test_a_position_from_a_cluster_whose_state_is_lost_cannot_be_continued() -> None:
    store = Store(B)
    assert not store.events.gaps.can_continue({A: 1})
    assert not store.events.gaps.can_continue({})


def test_retries_of_an_event_are_known_until_they_expire() -> None:
    store = Store(Origin("d", 1))
    first, *retries = [publish(Store(origin), request_id="once") for origin in (A, B, C)]
    store.merge([first, *retries], 0.0)
    assert list(store.events.duplicates_of(first)) == retries
    store.forget_events(60.0, 60.0)
    assert not store.events.duplicates_of(first)


@pytest.mark.parametrize("seed", range(40))
def test_random_stores_deliver_every_covered_event_or_record_a_gap(seed: int) -> None:
    rng, stores = Random(seed), [Store(origin) for origin in (A, B, C)]
    published: list[Record] = []
    delivered: dict[Origin, set[Record]] = {store.origin: set() for store in stores}
    for now in map(float, range(80)):
        store, other = rng.sample(stores, 2)
        covered, gaps = store.coverage.copy(), store.events.gaps.count
        if rng.random() < 0.4 or not published:
            published.append(publish(store, now))
        elif rng.random() < 0.3:
            store.merge([rng.choice(published[-3:])], now)
        else:
            other.forget_events(now, 6.0)
            sync(other, store, now)
        delivered[store.origin].update(map(store.events.get_delivered, store.events.retained_numbers))
        missed = [
            record
            for record in published
            if store.coverage.covers(*record.dot)
            and not covered.covers(*record.dot)
            and store.get(Kind.EVENT, record.slot) is None
            and record not in delivered[store.origin]
        ]
        assert not missed or store.events.gaps.count > gaps


def test_a_saved_horizon_applies_only_to_the_coverage_that_it_was_saved_with() -> None:
    coverage = Coverage()
    gaps = EventGaps(coverage)
    for origin in (A, B):
        for sequence in (1, 2):
            coverage.add(origin, sequence)
    saved = gaps.encode_horizon([(A, 1)])

    def restore(text: str) -> object:
        loaded = EventGaps(coverage)
        loaded.restore_horizon(text)
        return loaded.horizon

    assert restore(saved) == {A: 1}
    assert restore("") == restore(saved + "x") == {A: 2, B: 2}
    coverage.add(B, 3)
    assert restore(saved) == {A: 2, B: 3}
