"""Finds the client of an HTTP request, in the spellings that servers and proxies use. It imports no framework."""

import logging
import re
from collections.abc import Iterable
from contextlib import suppress
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network

from gossip_grpc.common import parsing
from gossip_grpc.errors import ConfigError

_MAX_ADDRESS_LENGTH = 80

_UNIX_PEER = re.compile(r"|unix(:.*)?|localhost(:\w+)?|<local>|b''|@.*|/.*", re.IGNORECASE)
"""Waitress calls the peer of a Unix socket `localhost`, nginx `unix:`, and Werkzeug `<local>`."""

_IPV4_CARRIERS = (IPv6Network("::ffff:0:0/96"), IPv6Network("::ffff:0:0:0/96"), IPv6Network("64:ff9b::/96"))
"""Prefixes that an IPv4 address follows: those of dual-stack sockets, SIIT (RFC 2765) and NAT64 (RFC 6052)."""

_LOCAL_NAT64 = IPv6Network("64:ff9b:1::/48")
"""RFC 8215 leaves the position of the IPv4 address to the operator."""

_log = logging.getLogger("gossip_grpc.limiter")


class TrustedProxies:
    """The proxies whose `X-Forwarded-For` header counts.

    Args:
        proxies: IP addresses, networks, `unix` for Unix sockets, or `localhost` for those and loopback.

    Raises:
        ConfigError: an entry is none of these.
    """

    def __init__(self, proxies: Iterable[str]) -> None:
        listed = [proxy.strip().lower() for proxy in list_entries(proxies, "trusted proxies")]
        sockets = [proxy for proxy in listed if proxy and _UNIX_PEER.fullmatch(proxy)]
        self._trusts_unix = bool(sockets)
        if any(proxy.startswith("localhost") for proxy in sockets):
            listed += ["127.0.0.0/8", "::1"]
        try:
            self._networks = [_parse_network(proxy) for proxy in listed if proxy not in sockets]
        except ValueError as error:
            raise ConfigError(f"a trusted proxy must be an IP address, a network or 'unix': {error}") from None
        self._classify = lru_cache(4096)(self._classify_address)  # parsing an address costs more than a hit
        self._logged_causes: set[str] = set()

    def find_client(self, peer: str | None, forwarded_for: str, *, trusted_hops: int = 0) -> str:
        """Return the nearest address that is not a trusted proxy. Any before it may be forged by the client.

        Logs one warning for each cause that makes different clients look the same.

        Args:
            peer: the connection's address as the server reports it; empty or None for a Unix socket.
            forwarded_for: all `X-Forwarded-For` headers, joined by commas.
            trusted_hops: how many of the nearest hops are proxies, whatever their addresses.
        """
        peer = text = (peer or "")[:_MAX_ADDRESS_LENGTH]
        client, is_trusted = self._classify(peer)
        if is_trusted or trusted_hops:
            hops = list(filter(None, map(str.strip, forwarded_for.split(","))))
            if not hops:
                self._warn_once("the proxy %r sent no X-Forwarded-For, or the server removed that header", client)
                return client
            while hops and (is_trusted or trusted_hops > 0):
                client, is_trusted = self._classify(text := hops.pop()[:_MAX_ADDRESS_LENGTH])
                trusted_hops -= 1
        elif forwarded_for and peer not in forwarded_for and client not in ("unix", "unknown"):
            # A peer that is in the header was taken from there by the server.
            self._warn_once("%r sent X-Forwarded-For; if it is your proxy, add it to the trusted proxies", peer)
        if client == "unix":
            self._warn_once("a Unix socket has no address; send X-Forwarded-For, and trust the proxy %r", client)
        elif client == "unknown":
            self._warn_once("%r is not an IP address", text)
        return client

    def _classify_address(self, text: str) -> tuple[str, bool]:
        """Return the client that an address counts as, and whether it is a trusted proxy."""
        if _UNIX_PEER.fullmatch(text):
            return "unix", self._trusts_unix
        try:
            given = _parse_address(text)
        except ValueError:
            return "unknown", False
        address = _extract_ipv4(given)
        is_trusted = any(address in network for network in self._networks)
        if isinstance(address, IPv4Address) or address in _LOCAL_NAT64:
            return str(address), is_trusted
        if address.teredo:  # its /64 is that of the tunnel's server
            return f"teredo:{address.teredo[1]}", is_trusted
        return str(IPv6Network((int(address), 64), strict=False)), is_trusted  # a client can choose within its /64

    def _warn_once(self, cause: str, address: str) -> None:
        if cause not in self._logged_causes:
            self._logged_causes.add(cause)
            _log.warning("clients cannot be told apart, and share one rate limit: %s", cause % address)


def list_entries(given: object, name: str) -> list[str]:
    """Return the entries of a setting that is a list or separated text, or raise `ConfigError`."""
    if not isinstance(given, Iterable):
        raise ConfigError(f"the {name} must be a list, not {given!r}")
    return parsing.split_list(given) if isinstance(given, str) else list(map(str, given))


def _parse_address(text: str) -> IPv4Address | IPv6Address:
    """Parse an address that may have quotes, brackets, a zone or a port."""
    text = re.sub(r"%[^\]]*", "", text.strip('"'))
    with suppress(ValueError):
        return ip_address(text)
    return ip_address(re.sub(r":[0-9]+$", "", text).removeprefix("[").removesuffix("]"))


def _parse_network(text: str) -> IPv4Network | IPv6Network:
    host, slash, length = text.partition("/")
    network = ip_network(f"{_parse_address(host)}{slash}{length}")
    first = _extract_ipv4(network.network_address)
    is_carried = first.version != network.version and network.prefixlen >= 96
    return IPv4Network((first, network.prefixlen - 96)) if is_carried else network


def _extract_ipv4(address: IPv4Address | IPv6Address) -> IPv4Address | IPv6Address:
    return IPv4Address(address.packed[-4:]) if any(address in prefix for prefix in _IPV4_CARRIERS) else address
