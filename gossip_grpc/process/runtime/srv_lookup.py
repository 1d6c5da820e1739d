"""Resolves SRV names (RFC 2782), which neither `getaddrinfo` nor gRPC can do. Every function here blocks."""

import time
from contextlib import suppress
from importlib import import_module
from io import StringIO
from typing import Any, NamedTuple

lazy from dns.exception import DNSException
lazy from dns.name import Name
lazy from dns.rdata import get_rdata_class
lazy from dns.rdataclass import RdataClass
lazy from dns.rdatatype import RdataType
lazy from dns.resolver import NXDOMAIN, Answer, NoAnswer, Resolver

from gossip_grpc.common.platforms.resolver import read_resolver_lines
from gossip_grpc.common.srv_names import parse_srv_name
from gossip_grpc.process.config import addresses

QUERY_TIMEOUT = 1.0
"""Seconds to wait for one response."""

SRV_LOOKUP_TIMEOUT = 4.0
"""Seconds for all queries of one lookup."""

MAX_SRV_ADDRESSES = 64
"""Addresses that one name contributes. Any few of them are enough to find a cluster."""

_MAX_UDP_BYTES = 1232  # fits the smallest IPv6 packet, so a response is never fragmented


class SrvRank(NamedTuple):
    """The fields of an SRV record by which a client chooses among the targets."""

    priority: int
    weight: int


def import_resolver() -> None:
    """Import what a lookup needs. A fork during another thread's import would leave the child's module locked."""
    for module in ("dns.resolver", "encodings.idna"):
        import_module(module)
    for kind in ("A", "AAAA", "CNAME", "NS", "OPT", "SOA", "SRV"):
        get_rdata_class(RdataClass.IN, RdataType[kind])


def look_up_srv(address: str) -> dict[str, int]:
    """Like `look_up_srv_ranks`, with the priorities alone."""
    return {found: rank.priority for found, rank in look_up_srv_ranks(address).items()}


def look_up_srv_ranks(address: str) -> dict[str, SrvRank]:
    """Return the IP:PORT addresses of an SRV name, sorted by priority and then by address.

    Raises:
        OSError: no DNS server responds, or the name has no usable record.
    """
    # Imported late, because most clients have no SRV name, and the CLI must start quickly.
    name, server = parse_srv_name(address)
    try:
        resolver = Resolver(configure=False) if server else _configure_resolver()
        if server:
            resolver.nameservers, resolver.port = [server[0]], server[1]
        resolver.timeout = QUERY_TIMEOUT
        resolver.use_edns(0, 0, _MAX_UDP_BYTES)
        return _SrvLookup(resolver).find_addresses(_qualify_name(name, resolver) if server is None else [name])
    except NXDOMAIN, NoAnswer:
        raise OSError(f"{name} has no SRV records") from None
    except DNSException as error:
        raise OSError(f"no DNS server has resolved {name}: {error}") from None


def _configure_resolver() -> Resolver:
    """Follow the C library, which skips an invalid line of `resolv.conf`, and asks 127.0.0.1 if it finds no server."""
    if (found := read_resolver_lines()) is None:  # dnspython reads the registry
        return Resolver()
    lines, fallback = [], "nameserver 127.0.0.1"
    for line in found:
        with suppress(ValueError, DNSException):
            Resolver(configure=False).read_resolv_conf(StringIO(f"{fallback}\n{line}"))
            lines.append(line)
    has_server = any(line.split()[:1] == ["nameserver"] and line.split()[1:] for line in lines)
    resolver = Resolver(configure=False)
    resolver.read_resolv_conf(StringIO("\n".join(lines if has_server else [fallback, *lines])))
    return resolver


def _qualify_name(name: str, resolver: Resolver) -> list[str]:
    """Return the names to try, in the order of the system's resolver. dnspython's search ends at the first error."""
    if name.endswith("."):
        return [name]
    searched = [f"{name}.{domain}" for domain in resolver.search or [resolver.domain] if len(domain) > 1]
    is_first = name.count(".") >= (1 if resolver.ndots is None else resolver.ndots)
    return [name, *searched] if is_first else [*searched, name]


class _SrvLookup:
    """The queries of one lookup, which share a deadline."""

    def __init__(self, resolver: Resolver) -> None:
        self._resolver = resolver
        self._deadline = time.monotonic() + SRV_LOOKUP_TIMEOUT

    def find_addresses(self, names: list[str]) -> dict[str, SrvRank]:
        """Return the addresses of the first name that has SRV records."""
        answer = self._search(names)
        found: dict[str, SrvRank] = {}
        for record in sorted(answer, key=lambda one: (one.priority, str(one.target), one.port)):
            # The target "." means that the service is not offered.
            if record.port and str(record.target) != "." and len(found) < MAX_SRV_ADDRESSES:
                for host in self._find_hosts(record.target, answer.response.additional):
                    found.setdefault(addresses.join(host, record.port), SrvRank(record.priority, record.weight))
        if not found:
            raise OSError(f"no SRV target of {answer.qname.to_text(omit_final_dot=True)} has an address")
        return dict(sorted(found.items(), key=lambda item: (item[1].priority, item[0]))[:MAX_SRV_ADDRESSES])

    def _search(self, names: list[str]) -> Answer:
        errors = []
        for name in names:
            try:
                return self._resolve(name, "SRV")
            except DNSException as error:  # a server without an upstream fails for all names outside its domain
                errors.append(error)
        raise min(errors, key=lambda error: isinstance(error, NXDOMAIN | NoAnswer))  # a failure leaves it open

    def _find_hosts(self, target: Name, additional: list[Any]) -> list[str]:
        """Return a target's IP addresses. Consul sends them along with the SRV records, but other servers do not."""
        found = [each for each in additional if each.name == target and each.rdtype.name in ("A", "AAAA")]
        for kind in () if found else ("A", "AAAA"):
            with suppress(DNSException):  # one broken target must not hide the others
                found.append(self._resolve(target, kind))
        return [record.address for records in found for record in records]

    def _resolve(self, name: Name | str, kind: str) -> Answer:
        answer = self._resolver.resolve(name, kind, search=False, lifetime=self._deadline - time.monotonic())
        # A dead server must delay only the first query.
        self._resolver.nameservers = sorted(self._resolver.nameservers, key=lambda each: each != answer.nameserver)
        return answer
