"""Both clients with the addresses of several fake nodes: failover, retries, and resuming streams."""

# ruff: noqa: S105 - resume tokens are no secrets

import asyncio
import socket
import time
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from typing import Any

import grpc
import pytest
from google.protobuf.message import Message
from grpc_health.v1 import health_pb2

from gossip_grpc.client import (
    AsyncClient,
    Client,
    DeadlineError,
    GossipError,
    InvalidArgumentError,
    ResourceExhaustedError,
    UnavailableError,
)
from gossip_grpc.client.operations import counters, kv
from gossip_grpc.client.transport.failover import Targets
from gossip_grpc.gen.gossip.v1 import common_pb2, counter_pb2, discovery_pb2, event_pb2, kv_pb2
from tests.client.fake_node import FakeNode, Fault, serving
from tests.support.nodes import wait_until
from tests.support.ports import closed_port
from tests.support.processes import DEADLINE
from tests.support.timing import CALL_TIMEOUT

Code = grpc.StatusCode
LOST = Fault(Code.UNAVAILABLE, "Socket closed")
NOT_READY = Fault(Code.UNAVAILABLE, "this node is not ready", "NOT_READY", retry_after=30.0)
STOPPING = Fault(Code.UNAVAILABLE, "the node stops", "STOPPING", retry_after=0.05)
GOT = kv_pb2.KeyValueServiceGetResponse(entry=kv_pb2.Entry(key="k", value=common_pb2.Value(text="v")))
PUT = kv_pb2.KeyValueServicePutResponse()


@contextmanager
def nodes(count: int) -> Iterator[list[FakeNode]]:
    with ExitStack() as stack:
        yield [stack.enter_context(serving()) for _ in range(count)]


@pytest.fixture
def two() -> Iterator[list[FakeNode]]:
    with nodes(2) as found:
        yield found


class Hurried(Targets):
    """Targets whose deadline expires as soon as every address has failed once, however long that takes."""

    def __init__(self, addresses: Iterable[str], *, shuffle: bool = False) -> None:
        super().__init__(addresses, shuffle=shuffle, clock=self._now)

    def _now(self) -> float:
        return time.monotonic() + (DEADLINE if all(target.failures for target in self.in_preferred_order()) else 0.0)


def client_of(*found: FakeNode | str, timeout: float = DEADLINE, **more: Any) -> Client:
    addresses = [one if isinstance(one, str) else one.address for one in found]
    return Client(addresses, timeout=timeout, shuffle=False, **more)


# Calls


async def run_async(client: AsyncClient, call: Any) -> object:
    async with client:
        return await client.run(call)


@pytest.fixture(params=["blocking", "asyncio"])
def run(request: pytest.FixtureRequest) -> Callable[..., object]:
    """Makes one call of the table, with either kind of client."""

    def blocking(call: Any, *found: FakeNode | str, timeout: float = DEADLINE, **more: Any) -> object:
        with client_of(*found, timeout=timeout, **more) as client:
            return client.run(call)

    def on_a_loop(call: Any, *found: FakeNode | str, timeout: float = DEADLINE, **more: Any) -> object:
        addresses = [one if isinstance(one, str) else one.address for one in found]
        return asyncio.run(run_async(AsyncClient(addresses, timeout=timeout, shuffle=False, **more), call))

    return blocking if request.param == "blocking" else on_a_loop


def test_a_dead_address_is_skipped(run: Callable[..., object], two: list[FakeNode]) -> None:
    two[0].answers[kv_pb2.KeyValueServicePutRequest] = PUT
    run(kv.put_entry("k", "v"), closed_port(), two[0])
    assert len(two[0].requests) == 1


def test_a_write_fails_over_from_a_node_that_is_not_ready(run: Callable[..., object], two: list[FakeNode]) -> None:
    two[0].answers[kv_pb2.KeyValueServicePutRequest] = NOT_READY
    two[1].answers[kv_pb2.KeyValueServicePutRequest] = PUT
    run(kv.put_entry("k", "v"), *two)
    assert [len(node.requests) for node in two] == [1, 1]


