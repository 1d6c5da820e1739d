"""What the rate limits for Django and ASGI share: rates, client addresses and headers. It imports no framework."""

from __future__ import annotations

import logging
import math
import re
import time
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import lru_cache
from hashlib import blake2b
from typing import ClassVar, NamedTuple, TypeAlias
from urllib.parse import parse_qsl

from gossip_grpc.client import Limiter, LimitResult
from gossip_grpc.common import parsing
from gossip_grpc.common.arguments import check_timeout
from gossip_grpc.common.rate_limit import DEFAULT_LIMITER_TIMEOUT
from gossip_grpc.errors import ConfigError, InvalidArgumentError
from gossip_grpc.integrations._client_addresses import TrustedProxies, list_entries
from gossip_grpc.integrations._long_windows import MAX_WINDOW_SECONDS, cap_window
from gossip_grpc.limiter.engine import OutagePolicy
from gossip_grpc.limiter.host.backend import HostTableSource
from gossip_grpc.limiter.host.settings import build_config

__all__ = [
    "DEFAULT_KEY_PREFIX",
    "MAX_PLAIN_KEY_LENGTH",
    "REJECTION_BODY",
    "REMAINING_HEADER",
    "RequestRate",
    "TrustedProxies",
    "check_path_prefixes",
]

DEFAULT_KEY_PREFIX = "ratelimit/"
REJECTION_BODY = b'{"detail": "Too many requests"}'
REMAINING_HEADER = "X-RateLimit-Remaining"

MAX_PLAIN_KEY_LENGTH = 200
"""Longer keys are hashed, so that no request can produce a key that a node rejects."""

_RESET_HEADER = "X-RateLimit-Reset"
_EXPOSE_HEADER = "Access-Control-Expose-Headers"
_EXPOSED_NAMES = f"Retry-After, X-RateLimit-Limit, {REMAINING_HEADER}, {_RESET_HEADER}"
_IDENTIFYING_HEADER = re.compile("auth|cookie|key|token|session|user|tenant|client|host", re.IGNORECASE)

_MAX_PREFIX_BYTES = 500  # leaves room for the shortest key
_MAX_REMEMBERED_WAITS = 4096
_MIN_WINDOW = 0.001
_LIMITS_PERIODS = {"day": 86_400, "month": 30 * 86_400, "year": 360 * 86_400, "hour": 3600, "minute": 60, "second": 1}

_log = logging.getLogger("gossip_grpc.limiter")

ReadHeader: TypeAlias = Callable[[str], str | None]
_CountHit: TypeAlias = Callable[["RequestRate", str, bool, float | None], LimitResult]


class RequestRate(NamedTuple):
    """At most `limit` requests in `window` seconds."""

    limit: int
    window: float

    @classmethod
    def parse(cls, text: object) -> RequestRate:
        """Parse a rate such as `100/minute` or `5/10s`, or raise `ConfigError`."""
        if found := re.fullmatch(r"\s*\+?([0-9][0-9_]{0,30})\s*(?:/|per)\s*(\S.*?)\s*", str(text), re.IGNORECASE):
            with suppress(ValueError):
                if _MIN_WINDOW <= (window := _parse_period(found[2])) <= MAX_WINDOW_SECONDS:
                    return cls(min(int(found[1]), 2**63 - 1), window)
        raise ConfigError(f"{text!r} is not a rate; write one such as '100/minute' or '5/10s', of up to 366 days")

    @classmethod
    def parse_many(cls, text: object) -> list[RequestRate]:
        """Parse rates such as `1/second; 100/day`. The shortest comes first, so that a burst does not use up a day."""
        return sorted({cls.parse(part) for part in re.split("[,;|]", str(text))}, key=lambda rate: rate[::-1])

    def build_key(self, name: str, client: object) -> str:
        """Return a client's counter key. It has the limit, so that two limits on one view count separately."""
        key = f"{name}/{self.limit}/{client}"
        if len(key) <= MAX_PLAIN_KEY_LENGTH and key.isascii() and key.isprintable():
            return key
        return blake2b(key.encode(errors="surrogatepass"), digest_size=16).hexdigest()

    def build_headers(self, result: LimitResult, other_remaining: str | None = None) -> dict[str, str]:
        """Return a response's headers; none if another limit has set `REMAINING_HEADER`, and is at least as tight."""
        with suppress(ValueError):
            if result.allowed and other_remaining and int(other_remaining) <= result.remaining:
                return {}
        seconds = str(max(1, math.ceil(result.reset_after)))
        headers = {
            "X-RateLimit-Limit": str(self.limit),
            REMAINING_HEADER: str(result.remaining),
            _RESET_HEADER: seconds,
        }
        return headers if result.allowed else headers | {"Retry-After": seconds}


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
            headers |= dict.fromkeys(("Retry-After", _RESET_HEADER), str(max(wait, inner_wait)))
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


