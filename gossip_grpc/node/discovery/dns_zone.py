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
from functools import lru_cache, partial
from ipaddress import ip_address
from itertools import chain, islice

from dns import opcode, rcode, rdata, rdataclass, rdataset, rdatatype
from dns.message import Message
from dns.name import Name, from_text
from dns.rdataset import Rdataset
from dns.rdtypes.IN.A import A
from dns.rdtypes.IN.AAAA import AAAA
from dns.rdtypes.IN.SRV import SRV

from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.engine import Engine
from gossip_grpc.core.members.membership import MemberState
from gossip_grpc.errors import LocalError
from gossip_grpc.gen.gossip.v1 import discovery_pb2
from gossip_grpc.node.discovery import instances
from gossip_grpc.node.discovery.completeness import is_awaiting_instances
from gossip_grpc.node.discovery.dns_messages import Reply, decode_query, empty_response, encode_response
from gossip_grpc.process.config import addresses

MAX_UDP_RECORDS, MAX_TCP_RECORDS = 80, 500
"""Records per response, nearest first. The UDP limit already overflows a datagram; more over TCP would stall the node.
"""

MAX_ADDITIONAL_RECORDS = 50
"""Responses with up to this many SRV records also include their addresses. Otherwise resolvers query them."""

CACHE_MIN_INSTANCES, CACHE_TTL = 100, 0.25
"""Services with at least this many instances are cached, for this many seconds."""

ADDRESS_TTL = 86_400
"""The TTL in seconds of names that encode an address, which never change."""

MAX_CACHED_RECORDS = 2_048
"""Records of each kind that are kept, because building one takes longer than sending it. Each takes about 1 kB."""

LazyRecord = tuple[int, Callable[[], Rdataset]]
"""A record's type, and a function that builds it, because most records are never sent."""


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
        start = f"ns.{self._domain}. hostmaster.{self._domain}. 1 3600 600 86400 0"
        encoded = rdata.from_text("IN", "SOA", start).to_generic()  # once, because every negative response has it
        self._start = from_text(self._domain), rdataset.from_rdata(0, encoded)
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
        if (query := decode_query(question)) is None:
            return empty_response(question, rcode.FORMERR)
        return encode_response(query, self._reply_to(query, MAX_TCP_RECORDS if tcp else MAX_UDP_RECORDS), tcp=tcp)

    def _reply_to(self, query: Message, most: int) -> Reply:
        if query.edns > 0:
            return Reply(rcode.BADVERS)
        if query.opcode() != opcode.QUERY:
            return Reply(rcode.NOTIMP)
        if len(query.question) != 1:
            return Reply(rcode.FORMERR)
        if not self._engine.ready:  # the node is starting or stopping, so its data is incomplete
            return Reply(rcode.SERVFAIL)
        [question], top = query.question, self._domain.split(".")
        labels = [label.decode("ascii", errors="replace").lower() for label in question.name.labels[:-1]]
        if labels[-len(top) :] != top or question.rdclass != rdataclass.IN:
            return Reply(rcode.REFUSED)
        return self._look_up(labels[: -len(top)], question.rdtype, most)

    def _look_up(self, labels: list[str], kind: int, most: int) -> Reply:
        """Return up to `most` records of a name under the domain, or a negative response."""
        if not labels and kind in (rdatatype.SOA, rdatatype.ANY):
            return Reply(rcode.NOERROR, is_authoritative=True, answers=[self._start[1]])
        try:
            found = self._find_records(labels)
        except NoSuchNameError:
            return Reply(rcode.NXDOMAIN, is_authoritative=True, authority=[self._start])
        except NotSyncedError:
            return Reply(rcode.SERVFAIL)
        wanted = {kind} if kind != rdatatype.ANY else {rdatatype.A, rdatatype.AAAA}
        answers = list(islice((make() for found_kind, make in found if found_kind in wanted), most))
        has_targets = kind == rdatatype.SRV and len(answers) <= MAX_ADDITIONAL_RECORDS
        return Reply(
            rcode.NOERROR,
            is_authoritative=True,
            answers=answers,
            authority=[] if answers else [self._start],
            additional=[_resolve_target(record[0].target) for record in answers] if has_targets else [],
        )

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
        healthy = self._healthy_instances(name, zone)
        if not healthy and next(instances.iter_instances(store, name), None) is None:
            self._require_all_instances()
            raise NoSuchNameError
        wanted = ".".join(tags)
        # DNS names are case-insensitive, so tags are compared in lower case.
        found = [instance for instance in healthy if not wanted or wanted in {tag.lower() for tag in instance.tags}]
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
            yield _record_type(address), partial(_address_record, address, 0)
        for instance in found:
            priority = int(instance.zone.lower() != zone)
            yield rdatatype.SRV, partial(_srv_record, priority, instance.address, instance.port, self._domain)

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
        return [(_record_type(address), partial(_address_record, address, 0)) for address in dict.fromkeys(found)]


def _rotate_randomly(found: list[discovery_pb2.Instance]) -> list[discovery_pb2.Instance]:
    first = random.randrange(len(found)) if found else 0  # noqa: S311 - not security-sensitive
    return found[first:] + found[:first]


def _address_records(labels: list[str]) -> Iterable[LazyRecord]:
    if not labels:
        return []
    if len(labels) > 1:
        raise NoSuchNameError
    address = _address_of(labels[0])
    return [(_record_type(address), partial(_address_record, address, ADDRESS_TTL))]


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


def _record_type(address: str) -> rdatatype.RdataType:
    return rdatatype.AAAA if ":" in address else rdatatype.A


@lru_cache(MAX_CACHED_RECORDS)
def _address_record(address: str, ttl: int) -> Rdataset:
    return rdataset.from_rdata(ttl, (AAAA if ":" in address else A)(rdataclass.IN, _record_type(address), address))


@lru_cache(MAX_CACHED_RECORDS)
def _srv_record(priority: int, address: str, port: int, domain: str) -> Rdataset:
    target = Name([ip_address(address).packed.hex(), "addr", *domain.split("."), ""])
    return rdataset.from_rdata(0, SRV(rdataclass.IN, rdatatype.SRV, priority, 1, port, target))


def _resolve_target(target: Name) -> tuple[Name, Rdataset]:
    return target, _address_record(_address_of(target.labels[0].decode()), ADDRESS_TTL)
