"""The arithmetic of fixed and sliding rate limits."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip_grpc.common.rate_limit import RateLimit, RateLimitDecision, check_rate_limit

FIXED, SLIDING = RateLimit(10, 1_000), RateLimit(10, 1_000, sliding=True)


@pytest.mark.parametrize(
    ("rule", "amount", "current", "previous", "expected"),
    [
        (FIXED, 1, 0, 10, RateLimitDecision(True, 9, 250)),
        (FIXED, 3, 7, 0, RateLimitDecision(True, 0, 250)),
        (FIXED, 4, 7, 0, RateLimitDecision(False, 3, 250)),
        (FIXED, 0, 10, 0, RateLimitDecision(True, 0, 250)),
        (FIXED, 1, 12, 0, RateLimitDecision(False, 0, 250)),
        (SLIDING, 1, 0, 10, RateLimitDecision(True, 6, 250)),  # a quarter of 10 is rounded up to 3
        (SLIDING, 1, 7, 10, RateLimitDecision(False, 0, 50)),
        (SLIDING, 1, 10, 0, RateLimitDecision(False, 0, 350)),
        (SLIDING, 11, 0, 0, RateLimitDecision(False, 10, 250)),
        (SLIDING, 10, 0, -5, RateLimitDecision(True, 0, 250)),
    ],
)
def test_a_request_is_admitted_if_it_fits(
    rule: RateLimit, amount: int, current: int, previous: int, expected: RateLimitDecision
) -> None:
    assert check_rate_limit(rule, amount, current=current, previous=previous, time_left=250) == expected


@given(st.integers(1, 10), st.integers(0, 30), st.integers(0, 30), st.integers(1, 1_000))
def test_a_sliding_limit_admits_a_rejected_request_exactly_after_reset_after(
    amount: int, current: int, previous: int, time_left: int
) -> None:
    def is_allowed_after(milliseconds: int) -> bool:
        totals, left = [previous, current], time_left - milliseconds
        while left <= 0:
            totals, left = [totals[1], 0], left + SLIDING.length
        return check_rate_limit(SLIDING, amount, current=totals[1], previous=totals[0], time_left=left).allowed

    verdict = check_rate_limit(SLIDING, amount, current=current, previous=previous, time_left=time_left)
    if not verdict.allowed:
        assert is_allowed_after(verdict.reset_after)
        assert not is_allowed_after(verdict.reset_after - 1)
