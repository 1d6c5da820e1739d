"""Events are accepted once, delivered in their origin's order, retained for a while, and then dropped permanently."""

import random
from typing import Any
from unittest.mock import Mock

import pytest

from gossip_grpc.core.crdt import events
from gossip_grpc.core.crdt.events import REORDER_TIMEOUT, event_of
from gossip_grpc.core.model.changes import EventUpdate, OriginState
from gossip_grpc.core.model.limits import MAX_WIRE_PAYLOAD_BYTES, Limits
from gossip_grpc.core.model.records import Event, Kind, Origin, Record
from gossip_grpc.core.replica.store import Store
from gossip_grpc.errors import LimitError, Reason, RemoteError
from gossip_grpc.gen.gossip.v1 import common_pb2, peer_pb2
from gossip_grpc.node.wire.digests import decode_delta
from tests.core.replica.test_store import pull
from tests.support.samples import A, B, C, new_engine


def event(sequence: int, previous: int = 0, origin: Origin = A, topic: str = "t") -> Record:
    content = Event(topic, f"event {sequence}", previous=previous)
    return Record(Kind.EVENT, (origin, sequence), origin, sequence, sequence, content)


def watched_store(origin: Origin = B) -> Store:
    store = Store(origin)
    store.changes.set_watched(on=True)
    return store


def delivered(store: Store) -> list[int]:
    """Return the sequences of the events delivered since the last call."""
    return [update.record.sequence for update in store.changes.take_updates() if isinstance(update, EventUpdate)]


def kept(store: Store) -> list[int]:
    """Return the sequences of the delivered events that are still retained."""
    return [store.events.get_delivered(number).sequence for number in store.events.retained_numbers]


def test_an_event_is_delivered_once_by_whichever_paths_it_arrives() -> None:
    store, source = watched_store(), Store(A)
    record = event(1)
    source.coverage.add(A, 1)
    source.merge([record], 0.0)
    store.merge([record], 3.0)
    store.merge([record], 4.0)
    store.merge([record], 0.0, repair=True)
    assert delivered(store) == [1]
    assert len(store.events) == 1


def test_events_of_one_origin_are_delivered_in_order_whatever_their_arrival_order() -> None:
    chain = [event(1), event(3, 1), event(4, 3), event(9, 4)]
    for seed in range(24):
        store = watched_store()
        records = chain[:]
        random.Random(seed).shuffle(records)
        for record in records:
            store.merge([record], 0.0)
        assert delivered(store) == [1, 3, 4, 9]


def test_an_event_with_a_lost_predecessor_is_delivered_exactly_at_its_deadline() -> None:
    for hundredth in range(1000):
        store = watched_store()
        store.merge([event(3, 1)], hundredth / 100)
        store.events.deliver_due(store.events.deadline())
        assert delivered(store) == [3]


def test_events_of_different_origins_do_not_wait_for_each_other() -> None:
    store = watched_store(C)
    store.merge([event(2, 1, A)], 0.0)
    store.merge([event(1, 0, B)], 0.0)
    assert [update.record.origin for update in store.changes.take_updates() if isinstance(update, EventUpdate)] == [B]


def test_an_event_stops_waiting_for_a_predecessor_that_expired_elsewhere() -> None:
    source, store = Store(A), watched_store()
    first = source.write(Kind.EVENT, (A, 1), Event("t", "1"), 0.0)
    source.write(Kind.EVENT, (A, 2), Event("t", "2", previous=1), 50.0)
    assert source.changes.take_updates() == []
    source.forget_events(60.0, 60.0)
    assert source.get(Kind.EVENT, first.slot) is None
    store.merge([event(2, 1)], 60.0)
    assert delivered(store) == []
    pull(store, source, 60.0)
    store.events.deliver_due(60.0)
    assert delivered(store) == [2]


def test_unblocking_one_event_leaves_the_others_waiting() -> None:
    store = watched_store()
    store.merge([event(3, 2), event(6, 5)], 0.0)
    store.merge([event(2)], 0.0)
    assert delivered(store) == [2, 3]
    store.events.deliver_due(1.0)
    assert delivered(store) == []
    store.merge([event(5, 3)], 1.0)
    assert delivered(store) == [5, 6]


