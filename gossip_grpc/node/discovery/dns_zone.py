"""Builds DNS responses about services and members, from bytes to bytes and without IO.

All names are under the domain `dns_domain`:

| name | records |
| --- | --- |
| `web.service.gossip` | A, AAAA and SRV of the healthy instances of web |
| `v2.web.service.gossip` | the same for instances with the tag v2. Tags may contain dots |
| `_web._tcp.service.gossip` | the same in the form of RFC 2782; `_v2` instead of `_tcp` selects a tag |
| `web.service.east.zone.gossip` | any of these for a caller in the zone east, whose instances come first |
| `n1.node.gossip` | A or AAAA of the member n1, unless it is dead |
| `node.gossip` | the same for all such members |
| `0a000007.addr.gossip` | A or AAAA of the address encoded in the name; the target of SRV records |

Service and member records have a TTL of 0, so that caches never serve removed instances. A response that does not fit
into a datagram is marked as truncated, and the resolver retries over TCP (RFC 1035, RFC 6891).

NXDOMAIN also denies every name below the queried one, and strict resolvers then stop (RFC 8020). So a name that has
children exists, even without records.

A node that has never synced with its cluster serves the records that it has. Where it has none, it responds with
SERVFAIL, so that resolvers try another server and proxies keep their last result. For services, that also holds while
instances may be registering again (`completeness.py`).
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from ipaddress import ip_address
from itertools import chain, islice
from typing import Any

from dnslib import AAAA, CLASS, EDNS0, OPCODE, QTYPE, RCODE, RR, SOA, SRV, A, DNSError, DNSHeader, DNSRecord

from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.engine import Engine
from gossip_grpc.core.members.membership import MemberState
from gossip_grpc.errors import LocalError
from gossip_grpc.gen.gossip.v1 import discovery_pb2
from gossip_grpc.node.discovery import instances
from gossip_grpc.node.discovery.completeness import is_awaiting_instances
from gossip_grpc.process.config import addresses

DEFAULT_UDP_BYTES = 512
"""The UDP response size for a query without EDNS."""

MAX_EDNS_BYTES = 1232
"""The largest UDP response, chosen to avoid IP fragmentation."""

MAX_TCP_BYTES = 65_535

MAX_UDP_RECORDS, MAX_TCP_RECORDS = 80, 500
"""Records per response, nearest first. The UDP limit already overflows a datagram; more over TCP would stall the node.
"""

MAX_ADDITIONAL_RECORDS = 50
"""Responses with up to this many SRV records also include their addresses. Otherwise resolvers query them."""

CACHE_MIN_INSTANCES, CACHE_TTL = 100, 0.25
"""Services with at least this many instances are cached, for this many seconds."""

ADDRESS_TTL = 86_400
"""The TTL in seconds of names that encode an address, which never change."""

_BAD_VERSION = 1
"""BADVERS (16), without its lower four bits."""

_DNSSEC_OK_FLAG = 1 << 15
"""The DO flag, with which a resolver accepts DNSSEC records. Responses echo it (RFC 3225)."""

_OPT = b"\0" + QTYPE.OPT.to_bytes(2)
"""The start of an EDNS OPT record (RFC 6891): the root name and the type."""

LazyRecord = tuple[int, int, Callable[[], Any]]
"""A record's type, its TTL in seconds, and a function that builds its data, because most records are never sent."""


class NoSuchNameError(Exception):
    """The name does not exist (NXDOMAIN)."""


class NotSyncedError(Exception):
    """The node has no record for a name, but cannot tell that none exists (SERVFAIL)."""


