"""Long-lived client streams: watches, subscriptions and registrations resume after any connection failure."""

import asyncio
import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, aclosing, closing
from typing import Any

import grpc
import pytest

from gossip_grpc import AsyncClient, Client, GossipError, Node, PermissionDeniedError
from gossip_grpc.client import AsyncRegistration, KeyValueEvent, Registration
from gossip_grpc.client.streaming import background_stream, streams
from gossip_grpc.errors import Reason
from gossip_grpc.gen.gossip.v1 import common_pb2, discovery_pb2, kv_pb2
from tests.client import proxy
from tests.client.fake_node import FakeNode, Fault, serving
from tests.support.nodes import config, threads, until, wait_until
from tests.support.processes import DEADLINE
from tests.support.timing import CALL_TIMEOUT, shorten

Code = grpc.StatusCode
WATCH, HOLD = kv_pb2.KeyValueServiceWatchRequest, discovery_pb2.DiscoveryServiceHoldRequest
UNKNOWN_TOKEN = Fault(Code.UNAUTHENTICATED, "the token is not in the access file", "UNAUTHENTICATED")


def current(token: str) -> kv_pb2.KeyValueServiceWatchResponse:
    return kv_pb2.KeyValueServiceWatchResponse(kind=kv_pb2.KEY_VALUE_EVENT_KIND_CURRENT, resume_token=token)


def put(key: str, token: str) -> kv_pb2.KeyValueServiceWatchResponse:
    return kv_pb2.KeyValueServiceWatchResponse(kind=kv_pb2.KEY_VALUE_EVENT_KIND_PUT, key=key, resume_token=token)


async def watched(client: AsyncClient, count: int, told: threading.Event) -> list[str]:
    """Return the first events of a watch as strings. Sets `told` once the first event has arrived."""
    found: list[str] = []
    async with client, aclosing(client.kv.watch()) as events:
        while len(found) < count:
            found.append(_in_words(await anext(events)))
            told.set()
    return found


def watched_by_thread(client: Client, count: int, told: threading.Event) -> list[str]:
    """The same for the blocking client."""
    found: list[str] = []
    with client, closing(client.kv.watch()) as events:
        while len(found) < count:
            found.append(_in_words(next(events)))
            told.set()
    return found


@pytest.fixture(params=["blocking", "asyncio"])
def watch(request: pytest.FixtureRequest) -> Callable[..., list[str]]:
    """Watches with either kind of client."""
    if request.param == "blocking":
        return lambda address, *more: watched_by_thread(Client(address), *more)
    return lambda address, *more: asyncio.run(watched(AsyncClient(address), *more))


def _in_words(event: KeyValueEvent) -> str:
    return f"{event.kind} {event.key}".strip()


@pytest.fixture
def node() -> Iterator[FakeNode]:
    with serving() as found:
        yield found


def answers(node: FakeNode, request: type[Any], *scripts: list[Any]) -> None:
    """Script the responses of successive calls. The last script repeats for all later calls."""
    left = iter(scripts)
    node.answers[request] = lambda _: next(left, scripts[-1])


# Watches

BROKEN: dict[str, proxy.Frames] = {
    **{f"reset {code}": proxy.reset(code) for code in (0, 2, 5, 7, 8, 11)},
    **{f"a page with status {status}": proxy.page(status) for status in ("200", "400", "401", "403", "404", "502")},
    "an end without trailers": proxy.end,
    "the end of the connection": proxy.goaway,
}


@pytest.mark.real
@pytest.mark.parametrize("what", BROKEN)
def test_a_watch_resumes_after_any_proxy_error(watch: Callable[..., list[str]], what: str) -> None:
    told, broken = threading.Event(), BROKEN[what]

    def when_told(stream: int) -> bytes:
        assert told.wait(DEADLINE)
        return proxy.reset(2)(stream) if "page" in what else broken(stream)  # a page is a complete response

    first, later = proxy.messages(current("t1")), proxy.messages(put("a", "t2"))
    with proxy.proxy([first, when_told], [broken], [later]) as address:
        assert watch(address, 2, told) == ["current", "put a"]


