"""Decides whether a rate limit admits a request, from the totals of the current and the previous window.

A fixed window counts the current window only. A sliding window counter also counts the previous window, weighted by
the part of it that lies within one window length from now. It assumes that the previous window's hits were evenly
spread. All arithmetic is in integers, so a limit is exact at one node.
"""

from __future__ import annotations

from typing import NamedTuple


class RateLimit(NamedTuple):
    """At most `limit` hits in `length` milliseconds."""

    limit: int
    length: int
    sliding: bool = False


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


def check_rate_limit(rule: RateLimit, amount: int, *, current: int, previous: int, time_left: int) -> RateLimitDecision:
    """Decide on a request for `amount` hits.

    Args:
        rule: the limit.
        amount: the hits of the request.
        current: the total of the current window, without this request.
        previous: the total of the window before it.
        time_left: milliseconds until the current window ends.
    """
    previous = max(previous, 0) if rule.sliding else 0
    free = rule.limit - current + -previous * time_left // rule.length  # the previous window's part is rounded up
    if amount <= free:
        return RateLimitDecision(allowed=True, remaining=free - amount, reset_after=time_left)
    wait = time_left
    if rule.sliding and amount <= rule.limit:
        room = rule.limit - amount
        if current <= room:  # enough of the previous window slides out before this one ends
            wait -= (room - current) * rule.length // previous
        else:
            wait += rule.length - room * rule.length // current
    return RateLimitDecision(allowed=False, remaining=max(free, 0), reset_after=wait)
