"""What the rate limits for Django and ASGI share: rates, client addresses and headers. It imports no framework."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable
from contextlib import suppress
from functools import lru_cache
from hashlib import blake2b
from ipaddress import IPv6Address, IPv6Network, ip_address, ip_network
from typing import NamedTuple

from gossip_grpc.client import LimitResult
from gossip_grpc.common import parsing
from gossip_grpc.errors import ConfigError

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

_MIN_WINDOW, _MAX_WINDOW = 0.001, 366 * 86_400
_MAX_ADDRESS_LENGTH = 80
_ADDRESS_WITH_PORT = re.compile(r"\[(.+)\](?::[0-9]+)?|([0-9.]+):[0-9]+")


class RequestRate(NamedTuple):
    """At most `limit` requests in `window` seconds."""

    limit: int
    window: float

    @classmethod
    def parse(cls, text: object) -> RequestRate:
        """Parse a rate such as `100/minute` or `5/10s`, or raise `ConfigError`."""
        if found := re.fullmatch(r"\s*([0-9]{1,15})\s*(?:/|per )\s*(\S.*)", str(text)):
            with suppress(ValueError):
                window = parsing.parse_duration(f"1{found[2]}" if found[2][0].isalpha() else found[2])
                if _MIN_WINDOW <= window <= _MAX_WINDOW:
                    return cls(int(found[1]), window)
        raise ConfigError(f"{text!r} is not a rate; write one such as '100/minute' or '5/10s', of up to 366 days")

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
            "X-RateLimit-Reset": seconds,
        }
        return headers if result.allowed else headers | {"Retry-After": seconds}


class TrustedProxies:
    """The proxies whose `X-Forwarded-For` header counts.

    Args:
        proxies: IP addresses, networks, or `unix` for connections over a Unix socket.

    Raises:
        ConfigError: an entry is none of these.
    """

    def __init__(self, proxies: Iterable[str]) -> None:
        listed = _list_entries(proxies, "trusted proxies")
        self._trusts_unix = "unix" in listed
        try:
            self._networks = [ip_network(proxy) for proxy in listed if proxy != "unix"]
        except ValueError as error:
            raise ConfigError(f"a trusted proxy must be an IP address, a network or 'unix': {error}") from None
        self._classify = lru_cache(4096)(self._classify_address)  # parsing an address costs more than a hit

    def find_client(self, peer: str, forwarded_for: str) -> str:
        """Return the nearest address that is not a trusted proxy. Any before it may be forged by the client.

        Args:
            peer: the connection's IP address; empty for a Unix socket.
            forwarded_for: all `X-Forwarded-For` headers, joined by commas.
        """
        client, is_trusted = self._classify(peer[:_MAX_ADDRESS_LENGTH]) if peer else ("unix", self._trusts_unix)
        hops = forwarded_for.split(",") if is_trusted and forwarded_for else []
        while is_trusted and hops:
            client, is_trusted = self._classify(hops.pop().strip()[:_MAX_ADDRESS_LENGTH])
        return client

    def _classify_address(self, text: str) -> tuple[str, bool]:
        """Return the client that an address counts as, and whether it is a trusted proxy."""
        try:
            address = ip_address((found[1] or found[2]) if (found := _ADDRESS_WITH_PORT.fullmatch(text)) else text)
        except ValueError:
            return "unknown", False
        if isinstance(address, IPv6Address):
            address = address.ipv4_mapped or address
        # An IPv6 client can choose any address in its /64.
        client = IPv6Network((int(address), 64), strict=False) if address.version == 6 else address
        return str(client), any(address in network for network in self._networks)


def check_path_prefixes(paths: Iterable[str]) -> tuple[str, ...]:
    """Return exempt paths for `str.startswith`, or raise `ConfigError`."""
    listed = _list_entries(paths, "exempt paths")
    if not all(path.startswith("/") for path in listed):
        raise ConfigError(f"each exempt path must begin with a slash: {paths!r}")
    return tuple(listed)


def _list_entries(given: object, name: str) -> list[str]:
    if not isinstance(given, Iterable):
        raise ConfigError(f"the {name} must be a list, not {given!r}")
    return parsing.split_list(given) if isinstance(given, str) else list(map(str, given))