class DnsZone:
    """The DNS zone of one node.

    Args:
        zone: the node's availability zone. SRV records of other zones get a lower priority.

    Attributes:
        hosts: the IP addresses of members that advertise a host name, by that name. `DnsPort` resolves them.
    """

    def __init__(self, engine: Engine, zone: str, domain: str) -> None:
        self.hosts: dict[str, list[str]] = {}
        self._engine = engine
        self._domain = domain.removesuffix(".")
        self._cache: dict[str, tuple[float, dict[str, list[discovery_pb2.Instance]]]] = {}
        """For each large service: the expiry time, and its instances by zone."""
        self._subdomains: dict[str, Callable[[list[str]], Iterable[LazyRecord]]] = {
            "service": partial(self._service_records, zone=zone.lower()),
            "zone": self._zone_records,
            "node": self._node_records,
            "addr": _address_records,
        }

    def answer_query(self, question: bytes, *, tcp: bool = False) -> bytes | None:
        """Return the response to a message, or None if it must not be answered."""
        try:
            query = DNSRecord.parse(question)
        except (DNSError, ValueError, IndexError):
            return empty_response(question, RCODE.FORMERR)
        extensions = [record for record in query.ar if record.rtype == QTYPE.OPT]
        if query.header.qr or len(extensions) > 1:
            return empty_response(question, RCODE.FORMERR)
        max_bytes = MAX_TCP_BYTES if tcp else DEFAULT_UDP_BYTES
        reply = DNSRecord(DNSHeader(id=query.header.id, bitmap=0, qr=1, rd=query.header.rd, opcode=query.header.opcode))
        reply.add_question(*query.questions[:1])
        for extension in extensions:
            version = extension.ttl >> 16 & 0xFF
            if not tcp:
                max_bytes = min(max(extension.rclass, DEFAULT_UDP_BYTES), MAX_EDNS_BYTES)
            flags = "do" if extension.ttl & _DNSSEC_OK_FLAG else ""
            reply.add_ar(EDNS0(flags=flags, udp_len=MAX_EDNS_BYTES, ext_rcode=_BAD_VERSION if version else 0))
            if version:
                return bytes(reply.pack())
        if query.header.opcode != OPCODE.QUERY:
            reply.header.rcode = RCODE.NOTIMP
        elif len(query.questions) != 1:
            reply.header.rcode = RCODE.FORMERR
        elif not self._engine.ready:  # the node is starting or stopping, so its data is incomplete
            reply.header.rcode = RCODE.SERVFAIL
        else:
            self._fill_reply(reply, query.q, MAX_TCP_RECORDS if tcp else MAX_UDP_RECORDS)
        return _pack_reply(reply, max_bytes)

    def _fill_reply(self, reply: Any, question: Any, most: int) -> None:
        """Add up to `most` records for the question, or a negative response."""
        labels = [label.decode("ascii", errors="replace").lower() for label in question.qname.label]
        top = self._domain.split(".")
        labels, end = labels[: -len(top)], labels[-len(top) :]
        if end != top or question.qclass != CLASS.IN:
            reply.header.rcode = RCODE.REFUSED
            return
        reply.header.aa = 1
        start = SOA(f"ns.{self._domain}", f"hostmaster.{self._domain}", (1, 3600, 600, 86_400, 0))
        if not labels and question.qtype in (QTYPE.SOA, QTYPE.ANY):
            reply.add_answer(RR(question.qname, QTYPE.SOA, rdata=start, ttl=0))
            return
        try:
            found = self._find_records(labels)
        except NoSuchNameError:
            reply.header.rcode = RCODE.NXDOMAIN
            found = ()
        except NotSyncedError:
            reply.header.aa, reply.header.rcode = 0, RCODE.SERVFAIL
            return
        wanted = {question.qtype} if question.qtype != QTYPE.ANY else {QTYPE.A, QTYPE.AAAA}
        chosen = list(islice((record for record in found if record[0] in wanted), most))
        for kind, ttl, make in chosen:
            data = make()
            reply.add_answer(RR(question.qname, kind, rdata=data, ttl=ttl))
            if kind == QTYPE.SRV and len(chosen) <= MAX_ADDITIONAL_RECORDS:
                address = _address_of(str(data.target).split(".")[0])
                reply.add_ar(RR(str(data.target), _record_type(address), rdata=_address_data(address), ttl=ADDRESS_TTL))
        if not reply.rr:
            reply.add_auth(RR(self._domain, QTYPE.SOA, rdata=start, ttl=0))

    def _find_records(self, labels: list[str]) -> Iterable[LazyRecord]:
        """Return the records of a name under the domain.

        Raises:
            NoSuchNameError: the name does not exist.
        """
        if not labels:
            return []
        place = self._subdomains.get(labels[-1])
        if place is None:
            raise NoSuchNameError
        return place(labels[:-1])

    def _zone_records(self, labels: list[str]) -> Iterable[LazyRecord]:
        """Return the records of NAME.service.ZONE. Both the name and the zone may contain dots."""
        if "service" not in labels[:-1]:
            return []  # it has children
        end = len(labels) - 2 - labels[-2::-1].index("service")
        return self._service_records(labels[:end], ".".join(labels[end + 1 :]))

    def _service_records(self, labels: list[str], zone: str) -> Iterable[LazyRecord]:
        if not labels:
            return []
        *tags, name = labels
        if name.startswith("_"):
            if not tags:
                return []  # it has children, such as _web._tcp
            name, tags = ".".join(tags).removeprefix("_"), [] if name == "_tcp" else [name[1:]]
        store = self._engine.store
        try:
            instances.check_service(name)
        except LocalError:
            raise NoSuchNameError from None
        if next(instances.iter_instances(store, name), None) is None:
            self._require_all_instances()
            raise NoSuchNameError
        wanted = ".".join(tags)
        # DNS names are case-insensitive, so tags are compared in lower case.
        found = [
            instance
            for instance in self._healthy_instances(name, zone)
            if not wanted or wanted in {tag.lower() for tag in instance.tags}
        ]
        if not found:
            self._require_all_instances()
        return self._instance_records(found, zone)

    def _require_all_instances(self) -> None:
        """Raise NotSyncedError unless the node can tell that an instance does not exist."""
        self._require_synced()
        if is_awaiting_instances(self._engine):
            raise NotSyncedError

    def _require_synced(self) -> None:
        """Raise NotSyncedError unless the node can tell that a record does not exist."""
        if not self._engine.sync_state.has_synced:
            raise NotSyncedError

    def _healthy_instances(self, name: str, zone: str) -> list[discovery_pb2.Instance]:
        """Return the healthy instances of a service, one zone first, rotated randomly to spread the load."""
        until, by_zone = self._cache.get(name, (0.0, {}))
        if until <= time.monotonic():
            salt, by_zone = random.getrandbits(32), {}
            found = instances.select_instances(self._engine.store, name, (), distance=lambda _: 0, salt=salt)
            for instance in found:
                by_zone.setdefault(instance.zone.lower(), []).append(instance)
            if len(found) >= CACHE_MIN_INSTANCES:
                now = time.monotonic()
                self._cache = {service: entry for service, entry in self._cache.items() if entry[0] > now}
                self._cache[name] = now + CACHE_TTL, by_zone
        far = list(chain.from_iterable(listed for other, listed in by_zone.items() if other != zone))
        return _rotate_randomly(by_zone.get(zone, [])) + _rotate_randomly(far)

    def _instance_records(self, found: list[discovery_pb2.Instance], zone: str) -> Iterator[LazyRecord]:
        for address in dict.fromkeys(instance.address for instance in found):
            yield _record_type(address), 0, partial(_address_data, address)
        for instance in found:
            yield QTYPE.SRV, 0, partial(self._srv_data, instance, zone)

    def _srv_data(self, instance: discovery_pb2.Instance, zone: str) -> Any:
        label = ip_address(instance.address).packed.hex()
        return SRV(int(instance.zone.lower() != zone), 1, instance.port, f"{label}.addr.{self._domain}")

    def _live_members(self) -> Iterator[tuple[str, str]]:
        """Yield the lower-case name and the host of each member that is neither dead nor left."""
        engine = self._engine
        for name, record in engine.store.members().items():
            if engine.view.membership.status(name) not in (MemberState.DEAD, MemberState.LEFT):
                yield name.lower(), addresses.parse(member_of(record).peer_address).host

    def member_hostnames(self) -> set[str]:
        """Return the hosts of the members that advertise a name instead of an IP address."""
        return {host for _, host in self._live_members() if not addresses.is_ip(host)}

    def _node_records(self, labels: list[str]) -> Iterable[LazyRecord]:
        wanted = ".".join(labels)
        # Node IDs may contain dots, so this name may have other members below it.
        below = [(name, host) for name, host in self._live_members() if not wanted or f".{name}".endswith(f".{wanted}")]
        if wanted and not below:
            self._require_synced()
            raise NoSuchNameError
        hosts = [host for name, host in below if wanted in ("", name)]
        known = [
            address for host in hosts for address in ([host] if addresses.is_ip(host) else self.hosts.get(host, []))
        ]
        found = [address for address in known if "%" not in address]  # scoped addresses work only on their own link
        random.shuffle(found)
        return [(_record_type(address), 0, partial(_address_data, address)) for address in dict.fromkeys(found)]