@pytest.mark.parametrize(
    "fault",
    [
        Fault(Code.CANCELLED, "CANCELLED"),
        Fault(Code.UNAVAILABLE, "failed to connect to all addresses; Handshake read failed (Endpoint closing)"),
        Fault(Code.UNAVAILABLE, "failed to connect to all addresses; timed out before receiving SETTINGS frame"),
        Fault(Code.UNAVAILABLE, "failed to connect to all addresses; last error: tcp handshaker shutdown"),
    ],
    ids=lambda fault: fault.message,
)
def test_a_call_that_a_stopping_or_busy_node_never_started_is_retried_at_a_single_address(
    run: Callable[..., object], two: list[FakeNode], fault: Fault
) -> None:
    answers = iter([fault, PUT])
    two[0].answers[kv_pb2.KeyValueServicePutRequest] = lambda _: next(answers)  # type: ignore[assignment]
    run(kv.put_entry("k", "v"), two[0])
    assert len(two[0].requests) == 2


def test_a_node_that_reports_not_serving_is_skipped(run: Callable[..., object], two: list[FakeNode]) -> None:
    two[0].health = health_pb2.HealthCheckResponse(status=health_pb2.HealthCheckResponse.NOT_SERVING)
    two[1].answers[kv_pb2.KeyValueServiceGetRequest] = GOT
    run(kv.get_entry("k"), *two)
    assert [len(node.requests) for node in two] == [0, 1]


def test_reads_are_attempted_even_if_no_node_is_serving(run: Callable[..., object], two: list[FakeNode]) -> None:
    for node in two:
        node.health = health_pb2.HealthCheckResponse(status=health_pb2.HealthCheckResponse.NOT_SERVING)
        node.answers[kv_pb2.KeyValueServiceGetRequest] = GOT
    run(kv.get_entry("k"), *two)


def test_an_unresponsive_address_does_not_leave_a_write_in_doubt(
    run: Callable[..., object], two: list[FakeNode]
) -> None:
    two[0].answers[kv_pb2.KeyValueServicePutRequest] = PUT
    with socket.create_server(("127.0.0.1", 0)) as silent:
        run(kv.put_entry("k", "v"), f"127.0.0.1:{silent.getsockname()[1]}", two[0])
    assert len(two[0].requests) == 1


def test_a_read_whose_response_is_lost_is_retried_at_the_next_node(
    run: Callable[..., object], two: list[FakeNode]
) -> None:
    two[0].answers[kv_pb2.KeyValueServiceGetRequest] = LOST
    two[1].answers[kv_pb2.KeyValueServiceGetRequest] = GOT
    run(kv.get_entry("k"), *two)


def test_a_put_whose_response_is_lost_is_not_retried(run: Callable[..., object], two: list[FakeNode]) -> None:
    for node in two:
        node.answers[kv_pb2.KeyValueServicePutRequest] = LOST
    with pytest.raises(UnavailableError, match=r"Socket closed.*; the write may have taken effect$") as caught:
        run(kv.put_entry("k", "v"), *two)
    assert caught.value.may_have_taken_effect
    assert [attempt.address for attempt in caught.value.attempts] == [two[0].address]
    assert [len(node.requests) for node in two] == [1, 0]


class Ledger:
    """Fake nodes that apply each request_id once, and drop responses after applying the increment."""

    def __init__(self, nodes: list[FakeNode], *, lost: int) -> None:
        self.counted: dict[str, int] = {}
        self.calls = 0
        self._lost = lost
        for node in nodes:
            node.answers[counter_pb2.CounterServiceAddRequest] = self._add

    def _add(self, request: counter_pb2.CounterServiceAddRequest) -> Message | Fault:
        self.calls += 1
        assert request.request_id
        self.counted[request.request_id] = request.amount
        if self.calls <= self._lost:
            return LOST
        return counter_pb2.CounterServiceAddResponse(counter=counter_pb2.Counter(value=sum(self.counted.values())))


@pytest.mark.parametrize("count", [1, 2])
def test_an_increment_whose_response_is_lost_is_retried_and_counts_once(
    run: Callable[..., object], two: list[FakeNode], count: int
) -> None:
    ledger = Ledger(two, lost=3)
    assert run(counters.add_to_counter("c", 5), *two[:count]) == 5
    assert ledger.calls == 4


