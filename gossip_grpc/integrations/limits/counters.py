"""Maps the storage operations of `limits` to a limiter. `PREFIX/hits/KEY` is the windowed counter of a key.

The methods block. Those named `try_...` need no IO, and return None if the backend must be asked.
"""

import math
import time
from collections.abc import Iterator
from functools import lru_cache

from limits.limits import TIME_TYPES

from gossip_grpc.client.limiter.backend import BackendSource
from gossip_grpc.client.limiter.engine import LimiterEngine
from gossip_grpc.client.limiter.limiter import make_rule
from gossip_grpc.common.arguments import invalid_argument
from gossip_grpc.common.rate_limit import RateLimit
from gossip_grpc.errors import GossipError, Reason
from gossip_grpc.integrations._long_windows import cap_window
from gossip_grpc.integrations.limits.keys import (
    MAX_COUNTER_VALUE,
    MAX_PLAIN_KEY_BYTES,
    name_counter,
    parse_suffix,
    suffix_of,
)

MAX_REMEMBERED_RULES = 1_000


class WindowCounters:
    """The rate limit counters below one key prefix.

    Args:
        prefix: separates applications that share a cluster.
        timeout: seconds for one call, including its retries.
    """

    def __init__(self, source: BackendSource, prefix: str, on_outage: str, timeout: float) -> None:
        self._prefix = f"{prefix}/hits/"
        self.engine = LimiterEngine(source, self._prefix, on_outage, timeout)
        self._backend = self.engine.backend
        self._keys_state_window = True
        self._rules: dict[tuple[str, float, bool], tuple[str | None, RateLimit]] = {}

    # Hits

    def increment(self, key: str, window: int, amount: int) -> int:
        """Add to the current fixed window, and return its total."""
        name, suffix, rule = self._describe_key(key, window, sliding=False)
        if type(amount) is not int or amount != 1:
            amount = _check_cost(amount)
        try:
            return rule.limit - self.engine.hit(name, suffix, rule, amount).remaining
        except GossipError as error:
            # A cost may come from the request, and an application that swallows storage errors would admit it.
            if error.reason == Reason.COUNTER_OVERFLOW and amount > 0:
                return MAX_COUNTER_VALUE + amount
            raise

    def try_increment(self, key: str, window: int, amount: int) -> int | None:
        """Like `increment`."""
        name, suffix, rule = self._describe_key(key, window, sliding=False)
        decision = self._backend.try_hit(name, suffix, rule, _check_cost(amount))
        return None if decision is None else rule.limit - decision.remaining

    def acquire_sliding(self, key: str, limit: int, window: int, amount: int) -> bool:
        """Count `amount` hits if the sliding window allows them."""
        return amount <= limit and self.engine.hit(*self._describe_sliding_hit(key, limit, window, amount)).allowed

    def try_acquire_sliding(self, key: str, limit: int, window: int, amount: int) -> bool | None:
        """Like `acquire_sliding`."""
        if amount > limit:
            return False
        decision = self._backend.try_hit(*self._describe_sliding_hit(key, limit, window, amount))
        return None if decision is None else decision.allowed

    # Reads

    def get_total(self, key: str) -> int:
        """Return the total of the current fixed window."""
        return sum(self._read_total(key, window) for window in self._find_windows(key))

    def try_get_total(self, key: str) -> int | None:
        """Like `get_total`."""
        window = self._stated_window(key)
        totals = self._backend.try_read_totals(*self._describe_key(key, window, sliding=False)) if window else None
        return None if totals is None else totals[0]

    def get_reset_time(self, key: str) -> float:
        """Return the local Unix time at which the current fixed window ends."""
        if (reset_time := self.try_get_reset_time(key)) is not None:
            return reset_time
        windows = (window for window in self._find_windows(key) if self._read_total(key, window))
        return min(map(self._window_end, windows), default=time.time())

    def try_get_reset_time(self, key: str) -> float | None:
        """Like `get_reset_time`."""
        window = self._stated_window(key)
        # Just after a window has begun, the caller's hit may have been rejected in the previous one.
        return self._window_end(window) if window and not window - self._seconds_left(window) < 1 < window else None

    def get_sliding(self, key: str, window: int) -> tuple[int, float, int, float]:
        """Return the total and the TTL of the previous window, and then of the current one."""
        return self._add_ttls(window, *self.engine.read_totals(*self._describe_key(key, window, sliding=True)))

    def try_get_sliding(self, key: str, window: int) -> tuple[int, float, int, float] | None:
        """Like `get_sliding`."""
        totals = self._backend.try_read_totals(*self._describe_key(key, window, sliding=True))
        return None if totals is None else self._add_ttls(window, *totals)

    # Resets

    def clear_key(self, key: str, window: int | None = None) -> None:
        """Reset the current and the previous window of a key."""
        window = window or self._stated_window(key)
        lengths = [_make_rule(0, window, False).length] if window else self._iter_lengths()
        try:
            self._backend.reset(name_counter(self._prefix, key), lengths)
        except GossipError as error:  # applications clear a limit within a request, for example after a login
            self.engine.report_failure(error)

    def clear_all(self) -> int:
        """Reset all counters below the prefix, and return how many had hits."""
        return self._backend.reset_all(self._iter_lengths())

    # Keys and windows

    def _describe_key(self, key: str, window: float, *, sliding: bool) -> tuple[str, str | None, RateLimit]:
        """Return a key's counter, the suffix that identifies its limit if it has one, and that limit."""
        ending = suffix_of(key)
        suffix, rule = self._rules.get((ending, window, sliding)) or self._add_rule(ending, window, sliding)
        if key.isascii() and len(key) <= MAX_PLAIN_KEY_BYTES and key.isprintable():
            return self._prefix + key, suffix, rule
        name = name_counter(self._prefix, key)
        return name, suffix if name.endswith(key) else None, rule

    def _add_rule(self, ending: str, window: float, sliding: bool) -> tuple[str | None, RateLimit]:
        """Return the ending and the limit that it states, or None and an unreachable limit for a custom key."""
        limit, stated_window = parse_suffix(ending)
        suffix, rule = None, _make_rule(MAX_COUNTER_VALUE, window, sliding)
        if 1000 * stated_window == rule.length:
            suffix, rule = ending, _make_rule(limit, window, sliding)
        elif stated_window and not sliding:
            self._keys_state_window = False
        if len(self._rules) >= MAX_REMEMBERED_RULES:
            self._rules = {}
        self._rules[ending, window, sliding] = suffix, rule
        return suffix, rule

    def _describe_sliding_hit(
        self, key: str, limit: int, window: int, amount: int
    ) -> tuple[str, str | None, RateLimit, int]:
        if (amount := _check_cost(amount)) < 0:
            raise invalid_argument("amount", f"is {amount}; it must not be negative")
        name, suffix, _ = self._describe_key(key, window, sliding=True)
        return name, suffix, _make_rule(limit, window, True), amount

    def _read_total(self, key: str, window: float) -> int:
        return self.engine.read_totals(*self._describe_key(key, window, sliding=False))[0]

    def _stated_window(self, key: str) -> int:
        return parse_suffix(suffix_of(key))[1] if self._keys_state_window else 0

    def _find_windows(self, key: str) -> list[float]:
        """The window lengths that a key may have. `limits` passes the length only when it writes."""
        if window := self._stated_window(key):
            return [window]
        try:
            lengths = set(self._iter_lengths())
        except GossipError as error:
            self.engine.report_failure(error)
            lengths = self._list_used_lengths()
        return [length / 1000 for length in lengths]

    def _iter_lengths(self) -> Iterator[int]:
        """Lazy, so that a reset lists the windows only after it has collected the unreported hits."""
        usual = {1000 * unit.seconds for unit in TIME_TYPES.values()}
        yield from self._backend.list_lengths() or self._list_used_lengths() | usual

    def _list_used_lengths(self) -> set[int]:
        return {rule.length for _, rule in self._rules.copy().values()}

    def _seconds_left(self, window: float) -> float:
        return window - (time.time() + self._backend.clock_offset) % window

    def _window_end(self, window: float) -> float:
        offset = self._backend.clock_offset
        # Flask-Limiter drops the fraction, which would make Retry-After too short.
        return float(math.ceil(((time.time() + offset) // window + 1) * window - round(offset, 1)))

    def _add_ttls(self, window: int, current: int, previous: int) -> tuple[int, float, int, float]:
        window = cap_window(window)
        left = self._seconds_left(window)
        return previous, left if previous else 0.0, current, left + window


def _check_cost(cost: object) -> int:
    """Accept any integer, as the other storages of `limits` do. A cost function may return a bool."""
    if not isinstance(cost, int):
        raise invalid_argument("amount", f"must be int, not {type(cost).__name__}")
    return max(min(int(cost), MAX_COUNTER_VALUE), -MAX_COUNTER_VALUE)


@lru_cache(1024)
def _make_rule(limit: int, window: object, sliding: bool) -> RateLimit:
    if not isinstance(window, int | float):
        raise invalid_argument("window", f"must be a positive number of seconds, not {window!r}")
    rule = make_rule(int(min(limit, MAX_COUNTER_VALUE)), cap_window(window), sliding)
    return rule._replace(round_down=sliding, counts_rejected=not sliding)
