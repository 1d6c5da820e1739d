"""A limiter's local counts: its unreported hits, its allowances, and what it knows of each key. No IO and no locks."""

from itertools import chain, islice, repeat
from math import inf
from uuid import uuid4

from gossip_grpc.common.rate_limit import (
    MAX_REPORTED_HITS,
    MAX_REPORTED_KEYS,
    MAX_REPORTS,
    RateLimit,
    RateLimitDecision,
    check_rate_limit,
)
from gossip_grpc.gen.gossip.v1 import counter_pb2 as pb

MAX_LEDGER_BYTES = 16 << 20
"""Approximate memory for the keys of one limiter. Beyond that, the keys that are not at their limit are evicted."""

KEY_OVERHEAD, TALLY_OVERHEAD = 120, 1_000

MAX_REPORT_CHARACTERS = 200_000
"""Characters of keys in one request, which proxies and nodes limit in size."""

ALLOWANCE_IDLE_TIMEOUT = 0.5
"""Seconds without a hit after which an allowance is returned."""

DEFAULT_MAX_KEY_BYTES = 512


class _Tally:
    """The local state of one limit in one window.

    Attributes:
        allowance: how many hits of each key may be in `unreported` and `in_flight` together.
        totals, previous: each key's estimated total in this window and the one before, including unreported hits.
        rejections: the node's last rejection of a key: its amount, its `remaining`, and the Unix time when it ends.
        wanted_until: the monotonic time until which the limiter asks for an allowance.
    """

    def __init__(self) -> None:
        self.allowance = self.cursor = self.confirmed_cursor = 0
        self.wanted_until = -inf
        self.recalled: set[str] = set()
        self.unreported: dict[str, int] = {}
        self.in_flight: dict[str, int] = {}
        self.totals: dict[str, int] = {}
        self.previous: dict[str, int] = {}
        self.rejections: dict[str, tuple[int, int, int]] = {}

    def unconfirmed(self, key: str) -> int:
        return self.unreported.get(key, 0) + self.in_flight.get(key, 0)


_NO_TALLY = _Tally()


