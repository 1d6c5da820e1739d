"""Keeps the pages of other sites from calling the HTTP port through their visitor's browser.

A page may call the node if it is the node's own, or is listed in `http_origins`. Its origin is its own if that equals
the request's Host, and that host is not one whose address an attacker could switch to the node's (DNS rebinding).

Browsers send Origin with every method but GET and HEAD. So a GET that returns data is judged by its Host, whatever
its other headers say: a page can set many of those, and a proxy can change all. Only the scrape targets, which
Prometheus may fetch under any name, also rely on `may_be_browser`.
"""

import socket
from collections.abc import Collection
from urllib.parse import urlsplit

from gossip_grpc.common.platforms.resolver import read_resolver_lines
from gossip_grpc.errors import LocalError, Reason
from gossip_grpc.node.web.http import HttpExchange
from gossip_grpc.process.config import addresses

PRIVATE_DOMAINS = ("consul", "home.arpa", "internal", "local", "svc")
"""Public DNS has no names under these."""


class OriginRules:
    """The rules of one port.

    Args:
        listed: the origins in `http_origins`.
        addresses_of_node: the HOST:PORT under which the node knows itself.
        is_loopback: whether the port is closed to other machines, whose users then need no name for it.
    """

    def __init__(self, listed: Collection[str], addresses_of_node: Collection[str], *, is_loopback: bool) -> None:
        self.listed = frozenset(listed)
        self._listed_hosts = {_host_of(origin) for origin in listed}
        hosts = (addresses.parse(address).host for address in addresses_of_node)
        self._names = {*hosts, socket.gethostname().lower(), "localhost"}
        self._is_loopback = is_loopback
        self._private_suffixes = tuple(f".{domain}" for domain in (*PRIVATE_DOMAINS, *_read_search_domains()))

    def check_origin(self, exchange: HttpExchange) -> None:
        """Raise LocalError if a request has a foreign origin."""
        origin, host = exchange.headers.get("origin"), exchange.headers.get("host", "").lower()
        if not origin or origin in self.listed or (_host_of(origin) == host and self._is_verified(exchange, host)):
            return
        remedy = (
            "for the node's own web UI, make the proxy forward the Host header with its port (nginx: "
            "`proxy_set_header Host $http_host;`)"
            if self._is_own(_host_of(origin))
            else "open the node's web UI by its IP address or as localhost"
        )
        advice = f"a web page of {origin[:200]} may not call this node; {remedy}, or add it to http_origins"
        raise LocalError(advice, reason=Reason.PERMISSION_DENIED)

    def check_host(self, exchange: HttpExchange) -> None:
        """Raise LocalError if a request without an origin may come from a foreign page."""
        host = exchange.headers.get("host", "").lower()
        if self._is_verified(exchange, host) or host in self._listed_hosts or self._is_private(host):
            return
        raise LocalError(
            f"the node does not know the name {host[:200]!r}, which could be that of a foreign web page; use its IP "
            f"address, or add http://{host[:200]} to http_origins",
            reason=Reason.PERMISSION_DENIED,
        )

    def _is_verified(self, exchange: HttpExchange, host: str) -> bool:
        """With TLS, a browser has checked the name against the certificate."""
        return exchange.is_encrypted or self._is_own(host)

    def _is_own(self, host: str) -> bool:
        name = _name_of(host)
        return name in self._names or addresses.is_ip(name.strip("[]"))

    def _is_private(self, host: str) -> bool:
        """Whether only the site's own DNS can define a name, such as that of a container or a Kubernetes service."""
        name = _name_of(host)
        return not self._is_loopback and ("." not in name or name.removesuffix(".").endswith(self._private_suffixes))


def may_be_browser(exchange: HttpExchange) -> bool:
    """A page cannot change Accept-Encoding, which a browser always sends, and never as gzip alone, as Go does."""
    return exchange.headers.get("accept-encoding", "gzip") != "gzip"


def _name_of(host: str) -> str:
    name, _, port = host.rpartition(":")
    return name if port.isdecimal() else host


def _host_of(origin: str) -> str:
    """Return an origin's HOST or HOST:PORT; empty if it has none."""
    try:
        return urlsplit(origin).netloc.lower()
    except ValueError:
        return ""


def _read_search_domains() -> list[str]:
    """Return the domains in which this machine looks up short names. It trusts their DNS already."""
    found: list[str] = []
    for line in map(str.lower, read_resolver_lines() or ()):
        if line.startswith(("search", "domain")):
            found = [name.removesuffix(".") for name in line.split()[1:]]
    return [name for name in found if "." in name]  # a top-level domain is open to anyone