def test_an_event_waits_for_a_lost_predecessor_for_a_bounded_time() -> None:
    store = watched_store()
    store.merge([event(5, 4), event(6, 5), event(8, 7)], 10.0)
    assert store.events.deadline() == 10.0 + REORDER_TIMEOUT
    store.events.deliver_due(10.0 + REORDER_TIMEOUT - 0.1)
    assert delivered(store) == []
    store.events.deliver_due(10.0 + REORDER_TIMEOUT)
    assert delivered(store) == [5, 6, 8]
    assert store.events.deadline() == float("inf")


def test_waiting_events_that_arrived_out_of_order_time_out_in_order() -> None:
    store = watched_store()
    store.merge([event(6, 5)], 10.0)
    store.merge([event(5, 4)], 11.0)
    store.events.deliver_due(10.0 + REORDER_TIMEOUT)
    assert delivered(store) == [5, 6]


@pytest.mark.parametrize("limit", ["publisher", "time", "memory"])
def test_the_wait_for_a_live_publisher_at_another_site_is_longer_but_bounded(
    limit: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(events, "MAX_WAITING_BYTES", 2_500)
    store, live = watched_store(), {A}
    store.events.is_live_remote = live.__contains__
    store.merge([event(2, 1), event(1)], 0.0)  # frees its memory again
    store.merge([event(5, 4), event(6, 5)], 0.0)
    store.events.deliver_due(100.0)
    assert (delivered(store), store.events.gaps.count) == ([1, 2], 0)
    if limit == "publisher":
        live.clear()
    elif limit == "memory":
        store.merge([event(7, 6)], 100.0)
    store.events.deliver_due(events.MAX_REMOTE_WAIT if limit == "time" else 100.0 + REORDER_TIMEOUT)
    assert (delivered(store)[:2], store.events.gaps.count) == ([5, 6], 1)


def test_an_expired_event_is_never_delivered_again() -> None:
    store, late = watched_store(), Store(C)
    late.merge([event(1)], 0.0)
    store.merge([event(1)], 0.0)
    assert delivered(store) == [1]
    store.forget_events(59.9, 60.0)
    assert kept(store) == [1]
    store.forget_events(60.0, 60.0)
    assert len(store.events) == 0
    pull(store, late, 61.0)
    store.merge([event(1)], 61.0, repair=True)
    assert delivered(store) == []
    assert len(store.events) == 0


def test_events_neither_count_as_records_nor_change_the_fingerprint() -> None:
    store = Store(A)
    store.write(Kind.EVENT, (A, 1), Event("t", b"x"), 0.0)
    assert (store.live_count, store.tombstone_count, store.fingerprint) == (0, 0, 0)


def test_a_new_node_receives_the_retained_events_in_order() -> None:
    source, newcomer = Store(A), watched_store()
    source.merge([event(2, 1), event(1), event(3, 2)], 0.0)
    pull(newcomer, source, 1.0)
    assert delivered(newcomer) == [1, 2, 3]
    assert kept(newcomer) == [1, 2, 3]


def test_the_disk_stores_the_coverage_of_events_but_not_their_content() -> None:
    store = Store(A)
    store.write(Kind.EVENT, (A, 1), Event("t", "1"), 0.0)
    store.track_disk_changes()
    store.write(Kind.EVENT, (A, 2), Event("t", "2", previous=1), 0.0)
    changes = store.take_changes()
    assert changes is not None
    assert (changes.stored, changes.origins) == ([], {A: OriginState(2)})


def test_after_a_restart_an_event_does_not_wait_for_covered_predecessors() -> None:
    store = Store(A)
    store.write(Kind.REGISTER, "k", "v", 0.0)
    loaded = Store.load(A, store.clock.time, [], {A: OriginState(1)}, 0.0, 0.0)
    loaded.changes.set_watched(on=True)
    loaded.write(Kind.EVENT, (A, 2), Event("t", "x", previous=1), 0.0)
    assert delivered(loaded) == [2]


def test_the_least_recently_active_publishers_are_not_tracked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(events, "MAX_PUBLISHERS", 2)
    publishers = [Origin(name, 1) for name in "bcd"]
    store = watched_store(A)
    store.merge([event(1, 0, origin) for origin in publishers], 0.0)
    store.merge([event(2, 1, publishers[0])], 1.0)
    assert delivered(store) == [1, 1, 1, 2], "its coverage says that there is nothing to wait for"
    assert len(store.events.last_delivered()) == 2


def test_an_event_names_the_previous_event_of_its_publisher() -> None:
    engine = new_engine()
    first = engine.writes.publish("t", "1", "", 0.0)
    engine.writes.put("k", "v", 0.0)
    second = engine.writes.publish("t", "2", "", 0.0)
    assert event_of(second).previous == first.sequence == second.sequence - 2


def test_the_first_event_of_a_new_generation_has_no_predecessor() -> None:
    engine = new_engine()
    engine.writes.publish("t", "1", "", 0.0)
    engine.store.start_generation(2)
    record = engine.writes.publish("t", "2", "", 0.0)
    assert (record.slot, event_of(record).previous) == (((Origin("a", 2), 1)), 0)


def test_the_slot_of_an_event_is_its_dot_even_after_skipped_sequences() -> None:
    engine = new_engine()
    engine.store.reserved_sequence = 100
    record = engine.writes.publish("t", "1", "", 0.0)
    assert (record.sequence, record.slot) == (101, (A, 101))
    assert event_of(engine.writes.publish("t", "2", "", 0.0)).previous == 101


def test_a_rejected_event_is_not_awaited() -> None:
    engine = new_engine()
    first = engine.writes.publish("t", "1", "", 0.0)

    def full(_origin: object, _sequence: int) -> None:
        raise LimitError("the disk is full", reason=Reason.RECORD_LIMIT)

    engine.writes.guard = full
    with pytest.raises(LimitError):
        engine.writes.publish("t", "2", "", 0.0)
    engine.writes.guard = None
    assert event_of(engine.writes.publish("t", "3", "", 0.0)).previous == first.sequence


def chunk(event: peer_pb2.EventRecord) -> peer_pb2.Delta:
    return peer_pb2.Delta(origins=[common_pb2.Origin(node_id=A.node_id, generation=A.generation)], events=[event])


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("topic", ""),
        ("topic", "t" * 4097),
        ("ordering_key", "k" * 4097),
        ("text", "p" * (MAX_WIRE_PAYLOAD_BYTES + 1)),
        ("previous", 7),
        ("published_at_unix_milliseconds", 2**63),
        ("origin", 1),
    ],
)
def test_a_malformed_event_from_a_peer_is_rejected(field: str, value: Any) -> None:
    message = peer_pb2.EventRecord(origin=0, sequence=7, clock=1, topic="t", text="p")
    decode_delta(chunk(message))
    setattr(message, field, value)
    with pytest.raises(RemoteError, match=r"events\[0\]"):
        decode_delta(chunk(message))


