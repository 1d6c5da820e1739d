"""Service discovery: registration, lookup, and what happens to an instance whose client, check or node fails."""

import asyncio
import fcntl
import json
import os
import signal
import socket
import ssl
import sys
import threading
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_health.v1.health import HealthServicer

from gossip_grpc import (
    AsyncClient,
    BlockingNode,
    Client,
    ConfigError,
    DeadlineError,
    GossipError,
    InvalidArgumentError,
    Node,
    ResourceExhaustedError,
    UnavailableError,
)
from gossip_grpc.client import Check, Instance
from gossip_grpc.common import input_files
from gossip_grpc.common.instance_lists import UNCHECKED
from gossip_grpc.core.model.records import Record
from gossip_grpc.core.writing.writes import Writes
from gossip_grpc.errors import LocalError, NotReadyError
from gossip_grpc.gen.gossip.v1 import discovery_pb2
from gossip_grpc.gen.gossip.v1.discovery_pb2_grpc import DiscoveryServiceStub
from gossip_grpc.node.discovery import check_plans, checks, instances, probes, services_file
from gossip_grpc.node.peers.pings import PingResult
from tests.node.discovery.test_dns import ask as ask_dns
from tests.node.discovery.test_dns import query
from tests.node.web.test_http import ask as ask_http
from tests.support.callers import Caller
from tests.support.nodes import config, servicers, settle, until, wait_until
from tests.support.ports import closed_port, stop_listening
from tests.support.processes import DEADLINE, NodeProcess
from tests.support.timing import CALL_TIMEOUT, lengthen, shorten


@asynccontextmanager
async def pair(**more: Any) -> AsyncIterator[tuple[Node, Node]]:
    """Two nodes that know each other."""
    async with Node(config("a", **more)) as a, Node(config("b", join=(a.peer_address,), zone="far")) as b:
        await settle(a, b)
        yield a, b


def command_probe(arguments):
    return probes.build_command_probe(arguments, has_warnings=False)


async def seen(node: Any, service: str, wanted: Callable[[list[Instance]], bool]) -> list[Instance]:
    """Wait until a node's instances of a service, healthy or not, satisfy `wanted`."""
    async with asyncio.timeout(DEADLINE), aclosing(node.watch_service(service, include_unhealthy=True)) as changes:
        async for found in changes:
            if wanted(found):
                return list(found)
    raise AssertionError


def at(*ports: int) -> Callable[[list[Instance]], bool]:
    """Return a predicate for instances at exactly these ports."""
    return lambda found: sorted(instance.port for instance in found) == sorted(ports)


def writes(*nodes: Node) -> list[int]:
    return [node.engine.store.next_sequence for node in nodes]


async def test_an_instance_is_found_at_every_node_as_long_as_its_client_holds_it() -> None:
    async with pair() as (a, b), AsyncClient(a.client_address) as client:
        async with client.register("web", 8080, tags=["v2", "team=web"]) as registration:
            (instance,) = await seen(b, "web", at(8080))
            assert (str(instance), instance.tags, instance.health) == ("127.0.0.1:8080", ("v2", "team=web"), "healthy")
            assert (instance.node_id, instance.zone, registration.instance) == ("a", "", instance)
            assert await b.resolve("web", tags=["v2"]) == [instance]
            assert await b.resolve("web", tags=["v2", "v3"]) == []
        assert await seen(b, "web", at()) == []


async def test_a_client_finds_what_it_has_registered_at_whichever_node_it_asks() -> None:
    async with pair() as (a, b), AsyncClient(a.client_address) as one, AsyncClient(b.client_address) as other:
        await one.renew("web", 8080)
        other.adopt(one.session)
        assert [instance.port for instance in await other.resolve("web")] == [8080]


async def test_renewing_an_instance_writes_nothing_and_notifies_no_watcher() -> None:
    async with pair() as (a, b), AsyncClient(a.client_address) as client:
        await client.renew("web", 8080, ttl=60)
        await seen(b, "web", at(8080))
        before, logged = writes(a, b), b.key_log.log.number
        for _ in range(100):
            await client.renew("web", 8080, ttl=60)
        assert writes(a, b) == before
        assert b.key_log.log.number == logged
        await client.renew("web", 8080, ttl=60, tags=["new"])
        assert writes(a) == [before[0] + 1]


async def test_an_instance_is_removed_when_its_ttl_expires() -> None:
    async with pair() as (a, b):
        await a.renew("web", 8080, ttl=3600)
        await a.renew("web", 8081, ttl=3600)
        await seen(b, "web", at(8080, 8081))
        # Shortened only now, because a 1 s TTL might expire before b has seen the instance
        await a.renew("web", 8080, ttl=1)
        await seen(b, "web", at(8081))
        assert await a.deregister("web", 8081)
        assert not await a.deregister("web", 8081)
        await seen(b, "web", at())


async def test_a_draining_instance_is_registered_but_not_resolved() -> None:
    async with pair() as (a, b), AsyncClient(a.client_address) as client, client.register("web", 8080) as registration:
        await seen(b, "web", at(8080))
        await registration.drain(0)
        await seen(b, "web", lambda found: [one.health for one in found] == ["draining"])
        assert await b.resolve("web") == []
        assert [instance.health async for instance in a.instances("web")] == ["draining"]


def test_blocking_clients_and_nodes_register_too() -> None:
    with BlockingNode(config("a")) as node, Client(node.client_address) as client:
        node.wait_ready()
        with client.register("web", 8080) as held, node.register("web", 8081, tags=["inside"]) as inside:
            assert sorted(map(str, client.resolve("web"))) == ["127.0.0.1:8080", "127.0.0.1:8081"]
            held.drain(0)
            inside.drain(0)
            assert held.instance.health == inside.instance.health == "draining"
            assert held.problem is inside.problem is None
            assert client.resolve("web") == []
        assert list(client.instances()) == []


async def test_a_rejected_registration_raises_and_leaves_no_state() -> None:
    async with Node(config("a")) as node, AsyncClient(node.client_address) as client:
        await node.wait_ready()
        with pytest.raises(InvalidArgumentError, match="service is 'a b'"):
            async with client.register("a b", 80):
                pass

        def blocking() -> None:
            with Client(node.client_address) as client, pytest.raises(InvalidArgumentError, match="service is 'a b'"):
                client.register("a b", 80)

        await asyncio.to_thread(blocking)
    async with Node(config("a", join=(closed_port(),), bootstrap_window=3600)) as node:
        with pytest.raises(UnavailableError, match="has not synced"):
            await node.renew("web", 80)
        assert len(node.registry) == 0