def open_host_limiter(location: object, prefix: str, *, on_outage: OutagePolicy, timeout: float | None) -> Limiter:
    """Create a limiter on the host table, for `SEED[,SEED][?SETTING=VALUE]` with or without `gossip+embedded://`."""
    if not (isinstance(location, str) and location):
        raise ConfigError(f'embedded must be seed addresses, such as "127.0.0.1:7950", not {location!r}')
    seeds, _, query = location.removeprefix("gossip+embedded://").partition("?")
    options = dict(parse_qsl(query, keep_blank_values=True))
    if misplaced := options.keys() & {"key_prefix", "on_outage", "timeout"}:
        raise ConfigError(f"embedded takes only the settings of a node; {min(misplaced)} is a separate option")
    source, seconds = HostTableSource(build_config(seeds, options)), check_timeout(timeout) or DEFAULT_LIMITER_TIMEOUT
    try:
        return Limiter(source, prefix, on_outage, seconds)
    except InvalidArgumentError as error:
        raise ConfigError(str(error)) from error


def merge_headers(rate: RequestRate, result: LimitResult, read: ReadHeader, *, has_origin: bool) -> dict[str, str]:
    """Return the headers that make a response describe its tightest limit, without `Retry-After`."""
    is_tie = not result.remaining and read(REMAINING_HEADER) == "0"
    if is_tie:
        headers = rate.build_headers(result) if result.reset_after > _read_seconds(read(_RESET_HEADER)) else {}
    else:
        headers = rate.build_headers(result, read(REMAINING_HEADER))
    headers.pop("Retry-After", None)
    # This grants nothing unless the application's CORS policy allows the origin.
    if has_origin and _EXPOSED_NAMES not in (exposed := read(_EXPOSE_HEADER) or ""):
        headers[_EXPOSE_HEADER] = f"{exposed}, {_EXPOSED_NAMES}".removeprefix(", ")
    return headers


def check_key_prefix(prefix: object) -> None:
    """Raise `ConfigError` if a node would reject every key with this prefix."""
    if not isinstance(prefix, str) or prefix[:1] == "\0" or len(prefix.encode(errors="replace")) > _MAX_PREFIX_BYTES:
        raise ConfigError(f"the key prefix must be a short text such as 'shop/', not {prefix!r}")


def check_path_prefixes(paths: Iterable[str]) -> tuple[str, ...]:
    """Return exempt paths for `str.startswith`, or raise `ConfigError`."""
    listed = list_entries(paths, "exempt paths")
    if not all(path.startswith("/") for path in listed):
        raise ConfigError(f"each exempt path must begin with a slash: {paths!r}")
    return tuple(listed)


def is_exempt_path(prefixes: tuple[str, ...], root: str, path: str) -> bool:
    """Whether a path below the root path is exempt. A prefix may include the root path, if it goes beyond it."""
    if path.startswith(prefixes):
        return True
    root = root.rstrip("/")
    return bool(root) and any(len(one) > len(root) + 1 and (root + path).startswith(one) for one in prefixes)


@lru_cache  # throttles parse their rate for each request, and would repeat the warning
def _parse_period(text: str) -> float:
    """Parse a period as `limits` does, or as a duration, or as Django REST Framework does."""
    found = re.fullmatch(r"([0-9]{0,15})\s*([a-z]+?)(?:s|ly)?", text.lower())
    if found and found[2] in _LIMITS_PERIODS:
        return cap_window(int(found[1] or 1) * _LIMITS_PERIODS[found[2]])
    try:
        return parsing.parse_duration(f"1{text}" if text[0].isalpha() else text)
    except ValueError:
        # The framework reads only the first letter, but nobody means a minute by `mo` or `millis`.
        if re.fullmatch(r"([shd]|min)[a-z]*\.?|mn", text):
            if text != "daily":
                _log.warning("the unknown period %r is read as 1%s, as in Django REST Framework", text, text[0])
            return parsing.parse_duration(f"1{text[0]}")
        raise


def _read_wait(status: int, read: ReadHeader) -> int:
    """Return the seconds for which the limits that have seen a response would reject the next request."""
    if status == 429:
        return _read_seconds(read("Retry-After"))
    return _read_seconds(read(_RESET_HEADER)) if read(REMAINING_HEADER) == "0" else 0


def _read_seconds(text: str | None) -> int:
    """Return 0 for a date or a Unix time, which other limiters put in the same headers."""
    return int(text) if text and len(text) < 9 and text.isdecimal() else 0