def test_a_watch_logs_an_outage_once_and_its_recovery(node: FakeNode, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "gossip_grpc")
    lost = Fault(Code.INTERNAL, "reset")
    answers(node, WATCH, [current("t1"), lost], *[[lost]] * 4, [put("a", "t2")])
    assert watched_by_thread(Client(node.address), 2, threading.Event()) == ["current", "put a"]
    waits, works = [record.getMessage() for record in caplog.records]
    assert waits.startswith("KeyValueService.Watch has failed and is retrying: the call to 127.0.0.1:")
    assert works == "KeyValueService.Watch works again"


def test_a_watch_restarts_if_its_resume_token_is_rejected(node: FakeNode) -> None:
    """An upgrade may change the token format, and a change of the caller's permissions invalidates tokens."""
    foreign = Fault(Code.INVALID_ARGUMENT, "whose token?", "INVALID_ARGUMENT", {"resume_token": "is not ours"})
    answers(node, WATCH, [current("t1"), Fault(Code.UNAVAILABLE, "gone")], [foreign], [put("a", "t2")])
    assert watched_by_thread(Client(node.address), 3, threading.Event()) == ["current", "reset", "put a"]
    assert [request.resume_token for request in node.requests] == ["", "t1", ""]


def test_a_stream_retries_until_the_nodes_have_reloaded_a_new_token(
    node: FakeNode, watch: Callable[..., list[str]]
) -> None:
    answers(node, WATCH, [UNKNOWN_TOKEN], [UNKNOWN_TOKEN], [UNKNOWN_TOKEN], [current("t1")])
    assert watch(node.address, 1, threading.Event()) == ["current"]


def test_a_stream_fails_if_its_token_stays_unknown(
    node: FakeNode, watch: Callable[..., list[str]], monkeypatch: pytest.MonkeyPatch
) -> None:
    shorten(monkeypatch, streams, "TOKEN_PROPAGATION_TIMEOUT", 0.2)
    answers(node, WATCH, [UNKNOWN_TOKEN])
    with pytest.raises(PermissionDeniedError, match="the token is not in the access file"):
        watch(node.address, 1, threading.Event())


# Registrations

HELD = discovery_pb2.DiscoveryServiceHoldResponse(instance=discovery_pb2.Instance(service="web", port=80))
OVER = "the instance was deregistered"


def wait_for(registration: AsyncRegistration | Registration, *, over: bool) -> None:
    """Wait until a registration has ended (`over`), or else until it has no problem."""
    wait_until(lambda: registration.problem == (OVER if over else None))


async def hold(address: str) -> None:
    """Register an instance, and wait until a node ends the registration."""
    async with AsyncClient(address) as client, client.register("web", 80) as registration:
        await asyncio.to_thread(wait_for, registration, over=True)


def hold_by_thread(address: str) -> None:
    """The same with a blocking client."""
    with Client(address) as client, client.register("web", 80) as registration:
        wait_for(registration, over=True)


