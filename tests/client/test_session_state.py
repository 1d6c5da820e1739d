"""A read that adds nothing leaves a client's session as it is, and every other token reaches the next request."""

import pytest

from gossip_grpc.client.results import Dot, Origin, Session
from gossip_grpc.client.sessions import SessionState
from gossip_grpc.gen.gossip.v1 import kv_pb2

A, B = Origin("a", 1), Origin("b", 1)
KNOWN = Session(10, (Dot(A, 7),), (Dot(A, 3),))


def send_request(state: SessionState) -> Session:
    state.attach(request := kv_pb2.KeyValueServiceGetRequest())
    return Session.from_message(request.session)


@pytest.fixture
def state() -> SessionState:
    send_request(state := SessionState(KNOWN, on=True))
    return state


@pytest.mark.parametrize("sequence", [1, 3, 7])
def test_a_read_of_a_known_write_needs_no_merge(state, sequence):
    before = state.session
    state.add_token(Session(10, (Dot(A, sequence),)))
    assert state.session is before


@pytest.mark.parametrize(
    "token",
    [Session(11), Session(1, (Dot(A, 1), Dot(A, 4))), Session(1, (Dot(B, 1),)), Session(1, (), (Dot(A, 7),))],
)
def test_any_other_token_reaches_the_next_request(state, token):
    state.add_token(token)
    assert send_request(state) == KNOWN.merge(token) != KNOWN


def test_a_write_that_was_dropped_as_lost_returns_with_a_read_of_it(state):
    state.drop_lost_writes("a/1:7")
    state.add_token(Session(1, (Dot(A, 7),)))
    assert send_request(state) == KNOWN


def test_a_read_of_the_last_put_keeps_another_put_from_replacing_it(state):
    state.add_token(put := Session(11, (Dot(A, 8),)), overwritten_key="key")
    send_request(state)
    state.add_token(put)
    assert state.trailing_puts is None
