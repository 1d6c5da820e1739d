"""Tokens: joined and shortened they ask for no less than before, and for no more where there is room."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip_grpc.client import Dot as ClientDot
from gossip_grpc.client import InvalidArgumentError
from gossip_grpc.client import Origin as ClientOrigin
from gossip_grpc.client import Session as ClientSession
from gossip_grpc.common.session_tokens import MAX_ENTRIES, MAX_EXACT_DOTS, join
from gossip_grpc.core.model.lamport import MAX_SESSION_ADVANCE, LamportClock
from gossip_grpc.core.model.records import Dot, Kind, Origin
from gossip_grpc.core.model.version_vector import Coverage
from gossip_grpc.core.replica.session import Session
from gossip_grpc.core.replica.store import Store
from gossip_grpc.errors import LocalError, Reason
from tests.support.samples import A, B, C, cover_dots

origins = st.sampled_from([A, B, C])
dots = st.builds(Dot, origins, st.integers(1, 8))
tokens = st.builds(
    Session,
    st.integers(0, 9),
    st.lists(dots, max_size=12).map(tuple),
    st.lists(dots, max_size=4).map(tuple),
    st.just(()),
)
coverages = st.lists(dots, max_size=24).map(cover_dots)
PLENTY = 100


def asked(token: Session) -> set[Dot]:
    """Every write that a token asks for."""
    whole = {Dot(end.origin, number) for end in token.complete for number in range(1, end.sequence + 1)}
    return whole | set(token.dots)


@given(tokens, tokens, st.integers(0, 4))
def test_a_merged_token_requires_all_writes_of_both(one: Session, other: Session, exact: int) -> None:
    joined = one.merge(other, exact)
    assert asked(joined) >= asked(one) | asked(other)
    assert joined.clock == max(one.clock, other.clock)
    assert len(joined.dots) <= exact
    assert len({end.origin for end in joined.complete}) == len(joined.complete)


@given(tokens, tokens)
def test_a_merged_token_is_exact_while_it_has_room(one: Session, other: Session) -> None:
    assert asked(one.merge(other, PLENTY)) == asked(one) | asked(other)


@given(tokens, tokens, tokens)
def test_merging_is_commutative_and_idempotent(one: Session, two: Session, three: Session) -> None:
    merged = one.merge(two, PLENTY)
    assert asked(merged) == asked(two.merge(one, PLENTY)) == asked(merged.merge(two, PLENTY))
    assert asked(merged.merge(three, PLENTY)) == asked(one.merge(two.merge(three, PLENTY), PLENTY))


@given(tokens, coverages)
def test_a_token_is_satisfied_when_all_its_writes_are_covered(token: Session, coverage: Coverage) -> None:
    lacking = {dot for dot in asked(token) if not coverage.covers(*dot)}
    missing = token.missing_from(coverage)
    assert token.is_covered_by(coverage) == (not lacking) == (not missing.dots and not missing.complete)
    assert lacking <= asked(missing) <= asked(token)


@given(st.lists(st.integers(1, 30), max_size=40))
def test_the_latest_writes_stay_exact(sequences: list[int]) -> None:
    token = Session()
    for sequence in sequences:
        token = token.merge(Session(0, (Dot(A, sequence),)))
    whole = max((end.sequence for end in token.complete), default=0)
    latest = list(dict.fromkeys(reversed(sequences)))[:1]
    assert all(sequence <= whole or Dot(A, sequence) in token.dots for sequence in latest)
    assert len(token.dots) <= MAX_EXACT_DOTS


def test_contiguous_writes_become_one_entry() -> None:
    dots = [Dot(A, number) for number in (3, 1, 2, 4)]
    assert join(dots, ()) == ((), (Dot(A, 4),))
    assert join(dots, (Dot(B, 2),)) == ((), (Dot(B, 2), Dot(A, 4)))


def test_the_least_recently_seen_origins_are_dropped_at_the_limit() -> None:
    ends = [Dot(Origin(f"n{number}", 1), 1) for number in range(MAX_ENTRIES + 1)]
    _, complete = join((), [*ends, Dot(ends[0].origin, 2)])
    assert len(complete) == MAX_ENTRIES
    assert complete[-1] == Dot(ends[0].origin, 2)
    assert ends[1] not in complete


def test_missing_writes_are_listed_by_name() -> None:
    assert Session(1, (Dot(A, 3),), (Dot(B, 2),)).describe_writes() == ["a/1:3", "b/1:1-2"]


# The clock


def test_a_write_wins_over_what_the_session_has_written() -> None:
    store = Store(A)
    store.clock.witness_session(70)
    assert store.write(Kind.REGISTER, "k", "v", 0.0).clock == 71


def test_an_older_session_does_not_move_the_clock() -> None:
    clock = LamportClock(5)
    clock.witness_session(4)
    assert clock.time == 5


def test_sessions_can_advance_a_clock_only_by_a_bounded_total() -> None:
    clock = LamportClock(start := 2**40)
    clock.witness_session(start + MAX_SESSION_ADVANCE // 2)
    clock.witness_session(start + MAX_SESSION_ADVANCE)
    with pytest.raises(LocalError) as caught:
        clock.witness_session(start + 1 + MAX_SESSION_ADVANCE)
    assert caught.value.reason is Reason.CLOCK_POISON
    assert caught.value.field == "session.clock"
    assert clock.time == start + MAX_SESSION_ADVANCE


# As text

client_origins = st.builds(ClientOrigin, st.sampled_from(["a", "b-1.x"]), st.integers(0, 2**64 - 1))
client_dots = st.lists(st.builds(ClientDot, client_origins, st.integers(1, 2**64 - 1)), max_size=5).map(tuple)
client_tokens = st.builds(ClientSession, st.integers(0, 2**64 - 1), client_dots, client_dots)


@given(client_tokens)
def test_a_session_round_trips_through_text(session: ClientSession) -> None:
    text = str(session)
    assert text.isascii()
    assert set(text).isdisjoint("+/= \n,;")
    assert ClientSession.parse(text) == session


@pytest.mark.parametrize("text", ["?", "AAAA", "ä", "Cg", "x" * 7])
def test_malformed_session_text_is_rejected(text: str) -> None:
    with pytest.raises(InvalidArgumentError) as caught:
        ClientSession.parse(text)
    assert list(caught.value.fields) == ["session"]