def test_an_event_from_a_peer_without_a_payload_is_rejected() -> None:
    with pytest.raises(RemoteError, match=r"events\[0\]\.payload"):
        decode_delta(chunk(peer_pb2.EventRecord(sequence=7, clock=1, topic="t")))


def test_two_events_with_the_same_predecessor_are_both_delivered() -> None:
    store = watched_store()
    store.merge([event(5, 4), event(6, 4)], 0.0)
    assert delivered(store) == [6]
    store.events.deliver_due(REORDER_TIMEOUT)
    assert delivered(store) == [5]
    assert len(store.events) == 2


# Retried publishes


def request(sequence: int, request_id: str, previous: int = 0, origin: Origin = A, topic: str = "t") -> Record:
    content = Event(topic, "event", previous=previous, request_id=request_id)
    return Record(Kind.EVENT, (origin, sequence), origin, sequence, sequence, content)


def test_each_node_delivers_only_the_first_event_of_a_request() -> None:
    one, other = request(1, "r", origin=A), request(5, "r", origin=C)
    for first, second in ((one, other), (other, one)):
        store = watched_store()
        store.merge([first], 0.0)
        store.merge([second], 1.0)
        assert delivered(store) == [first.sequence]
        assert kept(store) == [first.sequence]
        assert store.events.find_published("t", "r") == first
        assert len(store.events) == 2  # peers may have only the second, so both must be replicated
        assert {record.dot for record in store.records()} == {one.dot, other.dot}