class Ledger:
    """The local counts of one limiter. `now` is monotonic seconds, and `unix` is the node's clock in milliseconds.

    A limit is identified by its rule and by the suffix of its keys.

    Attributes:
        is_report_due: whether the next report should be sent without waiting for its interval.
        resets: how often rejections were discarded. A rejection that was requested before then may be obsolete.
    """

    def __init__(self, prefix: str) -> None:
        self.prefix = prefix
        self.limiter_id = uuid4().hex
        self.is_report_due = False
        self.resets = 0
        self._tallies: dict[tuple[RateLimit, str, int], _Tally] = {}  # by rule, suffix and window number
        self._lease_end = self._next_eviction = self._next_cleanup = -inf
        self._sequence = self._reset_version = self._bytes = 0
        self._max_key_bytes = DEFAULT_MAX_KEY_BYTES
        self._request: pb.CounterServiceReportHitsRequest | None = None  # until its response arrives
        self._reported: list[_Tally] = []  # one for each report of that request
        self._holds_allowances = False

    # Hits

    def try_hit(
        self, key: str, suffix: str, rule: RateLimit, amount: int, now: float, unix: int
    ) -> RateLimitDecision | None:
        """Decide on a request within the allowance, or repeat a rejection. None if the node must decide."""
        number, elapsed = divmod(unix, rule.length)
        tally = self._tallies.get((rule, suffix, number))
        if tally is None or now >= self._lease_end or amount <= 0:
            return None
        if key in tally.rejections:
            return self._repeat_rejection(tally, key, rule, amount, now, unix)
        unreported = tally.unreported.get(key, 0) + amount
        free = tally.allowance - unreported - tally.in_flight.get(key, 0)
        if free < 0 or key in tally.recalled:
            self.is_report_due |= unreported > amount
            return None
        total = tally.totals.get(key)
        if total is None and not self._make_room(key, now):
            return None
        total, previous = total or 0, tally.previous.get(key, 0)
        decision = check_rate_limit(rule, amount, current=total, previous=previous, time_left=rule.length - elapsed)
        if not decision.allowed:
            return None
        tally.unreported[key], tally.totals[key] = unreported, total + amount
        tally.wanted_until = now + ALLOWANCE_IDLE_TIMEOUT
        if free < unreported > amount:  # half of the allowance is used
            self.is_report_due = True
        return decision

    def _repeat_rejection(
        self, tally: _Tally, key: str, rule: RateLimit, amount: int, now: float, unix: int
    ) -> RateLimitDecision | None:
        rejected, remaining, until = tally.rejections[key]
        if unix >= until or (amount != rejected and (rule.sliding or amount <= remaining)):
            del tally.rejections[key]
            return None
        tally.wanted_until = now + ALLOWANCE_IDLE_TIMEOUT
        if rule.counts_rejected:
            remaining = min(rule.limit - self._count_hits(tally, key, amount), -1)
        return RateLimitDecision(allowed=False, remaining=remaining, reset_after=until - unix)

    def defer_hits(self, key: str, suffix: str, rule: RateLimit, amount: int, now: float, unix: int) -> None:
        """Count hits that were admitted during an outage, so that they are reported later."""
        tally = self._open_tally(key, suffix, rule, now, unix)
        if tally is not None and amount > 0:
            self._count_hits(tally, key, amount)

    def record_decision(
        self,
        key: str,
        suffix: str,
        rule: RateLimit,
        amount: int,
        decision: RateLimitDecision,
        now: float,
        unix: int,
        *,
        is_busy: bool,
    ) -> RateLimitDecision:
        """Remember a node's decision, and return it with this limiter's unreported hits deducted.

        With `is_busy`, the limiter asks for an allowance, and repeats a rejection by itself.
        """
        tally = self._open_tally(key, suffix, rule, now, unix)
        if tally is None:
            return decision
        allowed, remaining, reset_after = decision
        remaining -= tally.unreported.get(key, 0)
        remaining = remaining if rule.counts_rejected and not allowed else max(remaining, 0)
        tally.totals[key] = rule.limit - remaining
        if rule.sliding:
            tally.previous[key] = 0  # `remaining` already includes the previous window
        if is_busy:
            self.is_report_due |= now >= tally.wanted_until
            tally.wanted_until = now + ALLOWANCE_IDLE_TIMEOUT
            if not allowed and amount > 0:
                tally.rejections[key] = amount, remaining, unix + reset_after
        return RateLimitDecision(allowed, remaining, reset_after)

    def estimate_totals(self, key: str, suffix: str, rule: RateLimit, unix: int) -> tuple[int, int]:
        """The last known totals of a key's current and previous window."""
        tally, before = (self._tallies.get((rule, suffix, unix // rule.length - ago), _NO_TALLY) for ago in (0, 1))
        return tally.totals.get(key, 0), tally.previous.get(key, before.totals.get(key, 0))

    def is_counting(self, key: str, suffix: str, rule: RateLimit, now: float, unix: int) -> bool:
        """Whether the key has hits that the node lacks, and that this limiter has admitted within a valid lease."""
        return (
            now < self._lease_end
            and self._tallies.get((rule, suffix, unix // rule.length), _NO_TALLY).unconfirmed(key) > 0
        )

    def is_valid_key(self, key: str) -> bool:
        """Whether the node would accept a key."""
        return 0 < (len(key) if key.isascii() else len(key.encode())) <= self._max_key_bytes and key[0] != "\0"

    def forget_key(self, key: str | None) -> None:
        """Forget what is known of a key, or with None of all keys, because they were reset."""
        self.resets += 1
        for tally in self._tallies.values():
            for table in (tally.totals, tally.previous, tally.rejections, tally.unreported):
                table.clear() if key is None else table.pop(key, None)

    @staticmethod
    def _count_hits(tally: _Tally, key: str, amount: int) -> int:
        tally.unreported[key] = min(tally.unreported.get(key, 0) + amount, MAX_REPORTED_HITS)
        total = tally.totals[key] = tally.totals.get(key, 0) + amount
        return total

    # Memory

    def _open_tally(self, key: str, suffix: str, rule: RateLimit, now: float, unix: int) -> _Tally | None:
        """Return the tally in which a key can be stored; None if the ledger is full."""
        name = rule, suffix, unix // rule.length
        if now >= self._next_cleanup:
            self._next_cleanup = now + ALLOWANCE_IDLE_TIMEOUT
            self._drop_past_windows(unix)
        if key not in self._tallies.get(name, _NO_TALLY).totals and not self._make_room(key, now):
            return None
        if name not in self._tallies:
            self._tallies[name] = _Tally()
            self._bytes += TALLY_OVERHEAD
        return self._tallies[name]

    def _drop_past_windows(self, unix: int) -> None:
        for name, tally in list(self._tallies.items()):
            rule, _, number = name
            max_age = 1 if rule.sliding or tally.unreported or tally.allowance else 0
            if abs(unix // rule.length - number) > max_age:
                del self._tallies[name]

    def _make_room(self, key: str, now: float) -> bool:
        """Account for a new key. False if it is invalid, or if the ledger is full."""
        if self._bytes > MAX_LEDGER_BYTES and now >= self._next_eviction:
            self._next_eviction = now + ALLOWANCE_IDLE_TIMEOUT
            self._evict_keys(now)
        if self._bytes > MAX_LEDGER_BYTES or not self.is_valid_key(key):
            return False
        self._bytes += len(key) + KEY_OVERHEAD
        return True

    def _evict_keys(self, now: float) -> None:
        """Keep the keys that are at their limit. During an outage, the unreported hits of other keys are lost."""
        self._bytes = self._measure_bytes()  # it also counts the keys of dropped windows
        if self._bytes < MAX_LEDGER_BYTES // 2:
            return
        for name, tally in list(self._tallies.items()):
            pinned, limit = tally.unreported if now < self._lease_end else (), name[0].limit
            kept = tally.totals = {key: total for key, total in tally.totals.items() if total >= limit or key in pinned}
            tally.unreported = {key: hits for key, hits in tally.unreported.items() if key in kept or pinned}
            tally.previous = {key: total for key, total in tally.previous.items() if key in kept}
            tally.rejections = {}
            if not (kept or tally.unreported or tally.allowance):
                del self._tallies[name]
        self._bytes = self._measure_bytes()

    def _measure_bytes(self) -> int:
        tables = [tally.totals for tally in self._tallies.values()]
        return sum(TALLY_OVERHEAD + sum(map(len, totals)) + KEY_OVERHEAD * len(totals) for totals in tables)

    # Reports

    @property
    def has_allowance(self) -> bool:
        """Whether the last response has granted an allowance."""
        return any(tally.allowance for tally in self._reported)

    def count_unconfirmed(self, unix: int) -> int:
        """The hits that no node has confirmed, in windows that still count towards a limit."""
        return sum(
            sum(tally.unreported.values()) + sum(tally.in_flight.values())
            for (rule, _, number), tally in self._tallies.items()
            if unix // rule.length - number <= rule.sliding
        )

    def release_allowances(self) -> None:
        """Stop admitting hits locally. The next report returns all allowances, unless the limiter is used again."""
        self._lease_end = -inf
        for tally in self._tallies.values():
            tally.wanted_until = -inf

    def next_request(self, now: float, unix: int) -> pb.CounterServiceReportHitsRequest | None:
        """Return the next report, or the last one again if it has had no response. None if there is nothing to say."""
        self.is_report_due = False
        self._drop_past_windows(unix)
        if self._request is not None:
            return self._request
        request = pb.CounterServiceReportHitsRequest(prefix=self.prefix, limiter_id=self.limiter_id)
        self._reported = []
        names: set[object] = set()
        keys_left, characters_left = MAX_REPORTED_KEYS, MAX_REPORT_CHARACTERS
        # Those with an allowance first, since a request that omits one returns it.
        for (rule, suffix, number), tally in sorted(self._tallies.items(), key=lambda item: not item[1].allowance):
            is_wanted = now < tally.wanted_until and number == unix // rule.length
            if not is_wanted:  # the node will not wait for this limiter when it resets a key
                tally.rejections = {}
            name = rule[:3], suffix, number
            if not (is_wanted or tally.unreported) or len(names) == MAX_REPORTS or name in names:
                tally.allowance = 0
                continue
            longest = max(map(len, tally.unreported), default=1)
            keys = list(islice(tally.unreported, min(keys_left, characters_left // longest)))
            keys_left, characters_left = keys_left - len(keys), characters_left - longest * len(keys)
            tally.in_flight = {key: tally.unreported.pop(key) for key in keys}
            is_partial = bool(tally.unreported)
            self.is_report_due |= is_partial
            if not is_partial:
                tally.unreported, tally.confirmed_cursor = {}, tally.cursor
            is_wanted |= is_partial and tally.allowance > 0
            if not is_wanted:
                tally.allowance = 0
            request.reports.add(
                limit=rule.limit,
                window_milliseconds=rule.length,
                window_number=number,
                sliding=rule.sliding,
                suffix=suffix,
                keys=keys,
                hits=list(tally.in_flight.values()),
                wants_allowance=is_wanted,
                cursor=tally.confirmed_cursor,
            )
            names.add(name)
            self._reported.append(tally)
        if not (names or self._holds_allowances):
            self._lease_end = -inf
            return None
        self._holds_allowances = any(report.wants_allowance for report in request.reports)
        self._sequence = request.sequence = self._sequence + 1
        self._request = request
        return request

    def on_response(self, response: pb.CounterServiceReportHitsResponse, sent_at: float) -> None:
        """Apply the response to the last request. An empty response ends that request without an allowance."""
        self._request = None
        self._max_key_bytes = response.longest_key_bytes or self._max_key_bytes
        if response.reset_version != self._reset_version:
            self._reset_version = response.reset_version
            self.resets += 1
            for tally in self._tallies.values():
                tally.rejections = {}
        for tally, granted in zip(self._reported, chain(response.allowances, repeat(pb.Allowance())), strict=False):
            tally.recalled.update(granted.recalled_keys)
            self.is_report_due |= bool(granted.recalled_keys)
            tally.allowance, tally.cursor = granted.hits, granted.cursor
            unreported, totals = tally.unreported.get, tally.totals
            for key, total in zip(tally.in_flight, granted.totals[:], strict=False):
                if total >= 0:
                    totals[key] = total + unreported(key, 0)
            tally.previous.update(zip(tally.in_flight, granted.previous_totals[:], strict=False))
            tally.in_flight = {}
        self._lease_end = sent_at + response.lease_milliseconds / 1000