def test_each_increment_gets_a_new_request_id_unless_one_is_given(two: list[FakeNode]) -> None:
    ledger = Ledger(two, lost=0)
    with client_of(*two) as client:
        assert [client.counter.add("c", 1) for _ in range(3)] == [1, 2, 3]
        assert [client.counter.add("c", 1, request_id="mine") for _ in range(2)] == [4, 4]
    assert "mine" in ledger.counted


def test_an_increment_with_an_empty_request_id_is_not_retried(run: Callable[..., object], two: list[FakeNode]) -> None:
    two[0].answers[counter_pb2.CounterServiceAddRequest] = LOST
    with pytest.raises(UnavailableError) as caught:
        run(counters.add_to_counter("c", 1, request_id=""), *two)
    assert caught.value.may_have_taken_effect
    assert two[1].requests == []


def test_a_publish_whose_response_is_lost_is_retried_with_the_same_request_id(two: list[FakeNode]) -> None:
    two[0].answers[event_pb2.EventServicePublishRequest] = LOST
    two[1].answers[event_pb2.EventServicePublishRequest] = event_pb2.EventServicePublishResponse()
    with client_of(*two) as client:
        client.event.publish("t", "x")
    [first], [second] = (node.requests for node in two)
    assert first.request_id == second.request_id != ""


def test_a_temporarily_rejected_upload_fails_over_completely(two: list[FakeNode]) -> None:
    two[0].health = health_pb2.HealthCheckResponse(status=health_pb2.HealthCheckResponse.SERVING)
    upload = kv_pb2.KeyValueServicePutManyRequest
    answers: Iterator[Message | Fault] = iter([NOT_READY, kv_pb2.KeyValueServicePutManyResponse(written=2)])
    for node in two:
        node.answers[upload] = lambda _: next(answers)
    with client_of(*two) as client:
        assert client.kv.put_many({"a": "1", "b": "2"}).count == 2
    assert [[entry.key for entry in node.requests[0].entries] for node in two] == [["a", "b"], ["a", "b"]]


