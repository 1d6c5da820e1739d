"""Counts HTTP requests, and merges the response headers of nested limits."""

import math
import re
import time
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import ClassVar, NamedTuple

from gossip_grpc.client import Limiter, LimitResult
from gossip_grpc.integrations._request_rates import REMAINING_HEADER, RESET_HEADER, RequestRate

_EXPOSE_HEADER = "Access-Control-Expose-Headers"
_EXPOSED_NAMES = f"Retry-After, X-RateLimit-Limit, {REMAINING_HEADER}, {RESET_HEADER}"
_IDENTIFYING_HEADER = re.compile("auth|cookie|key|token|session|user|tenant|client|host", re.IGNORECASE)

_MAX_REMEMBERED_WAITS = 4096

type ReadHeader = Callable[[str], str | None]
type _CountHit = Callable[[RequestRate, str, bool, float | None], LimitResult]


class RequestSummary(NamedTuple):
    """What the response headers depend on.

    Attributes:
        target: the method, the path and the query.
        list_headers: returns the names and values of the headers. It is rarely called.
    """

    target: tuple[object, ...]
    has_origin: bool
    list_headers: Callable[[], Iterable[tuple[str, str]]]

    def hash_credentials(self) -> int:
        """Tell apart the users behind one address, without the cost of authenticating them."""
        return hash(frozenset(header for header in self.list_headers() if _IDENTIFYING_HEADER.search(header[0])))


class RequestCounter:
    """Counts an application's requests, and builds the headers of nested limits.

    A retry succeeds only once every limit allows it. An outer limit learns about inner ones from the response. A
    request that it rejects never reaches them, so it remembers their last answer to the same request.
    """

    _substitutes: ClassVar[list[_CountHit]] = []

    def __init__(self, limiter: Limiter, prefix: str, *, sliding: bool) -> None:
        self.limiter = limiter
        self._prefix = prefix
        self._sliding = sliding
        self._inner_waits: OrderedDict[int, tuple[int, float]] = OrderedDict()  # credentials, and a monotonic time

    @classmethod
    @contextmanager
    def substitute(cls, count_hit: _CountHit) -> Iterator[None]:
        """Replace the limiters of all instances, for `integrations.testing`."""
        cls._substitutes.append(count_hit)
        try:
            yield
        finally:
            cls._substitutes.remove(count_hit)

    def count_request(self, rate: RequestRate, key: str, now: float | None = None) -> LimitResult:
        """Count a request if the rate allows it. Only a substitute uses `now`, since nodes have their own clocks."""
        if self._substitutes:
            return self._substitutes[-1](rate, self._prefix + key, self._sliding, now)
        return self.limiter.hit(key, rate.limit, window=rate.window, sliding=self._sliding)

    async def count_request_async(self, rate: RequestRate, key: str) -> LimitResult:
        """Like `count_request`, without blocking the event loop."""
        if self._substitutes:
            return self.count_request(rate, key)
        return await self.limiter.hit_async(key, rate.limit, window=rate.window, sliding=self._sliding)

    def find_wait(self, rate: RequestRate, result: LimitResult) -> int:
        """Return the seconds after which a limit allows the next request."""
        if result.allowed and result.remaining:
            return 0
        # At worst, a sliding window has room again once one hit has slid out after the current window's end.
        slide = rate.window / max(rate.limit, 1) if self._sliding and result.allowed else 0
        return max(1, math.ceil(result.reset_after + slide))

    def build_headers(
        self, rate: RequestRate, key: str, result: LimitResult, request: RequestSummary, status: int, read: ReadHeader
    ) -> dict[str, str]:
        """Return the headers to set on a response, given its status and a function that reads its headers."""
        slot = hash((key, rate, request.target))
        if result.allowed:
            inner_wait = _read_wait(status, read)
            self._remember_wait(slot, request, inner_wait)
        else:
            inner_wait = self._recall_wait(slot, request)
        wait = self.find_wait(rate, result)
        headers = merge_headers(rate, result, read, has_origin=request.has_origin)
        if status == 429 and wait and (inner_wait or not read("Retry-After")):  # an application's own may be a date
            headers |= dict.fromkeys(("Retry-After", RESET_HEADER), str(max(wait, inner_wait)))
        return headers

    def _remember_wait(self, slot: int, request: RequestSummary, wait: int) -> None:
        self._inner_waits.pop(slot, None)
        if wait:
            self._inner_waits[slot] = request.hash_credentials(), time.monotonic() + wait
            if len(self._inner_waits) > _MAX_REMEMBERED_WAITS:
                self._inner_waits.popitem(last=False)

    def _recall_wait(self, slot: int, request: RequestSummary) -> int:
        known = self._inner_waits.get(slot)
        return max(math.ceil(known[1] - time.monotonic()), 0) if known and known[0] == request.hash_credentials() else 0


def merge_headers(rate: RequestRate, result: LimitResult, read: ReadHeader, *, has_origin: bool) -> dict[str, str]:
    """Return the headers that make a response describe its tightest limit, without `Retry-After`."""
    is_tie = not result.remaining and read(REMAINING_HEADER) == "0"
    if is_tie:
        headers = rate.build_headers(result) if result.reset_after > _read_seconds(read(RESET_HEADER)) else {}
    else:
        headers = rate.build_headers(result, read(REMAINING_HEADER))
    headers.pop("Retry-After", None)
    # This grants nothing unless the application's CORS policy allows the origin.
    if has_origin and _EXPOSED_NAMES not in (exposed := read(_EXPOSE_HEADER) or ""):
        headers[_EXPOSE_HEADER] = f"{exposed}, {_EXPOSED_NAMES}".removeprefix(", ")
    return headers


def _read_wait(status: int, read: ReadHeader) -> int:
    """Return the seconds for which the limits that have seen a response would reject the next request."""
    if status == 429:
        return _read_seconds(read("Retry-After"))
    return _read_seconds(read(RESET_HEADER)) if read(REMAINING_HEADER) == "0" else 0


def _read_seconds(text: str | None) -> int:
    """Return 0 for a date or a Unix time, which other limiters put in the same headers."""
    return int(text) if text and len(text) < 9 and text.isdecimal() else 0
