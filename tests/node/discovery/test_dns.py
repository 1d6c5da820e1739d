"""The DNS port: queries for services and members as resolvers send them, and malicious messages."""

import asyncio
import math
import random
import socket
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import pytest
from dnslib import EDNS0, OPCODE, QTYPE, RCODE, DNSHeader, DNSLabel, DNSQuestion, DNSRecord, EDNSOption
from hypothesis import assume, example, given
from hypothesis import strategies as st

from gossip_grpc import Config, ConfigError, Node
from gossip_grpc.core.engine import Engine, EngineSettings
from gossip_grpc.core.model.records import Member
from gossip_grpc.gen.gossip.v1 import discovery_pb2
from gossip_grpc.node.discovery import dns_cache, dns_port, instances
from gossip_grpc.node.discovery.catalog import Catalog
from gossip_grpc.node.discovery.dns_messages import DEFAULT_UDP_BYTES, MAX_EDNS_BYTES, empty_response
from gossip_grpc.node.discovery.dns_zone import DnsZone
from tests.node.web.consul.calls import put
from tests.support import nodes
from tests.support.ports import closed_port, free_ports
from tests.support.processes import DEADLINE
from tests.support.samples import A
from tests.support.work import count_work


def config(**more: Any) -> Config:
    return nodes.config(**{"node_id": "N1.x", "dns_listen": "127.0.0.1:0", **more})


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable truncation under load, which a few responses could trigger on a slow machine."""
    monkeypatch.setattr(dns_port, "TRUNCATE_THRESHOLD", math.inf)


@pytest.fixture
async def node() -> AsyncIterator[Node]:
    async with Node(config()) as node:
        await node.wait_ready()
        await node.renew("web", 8080, address="10.0.0.7", tags=["V2", "a=b"])
        await node.renew("web", 8081, address="10.0.0.8", tags=["v1.5"])
        await node.renew("web", 8082, address="10.0.0.8")
        await node.renew("web", 80, address="2001:db8::1")
        yield node


def query(name: str, kind: str = "A", *, size: int = 0) -> DNSRecord:
    asked = DNSRecord(q=DNSQuestion(name, getattr(QTYPE, kind)))
    if size:
        asked.add_ar(EDNS0(udp_len=size))
    return asked


def exchange(address: str, raw: bytes, *, tcp: bool) -> bytes:
    """Send a raw query as a plain resolver does, and return the response."""
    host, _, port = address.rpartition(":")
    with socket.socket(type=socket.SOCK_STREAM if tcp else socket.SOCK_DGRAM) as asking:
        asking.settimeout(DEADLINE)
        asking.connect((host, int(port)))
        if not tcp:
            asking.send(raw)
            return asking.recv(65_535)
        asking.sendall(len(raw).to_bytes(2, "big") + raw)
        with asking.makefile("rb") as answer:
            return answer.read(int.from_bytes(answer.read(2), "big"))


async def ask(node: Node, asked: DNSRecord, *, tcp: bool = False) -> DNSRecord:
    raw = await asyncio.to_thread(exchange, node.dns_address, asked.pack(), tcp=tcp)
    answer = DNSRecord.parse(raw)
    assert answer.header.id == asked.header.id
    return answer


def data(answer: DNSRecord) -> list[str]:
    return sorted(str(record.rdata) for record in answer.rr)


@pytest.mark.parametrize("tcp", [False, True])
@pytest.mark.parametrize(
    ("name", "kind", "found"),
    [
        ("web.service.gossip", "A", ["10.0.0.7", "10.0.0.8"]),
        ("WEB.Service.gossip", "AAAA", ["2001:db8::1"]),
        ("v2.web.service.gossip", "A", ["10.0.0.7"]),
        ("v1.5.web.service.gossip", "A", ["10.0.0.8"]),
        ("v2.web.service.gossip", "SRV", ["0 1 8080 0a000007.addr.gossip."]),
        ("_web._v2.service.gossip", "SRV", ["0 1 8080 0a000007.addr.gossip."]),
        ("0a000007.addr.gossip", "A", ["10.0.0.7"]),
        ("20010db8000000000000000000000001.addr.gossip", "AAAA", ["2001:db8::1"]),
        ("n1.x.node.gossip", "A", ["127.0.0.1"]),
        ("node.gossip", "ANY", ["127.0.0.1"]),
    ],
)
async def test_a_name_has_its_records(node: Node, name: str, kind: str, found: list[str], tcp: bool) -> None:
    answer = await ask(node, query(name, kind), tcp=tcp)
    assert data(answer) == found
    assert answer.header.rcode == RCODE.NOERROR
    assert str(answer.rr[0].rname) == f"{name}."  # echoed with the query's case, because resolvers compare it


@pytest.mark.parametrize("everywhere", ["0.0.0.0", "[::]"])  # noqa: S104
async def test_a_response_comes_from_the_address_that_was_queried(everywhere: str) -> None:
    async with Node(config(dns_listen=f"{everywhere}:0", insecure="on")) as node:
        port = node.dns_address.rpartition(":")[2]
        for host in ("127.0.0.1", "127.0.0.2"):
            assert await asyncio.to_thread(exchange, f"{host}:{port}", query("node.gossip").pack(), tcp=False)


async def test_srv_records_come_with_the_addresses_where_they_point(node: Node) -> None:
    answer = await ask(node, query("_web._tcp.service.gossip", "SRV"))
    assert [record.rdata.port for record in answer.rr if str(record.rdata).endswith("0a000008.addr.gossip.")]
    addresses = {str(record.rname): str(record.rdata) for record in answer.ar}
    assert {str(record.rdata.target) for record in answer.rr} == addresses.keys()
    assert set(addresses.values()) == {"10.0.0.7", "10.0.0.8", "2001:db8::1"}


@pytest.mark.parametrize(
    ("name", "kind", "code"),
    [
        ("none.service.gossip", "A", RCODE.NXDOMAIN),
        ("v2.none.service.gossip", "A", RCODE.NXDOMAIN),
        ("_none._tcp.service.gossip", "SRV", RCODE.NXDOMAIN),
        ("a_b.service.gossip", "A", RCODE.NXDOMAIN),
        ("n2.node.gossip", "A", RCODE.NXDOMAIN),
        ("xyz.addr.gossip", "A", RCODE.NXDOMAIN),
        ("0a0000.addr.gossip", "A", RCODE.NXDOMAIN),
        ("a.0a000007.addr.gossip", "A", RCODE.NXDOMAIN),
        ("what.gossip", "A", RCODE.NXDOMAIN),
        ("web.service.gossip", "MX", RCODE.NOERROR),
        ("v3.web.service.gossip", "A", RCODE.NOERROR),
        ("5.web.service.gossip", "A", RCODE.NOERROR),
        ("_tcp.web.service.gossip", "A", RCODE.NOERROR),
        ("_grpclb._tcp.web.service.gossip", "SRV", RCODE.NOERROR),
        ("_tcp.service.gossip", "A", RCODE.NOERROR),
        ("x.node.gossip", "A", RCODE.NOERROR),
        ("service.gossip", "A", RCODE.NOERROR),
        ("addr.gossip", "A", RCODE.NOERROR),
        ("gossip", "A", RCODE.NOERROR),
        ("node.gossip", "AAAA", RCODE.NOERROR),
    ],
)
async def test_negative_responses_are_not_cacheable(node: Node, name: str, kind: str, code: int) -> None:
    answer = await ask(node, query(name, kind))
    assert (answer.header.rcode, answer.rr) == (code, [])
    (start,) = answer.auth
    assert (str(start.rname), start.ttl, start.rdata.times[-1]) == ("gossip.", 0, 0)


async def test_other_domains_and_other_questions_are_rejected(node: Node) -> None:
    assert (await ask(node, query("www.example.org"))).header.rcode == RCODE.REFUSED
    assert (await ask(node, query("."))).header.rcode == RCODE.REFUSED
    asked = query("web.service.gossip")
    asked.q.qclass = 3
    assert (await ask(node, asked)).header.rcode == RCODE.REFUSED
    asked = query("gossip", "SOA")  # an update names its zone
    asked.header.opcode = OPCODE.UPDATE
    assert (await ask(node, asked)).header.rcode == RCODE.NOTIMP
    asked = query("web.service.gossip")
    asked.add_question(asked.q)
    assert (await ask(node, asked)).header.rcode == RCODE.FORMERR
    asked = query("web.service.gossip")
    asked.add_ar(EDNS0(udp_len=4096, version=1))
    assert (await ask(node, asked)).ar[0].ttl >> 24 == 1  # BADVERS
    assert data(await ask(node, query("gossip", "SOA")))


async def test_edns_follows_rfc_6891(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    asked = query("web.service.gossip")
    asked.add_ar(EDNS0(udp_len=4096, flags="do"))

    def extensions(answer: DNSRecord) -> list[tuple[int, int]]:
        return [(record.rclass, record.ttl) for record in answer.ar if record.rtype == QTYPE.OPT]

    def fail(*_: object, **__: object) -> None:
        raise RuntimeError

    one = [(MAX_EDNS_BYTES, 0x8000)]
    assert extensions(await ask(node, asked)) == one
    with monkeypatch.context() as flooded:
        flooded.setattr(dns_port, "TRUNCATE_THRESHOLD", -math.inf)
        answer = await ask(node, asked)
        assert (answer.header.tc, extensions(answer)) == (1, one)
    with monkeypatch.context() as broken:
        broken.setattr(DnsZone, "answer_query", fail)
        answer = await ask(node, asked)
        assert (answer.header.rcode, extensions(answer)) == (RCODE.SERVFAIL, one)
    asked.add_ar(EDNS0(udp_len=4096))
    answer = await ask(node, asked)
    assert (answer.header.rcode, extensions(answer), answer.rr) == (RCODE.FORMERR, one, [])


async def test_a_member_that_is_known_by_a_name_has_its_addresses() -> None:
    async with Node(config(node_id="named", advertise="localhost:0", dns_domain="gossip.internal")) as node:
        await node.wait_ready()
        async with asyncio.timeout(DEADLINE):
            for name in ("named.node.gossip.internal", "node.gossip.internal"):
                while data(await ask(node, query(name))) != ["127.0.0.1"]:  # noqa: ASYNC110  nobody tells
                    await asyncio.sleep(0.01)
        assert (await ask(node, query("named.node.gossip"))).header.rcode == RCODE.REFUSED


async def test_unhealthy_instances_are_omitted(node: Node) -> None:
    await node.renew("web", 8080, address="10.0.0.7", draining=True)
    assert data(await ask(node, query("web.service.gossip"))) == ["10.0.0.8"]


@pytest.mark.parametrize(
    ("size", "most"), [(0, DEFAULT_UDP_BYTES), (100, DEFAULT_UDP_BYTES), (800, 800), (4096, MAX_EDNS_BYTES)]
)
async def test_a_large_response_is_truncated_over_udp_and_complete_over_tcp(node: Node, size: int, most: int) -> None:
    for number in range(200):
        await node.renew("many", 80, address=f"10.1.0.{number}")
    for kind in ("A", "SRV"):
        answer = await ask(node, query("many.service.gossip", kind, size=size))
        assert answer.header.tc
        assert most * 0.8 < len(answer.pack()) <= most
        assert len(answer.rr) > 5
        whole = await ask(node, query("many.service.gossip", kind, size=size), tcp=True)
        assert (whole.header.tc, len(whole.rr)) == (0, 200)


def test_no_message_crashes_the_zone() -> None:
    chosen = random.Random(7)
    zone = DnsZone(SimpleNamespace(ready=True), None, "", "gossip", "dc1")  # type: ignore[arg-type]  # these messages need no more of it
    whole = query("www.example.org", size=1232).pack()
    for _ in range(3_000):
        raw = bytearray(whole[: chosen.randrange(len(whole) + 1)] if chosen.random() < 0.3 else whole)
        for _ in range(chosen.randrange(6)):
            if raw:
                raw[chosen.randrange(len(raw))] = chosen.randrange(256)
        for answer in (zone.answer_query(bytes(raw)), empty_response(bytes(raw), truncated=True)):
            if answer is not None:
                assert raw[2] < 128
                assert answer[:2] == raw[:2]
                assert answer[2] >= 128


HEADER = bytes.fromhex("1234 0100 0001 0000 0000 0000")
WEB = b"\3web\7service\6gossip\0\0\1\0\1"
MALFORMED = {
    "no question": HEADER,
    "cut off": HEADER + WEB[:-3],
    "pointer loop": HEADER + b"\xc0\x0c\0\1\0\1",
    "label type": HEADER + b"\x40" + b"x" * 64 + WEB,
    "long name": HEADER + (b"\x3f" + b"x" * 63) * 4 + WEB,
    "missing record": HEADER[:-1] + b"\1" + WEB,
    "short address": HEADER[:-1] + b"\1" + WEB + bytes.fromhex("00 0001 0001 00000000 0001 7f"),
    "many records": HEADER[:-1] + b"\x50" + WEB + bytes.fromhex("c00c 0002 0001 00000000 0002 c00c") * 0x50,
    "huge record": HEADER[:-1] + b"\1" + WEB + bytes.fromhex("00 000a 0001 00000000 0800") + bytes(0x800),
    "short option": HEADER[:-1] + b"\1" + WEB + bytes.fromhex("00 0029 04d0 00000000 0005 000a 0008 00"),
}


@pytest.mark.parametrize("raw", MALFORMED.values(), ids=MALFORMED)
async def test_a_malformed_query_gets_formerr(node: Node, raw: bytes) -> None:
    answer = await asyncio.to_thread(exchange, node.dns_address, raw, tcp=False)
    assert (answer[:4], len(answer) <= len(raw)) == (bytes.fromhex("1234 8101"), True)


LABELS = ["web", "WEB", "v2", "_web", "_tcp", "service", "node", "addr", "a", "0a000007", "x" * 63, "\u00e4", "a.b"]


@given(
    st.lists(st.sampled_from(LABELS), max_size=4), st.sampled_from(["", "gossip", "example"]), st.integers(0, 65_535),
    st.integers(0, 65_535), st.booleans(),
)  # fmt: skip
@example(["v2", "web", "service"], "gossip", QTYPE.A, 512, False)
async def test_every_response_matches_its_query(labels: list[str], top: str, kind: int, size: int, tcp: bool) -> None:
    engine = Engine(A, Member(1, "127.0.0.1:1"), EngineSettings(), random.Random(1), 0.0)
    for number in range(60):
        instance = discovery_pb2.Instance(service="web", address=f"10.0.0.{number}", port=80, health=instances.HEALTHY)
        engine.writes.put(instances.key_of(instance, "a"), instance.SerializeToString(), 0.0, node_bound=True)
    asked = DNSRecord(q=DNSQuestion(DNSLabel([label.encode() for label in (*labels, top) if label]), kind))
    assume(len(asked.q.qname) <= 253)  # DNS names cannot be longer
    asked.add_ar(EDNS0(udp_len=size))
    raw = DnsZone(engine, Catalog(engine, 30.0, lambda: None), "", "gossip", "dc1").answer_query(
        bytes(asked.pack()), tcp=tcp
    )
    assert raw is not None
    assert tcp or len(raw) <= min(max(size, 512), 1_232)
    answer = DNSRecord.parse(raw)
    assert (answer.header.id, answer.header.qr, answer.questions) == (asked.header.id, 1, asked.questions)
    assert {record.rname for record in answer.rr} <= {asked.q.qname}
    assert {record.rtype for record in answer.rr} <= ({kind} if kind != QTYPE.ANY else {QTYPE.A, QTYPE.AAAA, QTYPE.SOA})
    assert (answer.header.rcode == RCODE.REFUSED) == (top != "gossip")


@pytest.mark.parametrize("limit", ["TRUNCATE_THRESHOLD", "DROP_THRESHOLD"])
async def test_a_flood_of_queries_is_throttled(node: Node, monkeypatch: pytest.MonkeyPatch, limit: str) -> None:
    monkeypatch.setattr(dns_port, limit, -math.inf)
    for _ in range(2):  # the port listens again after a pause
        answer = await ask(node, query("Web.service.gossip", size=1232))
        assert (answer.header.tc, data(answer)) == (
            (1, []) if limit == "TRUNCATE_THRESHOLD" else (0, ["10.0.0.7", "10.0.0.8"])
        )
        assert str(answer.q.qname) == "Web.service.gossip."
    assert data(await ask(node, query("web.service.gossip"), tcp=True)) == ["10.0.0.7", "10.0.0.8"]


async def test_tcp_is_answered_while_datagrams_keep_the_budget_used_up(node, monkeypatch):
    monkeypatch.setattr(dns_port.DnsPort, "_budget_debt", lambda _: dns_port.DROP_THRESHOLD)
    assert data(await ask(node, query("web.service.gossip"), tcp=True)) == ["10.0.0.7", "10.0.0.8"]


def answer_directly(zone, name, kind="A"):
    return DNSRecord.parse(zone.answer_query(bytes(query(name, kind).pack()), tcp=True))


@pytest.mark.parametrize("name", ["web.service.gossip", "absent.service.gossip", "n1.x.node.gossip", "example.org"])
async def test_a_repeated_query_is_cheap_whatever_its_letter_case_and_cookie_and_other_writes(node, name):
    zone = DnsZone(node.engine, node.registry.catalog, "", "gossip", "dc1")
    for _ in range(200):
        expected = DNSRecord.parse(zone.answer_query(bytes(query(name, size=1232).pack())))
    await node.kv.put("other", "value")
    await node.renew("other", 80, address="10.0.0.9")
    asked = query(name.title())
    asked.add_ar(EDNS0(udp_len=1232, opts=[EDNSOption(10, random.randbytes(8))]))
    raw = bytes(asked.pack())
    with count_work() as work:
        response = zone.answer_query(raw)
    answer = DNSRecord.parse(response)
    assert (answer.header.id, str(answer.q.qname)) == (asked.header.id, f"{name.title()}.")
    assert (answer.header.rcode, data(answer)) == (expected.header.rcode, data(expected))
    assert work.lines < 200


async def test_no_answer_is_stale(node):
    zone = DnsZone(node.engine, node.registry.catalog, "", "gossip", "dc1")

    def ask_often():
        answers = [answer_directly(zone, "new.service.gossip") for _ in range(20)]
        [found] = {(RCODE[answer.header.rcode], *data(answer)) for answer in answers}
        return found

    assert ask_often() == ("NXDOMAIN",)
    await node.renew("new", 80, address="10.0.0.1")
    assert ask_often() == ("NOERROR", "10.0.0.1")
    await node.renew("new", 80, address="10.0.0.2")
    assert ask_often() == ("NOERROR", "10.0.0.1", "10.0.0.2")
    await node.deregister("new", 80, address="10.0.0.1")
    assert ask_often() == ("NOERROR", "10.0.0.2")
    node.engine.store.leases.set_down("N1.x", node.engine.store.now, down=True)
    assert ask_often() == ("NXDOMAIN",)


async def test_each_instance_comes_first_although_only_some_orders_are_kept(node, monkeypatch):
    monkeypatch.setattr(dns_cache, "MAX_CACHED_TURNS", 2)
    zone = DnsZone(node.engine, node.registry.catalog, "", "gossip", "dc1")

    def first_ports(interval):
        monkeypatch.setattr(dns_cache, "TURN_INTERVAL", interval)
        return {answer_directly(zone, "web.service.gossip", "SRV").rr[0].rdata.port for _ in range(100)}

    assert len(first_ports(math.inf)) == 2
    assert first_ports(0) == {80, 8080, 8081, 8082}


async def test_queries_for_many_names_take_bounded_memory(node, monkeypatch):
    monkeypatch.setattr(dns_cache, "MAX_CACHED_BYTES", 5_000)
    zone = DnsZone(node.engine, node.registry.catalog, "", "gossip", "dc1")
    for number in range(50):
        answer_directly(zone, f"absent{number}.service.gossip")
        assert zone.cache.size <= 5_000


async def test_a_joining_node_responds_with_servfail() -> None:
    async with Node(config(join=(closed_port(),), bootstrap_window=3600)) as node:
        assert (await ask(node, query("web.service.gossip"))).header.rcode == RCODE.SERVFAIL


async def test_responses_get_no_response(node: Node) -> None:
    zone = DnsZone(node.engine, node.registry.catalog, "", "gossip", "dc1")
    assert zone.answer_query(bytes(DNSRecord(DNSHeader(qr=1)).pack())) is None
    assert zone.answer_query(b"short") is None


async def test_an_internal_error_fails_one_query_and_is_logged_once(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as broken:
        broken.setattr(DnsZone, "answer_query", lambda *_, **__: 1 / 0)
        for _ in range(3):
            assert (await ask(node, query("web.service.gossip"))).header.rcode == RCODE.SERVFAIL
    assert node.background.failures["answering DNS"].count == 3
    assert data(await ask(node, query("web.service.gossip")))


async def test_the_oldest_connection_is_evicted_and_oversized_queries_are_rejected(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dns_port, "MAX_CONNECTIONS", 1)
    host, _, port = node.dns_address.rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    raw = query("web.service.gossip").pack()
    writer.write(len(raw).to_bytes(2, "big") + raw)
    assert await reader.readexactly(2)  # the node has accepted the connection
    other, asking = await asyncio.open_connection(host, int(port))
    asking.write(len(raw).to_bytes(2, "big") + raw)
    assert await other.readexactly(2)
    asking.write(b"\xff\xff" + b"x" * 100)
    async with asyncio.timeout(DEADLINE):
        for one in (reader, other):
            while await one.read(1000):
                pass
    writer.close()
    asking.close()


async def test_a_port_in_use_is_a_configuration_error(node: Node) -> None:
    with pytest.raises(ConfigError, match=f"dns_listen: cannot listen on {node.dns_address}"):
        await Node(config(dns_listen=node.dns_address)).start()
    with pytest.raises(ConfigError, match=r"dns_listen .* is reachable from other machines"):
        config(dns_listen="0.0.0.0:53")
    (address,) = free_ports(1)
    async with Node(config(dns_listen=address)) as other:
        assert other.dns_address == address


@pytest.mark.parametrize(
    ("name", "kind", "found"),
    [
        ("web.service.consul", "A", ["10.0.0.7", "10.0.0.8"]),
        ("v2.web.service.dc1.consul", "A", ["10.0.0.7"]),
        ("web.service.dc2.consul", "A", []),
        ("my_app.service.consul", "A", ["10.0.0.9"]),
        ("hosted.service.consul", "A", ["db.invalid."]),
    ],
)
async def test_the_names_of_consul_work_too(node, name, kind, found):
    await node.renew("My_App", 0, address="10.0.0.9")
    await put(node, "catalog/register", {"Node": "cloud", "Address": "db.invalid", "Service": {"Service": "hosted"}})
    assert data(await ask(node, query(name, kind))) == found