def test_the_error_lists_every_attempt_and_its_problem(
    run: Callable[..., object], two: list[FakeNode], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gossip_grpc.client.base.Targets", Hurried)
    dead = closed_port()
    two[0].answers[kv_pb2.KeyValueServicePutRequest] = NOT_READY
    with pytest.raises(UnavailableError) as caught:
        run(kv.put_entry("k", "v"), dead, two[0])
    text = str(caught.value)
    assert f"{dead}: connection refused" in text
    assert f"{two[0].address}: this node is not ready" in text
    assert text.endswith("; nothing was written")
    assert caught.value.reason == "NOT_READY"
    assert {attempt.address for attempt in caught.value.attempts} == {dead, two[0].address}


def test_a_failed_address_does_not_delay_every_call(two: list[FakeNode]) -> None:
    two[0].answers[kv_pb2.KeyValueServiceGetRequest] = LOST
    two[1].answers[kv_pb2.KeyValueServiceGetRequest] = GOT
    with client_of(*two) as client:
        for _ in range(20):
            client.kv.get("k")
        assert client.address == two[1].address
    assert [len(node.requests) for node in two] == [1, 20]


def test_with_retries_off_each_call_is_one_attempt(run: Callable[..., object], two: list[FakeNode]) -> None:
    two[0].answers[kv_pb2.KeyValueServiceGetRequest] = LOST
    with pytest.raises(UnavailableError):
        run(kv.get_entry("k"), *two, retries=False)
    assert [len(node.requests) for node in two] == [1, 0]


def test_a_call_can_override_the_timeout(run: Callable[..., object]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        with pytest.raises(DeadlineError, match=r"did not respond within 0\.1 s"):
            run(kv.get_entry("k", timeout=0.1), address, timeout=3600.0)


@pytest.mark.parametrize("timeout", [0, -1, float("nan"), float("inf"), "5", True])
def test_a_timeout_that_is_no_positive_number_of_seconds_is_rejected(timeout: Any) -> None:
    with pytest.raises(InvalidArgumentError, match="timeout must be a number of seconds above 0, not"):
        kv.get_entry("k", timeout=timeout)


def test_addresses_are_validated_and_deduplicated() -> None:
    with Client(["a:1", "b:2", "a:1"], shuffle=False) as client:
        assert (client.addresses, client.address) == (("a:1", "b:2"), "a:1")
    with pytest.raises(InvalidArgumentError, match="address is an empty list; give at least one node"):
        Client([])
    with Client("a:1, b:2") as client, Client("ipv4:127.0.0.1:1,127.0.0.1:2") as target:
        assert (client.addresses, target.addresses) == (("a:1", "b:2"), ("ipv4:127.0.0.1:1,127.0.0.1:2",))
    with pytest.raises(InvalidArgumentError, match=r"address must be HOST or HOST:PORT .*, not ','"):
        Client(",")
    with grpc.insecure_channel("a:1") as channel, pytest.raises(InvalidArgumentError, match="omit the channel"):
        Client(["a:1", "b:2"], channel=channel)


# Streams


def shown(key: str, token: str = "") -> Message:
    kind = kv_pb2.KEY_VALUE_EVENT_KIND_PUT if token else kv_pb2.KEY_VALUE_EVENT_KIND_SNAPSHOT
    return kv_pb2.KeyValueServiceWatchResponse(kind=kind, key=key, resume_token=token)


def marked(kind: str, token: str = "") -> Message:
    number = kv_pb2.KeyValueEventKind.Value(f"KEY_VALUE_EVENT_KIND_{kind}")
    return kv_pb2.KeyValueServiceWatchResponse(kind=number, resume_token=token, cause="so it is")


class Watched:
    """Fake nodes with scripted watches: each call plays the next script, whichever node receives it."""

    def __init__(self, found: list[FakeNode], request: type[Message], *scripts: list[Any]) -> None:
        self.tokens: list[str] = []
        self._scripts = iter(scripts)
        for node in found:
            node.answers[request] = self._next

    def _next(self, request: Any) -> list[Any]:
        script = next(self._scripts, None)
        if script is None:
            return [Fault(Code.INVALID_ARGUMENT, "the script is over", "INVALID_ARGUMENT")]
        self.tokens.append(request.resume_token)
        return script


def scripted[T](events: Iterable[T]) -> Iterator[T]:
    """Yield a stream's events until its script ends."""
    with pytest.raises(GossipError, match="the script is over"):
        yield from events


WATCH = kv_pb2.KeyValueServiceWatchRequest


def watched(client: Client, token: str = "", **more: Any) -> tuple[list[str], GossipError]:
    """Return the kinds and keys of a watch's events, and the error that ends the watch."""
    found = []
    with pytest.raises(GossipError) as caught, closing(client.kv.watch("", token, **more)) as events:  # noqa: PT012
        for event in events:
            found.append(f"{event.kind} {event.key}".strip())  # noqa: PERF401 - those until it fails are wanted
    return found, caught.value


TOO_SLOW = Fault(Code.RESOURCE_EXHAUSTED, "too slow", "SLOW_WATCHER", metadata={"resume_token": "t5"}, retry_after=0.05)


@pytest.mark.parametrize(
    ("scripts", "tokens", "events"),
    [
        pytest.param(
            [
                [shown("a"), marked("CURRENT", "t1"), shown("b", "t2"), STOPPING],
                [marked("RESET"), shown("b"), marked("CURRENT", "u1"), LOST],
                [shown("c", "u2"), marked("CURRENT", "u2")],
            ],
            ["", "t2", "u1"],
            "snapshot a, current, put b, reset, snapshot b, current, put c, current",
            id="at the next node, after the last token",
        ),
        pytest.param(
            [[marked("CURRENT", "t1")], [shown("a", "t2")]],
            ["", "t1"],
            "current, put a",
            id="if its node ends it without an error",
        ),
        pytest.param(  # resuming with the old token would skip the entries that the reset made the caller discard
            [[marked("RESET"), shown("a"), LOST], [shown("b"), marked("CURRENT", "t")]],
            ["old", ""],
            "reset, snapshot a, reset, snapshot b, current",
            id="without the token from before a reset",
        ),
        pytest.param(
            [[LOST], [shown("b", "t2"), marked("CURRENT", "t2")]],
            ["t1", "t1"],
            "put b, current",
            id="with the caller's token if it was lost before it began",
        ),
        pytest.param(
            [[marked("CURRENT", "t1"), TOO_SLOW], [shown("b", "t6"), marked("CURRENT", "t6")]],
            ["", "t5"],
            "current, put b, current",
            id="with the token that the node gave a slow watcher",
        ),
    ],
)
def test_a_watch_resumes_until_it_is_rejected_permanently(
    two: list[FakeNode], scripts: list[list[Any]], tokens: list[str], events: str
) -> None:
    told = Watched(two, WATCH, *scripts)
    with client_of(*two) as client:
        found, error = watched(client, tokens[0])
    assert (", ".join(found), str(error)) == (events, "the script is over")
    assert told.tokens == tokens


def test_a_watch_interrupted_during_its_snapshot_restarts_with_reset(two: list[FakeNode]) -> None:
    told = Watched(two, WATCH, [shown("a"), LOST], [shown("b"), marked("CURRENT", "t")])
    with client_of(*two) as client:
        found = list(scripted(client.kv.watch()))
    assert [f"{event.kind} {event.key}".strip() for event in found] == ["snapshot a", "reset", "snapshot b", "current"]
    assert found[1].cause == (
        f"{two[0].address} was lost (Socket closed) before the snapshot was complete: the stream starts over"
    )
    assert told.tokens == ["", ""]


def test_watches_ask_for_batches_and_deltas() -> None:
    with serving() as node, client_of(node) as client:
        node.answers[WATCH] = [marked("CURRENT", "t")]
        node.answers[discovery_pb2.DiscoveryServiceWatchRequest] = [
            discovery_pb2.DiscoveryServiceWatchResponse(offset=1)
        ]
        for watch in (client.kv.watch(), client.watch_service("web")):
            with closing(watch):
                next(watch)
    requests = {type(request): request for request in node.requests}
    assert requests[WATCH].allow_batches
    assert requests[discovery_pb2.DiscoveryServiceWatchRequest].allow_deltas


def test_a_watcher_that_is_too_slow_for_the_snapshot_gets_an_error(two: list[FakeNode]) -> None:
    slow = Fault(Code.RESOURCE_EXHAUSTED, "start over, and read faster", "SLOW_WATCHER", retry_after=0.05)
    Watched(two, WATCH, [shown("a"), slow])
    with client_of(*two) as client:
        found, error = watched(client)
    assert found == ["snapshot a"]
    assert isinstance(error, ResourceExhaustedError)


def test_without_reconnect_a_watch_raises_its_error_with_the_resume_token(two: list[FakeNode]) -> None:
    Watched(two, WATCH, [marked("CURRENT", "t1"), LOST])
    with client_of(*two) as client:
        found, error = watched(client, reconnect=0)
    assert found == ["current"]
    assert isinstance(error, UnavailableError)
    assert error.metadata["resume_token"] == "t1"


def test_a_watch_retries_for_as_long_as_reconnect_allows() -> None:
    with serving() as node:
        node.answers[WATCH] = lambda request: [*([] if request.resume_token else [marked("CURRENT", "t1")]), STOPPING]
        with client_of(node) as client, closing(client.kv.watch(reconnect=0.5)) as events:
            next(events)
            with pytest.raises(UnavailableError) as caught:
                next(events)
    assert caught.value.metadata["resume_token"] == "t1"
    assert len(caught.value.attempts) > 1


def test_a_watch_of_a_single_node_resumes_when_the_node_is_back() -> None:
    with serving() as node:
        told = Watched([node], WATCH, [marked("CURRENT", "t1"), LOST], [STOPPING], [shown("a", "t2")])
        with client_of(node) as client:
            assert [event.kind for event in scripted(client.kv.watch())] == ["current", "put"]
    assert told.tokens == ["", "t1", "t1"]


def test_a_watch_fails_immediately_if_the_connection_is_refused() -> None:
    with (
        Client(closed_port(), timeout=CALL_TIMEOUT) as client,
        pytest.raises(UnavailableError, match="connection refused"),
    ):
        next(client.kv.watch())


def told_event(number: int, token: str = "", *, request_id: str = "", node_id: str = "a") -> Message:
    dot = common_pb2.Dot(origin=common_pb2.Origin(node_id=node_id, generation=1), sequence=number)
    event = event_pb2.Event(
        dot=dot, topic="t", payload=common_pb2.Value(text=f"{node_id}{number}"), request_id=request_id
    )
    return event_pb2.EventServiceSubscribeResponse(
        kind=event_pb2.SUBSCRIPTION_EVENT_KIND_EVENT, event=event, resume_token=token
    )


def told_marker(kind: str, token: str = "") -> Message:
    number = event_pb2.SubscriptionEventKind.Value(f"SUBSCRIPTION_EVENT_KIND_{kind}")
    return event_pb2.EventServiceSubscribeResponse(kind=number, resume_token=token)


SUBSCRIBE = event_pb2.EventServiceSubscribeRequest


def test_a_subscription_repeats_no_event_after_a_failover(two: list[FakeNode]) -> None:
    told = Watched(
        two,
        SUBSCRIBE,
        [told_marker("CURRENT", "t0"), told_event(1, "t1"), told_event(2, "t2", request_id="once"), STOPPING],
        [
            told_marker("RESET"),
            told_event(1),
            told_event(7, request_id="once", node_id="b"),  # the same event, published at another node by a retry
            told_event(3),
            told_marker("CURRENT", "u3"),
            told_event(4, "u4", request_id="other"),
        ],
    )
    with client_of(*two) as client:
        found = list(scripted(client.event.subscribe("t")))
    assert [str(one.event.payload) if one.event else str(one.kind) for one in found] == [
        *("current", "a1", "a2", "reset", "a3", "current", "a4")
    ]
    assert told.tokens == ["", "t2"]


def test_a_subscription_keeps_its_token_through_a_reset_and_misses_nothing(two: list[FakeNode]) -> None:
    told = Watched(
        two,
        SUBSCRIBE,
        [told_marker("CURRENT", "t0"), LOST],
        [told_marker("RESET"), told_event(1), LOST],
        [told_event(1, "t1"), told_event(2, "t2")],
    )
    with client_of(*two) as client:
        found = [one.event.payload for one in scripted(client.event.subscribe("t")) if one.event]
    assert found == ["a1", "a2"]
    assert told.tokens == ["", "t0", "t0"]


def test_a_client_remembers_a_limited_number_of_events(two: list[FakeNode], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossip_grpc.client.streaming.positions.MAX_RECENT_EVENTS", 2)
    Watched(
        two,
        SUBSCRIBE,
        [told_marker("CURRENT", "t0"), *(told_event(number, f"t{number}") for number in (1, 2, 3)), LOST],
        [told_marker("RESET"), *(told_event(number) for number in (1, 2, 3)), told_marker("CURRENT", "u")],
    )
    with client_of(*two) as client:
        found = [one.event.payload for one in scripted(client.event.subscribe("t")) if one.event]
    assert found[:4] == ["a1", "a2", "a3", "a1"]


async def test_the_asyncio_client_resumes_in_the_same_way(two: list[FakeNode]) -> None:
    told = Watched(
        two,
        WATCH,
        [shown("a"), LOST],
        [shown("a"), marked("CURRENT", "t1"), STOPPING],
        [shown("b", "t2"), Fault(Code.UNAVAILABLE, "gone", "NOT_READY")],
    )
    async with AsyncClient([node.address for node in two], shuffle=False) as client:
        events: AsyncGenerator[Any] = client.kv.watch()
        found = [(await anext(events)).kind for _ in range(5)]
        await events.aclose()
    assert found == ["snapshot", "reset", "snapshot", "current", "put"]
    assert told.tokens == ["", "", "t1"]


def test_closing_a_client_ends_its_waiting_calls(two: list[FakeNode]) -> None:
    two[0].answers[kv_pb2.KeyValueServiceGetRequest] = NOT_READY
    with ThreadPoolExecutor() as others, client_of(two[0], timeout=3600.0) as client:
        asking = others.submit(lambda: client.kv.get("k"))
        wait_until(lambda: two[0].requests)
        client.close()
        with pytest.raises(GossipError, match=r"^this client is closed; create a new one$"):
            asking.result(DEADLINE)