@pytest.fixture(params=["blocking", "asyncio"])
def held(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Callable[[str], object]:
    """Registers an instance with either kind of client, until a node ends the registration."""
    shorten(monkeypatch, background_stream, "RECONNECT_DELAY", 0.01)
    shorten(monkeypatch, background_stream, "REJECTED_BACKOFF", 0.01)
    return hold_by_thread if request.param == "blocking" else lambda address: asyncio.run(hold(address))


def test_a_registration_survives_any_error_from_its_node(
    node: FakeNode, held: Callable[[str], object], caplog: pytest.LogCaptureFixture
) -> None:
    faults = [
        UNKNOWN_TOKEN,
        Fault(Code.PERMISSION_DENIED, "not this service", "PERMISSION_DENIED"),
        Fault(Code.INVALID_ARGUMENT, "not this address", "INVALID_ARGUMENT"),
        Fault(Code.RESOURCE_EXHAUSTED, "full", "RECORD_LIMIT"),
        Fault(Code.INTERNAL, "a bug", "INTERNAL"),
        Fault(Code.UNIMPLEMENTED, "a proxy's page"),
    ]
    answers(node, HOLD, *([HELD, fault] for fault in faults), *([fault] for fault in faults), [HELD])
    held(node.address)
    assert len(node.requests) == 2 * len(faults) + 1
    assert caplog.messages[-1] == f"the registration of web at port 80 has ended: {OVER}"


def test_a_registration_reports_its_problem_and_drains_without_a_node(
    node: FakeNode, caplog: pytest.LogCaptureFixture
) -> None:
    gone = Fault(Code.UNAVAILABLE, "the node is gone")
    open_again = threading.Event()
    first: Iterator[list[Any]] = iter([[HELD, gone]])
    node.answers[HOLD] = lambda _: next(first, [HELD] if open_again.is_set() else [gone])
    with Client(node.address, timeout=0.2) as client, client.register("web", 80) as registration:
        registration.drain(0)
        assert "the node is gone" in str(registration.problem)
        open_again.set()
        wait_for(registration, over=True)
    assert node.requests[-1].registration.draining
    assert len([line for line in caplog.messages if "has failed and is retrying" in line]) == 1


def entry(key: str, text: str) -> kv_pb2.KeyValueServiceWatchResponse:
    found = kv_pb2.Entry(key=key, value=common_pb2.Value(text=text))
    return kv_pb2.KeyValueServiceWatchResponse(kind=kv_pb2.KEY_VALUE_EVENT_KIND_SNAPSHOT, key=key, entry=found)


def test_a_mirror_keeps_its_contents_until_a_new_snapshot_and_reports_the_differences(node: FakeNode) -> None:
    gone = Fault(Code.UNAVAILABLE, "the node is gone")
    reset = kv_pb2.KeyValueServiceWatchResponse(kind=kv_pb2.KEY_VALUE_EVENT_KIND_RESET)
    is_back = threading.Event()
    scripts: Iterator[list[Any]] = iter([[entry("a", "1"), entry("b", "1"), entry("d", "1"), current("t1"), gone]])
    late: Iterator[list[Any]] = iter(
        [[reset, entry("a", "2"), gone], [entry("a", "2"), entry("c", "1"), entry("d", "1"), current("t2")]]
    )
    node.answers[WATCH] = lambda _: next(scripts, next(late, [current("t2")]) if is_back.is_set() else [gone])
    changes: list[tuple[str, object]] = []

    def changed(key: str, value: object) -> None:
        changes.append((key, value))
        raise ValueError("a mistake of the program")

    with Client(node.address) as client, client.kv.mirror(on_change=changed) as known:
        wait_until(lambda: known.age > 0)
        assert "the node is gone" in str(known.problem)
        assert dict(known) == {"a": "1", "b": "1", "d": "1"}
        is_back.set()
        wait_until(lambda: len(changes) == 3)
        assert changes == [("a", "2"), ("b", None), ("c", "1")]
        assert dict(known) == {"a": "2", "c": "1", "d": "1"}


def test_a_registration_ends_with_its_client(node: FakeNode) -> None:
    answers(node, HOLD, [HELD, Fault(Code.UNAVAILABLE, "gone")])
    client = Client(node.address)
    client.register("ending", 80)
    [thread] = threads("gossip-grpc: the registration of ending at port 80")
    client.close()
    thread.join(DEADLINE)
    assert not thread.is_alive()


async def test_a_registration_at_an_embedded_node_survives_its_restart() -> None:
    node = Node(config())
    await node.start()
    await node.wait_ready()
    async with node.register("web", 80) as registration:
        await node.stop()
        await asyncio.sleep(0)
        assert "the node is stopping" in str(registration.problem)
        await node.start()
        await asyncio.to_thread(wait_for, registration, over=False)
        assert [instance.port for instance in await node.resolve("web")] == [80]
    await node.stop()


# Calls

GET, PUT = kv_pb2.KeyValueServiceGetRequest, kv_pb2.KeyValueServicePutRequest


@pytest.mark.real
@pytest.mark.parametrize("what", ["reset 7", "a page with status 401", "a page with status 403"])
def test_a_write_that_a_proxy_rejects_fails_over(node: FakeNode, what: str) -> None:
    node.answers[PUT] = kv_pb2.KeyValueServicePutResponse()
    no_health = proxy.page("404")
    with proxy.proxy([no_health], [BROKEN[what]]) as address, Client([address, node.address], shuffle=False) as client:
        client.kv.put("k", "v")
    assert len(node.requests) == 1


@pytest.mark.real
@pytest.mark.parametrize("what", ["reset 2", "a page with status 502", "an end without trailers"])
def test_only_reads_are_retried_if_a_proxy_may_have_forwarded_the_call(node: FakeNode, what: str) -> None:
    node.answers[GET] = kv_pb2.KeyValueServiceGetResponse(entry=kv_pb2.Entry(value=common_pb2.Value(text="v")))
    no_health = proxy.page("404")
    with proxy.proxy([no_health], [BROKEN[what]]) as address, Client([address, node.address], shuffle=False) as client:
        assert client.kv.get("k").value == "v"
    with (
        proxy.proxy([no_health], [BROKEN[what]]) as address,
        Client([address, node.address], shuffle=False) as client,
        pytest.raises(GossipError) as caught,
    ):
        client.kv.put("k", "v")
    assert caught.value.may_have_taken_effect
    assert [type(request) for request in node.requests] == [GET]


# Clusters


def named(cluster: str, address: str) -> Node:
    return Node(config(cluster, cluster=cluster, client_listen=address))


@pytest.mark.parametrize("kind", [Client, AsyncClient])
async def test_a_registration_never_moves_to_another_cluster(
    caplog: pytest.LogCaptureFixture, kind: type[Client] | type[AsyncClient]
) -> None:
    async with named("other", "127.0.0.1:0") as other, AsyncExitStack() as stack:
        async with named("home", "127.0.0.1:0") as home:
            await home.wait_ready()
            await other.wait_ready()
            address = home.client_address
            client = kind([address, other.client_address], shuffle=False)
            if isinstance(client, AsyncClient):
                await stack.enter_async_context(client)
                registration: Any = await stack.enter_async_context(client.register("web", 80))
            else:
                stack.callback(client.close)
                registration = await asyncio.to_thread(client.register, "web", 80)
        await until(lambda: "this node belongs to the cluster 'other', and the caller to 'home'" in caplog.text)
        async with named("home", address) as home:
            await asyncio.to_thread(wait_for, registration, over=False)
            assert [instance.port for instance in await home.resolve("web")] == [80]
            assert [instance async for instance in other.instances()] == []
            assert len([message for message in caplog.messages if "has rejected this client" in message]) == 1


async def test_a_client_does_not_write_to_another_cluster_that_took_over_its_address() -> None:
    async with AsyncExitStack() as stack:
        async with named("home", "127.0.0.1:0") as home:
            await home.wait_ready()
            client = await stack.enter_async_context(AsyncClient(home.client_address, timeout=CALL_TIMEOUT))
            async with aclosing(client.kv.watch()) as events:
                await anext(events)
        async with named("other", client.address) as other:
            await other.wait_ready()
            reason = None
            while reason is None:  # gRPC reconnects after a backoff
                with pytest.raises(GossipError) as refused:
                    await client.kv.put("k", "v")
                reason = refused.value.reason
            assert reason == Reason.FOREIGN_CLUSTER
