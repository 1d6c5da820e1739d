"""The rate of an HTTP limit: its spellings, its counter keys and its headers."""

import logging
import math
import re
from contextlib import suppress
from functools import lru_cache
from hashlib import blake2b
from typing import NamedTuple

from gossip_grpc.client import LimitResult
from gossip_grpc.common import parsing
from gossip_grpc.errors import ConfigError
from gossip_grpc.integrations._long_windows import MAX_WINDOW_SECONDS, cap_window

REMAINING_HEADER, RESET_HEADER = "X-RateLimit-Remaining", "X-RateLimit-Reset"

MAX_PLAIN_KEY_LENGTH = 200
"""Longer keys are hashed, so that no request can produce a key that a node rejects."""

_MIN_WINDOW = 0.001
_LIMITS_PERIODS = {"day": 86_400, "month": 30 * 86_400, "year": 360 * 86_400, "hour": 3600, "minute": 60, "second": 1}

_log = logging.getLogger("gossip_grpc.limiter")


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
            RESET_HEADER: seconds,
        }
        return headers if result.allowed else headers | {"Retry-After": seconds}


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