async def test_a_client_rejects_one_stream_too_many_and_still_drains(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossip_grpc.client.transport.connections.MAX_STREAMS", 1)
    async with Node(config("a")) as node, AsyncClient(node.client_address) as client:
        for _ in range(2):
            async with client.register("web", 80) as first:
                with pytest.raises(ResourceExhaustedError, match="create another client"):
                    await client.register("web", 81).start()
                await first.drain(0)
                assert first.instance.health == "draining"


async def test_a_registration_fails_if_no_node_responds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossip_grpc.client.streaming.background_stream.START_TIMEOUT", 0.0)
    async with Node(config("a")) as node, AsyncClient(node.client_address) as client:
        with pytest.raises(DeadlineError, match="no node has started the stream"):
            await client.register("web", 80).start()

        def blocking() -> None:
            with (
                Client(node.client_address) as client,
                pytest.raises(DeadlineError, match="no node has started the stream"),
            ):
                client.register("web", 80)

        await asyncio.to_thread(blocking)


async def test_a_registration_ends_when_the_instance_is_deregistered(node: Node) -> None:
    async with AsyncClient(node.client_address) as client, client.register("web", 80) as registration:
        assert await node.deregister("web", 80)
        await until(lambda: registration.problem == "the instance was deregistered")
        assert await client.resolve("web") == []


async def test_an_instance_moves_to_another_node_when_its_own_is_lost() -> None:
    async with pair() as (a, b):
        client = AsyncClient([b.client_address, a.client_address], shuffle=False)
        async with client, client.register("web", 8080) as registration:
            assert registration.instance.node_id == "b"
            await b.stop()
            found = await seen(a, "web", lambda found: [one.node_id for one in found] == ["a"])
            assert [instance.port for instance in found] == [8080]


async def test_an_instance_stays_listed_while_it_fails_over_from_a_stopping_node() -> None:
    # If the new node relied only on its own check, the instance would briefly be unhealthy there.
    health = answering(lambda: b"HTTP/1.1 200 OK\r\n\r\n")
    async with health as port, Node(config("a")) as a, Node(config("c", join=(a.peer_address,))) as c:
        b = Node(config("b", join=(a.peer_address,)))
        await b.start()
        try:
            await asyncio.gather(*(node.wait_ready() for node in (a, b, c)))
            client = AsyncClient([b.client_address, a.client_address], shuffle=False)
            async with client, client.register("web", port, check="http:///"):
                await seen(c, "web", lambda found: [one.health for one in found] == ["healthy"])
                told: list[list[str]] = []

                async def follow() -> None:
                    async with aclosing(c.watch_service("web")) as changes:
                        async for found in changes:
                            told.append([one.node_id for one in found])
                            if len(found) == 2:
                                return

                following = asyncio.create_task(follow())
                await b.stop()
                await c.renew("web", 1)
                async with asyncio.timeout(DEADLINE):
                    await following
                assert [] not in told
        finally:
            await b.stop()


@pytest.mark.long
async def test_a_node_that_was_killed_keeps_its_instances_until_their_clients_are_back(tmp_path: Path) -> None:
    flags = ("--node-id", "a", "--data-dir", str(tmp_path))
    node = await NodeProcess.start(*flags)
    try:
        async with node.client() as client:
            await client.renew("web", 8080, ttl=3600, tags=["v1"])
        node.kill()
        await node.wait()
        node = await NodeProcess.start(*flags)
        async with node.client() as client:
            assert [str(instance) async for instance in client.instances("web")] == ["127.0.0.1:8080"]
            assert await client.deregister("web", 8080)
            assert [instance async for instance in client.instances("web")] == []
    finally:
        await node.close()


async def test_an_instance_with_a_ttl_is_still_checked_after_its_node_has_started_again(
    tmp_path: Path,
) -> None:
    server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
    async with server, Node(config("a", data_dir=str(tmp_path))) as node:
        await node.renew("web", server.sockets[0].getsockname()[1], ttl=3600, check=Check("tcp://", interval=0.1))
        await seen(node, "web", lambda found: [one.health for one in found] == ["healthy"])
    async with Node(config("a", data_dir=str(tmp_path))) as node:
        await seen(node, "web", lambda found: [one.health for one in found] == ["unhealthy"])
        request = discovery_pb2.DiscoveryServiceResolveRequest(service="web", include_unhealthy=True)
        [told] = (await servicers(node).discovery.Resolve(request, Caller())).instances
        assert not told.HasField("stored_check"), "its URL may have a secret"


@pytest.mark.real
async def test_a_killed_instance_is_removed_from_all_lookups() -> None:
    program = (
        "import sys, time; from gossip_grpc import Client\n"
        "client = Client(sys.argv[1]); held = client.register('web', 8080); time.sleep(3600)"
    )

    async def answers(node: Node) -> tuple[int, int, int]:
        """The number of instances that DNS, Prometheus and clients receive."""
        targets = await ask_http(node.http_address, "/sd/prometheus")
        records = await ask_dns(node, query("web.service.gossip", "SRV"))
        return len(records.rr), len(json.loads(targets.text)), len(await node.resolve("web"))

    async with pair(dns_listen="127.0.0.1:0", http_listen="127.0.0.1:0") as (a, b):
        worker = await asyncio.create_subprocess_exec(sys.executable, "-c", program, b.client_address)
        try:
            await seen(a, "web", at(8080))
            assert await answers(a) == (1, 1, 1)
        finally:
            worker.send_signal(signal.SIGKILL)
            await worker.wait()
        await seen(a, "web", at())
        assert await answers(a) == (0, 0, 0)


async def test_instances_in_the_local_zone_come_first_and_ties_are_shuffled() -> None:
    async with pair(zone="near") as (a, b):
        for port in range(8000, 8010):
            await (a if port % 2 else b).renew("web", port)
        await seen(a, "web", at(*range(8000, 8010)))
        answers = [await a.resolve("web") for _ in range(100)]
        for found in answers:
            assert [instance.zone for instance in found] == ["near"] * 5 + ["far"] * 5
        firsts = [found[0].port for found in answers]
        assert set(firsts) == {8001, 8003, 8005, 8007, 8009}  # one of five is missed once in 10^9 runs
        assert await b.resolve("none") == []


async def test_other_zones_come_in_order_of_their_round_trips(monkeypatch: pytest.MonkeyPatch) -> None:
    trips = {"b": 0.08, "c": 0.01}
    pinged = []

    async def ping(_: object, record: Record) -> PingResult:
        pinged.append(record.origin.node_id)
        return PingResult(trips[record.origin.node_id], 0.0)

    monkeypatch.setattr("gossip_grpc.node.discovery.zone_distances.ping", ping)
    async with (
        Node(config("a", zone="a")) as a,
        Node(config("b", zone="b", join=(a.peer_address,))) as b,
        Node(config("c", zone="c", join=(a.peer_address,))) as c,
    ):
        await asyncio.gather(*(node.wait_ready() for node in (a, b, c)))
        await b.renew("web", 2)
        await seen(a, "web", at(2))
        await a.resolve("web")
        assert pinged == []  # with one other zone there is nothing to choose
        await c.renew("web", 3)
        await a.renew("web", 1)
        await seen(a, "web", at(1, 2, 3))
        await until(lambda: len(pinged) >= 6)
        for _ in range(10):
            assert [instance.port for instance in await a.resolve("web")] == [1, 3, 2]
        assert len(pinged) == 6


async def test_a_watch_keeps_the_order_of_instances_when_one_is_removed(node: Node) -> None:
    for port in range(8000, 8020):
        await node.renew("web", port)
    async with aclosing(node.watch_service("web")) as changes:
        before = await anext(changes)
        await node.deregister("web", 8007)
        assert await anext(changes) == [instance for instance in before if instance.port != 8007]


async def test_watching_ends_when_the_node_stops() -> None:
    node = Node(config("a"))
    await node.start()
    changes = node.watch_service()
    assert await anext(changes) == []
    waiting = asyncio.ensure_future(anext(changes))
    await node.stop()
    with pytest.raises(UnavailableError, match="the node is stopping"):
        await waiting


async def test_keys_of_clients_and_instances_are_kept_apart(node: Node) -> None:
    await node.kv.put("key", "value")
    async with aclosing(node.kv.watch()) as events:
        assert [(await anext(events)).kind for _ in range(2)] == ["snapshot", "current"]
        await node.renew("web", 8080)
        await node.kv.put("key", "new")
        assert (await anext(events)).key == "key"
    async with aclosing(node.kv.watch()) as events:
        # The empty key is the marker that ends the snapshot
        assert [(await anext(events)).key for _ in range(2)] == ["key", ""]
    assert [entry.key async for entry in node.kv.list()] == ["key"]
    (key,) = node.engine.store.registers.keys.after(instances.PREFIX)
    for refused in (node.kv.get(key), node.kv.put(key, ""), node.kv.delete(key), node.kv.put_many({key: ""})):
        with pytest.raises(InvalidArgumentError, match=r"key begins with U\+0000"):
            await refused
    assert [entry async for entry in node.kv.list(instances.PREFIX)] == []


HOSTILE = ["-web", ".web", "a b", "web\n", "web;ls", "$(ls)", "ü", "a" * 256, "*", "web/..", "\0"]


@pytest.mark.parametrize("name", HOSTILE)
async def test_a_service_name_must_be_safe_in_a_template_and_any_other_has_no_instances(node: Node, name: str) -> None:
    await node.renew("web", 80)
    with pytest.raises(InvalidArgumentError, match="expected 1 to 255 letters, digits and"):
        await node.renew(name, 80)
    assert not await node.resolve(name)


@pytest.mark.parametrize(
    ("wrong", "why"),
    [
        ({"tags": [""]}, r"tags\[0\] is ''; expected printable text"),
        ({"tags": ["ok", "a\n"]}, r"tags\[1\]"),
        ({"tags": ["é" * 4_097]}, "tags has 8,194 bytes"),
        ({"id": "x" * 257}, "up to 256 printable characters"),
        ({"weight": 0}, "weight is 0; expected 1 to 100000"),
        ({"weight": 100_001}, "expected 1 to 100000"),
        ({"metadata": {"": "x"}}, "expected a name"),
        ({"metadata": {"a": "\x1b"}}, "only printable text"),
        ({"metadata": {"a": "x" * 4_096}}, "metadata has 4,097 bytes"),
        ({"metadata": dict.fromkeys(map(str, range(65)), "")}, "metadata has 65 entries"),
        ({"metadata": ["a=b"]}, "must be a mapping"),
        ({"address": "db.example:80"}, "or a host name without a port"),
        ({"address": "10.0.0"}, "routable IP address"),
        ({"address": "0x7f000001"}, "routable IP address"),
        ({"address": "-o"}, "routable IP address"),
        ({"address": "0.0.0.0"}, "routable IP address"),  # noqa: S104  it is refused
        ({"address": "fe80::1%eth0"}, "routable IP address"),
        ({"address": "169.254.0.1"}, "routable IP address"),
        ({"address": "2001:db8::1%x; } server { y"}, "routable IP address"),
        ({"ttl": 0.5}, "ttl is 0.5 s; expected 1 to 86400 s"),
        ({"check": "ftp://"}, "expected tcp://, http://, https:// or grpc://"),
        ({"check": "http://0.0.0.0/latest"}, "checks only the instance's own address"),
        ({"check": "http://[::1"}, "expected a URL"),
        ({"check": Check("tcp://", interval=0.01)}, r"check.interval is 0.01 s; expected 0.1 to 86400 s"),
        ({"check": Check("tcp://", failures=101)}, "check.failures is 101; at most 100 are allowed"),
    ],
)
async def test_a_registration_that_breaks_a_rule_is_rejected(node: Node, wrong: dict[str, Any], why: str) -> None:
    with pytest.raises(InvalidArgumentError, match=why):
        await node.renew("web", 8080, **wrong)
    assert [instance async for instance in node.instances()] == []


async def test_a_tag_that_no_instance_can_have_is_rejected_and_not_just_not_found(node: Node) -> None:
    with pytest.raises(InvalidArgumentError, match=r"tags\[0\] is 'v2\\neu'; expected printable text"):
        await node.resolve("web", tags=["v2\neu"])


@pytest.mark.parametrize(
    "change",
    [
        {"service": "other"},
        {"service": "a;b"},
        {"port": 0},
        {"port": 81},
        {"address": "not an address"},
        {"address": "10.0.0.01"},
        {"address": "2001:db8::1%$(id)"},
        {"tags": ["a\nb"]},
        {"ip": "1.2"},
        {"weight": 100_001},
        {"id": "\x1b"},
        {"health": 99},
        {"cause": "\x1b[2J"},
        {"cause": "x" * 501},
    ],
)
async def test_invalid_records_from_another_node_are_ignored(node: Node, change: dict[str, Any]) -> None:
    good = discovery_pb2.Instance(service="web", address="10.0.0.1", port=80, health=instances.HEALTHY)
    key = instances.key_of(good, "a")

    def put(value: bytes | str) -> list[str]:
        node.driver.step(lambda now: node.engine.writes.put(key, value, now, node_bound=True))
        return [str(instance.service) for _, instance in node.registry.catalog.iter_instances()]

    assert put(good.SerializeToString()) == ["web"]
    bad = discovery_pb2.Instance(service="web", address="10.0.0.1", port=80, health=instances.HEALTHY)
    for name, value in change.items():
        if name == "tags":
            bad.tags.extend(value)
        else:
            setattr(bad, name, value)
    assert put(bad.SerializeToString()) == put("text") == put(b"\xff") == []


async def test_the_newest_registration_wins_if_two_nodes_have_an_instance() -> None:
    async with pair() as (a, b):
        await a.renew("web", 8080, tags=["old"])
        await seen(b, "web", at(8080))
        await b.renew("web", 8080, tags=["new"])
        await seen(a, "web", lambda found: [instance.tags for instance in found] == [("new",)])
        assert [instance.tags async for instance in a.instances(page_size=1)] == [("new",)]
        await a.renew("web", 8080, tags=["newest"])
        await seen(b, "web", lambda found: [instance.tags for instance in found] == [("newest",)])
        await a.deregister("web", 8080)
        await seen(b, "web", lambda found: not found)


async def test_a_listing_continues_across_pages(node: Node) -> None:
    for port in range(8000, 8010):
        await node.renew("web" if port % 2 else "api", port)
    assert [one.port async for one in node.instances("web", page_size=2)] == [8001, 8003, 8005, 8007, 8009]
    assert len([one async for one in node.instances(page_size=3)]) == 10


@pytest.mark.parametrize("error", [NotReadyError("not now"), ZeroDivisionError()], ids=repr)
async def test_a_failed_write_is_retried(monkeypatch: pytest.MonkeyPatch, error: Exception) -> None:
    shorten(monkeypatch, "gossip_grpc.node.discovery.registrations.WRITE_RETRY_INTERVAL", 0.01)
    async with Node(config("a")) as node:
        await node.wait_ready()
        await node.renew("web", 8080)
        tries = []
        delete = Writes.delete

        def full(writes: Writes, key: str, now: float, **options: bool) -> Any:
            tries.append(key)
            if len(tries) < 3:
                raise error
            return delete(writes, key, now, **options)

        monkeypatch.setattr(Writes, "delete", full)
        assert await node.deregister("web", 8080)
        await seen(node, "web", at())
        assert len(tries) == 3


async def test_a_node_takes_no_more_instances_than_its_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossip_grpc.node.discovery.instances.MAX_INSTANCES", 2)
    async with Node(config("a")) as node:
        await node.wait_ready()
        await node.renew("web", 8001)
        await node.renew("web", 8002)
        with pytest.raises(GossipError, match="2 instances are registered at this node"):
            await node.renew("web", 8003)
        await node.renew("web", 8002)


async def test_releasing_one_holder_applies_the_remaining_claims() -> None:
    """An instance has several holders with prefork workers, or if a user also registers a service of the file."""

    def described(tags: tuple[str, ...], health: str) -> Callable[[list[Instance]], bool]:
        return lambda found: [(one.tags, one.health) for one in found] == [(tags, health)]

    async with Node(config("a")) as node:
        await node.wait_ready()
        async with node.register("web", 8080, tags=["old"]) as old:
            async with node.register("web", 8080, tags=["new"]) as new:
                await seen(node, "web", described(("new", "old"), "healthy"))
                await new.drain(0)
                await seen(node, "web", described(("old",), "healthy"))
                await old.drain(0)
                await seen(node, "web", described(("old", "new"), "draining"))
                await node.renew("web", 8080, tags=["timed"])
                await seen(node, "web", described(("timed",), "healthy"))
            async with node.register("web", 8080, tags=["newest"]):
                await seen(node, "web", described(("newest", "timed"), "healthy"))
            await seen(node, "web", described(("timed",), "healthy"))


async def test_a_plain_grpc_client_drains_with_one_more_call_on_its_connection(node: Node) -> None:
    async with grpc.aio.insecure_channel(node.client_address) as channel:
        hold: Any = DiscoveryServiceStub(channel).Hold  # its types are those of blocking calls
        asked = discovery_pb2.Registration(service="web", address="127.0.0.1", port=8080)
        first = hold(discovery_pb2.DiscoveryServiceHoldRequest(registration=asked))
        await first.read()
        asked.draining = True
        second = hold(discovery_pb2.DiscoveryServiceHoldRequest(registration=asked))
        await second.read()
        await seen(node, "web", lambda found: [one.health for one in found] == ["draining"])
        first.cancel()
        second.cancel()
        await seen(node, "web", lambda found: found == [])


async def test_an_instance_is_checked_while_any_of_its_holders_has_a_check(node: Node) -> None:
    port = int(closed_port().rpartition(":")[2])
    async with node.register("web", port, check=Check("tcp://", interval=0.1)):
        async with node.register("web", port) as other:
            assert other.instance.health == "unhealthy"
        (instance,) = await seen(node, "web", lambda found: [one.cause for one in found] != [UNCHECKED])
        assert instance.health == "unhealthy"
    await seen(node, "web", at())


# Checks


@asynccontextmanager
async def answering(answer: Callable[[], bytes]) -> AsyncIterator[int]:
    """Start a server that sends these bytes on each connection, and yield its port."""
    closing = []

    async def answered(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        closing.append(writer)
        with suppress(ConnectionError):
            await reader.read(1000)
            writer.write(answer())
        writer.close()

    server = await asyncio.start_server(answered, "127.0.0.1", 0)
    try:
        yield server.sockets[0].getsockname()[1]
    finally:
        await stop_listening(server)
        await asyncio.gather(*(writer.wait_closed() for writer in closing), return_exceptions=True)


async def outcome(target: str, port: int) -> str:
    """The problem that a check finds; empty if there is none."""
    check = check_plans.plan_basic_check(discovery_pb2.Check(target=target), "127.0.0.1", port, is_local=False)
    try:
        async with asyncio.timeout(DEADLINE):
            result = await check.probe("")
    except probes.CheckFailed as error:
        return str(error)
    return "" if result.status == discovery_pb2.CHECK_STATUS_PASSING else result.output


@pytest.mark.parametrize(
    ("answer", "problem"),
    [
        (b"HTTP/1.1 204 No Content\r\n\r\n", ""),
        (b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\n\r\n", ""),
        (b"HTTP/1.1 503 Busy\r\n\r\n", "HTTP status 503"),
        (b"HTTP/1.1 302 Found\r\nLocation: http://127.0.0.9/\r\n\r\n", "HTTP status 302"),
        (b"220 mail.example.org\r\n", "no HTTP answer"),
        (b"", "no HTTP answer"),
    ],
)
async def test_http_is_healthy_with_a_status_from_200_to_299(answer: bytes, problem: str) -> None:
    async with answering(lambda: answer) as port:
        assert await outcome("http:///health?deep=1", port) == problem
        assert await outcome("tcp://", port) == ""


@pytest.mark.real
async def test_a_host_name_in_a_check_is_sent_but_not_resolved() -> None:
    names: list[str | None] = []
    # No certificate is needed, because the client sends the SNI name before the handshake fails
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.sni_callback = lambda _, name, __: names.append(name)
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(DEADLINE)
        port = server.getsockname()[1]

        def answer() -> bytes:
            with server.accept()[0] as plain:
                request = plain.recv(1000)
                plain.sendall(b"HTTP/1.1 204 No Content\r\n\r\n")
            with server.accept()[0] as secure, suppress(ssl.SSLError):
                context.wrap_socket(secure, server_side=True).close()
            return request

        answered = asyncio.ensure_future(asyncio.to_thread(answer))
        assert await outcome("http://shop.test/health", port) == ""
        await outcome("https://shop.test/health", port)
        assert f"host: shop.test:{port}\r\n".encode() in await answered
    assert names == ["shop.test"]


@pytest.mark.parametrize("target", ["tcp://shop.test", "grpc://shop.test", "http://127.0.0.2", "http://a b.test"])
def test_a_check_target_cannot_name_another_address(target: str) -> None:
    with pytest.raises(LocalError, match="a node checks only the instance's own address"):
        check_plans.plan_basic_check(discovery_pb2.Check(target=target), "127.0.0.1", 1, is_local=False)


async def test_a_closed_port_is_not_healthy() -> None:
    async with answering(lambda: b"") as port:
        pass
    assert await outcome("tcp://", port) == await outcome("http://", port) == "no connection: Connection refused"
    assert await outcome("grpc://", port) == "gRPC status UNAVAILABLE"


async def test_a_grpc_check_follows_the_health_service(node: Node) -> None:
    port = int(node.client_address.rpartition(":")[2])
    async with asyncio.timeout(DEADLINE):
        while await outcome("grpc://", port) != "":  # noqa: ASYNC110  it serves a moment after it is ready
            await asyncio.sleep(0.01)
    assert await outcome("grpc:///gossip.v1.KeyValueService", port) == ""
    assert await outcome("grpc:///no.such.Service", port) == "gRPC status NOT_FOUND"


LOOPS = [asyncio.run, pytest.importorskip("uvloop").run]
"""The event loops that a node can run on. It uses uvloop if that is installed."""


@pytest.mark.real
@pytest.mark.parametrize("run", LOOPS)
def test_a_command_is_healthy_if_it_exits_with_0(run: Callable[[Any], None]) -> None:
    async def main() -> None:
        await command_probe(["true"])("")
        with pytest.raises(probes.CheckFailed, match="false exited with code 1"):
            await command_probe(["false"])("")
        with pytest.raises(probes.CheckFailed, match="no-such-program cannot be run: No such file"):
            await command_probe(["no-such-program"])("")

    run(main())


@pytest.mark.real
async def test_a_command_does_not_inherit_the_systemd_notify_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID", "PGUSER"):
        monkeypatch.setenv(name, "1")
    await command_probe(["sh", "-c", '[ "$NOTIFY_SOCKET$WATCHDOG_USEC$WATCHDOG_PID,$PGUSER" = ,1 ]'])("")


@pytest.mark.real
async def test_command_checks_work_if_the_parent_ignores_sigchld(tmp_path: Path) -> None:
    ignoring = (
        "import os, signal, sys; signal.signal(signal.SIGCHLD, signal.SIG_IGN); os.execv(sys.argv[1], sys.argv[1:])"
    )
    path = definitions_at(tmp_path / "services.toml", 'name = "db"\nport = 1\ncheck = {command = ["true"]}')
    node = await NodeProcess.start("--services-file", path, command=(sys.executable, "-c", ignoring))
    try:
        async with node.client() as client:
            await seen(client, "db", lambda found: [one.health for one in found] == ["healthy"])
    finally:
        await node.close()


def test_checks_are_rate_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checks, "MAX_CHECKS_PER_SECOND", 0.001)
    limiter = checks.CheckRateLimiter()
    assert [round(limiter.reserve_slot() / 1000) for _ in range(3)] == [1, 2, 3]


@pytest.mark.real
@pytest.mark.parametrize("run", LOOPS)
def test_a_hung_check_script_is_killed_with_its_children(tmp_path: Path, run: Callable[[Any], None]) -> None:
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    reading = os.open(pipe, os.O_RDONLY | os.O_NONBLOCK)

    def is_held() -> bool:
        """Whether a process has the pipe open."""
        try:
            return os.read(reading, 1) != b""
        except BlockingIOError:
            return True

    async def main() -> None:
        checking = asyncio.ensure_future(command_probe(["sh", "-c", f"sleep 1000 3> {pipe} & wait"])(""))
        await asyncio.sleep(0)
        wait_until(is_held)  # blocks the event loop, so the check cannot learn that its script has started
        checking.cancel()
        with pytest.raises(asyncio.CancelledError):
            await checking

    run(main())
    wait_until(lambda: not is_held())
    os.close(reading)


@pytest.mark.real
@pytest.mark.parametrize("left", ["script", "child"])
async def test_an_unkillable_check_command_is_neither_awaited_nor_run_twice(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, left: str
) -> None:
    runs, well = tmp_path / "runs", tmp_path / "well"
    runs.touch()
    hang = f"echo >> {runs}; exec sleep 1000" if left == "script" else f"sleep 1000 & echo >> {runs}; wait"
    probe = command_probe(["sh", "-c", f"[ -e {well} ] || {{ {hang}; }}"])
    kill, groups = os.killpg, []

    def kill_some(group: int, number: int) -> None:
        """Simulates a process group whose other processes belong to another user."""
        groups.append(group)
        if left == "child":
            os.kill(group, number)

    monkeypatch.setattr(os, "killpg", kill_some)
    async with asyncio.timeout(DEADLINE):
        checking = asyncio.ensure_future(probe(""))
        await until(runs.read_text)
        checking.cancel()
        with pytest.raises(asyncio.CancelledError):
            await checking
        for _ in range(3):
            with pytest.raises(probes.CheckFailed, match="sh from an earlier check is still running"):
                await probe("")
        assert runs.read_text() == "\n"
        await until(lambda: groups)
        kill(groups[0], signal.SIGKILL)
        well.touch()
        while True:
            try:
                await probe("")
                break
            except probes.CheckFailed:
                await asyncio.sleep(0.01)


@pytest.mark.real
async def test_a_program_on_a_disk_that_hangs_does_not_hold_up_the_node(tmp_path: Path) -> None:
    program = tmp_path / "program"
    program.write_text("#!/bin/sh\n")
    program.chmod(0o755)
    with program.open() as file:
        fcntl.fcntl(file, fcntl.F_SETSIG, signal.SIGURG)  # which does nothing
        fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)  # opening the file now blocks until the lease is released
        checking = asyncio.ensure_future(command_probe([str(program)])(""))
        await until(lambda: fcntl.fcntl(file, fcntl.F_GETLEASE) != fcntl.F_WRLCK)
        assert not checking.done()
    async with asyncio.timeout(DEADLINE):
        await checking


async def test_an_instance_with_a_failing_check_is_not_resolved_and_peers_see_the_cause() -> None:
    status = [b"200 OK"]
    health = answering(lambda: b"HTTP/1.1 " + status[0] + b"\r\n\r\n")
    async with health as port, pair() as (a, b), a.register("web", port, check=Check("http:///", interval=0.1)):
        await seen(b, "web", lambda found: [one.health for one in found] == ["healthy"])
        status[0] = b"500 Broken"
        (instance,) = await seen(b, "web", lambda found: [one.health for one in found] == ["unhealthy"])
        assert instance.cause == "HTTP status 500"
        assert await b.resolve("web") == []
        status[0] = b"404 Not Found"
        await seen(b, "web", lambda found: [one.cause for one in found] == ["HTTP status 404"])
        status[0] = b"200 OK"
        await seen(b, "web", lambda found: [one.health for one in found] == ["healthy"])


async def test_an_unexpected_error_fails_one_check_only(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def broken(host: str, port: int) -> None:
        raise RuntimeError("two\nlines" + "x" * 1000)

    async with pair() as (a, b), answering(lambda: b"") as port:
        with monkeypatch.context() as patched:
            patched.setattr(probes, "_open_connection", broken)
            async with a.register("web", port, check=Check("tcp://", interval=0.1)):
                (instance,) = await seen(b, "web", lambda found: [one.cause[:7] for one in found] == ["Runtime"])
                assert instance.cause.startswith("RuntimeError: two linesxxx")
                patched.undo()
                await seen(b, "web", lambda found: [one.health for one in found] == ["healthy"])


async def test_a_new_instance_where_another_one_drains_gets_no_requests_before_its_first_check() -> None:
    asked = 0

    def answer() -> bytes:
        nonlocal asked
        asked += 1
        return b"HTTP/1.1 200 OK\r\n\r\n" if asked == 1 else b"HTTP/1.1 503 Starting\r\n\r\n"

    check = Check("http:///", interval=3600)
    async with answering(answer) as port, pair() as (a, b), a.register("web", port, check=check) as old:
        await seen(b, "web", lambda found: [one.health for one in found] == ["healthy"])
        await old.drain(0)
        async with a.register("web", port, check=check) as new:
            assert (new.instance.health, new.instance.cause) == ("unhealthy", UNCHECKED)
            assert type(new.instance.cause) is str  # YAML rejects a subclass
            await seen(b, "web", lambda found: [one.cause for one in found] == ["HTTP status 503"])


async def test_an_instance_that_has_moved_but_never_answers_is_soon_unhealthy() -> None:
    async with pair() as (a, b):
        port = int(closed_port().rpartition(":")[2])
        await a.renew("web", port)
        await seen(b, "web", lambda found: [one.health for one in found] == ["healthy"])
        async with b.register("web", port, check=Check("tcp://", interval=3600)) as registration:
            assert registration.instance.health == "healthy"  # it stays listed during the move
            await seen(b, "web", lambda found: [one.health for one in found] == ["unhealthy"])


async def test_an_https_check_of_a_plaintext_server_reports_the_tls_error() -> None:
    async with answering(lambda: b"HTTP/1.1 200 OK\r\n\r\n") as port:
        assert "WRONG_VERSION_NUMBER" in await outcome("https:///", port)


# The services file


def definitions_at(path: Path, *services: str) -> str:
    path.write_text("\n".join(f"[[service]]\n{service}" for service in services))
    return str(path)


@pytest.mark.real
async def test_a_node_registers_what_its_file_says_and_follows_changes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gossip_grpc.node.discovery.services_file.FILE_POLL_INTERVAL", 0.01)
    file = tmp_path / "services.toml"
    well, ill = ('check = {command = ["true"]}', 'check = {command = ["false"], interval = "100ms"}')
    definitions_at(file, f'name = "db"\nport = 5432\ntags = ["v15"]\n{well}', f'name = "db"\nport = 5433\n{ill}')
    async with Node(config("a", services_file=str(file))) as node:
        found = await seen(node, "db", lambda found: {one.cause for one in found} == {"", "false exited with code 1"})
        assert {(one.port, one.health, one.tags) for one in found} == {
            (5432, "healthy", ("v15",)),
            (5433, "unhealthy", ()),
        }
        written = writes(node)
        definitions_at(file, 'name = "db"\nport = 5433\ncheck = {command = ["false"], interval = "100ms"}')
        await seen(node, "db", at(5433))
        assert writes(node) == [written[0] + 1]


DB = 'name = "db"\nport = 5432'


@pytest.fixture
async def following(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[tuple[Node, Path]]:
    """A node, and the file with the service that it has registered."""
    shorten(monkeypatch, "gossip_grpc.node.discovery.services_file.FILE_POLL_INTERVAL", 0.01)
    file = tmp_path / "services.toml"
    async with Node(config("a", services_file=definitions_at(file, DB))) as node:
        await seen(node, "db", at(5432))
        yield node, file


def logged(caplog: pytest.LogCaptureFixture, text: str) -> int:
    return sum(text in record.getMessage() for record in caplog.records)


async def until_logged(caplog: pytest.LogCaptureFixture, text: str) -> None:
    await until(lambda: logged(caplog, text))


@pytest.mark.parametrize(
    ("wrong", "problem"),
    [
        (f"[[service]]\n{DB}\ncheck = {{target = 'tcp://', failures = {{max = 3}}}}", "failures is {'max': 3}"),
        (f"[[service]]\n{DB}\n[[service]]\n{DB}\ntags = ['second']", "db at 127.0.0.1:5432 is in the file twice"),
        ("[[service", "is not valid TOML"),
        (None, "cannot be read"),
    ],
)
async def test_an_invalid_services_file_is_logged_once_and_ignored_until_fixed(
    following: tuple[Node, Path], caplog: pytest.LogCaptureFixture, wrong: str | None, problem: str
) -> None:
    node, file = following
    written = writes(node)
    if wrong is None:
        file.unlink()
    else:
        file.write_text(wrong)
    await until_logged(caplog, problem)
    await asyncio.sleep(0.1)  # many more polls of the file
    assert (logged(caplog, problem), writes(node)) == (1, written)
    definitions_at(file, 'name = "db"\nport = 5433')
    await seen(node, "db", at(5433))


async def test_an_unexpected_error_keeps_the_services_of_the_file(
    following: tuple[Node, Path], caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    node, file = following
    with monkeypatch.context() as patched:
        patched.setattr(input_files, "read_text", lambda _: 1 // 0)
        await until_logged(caplog, "ZeroDivisionError")
    definitions_at(file, DB, 'name = "db"\nport = 5433')
    await seen(node, "db", at(5432, 5433))


async def test_a_fifo_as_the_services_file_is_rejected_and_a_later_file_is_loaded(
    following: tuple[Node, Path], caplog: pytest.LogCaptureFixture
) -> None:
    node, file = following
    pipe = file.with_name("pipe")
    os.mkfifo(pipe)
    pipe.rename(file)
    await until_logged(caplog, "is not a regular file")
    new = file.with_name("new")
    definitions_at(new, 'name = "db"\nport = 5433')
    new.rename(file)
    await seen(node, "db", at(5433))


async def test_a_hung_disk_is_logged_once_and_the_file_is_reloaded_afterwards(
    following: tuple[Node, Path], caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    shorten(monkeypatch, "gossip_grpc.node.discovery.services_file.FILE_READ_TIMEOUT", 0.05)
    node, file = following
    answers, load, reads = threading.Event(), input_files.read_text, []

    def hang(path: str) -> str:
        reads.append(path)
        answers.wait(DEADLINE)
        return load(path)

    monkeypatch.setattr(input_files, "read_text", hang)
    try:
        await until_logged(caplog, "reading it takes more than")
        # No event shows that further polls have changed nothing.
        await asyncio.sleep(5 * (services_file.FILE_POLL_INTERVAL + services_file.FILE_READ_TIMEOUT))
        assert (logged(caplog, "reading it takes more than"), len(reads)) == (1, 1)
    finally:
        answers.set()
    lengthen(monkeypatch, "gossip_grpc.node.discovery.services_file.FILE_READ_TIMEOUT")
    definitions_at(file, 'name = "db"\nport = 5433')
    await seen(node, "db", at(5433))


async def test_services_removed_from_the_file_are_deregistered_and_logged(
    following: tuple[Node, Path], caplog: pytest.LogCaptureFixture
) -> None:
    node, file = following
    caplog.set_level("INFO")
    file.write_text("service = []")
    await seen(node, "db", at())
    await until_logged(caplog, "it was removed from the services file")
    definitions_at(file, DB)
    await seen(node, "db", at(5432))


async def test_a_partly_written_file_removes_no_service(
    following: tuple[Node, Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    node, _ = following
    written, looks = writes(node), []
    load = input_files.read_text

    def look(path: str) -> str:
        """Each poll finds the file partly written by another save."""
        looks.append(path)
        return "" if len(looks) % 2 else load(path)

    monkeypatch.setattr(input_files, "read_text", look)
    await until(lambda: len(looks) >= 10)
    assert writes(node) == written


async def test_a_service_of_the_file_is_deregistered_only_by_the_file(following: tuple[Node, Path]) -> None:
    node, file = following
    async with Node(config("other", node)) as other:
        await other.wait_ready()
        await seen(other, "db", at(5432))
        for asked in node, other:
            with pytest.raises(InvalidArgumentError, match=f"services.toml' of {node.config.node_id} lists"):
                await asked.deregister("db", 5432, address="127.0.0.1")
    await seen(node, "db", at(5432))
    file.write_text("service = []")
    await seen(node, "db", at())


@pytest.mark.parametrize(
    ("service", "problem"),
    [
        ('name = "a b"\nport = 1', "name is 'a b'"),
        ('name = "a"', "port is missing"),
        ('name = "a"\nport = "one"', "port is 'one'; expected an integer"),
        ('name = "a"\nport = 1\nprot = 2', "there is no 'prot'"),
        ('name = "a"\nport = 1\ncheck = 1', "check must be a string"),
        ('name = "a"\nport = 1\ncheck = {}', "a target or a command"),
        ('name = "a"\nport = 1\ncheck = {command = "ls"}', "command must be a list"),
        (
            'name = "a"\nport = 1\ncheck = {target = "tcp://", interval = "2 apples"}',
            "interval is '2 apples'; expected a number",
        ),
        ('name = "a"\nport = 1\ncheck = {target = "tcp://", interval = "9e999"}', "interval is '9e999'"),
        ('name = "a"\nport = 1\ncheck = {target = "tcp://", failures = -1}', "failures is -1; expected an integer"),
        ('name = "a"\nport = 1\ncheck = "ftp://"', "expected tcp://"),
        ("name = ", "is not valid TOML"),
    ],
)
async def test_a_node_does_not_start_with_a_wrong_services_file(tmp_path: Path, service: str, problem: str) -> None:
    path = definitions_at(tmp_path / "services.toml", service)
    with pytest.raises(ConfigError, match=problem):
        await Node(config("a", services_file=path)).start()


async def test_a_node_whose_name_cannot_be_looked_up_yet_registers_its_services_once_it_can(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    found: list[str] = []

    async def look_up(host: str, port: int) -> list[str]:
        if not found:
            raise OSError("not yet")
        return found

    monkeypatch.setattr("gossip_grpc.node.discovery.default_address.look_up", look_up)
    shorten(monkeypatch, "gossip_grpc.node.discovery.services_file.FILE_POLL_INTERVAL", 0.01)
    path = definitions_at(tmp_path / "services.toml", DB)
    async with Node(config("a", services_file=path, advertise="pod.example:7946")) as node:
        await until_logged(caplog, "host pod.example has no usable IP address")
        found.append("10.0.0.7:1")
        assert [str(one) for one in await seen(node, "db", at(5432))] == ["10.0.0.7:5432"]


async def test_a_remote_client_registers_at_its_own_address_and_cannot_target_the_nodes_loopback(node: Node) -> None:
    servicer = servicers(node).discovery

    async def register(**asked: Any) -> discovery_pb2.Instance:
        registration = discovery_pb2.Registration(service="web", port=80, **asked)
        request = discovery_pb2.DiscoveryServiceRegisterRequest(registration=registration)
        return (await servicer.Register(request, Caller(host="10.0.0.7"))).instance

    assert (await register()).address == "10.0.0.7"
    with pytest.raises(LocalError, match=r"registration\.address is 127\.0\.0\.1, which other machines cannot reach"):
        await register(address="127.0.0.1")
    with pytest.raises(LocalError, match="a node checks only the instance's own address"):
        await register(check=discovery_pb2.Check(target="http://localhost/"))


async def test_no_client_can_make_a_node_run_a_command(node: Node) -> None:
    for target in ("command:true", "exec://true", "file:///bin/true", "true"):
        with pytest.raises(InvalidArgumentError, match=r"check\.target"):
            await node.renew("web", 80, check=target)


# Channels


def health_server() -> tuple[grpc.Server, int]:
    """An application's gRPC server with the standard health service, and its port."""
    server = grpc.server(ThreadPoolExecutor(2), options=(("grpc.so_reuseport", 0),))
    health_pb2_grpc.add_HealthServicer_to_server(HealthServicer(), server)
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    return server, port


@pytest.mark.real
def test_a_grpc_channel_follows_the_instances_of_a_service() -> None:
    servers = [health_server() for _ in range(2)]
    with BlockingNode(config("a")) as node, Client(node.client_address, timeout=CALL_TIMEOUT) as client:
        node.wait_ready()
        with client.channel("web") as channel:
            stub: Any = health_pb2_grpc.HealthStub(channel)
            for (server, port), (_, following) in zip(servers, servers[1:] + servers[:1], strict=True):
                node.renew("web", port)
                assert stub.Check(health_pb2.HealthCheckRequest()).status == health_pb2.HealthCheckResponse.SERVING
                node.renew("web", following)
                node.deregister("web", port)
                wait_until(lambda: str(port) not in channel.target)  # noqa: B023  it is called at once
                if server is servers[0][0]:
                    server.stop(None).wait()
                    assert stub.Check.future(health_pb2.HealthCheckRequest()).result()
    servers[1][0].stop(None).wait()


def test_a_channel_reports_that_its_service_has_no_instances() -> None:
    with BlockingNode(config("a")) as node, Client(node.client_address, timeout=0.5) as client:
        node.wait_ready()
        with client.channel("web") as channel:
            stub: Any = health_pb2_grpc.HealthStub(channel)
            with pytest.raises(UnavailableError, match="there is no healthy instance of web"):
                stub.Check(health_pb2.HealthCheckRequest())


async def test_an_asyncio_channel_follows_the_instances_too() -> None:
    servers = [health_server() for _ in range(2)]
    async with Node(config("a")) as node, AsyncClient(node.client_address, timeout=CALL_TIMEOUT) as client:
        await node.wait_ready()
        await node.renew("web", servers[0][1])
        async with client.channel("web") as channel:
            stub: Any = health_pb2_grpc.HealthStub(channel)
            assert (await stub.Check(health_pb2.HealthCheckRequest())).status
            await node.renew("web", servers[1][1])
            await node.deregister("web", servers[0][1])
            await until(lambda: str(servers[0][1]) not in channel.target)
            await asyncio.to_thread(lambda: servers[0][0].stop(None).wait())
            assert (await stub.Check(health_pb2.HealthCheckRequest())).status
        with pytest.raises(UnavailableError, match="there is no healthy instance of none"):
            async with AsyncClient(node.client_address, timeout=0.5) as quick, quick.channel("none"):
                pass
    await asyncio.to_thread(lambda: servers[1][0].stop(None).wait())


async def test_the_log_says_when_a_service_fails_and_recovers(node: Node, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "gossip_grpc")
    with socket.socket() as program:
        program.bind(("127.0.0.1", 0))
        async with node.register("web", program.getsockname()[1], check="tcp://"):
            await until(lambda: "a service is unhealthy" in caplog.text)
            program.listen()
            await until(lambda: "a service is healthy again" in caplog.text)
    assert caplog.text.count("a service is unhealthy") == 1


async def test_instances_that_exceed_a_response_are_logged(
    node: Node, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(instances, "MAX_RESPONSE_INSTANCES", 3)
    for port in range(1, 11):
        await node.renew("many", port, ttl=3600)
    assert len(await node.resolve("many")) == 3
    assert "7 instances did not fit" in caplog.text
    assert len([one async for one in node.instances("many")]) == 10


@pytest.mark.long
async def test_many_instances_move_to_another_node_without_a_storm_of_health_checks() -> None:
    async with Node(config("a")) as a, Node(config("b", a)) as b, AsyncExitStack() as stack:
        await b.wait_ready()
        client = await stack.enter_async_context(AsyncClient([a.client_address, b.client_address], shuffle=False))
        for port in range(1, 201):
            await stack.enter_async_context(client.register("web", port, address="127.0.0.1"))
        await a.stop()
        await until(lambda: len(b.registry) == 200)
        assert sum(b._servers.standard_services[1].methods.calls.values()) < 50  # noqa: SLF001  metrics leave out health checks