def _rotate_randomly(found: list[discovery_pb2.Instance]) -> list[discovery_pb2.Instance]:
    first = random.randrange(len(found)) if found else 0  # noqa: S311 - not security-sensitive
    return found[first:] + found[:first]


def empty_response(question: bytes, code: int = RCODE.NOERROR, *, truncated: bool = False) -> bytes | None:
    """Build a response without records. It is very cheap, and never larger than the query.

    Args:
        truncated: whether to tell the resolver to retry over TCP.

    Returns:
        None if the message is too short or is itself a response, because two servers could otherwise loop forever.
    """
    if len(question) < 12 or question[2] & 0x80:
        return None
    end = 12
    while end < len(question) and question[end]:
        end += question[end] + 1
    end += 5
    asked = question[12:end] if question[4:6] == b"\0\1" and end <= len(question) else b""
    extension = question[end : end + 11] if asked else b""
    if len(extension) == 11 and extension.startswith(_OPT):
        extension = _OPT + MAX_EDNS_BYTES.to_bytes(2) + bytes((0, 0, extension[7] & 0x80, 0, 0, 0))
    else:
        extension = b""
    flags = bytes((0x80 | question[2] & 0x79 | truncated << 1, code))  # echoes the opcode and RD
    counts = bytes((0, bool(asked), 0, 0, 0, 0, 0, bool(extension)))
    return question[:2] + flags + counts + asked + extension


