"""The record of a client's writes stays small, and loses no write that a wait must prove."""

import pytest

from gossip_grpc import SessionLostError
from gossip_grpc.client import Dot, Origin, Session
from gossip_grpc.client.receipts import MAX_BLOCKS, MAX_DEMANDS, MAX_EVENT_GAPS, SEQUENCE_BLOCK, Receipt
from gossip_grpc.common.session_tokens import MAX_ENTRIES, EventRange
from gossip_grpc.gen.gossip.v1.cluster_pb2 import ClusterServiceWaitForCopiesRequest

NODE = Origin("a", 1)


def write(own, *sequences):
    for sequence in sequences:
        own.add(Session(1, (Dot(NODE, sequence),)))


def list_sequences(own):
    token = own.build_token(Session())
    return sorted(dot.sequence for dot in token.dots), [end.sequence for end in token.complete]


def test_the_last_write_before_a_crash_stays_exact_however_many_follow():
    own = Receipt()
    write(own, *range(1, 500), *range(100_001, 101_000))
    assert list_sequences(own) == ([499, 100_999], [100_999])


def test_the_token_is_bounded_and_still_covers_the_oldest_writes():
    own = Receipt()
    write(own, *range(2, 1000 * SEQUENCE_BLOCK, SEQUENCE_BLOCK))
    dots, (end,) = list_sequences(own)
    assert len(dots) == MAX_BLOCKS
    assert end >= dots[0]


def publish(own, *ranges):
    for first, last in ranges:
        own.add(Session(1, (Dot(NODE, last),), (), (EventRange(NODE, first, last),)))


def list_events(own):
    return [(first, last) for _, first, last in own.build_token(Session()).events]


def test_events_stay_exact_up_to_a_limit_and_then_keep_their_widest_gaps():
    own = Receipt()
    publish(own, (1, 2), (3, 5), (1000, 1000))
    assert list_events(own) == [(1, 5), (1000, 1000)]
    publish(own, *((one, one) for one in range(1002, 3000, 2)))
    events = list_events(own)
    assert (len(events), events[0]) == (MAX_EVENT_GAPS + 1, (1, 5))
    assert all(any(first <= one <= last for first, last in events) for one in range(1000, 3000, 2))


def start_wait(own, **demand):
    request = ClusterServiceWaitForCopiesRequest(**demand)
    request.session.MergeFromString(own.select_token(request, Session()).to_bytes())
    return request


def list_awaited(own, **demand):
    return [(one.first, one.last) for one in start_wait(own, **demand).session.events]


def test_a_wait_confirms_only_the_events_that_it_has_sent_and_only_for_its_demand():
    own = Receipt()
    publish(own, (1, 2), (6, 9))
    wait = start_wait(own)
    publish(own, (3, 5), (10, 10))  # the first was in flight in another thread
    assert list_awaited(own) == [(1, 10)]
    own.on_confirmed(wait)
    assert list_awaited(own) == list_awaited(own, nodes=1) == [(3, 5), (10, 10)]
    for demand in ({"nodes": 2}, {"other_site": True}, {"zone": "office"}, {"durability": 2}):
        assert list_awaited(own, **demand) == [(1, 10)]


def test_the_confirmations_of_too_many_demands_are_not_remembered():
    own = Receipt()
    publish(own, (1, 2))
    for nodes in range(1, MAX_DEMANDS + 2):
        own.on_confirmed(start_wait(own, nodes=nodes))
    assert (list_awaited(own, nodes=MAX_DEMANDS), list_awaited(own, nodes=MAX_DEMANDS + 1)) == ([], [(1, 2)])


def publish_at_new_origins(own, runs):
    for origin in (Origin("worker", run) for run in runs):
        own.add(Session(1, (Dot(origin, 1),), (), (EventRange(origin, 1, 1),)))


def test_a_wait_has_every_unconfirmed_event_or_fails():
    own = Receipt()
    publish(own, *((one, one) for one in range(1, 300, 2)))
    publish_at_new_origins(own, range(1, MAX_ENTRIES - 1))
    awaited = list_awaited(own)
    assert (len(awaited), awaited[0]) == (MAX_ENTRIES - 1, (1, 299))
    publish_at_new_origins(own, range(MAX_ENTRIES, MAX_ENTRIES + 5))
    with pytest.raises(SessionLostError, match="no longer fits"):
        list_awaited(own)


def test_confirmed_events_neither_fill_the_list_nor_displace_those_of_the_first_origin():
    own = Receipt()
    publish(own, (1, 1))
    publish_at_new_origins(own, range(1, MAX_ENTRIES - 1))
    own.on_confirmed(start_wait(own))
    publish(own, (2, 2))
    publish_at_new_origins(own, range(MAX_ENTRIES, MAX_ENTRIES + 3))
    assert list_awaited(own) == [(2, 2), (1, 1), (1, 1), (1, 1)]