def test_events_with_different_or_no_request_ids_are_all_delivered() -> None:
    store = watched_store()
    records = [request(1, "r"), request(2, "s", 1), request(3, "r", 2, topic="u"), request(4, "", 3), request(5, "", 4)]
    store.merge(records, 0.0)
    assert delivered(store) == [1, 2, 3, 4, 5]
    assert store.events.find_published("t", "") is None


def test_the_successor_of_a_duplicate_is_still_delivered() -> None:
    store = watched_store()
    store.merge([request(1, "r", origin=C)], 0.0)
    store.merge([event(2, 1)], 0.0)
    assert delivered(store) == [1]
    store.merge([request(1, "r", origin=A)], 0.0)
    assert delivered(store) == [2]


def test_a_request_id_expires_with_its_events() -> None:
    store = watched_store()
    store.merge([request(1, "r", origin=A)], 0.0)
    store.merge([request(5, "r", origin=C)], 1.0)
    store.forget_events(60.5, 60.0)
    assert store.events.find_published("t", "r") is None
    assert [record.origin for record in store.records()] == [C]
    store.forget_events(61.0, 60.0)
    assert len(store.events) == 0
    assert list(store.records()) == []
    store.merge([request(9, "r", origin=C)], 62.0)
    assert delivered(store) == [1, 9]


def test_waiting_events_are_not_scanned_on_every_input(monkeypatch: pytest.MonkeyPatch) -> None:
    store = watched_store()
    store.merge([event(4 * number, 4 * number - 2) for number in range(1, 1_001)], 0.0)
    looks = Mock(wraps=store.events._is_deliverable)  # noqa: SLF001  counts the work, since timing would be flaky
    monkeypatch.setattr(store.events, "_is_deliverable", looks)
    store.events.deliver_due(1.0)
    assert store.events.deadline() == REORDER_TIMEOUT
    assert len(store.events) == 1_000
    assert looks.call_count == 1
    store.events.deliver_due(REORDER_TIMEOUT)
    assert delivered(store) == [4 * number for number in range(1, 1_001)]
    assert store.events.deadline() == float("inf")


def sized_event(sequence: int, size: int, origin: Origin = A, request_id: str = "") -> Record:
    content = Event("t", b"x" * size, previous=sequence - 1, request_id=request_id)
    return Record(Kind.EVENT, (origin, sequence), origin, sequence, sequence, content)


def test_the_oldest_events_are_dropped_at_once_above_the_byte_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(events, "MAX_RETAINED_BYTES", 300)
    store = watched_store()
    store.merge([sized_event(sequence, 100) for sequence in range(1, 6)], 0.0)
    assert (delivered(store), kept(store)) == ([1, 2, 3, 4, 5], [3, 4, 5])
    assert store.events.gaps.is_behind_horizon({A: 1})
    assert not store.events.gaps.is_behind_horizon({A: 2})

    store.write(Kind.EVENT, (B, 1), Event("t", b"x" * 200), 0.0)
    assert (kept(store), store.usage.value_bytes) == ([5, 1], 300)


def test_duplicates_are_dropped_before_delivered_events_above_the_byte_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(events, "MAX_RETAINED_BYTES", 300)
    store = watched_store()
    store.merge([sized_event(1, 100, origin, "retried") for origin in (A, C)], 0.0)
    store.merge([sized_event(2, 200)], 0.0)
    assert (kept(store), len(store.events), store.usage.value_bytes) == ([1, 2], 2, 300)


@pytest.mark.parametrize(("max_value_bytes", "limit"), [(100, 65_536), (200_000, 200_000), (2 << 20, 1 << 20)])
def test_the_payload_limit_follows_the_value_limit_within_what_all_releases_accept(
    max_value_bytes: int, limit: int
) -> None:
    assert Limits(max_value_bytes=max_value_bytes).max_event_bytes == limit
