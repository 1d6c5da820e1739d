"""Decides whether a rate limit admits a request, from the totals of the current and the previous window.

A fixed window counts the current window only. A sliding window counter also counts the previous window, weighted by
the part of it that lies within one window length from now. It assumes that the previous window's hits were evenly
spread. All arithmetic is in integers, so a limit is exact at one node.
"""

from dataclasses import dataclass
from typing import NamedTuple

MAX_WINDOW = 366 * 86_400_000
"""The longest counter window, in milliseconds."""

MAX_REPORTS, MAX_REPORTED_KEYS, MAX_REPORTED_HITS = 256, 10_000, 2**40
"""The bounds of a ReportHits call: its reports, their keys together, and the hits of one key."""

QUIET_CALL_RATE, QUIET_CALL_BURST = 20.0, 10
"""The calls per second, and the burst of calls, up to which hits are not worth batching."""

UNSENT_HITS_DIVISOR = 32
"""A key may have one unsent hit, or this fraction of what remains of its limit."""

UNBUFFERED_LAST_HITS = 8
"""This many last hits of a limit are replicated immediately."""

LEASE_PERIOD = 1.0
"""Seconds for which an allowance is valid."""

LEASE_GRACE = 0.25
"""Further seconds for which the node waits for a limiter's report."""

DEFAULT_LIMITER_TIMEOUT = 2 * (LEASE_PERIOD + LEASE_GRACE)
"""Seconds for a limiter's call. A node waits up to half of that for the lease of a hung limiter to end."""

_new_tuple = tuple.__new__


class RateLimit(NamedTuple):
    """At most `limit` hits in `length` milliseconds.

    Attributes:
        round_down: round the previous window's part down instead of up, as the `limits` library does.
        counts_rejected: count rejected hits too, as that library's fixed window does. `remaining` can then be negative.
    """

    limit: int
    length: int
    sliding: bool = False
    round_down: bool = False
    counts_rejected: bool = False


class RateLimitDecision(NamedTuple):
    """The outcome of one request.

    Attributes:
        remaining: hits that the limit would still admit now, after this request.
        reset_after: milliseconds until the current window ends. If a sliding window has rejected the request, until it
            would admit the same request.
    """

    allowed: bool
    remaining: int
    reset_after: int


@dataclass(frozen=True, slots=True)
class LimitResult:
    """The result of `counter.limit`. It is truthy if the request is allowed."""

    allowed: bool
    """Whether the request is within the limit, and has been counted."""
    remaining: int
    """How many more hits the node would admit now."""
    reset_after: float
    """Seconds until the current window ends. If a sliding limit has rejected the request, until it would admit it."""

    def __bool__(self) -> bool:
        return self.allowed


def check_rate_limit(rule: RateLimit, amount: int, *, current: int, previous: int, time_left: int) -> RateLimitDecision:
    """Decide on a request for `amount` hits.

    Args:
        rule: the limit.
        amount: the hits of the request.
        current: the total of the current window, without this request.
        previous: the total of the window before it.
        time_left: milliseconds until the current window ends.
    """
    free = rule.limit - current
    if rule.sliding and previous > 0:
        free += -(previous * time_left // rule.length) if rule.round_down else -previous * time_left // rule.length
    if amount <= free or rule.counts_rejected:
        return _new_tuple(RateLimitDecision, (amount <= free, free - amount, time_left))  # twice as fast as a call
    wait = time_left
    if rule.sliding and amount <= rule.limit:
        room = rule.limit - amount + rule.round_down
        if current <= rule.limit - amount:  # enough of the previous window slides out before this one ends
            wait -= (room - current) * rule.length // previous
        else:
            wait += rule.length - room * rule.length // current
    return RateLimitDecision(allowed=False, remaining=max(free, 0), reset_after=wait)


def is_near_limit(limit: int, remaining: int, amount: int, unsent: int, *, is_busy: bool = False) -> bool:
    """Whether other nodes need a key's unsent hits now, rather than with the next batch.

    `remaining` and `unsent` include the latest `amount` hits. With `is_busy`, the first half of a small limit may wait
    too, or a flood of new keys could not be batched.
    """
    is_among_last = remaining < UNBUFFERED_LAST_HITS and not (is_busy and 2 * remaining >= limit)
    return (is_among_last or (unsent > 1 and unsent * UNSENT_HITS_DIVISOR > remaining)) and remaining + amount > 0


class BusyDetector:
    """A leaky bucket that tells whether a caller makes enough calls to batch them."""

    def __init__(self) -> None:
        self._empty_at = float("-inf")

    def record_call(self, now: float) -> bool:
        """Record a call at a monotonic time, and return whether the bucket has overflowed."""
        empty_at = max(self._empty_at, now) + 1 / QUIET_CALL_RATE
        self._empty_at = min(empty_at, now + QUIET_CALL_BURST / QUIET_CALL_RATE)
        return empty_at > self._empty_at