def _address_records(labels: list[str]) -> Iterable[LazyRecord]:
    if not labels:
        return []
    if len(labels) > 1:
        raise NoSuchNameError
    address = _address_of(labels[0])
    return [(_record_type(address), ADDRESS_TTL, partial(_address_data, address))]


def _address_of(label: str) -> str:
    """Decode an IP address from a hexadecimal label.

    Raises:
        NoSuchNameError: the label is not an address.
    """
    try:
        raw = bytes.fromhex(label)
        if len(label) in (8, 32):
            return str(ip_address(raw))
    except ValueError:
        pass
    raise NoSuchNameError


def _record_type(address: str) -> int:
    kind: int = QTYPE.AAAA if ":" in address else QTYPE.A
    return kind


def _address_data(address: str) -> Any:
    return (AAAA if ":" in address else A)(address)


def _pack_reply(reply: Any, most: int) -> bytes:
    """Serialize a reply within `most` bytes. Additional records are dropped first, because resolvers can query them."""
    raw = bytes(reply.pack())
    if len(raw) <= most:
        return raw
    reply.ar = [record for record in reply.ar if record.rtype == QTYPE.OPT]
    reply.set_header_qa()
    raw = bytes(reply.pack())
    if len(raw) <= most:
        return raw
    reply.header.tc = 1
    while len(raw) > most:
        reply.rr = reply.rr[: min(len(reply.rr) * most // len(raw), len(reply.rr) - 1)]
        reply.set_header_qa()
        raw = bytes(reply.pack())
    return raw
