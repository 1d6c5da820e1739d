"""The Lamport clock orders writes and rejects implausibly high clocks."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip_grpc.core.model.lamport import MAX_CLOCK, LamportClock, max_accepted_clock
from gossip_grpc.errors import Reason, RemoteError


def test_ticks_start_at_one_and_strictly_increase() -> None:
    clock = LamportClock()
    assert [clock.tick() for _ in range(3)] == [1, 2, 3]


@given(st.lists(st.one_of(st.none(), st.integers(1, 1000))))
def test_a_tick_exceeds_every_earlier_tick_and_witnessed_clock(steps: list[int | None]) -> None:
    clock = LamportClock()
    latest = 0
    for step in steps:
        if step is None:
            assert clock.tick() > latest
            latest = clock.time
        else:
            clock.witness(step)
            latest = max(latest, step)
    assert clock.time == latest


def test_witnessing_a_lower_clock_changes_nothing() -> None:
    clock = LamportClock(10)
    clock.witness(3)
    assert clock.time == 10


def test_an_implausibly_high_clock_is_rejected() -> None:
    now = 1_800_000_000.0
    LamportClock.check_plausible(max_accepted_clock(now), now)
    with pytest.raises(RemoteError, match="impossibly far ahead; the whole message was rejected") as caught:
        LamportClock.check_plausible(max_accepted_clock(now) + 1, now)
    assert caught.value.reason is Reason.CLOCK_POISON


def test_nodes_can_keep_writing_after_any_accepted_clock() -> None:
    now = 1_800_000_000.0
    clock = LamportClock(max_accepted_clock(now))
    for _ in range(1_000):
        clock.tick()
    LamportClock.check_plausible(clock.time, now + 0.001)
    assert max_accepted_clock(-5.0) == max_accepted_clock(0.0), (
        "a machine with an unset wall clock accepts all honest clocks"
    )
    assert max_accepted_clock(1e12) == MAX_CLOCK


def test_checking_a_clock_does_not_advance_it() -> None:
    clock = LamportClock(5)
    clock.check_plausible(1000, 0.0)
    assert clock.time == 5
