"""Which events a store has received, and what a wait for copies makes of that."""

import pytest

from gossip_grpc.common.session_tokens import MAX_ENTRIES, EventRange
from gossip_grpc.core.copies.waits import (
    CopyWait,
    Durability,
    WantedCopies,
    check_events_complete,
    find_event_objection,
)
from gossip_grpc.core.crdt import received_events
from gossip_grpc.core.crdt.received_events import ReceivedEvents, range_of
from gossip_grpc.core.model.records import Origin
from gossip_grpc.core.model.version_vector import Coverage
from gossip_grpc.core.replica.session import Session
from gossip_grpc.core.replica.store import Store
from gossip_grpc.errors import LostError
from tests.core.test_copies import answer, simulate

A, B = Origin("a", 1), Origin("b", 2)
MISSED = (EventRange(A, 3, 4),)


def start_wait(world, nodes=1, **wanted):
    engine = world.hosts["n1"].engine
    return CopyWait(engine, Session(events=MISSED), WantedCopies(nodes, **wanted), 1000, has_disk=False)


def test_the_ranges_of_the_longest_silent_origin_are_dropped_first(monkeypatch):
    monkeypatch.setattr(received_events, "MAX_RECEIVED_RANGES", 2)
    received = ReceivedEvents()
    for one in [(A, 1, 2), (A, 5, 6), (B, 1, 1), (B, 2, 3)]:
        received.add(*one)
    before = received.snapshot()
    received.add(B, 7, 7)
    assert before == {A: [(5, 6)], B: [(1, 3)]}
    assert received.snapshot() is received.snapshot() == {B: [(1, 3), (7, 7)]}


@pytest.mark.parametrize(("saved", "last"), [(None, 9), ({}, 0), ({A: [(1, 4)]}, 4)])
def test_only_a_disk_without_a_record_goes_by_its_coverage(saved, last):
    received = ReceivedEvents()
    received.restore(saved, Coverage({A: 9}, {B: [(3, 3)]}))
    assert (received.find_last(A), received.find_last(B)) == (last, 0)


def test_an_event_that_is_still_to_come_or_waits_for_its_predecessor_is_not_missed():
    writes, store = simulate("cluster 1", 2).hosts["n1"].engine.writes, Store(B)
    first, second = (writes.publish("orders", "1", "", 2) for _ in range(2))
    store.merge([second], 2)
    assert find_event_objection(store.events, [range_of(first), range_of(second)]) is Durability.UNSPECIFIED
    store.coverage.add_range(first.origin, 1, first.sequence)
    store.events.deliver_due(2)
    assert find_event_objection(store.events, [range_of(second)]) is None
    assert find_event_objection(store.events, [range_of(first), range_of(second)]) == (range_of(first),)


def test_a_wait_asks_the_next_member_at_once_and_reports_a_loss_after_the_last():
    wait = start_wait(simulate("cluster 3", 2))
    wait.advance(2)
    (first,) = wait.queries
    assert answer(wait, 2, **{first: MISSED}) is None
    (second,) = wait.queries
    with pytest.raises(LostError) as caught:
        answer(wait, 2, **{second: MISSED})
    assert caught.value.metadata["lost"] == "a/1:events:3-4"


def test_one_member_that_has_the_events_is_enough():
    wait = start_wait(simulate("cluster 3", 2))
    wait.advance(2)
    answer(wait, 2, **dict.fromkeys(wait.queries, MISSED))
    assert len(answer(wait, 2, **dict.fromkeys(wait.queries, Durability.MEMORY))) == 1


def test_a_dead_member_may_bring_the_events_back_until_the_deadline():
    wait = start_wait(simulate("cluster 3\nat 2s crash n3", 30))
    wait.advance(30)
    assert answer(wait, 30, n2=MISSED) is None
    with pytest.raises(LostError):
        wait.advance(1000)


def test_a_member_that_would_not_count_causes_no_loss():
    wait = start_wait(simulate("cluster 2", 2), zone="office")
    wait.advance(2)
    assert answer(wait, 2, n2=MISSED) is None


@pytest.mark.parametrize(
    ("fault", "outcome"),
    [
        ("at 3s heal", "confirmed"),
        ("at 3s crash n1 disk\nat 4s restart n1\nat 5s heal", "SESSION_LOST"),
        ("at 70s heal", "SESSION_LOST"),
    ],
    ids=["delivered", "crash", "expiry"],
)
def test_a_client_learns_the_fate_of_its_event(fault, outcome):
    world = simulate(
        f"cluster 2\nat 0s disk n1 2ms\nat 1s cut n1 | n2\nat 2s write-event n1 c1\nat 2s write n1 c2\n{fault}\n"
        "at 110s wait-for-copies n1 c1 1",
        120,
    )
    assert world.copies.outcomes == {("wait", outcome): 1}


def test_only_a_full_list_of_events_may_be_incomplete():
    events = tuple(EventRange(Origin("a", run), 1, 1) for run in range(MAX_ENTRIES))
    check_events_complete(Session(events=events[1:]))
    with pytest.raises(LostError) as caught:
        check_events_complete(Session(events=events))
    assert caught.value.metadata["lost"].startswith("a/0:events:1-1,")
