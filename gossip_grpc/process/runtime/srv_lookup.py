"""Resolves SRV names (RFC 2782), which neither `getaddrinfo` nor gRPC can do. Every function here blocks."""

from __future__ import annotations

import secrets
import socket
import time
from contextlib import suppress
from typing import Any, NamedTuple

from gossip_grpc.common.platforms.resolvers import RESOLV_CONF
from gossip_grpc.common.srv_names import DNS_PORT, parse_srv_name
from gossip_grpc.process.config import addresses

QUERY_TIMEOUT = 1.0
"""Seconds to wait for one response."""

SRV_LOOKUP_TIMEOUT = 4.0
"""Seconds for all queries of one lookup."""

MAX_SRV_ADDRESSES = 64
"""Addresses that one name contributes. Any few of them are enough to find a cluster."""

_MAX_UDP_BYTES = 1232  # fits the smallest IPv6 packet, so a response is never fragmented
_TYPE_A, _TYPE_AAAA, _TYPE_SRV = 1, 28, 33
_RCODE_NOERROR, _RCODE_NXDOMAIN = 0, 3


class SrvRank(NamedTuple):
    """The fields of an SRV record by which a client chooses among the targets."""

    priority: int
    weight: int


def look_up_srv(address: str) -> dict[str, int]:
    """Like `look_up_srv_ranks`, with the priorities alone."""
    return {found: rank.priority for found, rank in look_up_srv_ranks(address).items()}


def look_up_srv_ranks(address: str) -> dict[str, SrvRank]:
    """Return the IP:PORT addresses of an SRV name, sorted by priority and then by address.

    Raises:
        OSError: no DNS server responds, or the name has no usable record.
    """
    name, server = parse_srv_name(address)
    servers, domains = ([server], []) if server else _read_resolv_conf()
    lookup = _SrvLookup(servers)
    problems = []
    for candidate in [name] if name.endswith(".") else [name, *(f"{name}.{domain}" for domain in domains)]:
        try:
            return lookup.find_addresses(candidate)
        except OSError as error:
            problems.append(error)
    raise problems[0]


def _read_resolv_conf() -> tuple[list[tuple[str, int]], list[str]]:
    """Return the system's DNS servers and search domains."""
    if RESOLV_CONF is None:
        raise OSError("on Windows an SRV name must include its DNS server, as in srv://IP/NAME")
    servers, domains = [], list[str]()
    with suppress(OSError):
        for line in RESOLV_CONF.read_bytes().decode(errors="replace").splitlines():
            match line.partition("#")[0].split():
                case ["nameserver", host, *_] if addresses.is_ip(host):
                    servers.append((host, DNS_PORT))
                case ["search" | "domain", *listed]:
                    domains = [domain for domain in listed if domain != "."]
    return servers or [("127.0.0.1", DNS_PORT)], domains


class _SrvLookup:
    """The queries of one lookup, which share a deadline."""

    def __init__(self, servers: list[tuple[str, int]]) -> None:
        self._servers = servers
        self._deadline = time.monotonic() + SRV_LOOKUP_TIMEOUT

    def find_addresses(self, name: str) -> dict[str, SrvRank]:
        response = self._query(name, _TYPE_SRV)
        records = [record.rdata for record in response.rr if record.rtype == _TYPE_SRV and record.rdata]
        found: dict[str, SrvRank] = {}
        for record in sorted(records, key=lambda one: (one.priority, str(one.target), one.port)):
            # The target "." means that the service is not offered.
            if record.port and record.target.label and len(found) < MAX_SRV_ADDRESSES:
                for host in self._find_hosts(record.target, response.ar):
                    found.setdefault(addresses.join(host, record.port), SrvRank(record.priority, record.weight))
        if not found:
            raise OSError(f"no SRV target of {name} has an address" if records else f"{name} has no SRV records")
        return dict(sorted(found.items(), key=lambda item: (item[1].priority, item[0]))[:MAX_SRV_ADDRESSES])

    def _find_hosts(self, target: Any, additional: list[Any]) -> list[str]:
        """Return a target's IP addresses. Consul sends them along with the SRV records, but other servers do not."""
        records = [record for record in additional if record.rname == target]
        for kind in () if _hosts_in(records) else (_TYPE_A, _TYPE_AAAA):
            with suppress(OSError):  # one broken target must not hide the others
                records += self._query(target, kind).rr
        return _hosts_in(records)

    def _query(self, name: Any, kind: int) -> Any:
        # Imported late, because most clients have no SRV name, and the CLI must start quickly.
        from dnslib import EDNS0, DNSError, DNSHeader, DNSLabelError, DNSQuestion, DNSRecord  # noqa: PLC0415

        problem = ""
        for server in self._servers * 2:  # a datagram may be lost
            try:
                query = DNSRecord(DNSHeader(id=secrets.randbits(16), rd=1), q=DNSQuestion(name, kind))
                query.add_ar(EDNS0(udp_len=_MAX_UDP_BYTES))
                response = DNSRecord.parse(self._exchange(server, bytes(query.pack())))
                if response.header.id != query.header.id or response.header.rcode not in (
                    _RCODE_NOERROR,
                    _RCODE_NXDOMAIN,
                ):
                    raise OSError(f"invalid response, or error code {response.header.rcode}")
            except (OSError, DNSError, DNSLabelError, ValueError, RecursionError) as error:
                problem = f"the DNS server {addresses.join(*server)} did not resolve {name}: {error}"
            else:
                self._servers.sort(key=server.__ne__)  # so that a dead server delays only the first query
                return response
        raise OSError(problem)

    def _exchange(self, server: tuple[str, int], query: bytes) -> bytes:
        """Send a query over UDP, and again over TCP if the response is truncated."""
        with socket.socket(socket.AF_INET6 if ":" in server[0] else socket.AF_INET, socket.SOCK_DGRAM) as udp:
            udp.settimeout(self._next_timeout())
            udp.connect(server)
            udp.send(query)
            response = udp.recv(2**16)
        is_truncated = len(response) > 2 and response[2] & 0x02
        if not is_truncated:
            return response
        with socket.create_connection(server, self._next_timeout()) as tcp:
            tcp.sendall(len(query).to_bytes(2) + query)
            response = b""
            while len(response) < 2 + int.from_bytes(response[:2]):
                tcp.settimeout(self._next_timeout())
                if not (part := tcp.recv(2**16)):
                    raise OSError("the response is incomplete")
                response += part
        return response[2:]

    def _next_timeout(self) -> float:
        if (left := self._deadline - time.monotonic()) <= 0:
            raise TimeoutError("timed out")
        return min(left, QUERY_TIMEOUT)


def _hosts_in(records: list[Any]) -> list[str]:
    return [str(record.rdata) for record in records if record.rtype in (_TYPE_A, _TYPE_AAAA) and record.rdata]
